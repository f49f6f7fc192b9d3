//! Certificate verification by the rules of Go's `crypto/x509`, which etcd and Kubernetes follow.

mod authorities;
mod extensions;
#[cfg(test)]
mod generated;
mod handshake;
mod issuer;
mod keys;
mod names;
mod policies;
mod purpose;
#[cfg(test)]
mod tests;

pub use self::authorities::{Authorities, Unusable};
pub use self::handshake::{check_tls12, check_tls13};
pub use self::issuer::algorithm as signature_algorithm;
pub use self::keys::key_objection;
pub use self::names::check_host;
pub use self::purpose::Purpose;
