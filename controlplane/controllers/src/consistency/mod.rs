//! Keeps controllers correct when watches lag and responses are lost.

mod altered;
pub(crate) mod barrier;
pub(crate) mod live;
pub(crate) mod resync;
mod writes;

pub(crate) use self::altered::AlteredUpdates;
pub(crate) use self::writes::{OwnWrites, Visibility};
