//! Authentication, impersonation, authorization, admission and audit.

pub mod admission;
pub mod audit;
pub mod authn;
pub mod authz;
pub(crate) mod impersonation;
