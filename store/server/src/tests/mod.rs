//! Explores interleavings of the real apply loop with readers. Watchers are in `watch::tests::cores`.

pub(crate) mod member;
pub(crate) mod model;
mod reads;
