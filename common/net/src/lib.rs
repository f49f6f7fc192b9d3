//! What listeners and clients of every role share.

pub mod conversation;
pub mod gather;
pub mod http;
pub mod listen;
pub mod shares;
pub mod tls;
pub mod x509;
