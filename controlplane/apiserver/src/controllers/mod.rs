//! Controllers that run inside the API server: bootstrap objects, Service allocation, CRDs.

pub mod allocate;
pub mod bootstrap;
pub mod definitions;
pub(crate) mod seed;
pub(crate) mod type_checks;
