//! Networking shared by all roles: listeners, HTTP clients, TLS and X.509 verification.

pub mod conversation;
pub mod gather;
pub mod head;
pub mod http;
pub mod listen;
pub mod shares;
pub mod tls;
pub mod x509;
