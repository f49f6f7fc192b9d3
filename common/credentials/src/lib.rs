//! Credentials for joining a cluster, in kubeadm's formats: bootstrap tokens, their Secrets and
//! signatures, and certificate requests. The crate does no I/O.

pub mod certificate;
pub mod pod_certificate;
pub mod request;
pub mod signature;
pub mod token;

pub use request::{CertificateRequest, RequestError};
pub use token::{BootstrapToken, TokenSecret};
