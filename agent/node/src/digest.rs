//! Digests as images and names of directories have them.

use sha2::{Digest as _, Sha256};

pub(crate) fn hex_sha256(bytes: &[u8]) -> String {
    format!("{:x}", Sha256::digest(bytes))
}
