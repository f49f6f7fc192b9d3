//! SHA-256 digests in hexadecimal.

use sha2::{Digest as _, Sha256};

pub(crate) fn hex_sha256(bytes: &[u8]) -> String {
    base16ct::lower::encode_string(&Sha256::digest(bytes))
}
