//! Differences between two states: one as LZ4 blocks, with the other as their dictionary.
//!
//! LZ4 reaches back 64 KiB only, so a state is taken in pieces, each against the part of the other
//! state that lies around the same offset.

use lz4_flex::block::{compress_with_dict, decompress_with_dict};
use prost::encoding::{decode_varint, encode_varint};

use crate::Error;
use crate::limits::VALUE_BYTES_MAX;

const PIECE_BYTES: usize = 16 << 10;

fn around(base: &[u8], offset: usize) -> &[u8] {
    let end = (offset + 2 * PIECE_BYTES).min(base.len());
    &base[offset.saturating_sub(PIECE_BYTES).min(end)..end]
}

/// Encodes `state` as a delta against `base`.
pub fn make(base: &[u8], state: &[u8]) -> Vec<u8> {
    let mut delta = Vec::new();
    encode_varint(state.len() as u64, &mut delta);
    for (number, piece) in state.chunks(PIECE_BYTES).enumerate() {
        let packed = compress_with_dict(piece, around(base, number * PIECE_BYTES));
        encode_varint(packed.len() as u64, &mut delta);
        delta.extend(packed);
    }
    delta
}

/// The state that `delta` was made for.
pub fn apply(base: &[u8], mut delta: &[u8]) -> Result<Vec<u8>, Error> {
    let damaged = || Error::Damaged("a difference does not fit".into());
    let length = decode_varint(&mut delta)? as usize;
    if length > VALUE_BYTES_MAX {
        return Err(damaged());
    }
    let mut state = Vec::with_capacity(length);
    while state.len() < length {
        let packed_bytes = decode_varint(&mut delta)? as usize;
        let (packed, rest) = delta.split_at_checked(packed_bytes).ok_or_else(damaged)?;
        let wanted = PIECE_BYTES.min(length - state.len());
        let piece = decompress_with_dict(packed, wanted, around(base, state.len()));
        state.extend(piece.ok().filter(|piece| piece.len() == wanted).ok_or_else(damaged)?);
        delta = rest;
    }
    Ok(state)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    #[test]
    fn a_small_edit_of_a_large_object_is_small() {
        let line = |n: u64| format!("\"key{n}\":\"{:x}\",", n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let base = (0..20_000).map(line).collect::<String>().into_bytes();
        let state = [&b"new"[..], &base[..300_000], b"more", &base[300_000..]].concat();
        let delta = make(&base, &state);
        assert!(delta.len() < base.len() / 20, "{} of {}", delta.len(), base.len());
        assert_eq!(apply(&base, &delta).unwrap(), state);
    }

    #[test]
    fn a_difference_from_the_block_writer_of_version_0_1_is_read() {
        let base: Vec<u8> = (0..100).collect();
        let delta = [93, 17, 15, 100, 0, 21, 63, 110, 101, 119, 93, 0, 26, 80, 95, 96, 97, 98, 99];
        assert_eq!(apply(&base, &delta).unwrap(), [&base[..40], b"new", &base[50..]].concat());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn any_state_comes_back(base in vec(0..4_u8, 0..40_000), state in vec(0..4_u8, 0..40_000)) {
            prop_assert_eq!(apply(&base, &make(&base, &state)).unwrap(), state);
        }

        #[test]
        fn an_edit_comes_back_at_every_size(base in vec(any::<u8>(), 0..40_000), at: Index, end: Index) {
            let mut state = base[..end.index(base.len() + 1)].to_vec();
            state.insert(at.index(state.len() + 1), 7);
            prop_assert_eq!(apply(&base, &make(&base, &state)).unwrap(), state);
        }

        #[test]
        fn damage_is_no_panic(base in vec(any::<u8>(), 0..50), delta in vec(any::<u8>(), 0..50)) {
            prop_assert!(apply(&base, &delta).map_or(true, |state| state.len() <= VALUE_BYTES_MAX));
        }
    }
}
