//! SHA-256 digests in hexadecimal.

use sha2::{Digest as _, Sha256};

pub(crate) fn hex_sha256(bytes: &[u8]) -> String {
    format!("{:x}", Sha256::digest(bytes))
}
