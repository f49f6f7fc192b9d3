//! Decoding and copying of kinds, kept out of line: a pod's decoder is a quarter of a megabyte.
//!
//! Only decoding from a `&str` is here. `serde_json::from_slice` and `from_value` of a kind each add
//! another decoder to the program.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Result;

/// `serde_json::from_str`, never inlined.
#[inline(never)]
pub fn decode<K: DeserializeOwned>(text: &str) -> Result<K> {
    serde_json::from_str(text)
}

/// `Deserialize::deserialize`, likewise: for `deserialize_with` on a member that is seldom there.
#[inline(never)]
pub fn member<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    from: D,
) -> std::result::Result<T, D::Error> {
    T::deserialize(from)
}

/// `Clone::clone`, likewise.
#[inline(never)]
pub fn copy<K: Clone>(object: &K) -> K {
    object.clone()
}
