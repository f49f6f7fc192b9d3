//! Keeps controllers correct when watches lag and responses are lost.

pub(crate) mod barrier;
pub(crate) mod live;
pub(crate) mod resync;
mod writes;

pub(crate) use self::writes::{OwnWrites, Visibility};
