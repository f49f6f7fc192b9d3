//! Controllers that run inside the API server: bootstrap objects, Service allocation, CRDs.

pub(crate) mod allocate;
pub(crate) mod bootstrap;
pub(crate) mod definitions;
pub(crate) mod seed;
pub(crate) mod type_checks;
