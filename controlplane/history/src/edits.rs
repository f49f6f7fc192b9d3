//! The difference of two states that are the same but for a few edits, in the format of an LZ4 block.
//!
//! A compressor hashes both states whole to find what they share. This compares them side by side, and
//! searches only at an edit. What is new is not compressed.

use memchr::memmem;

/// Equal bytes by which the states are taken to be in step again.
const ANCHOR_BYTES: usize = 24;
/// How far after the start of an edit an anchor is tried.
const SKIPS: [usize; 7] = [0, 8, 24, 56, 120, 248, 504];
/// By how much an edit may be longer than the other edits and the states' lengths suggest.
const SLACK_BYTES: usize = 256;
/// Bounds the searches.
const EDITS_MAX: usize = 16;
/// LZ4's shortest copy, and the literals that end a block.
const COPY_BYTES_MIN: usize = 4;
const LAST_LITERALS: usize = 5;

/// A block that makes `state` with the dictionary `base`, unless it needs more than `bytes_max` bytes.
pub(crate) fn block(base: &[u8], state: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let copied = &state[..state.len().saturating_sub(LAST_LITERALS)];
    let (mut block, mut from, mut to) = (Vec::with_capacity(bytes_max), 0, 0);
    for _ in 0..=EDITS_MAX {
        let Some((removed, added)) = in_step(&base[from..], &copied[to..]) else { break };
        let literals = &state[to..to + added];
        (from, to) = (from + removed, to + added);
        let length = common_prefix(&base[from..], &copied[to..]);
        if block.len() + added > bytes_max {
            return None;
        }
        put_literals(&mut block, literals, length - COPY_BYTES_MIN);
        block.extend(u16::try_from(base.len() - from + to).ok()?.to_le_bytes());
        put_length(&mut block, length - COPY_BYTES_MIN);
        (from, to) = (from + length, to + length);
    }
    if block.len() + state.len() - to >= bytes_max {
        return None;
    }
    put_literals(&mut block, &state[to..], 0);
    (block.len() <= bytes_max).then_some(block)
}

/// How many bytes of each come before the next that they share.
fn in_step(one: &[u8], other: &[u8]) -> Option<(usize, usize)> {
    // Most edits only add or only remove: then the shorter goes on with what both have.
    if one.len() > other.len() {
        return in_step(other, one).map(|(other, one)| (one, other));
    }
    SKIPS.into_iter().find_map(|skip| {
        let anchor = one.get(skip..skip + ANCHOR_BYTES)?;
        // Where it is after an edit that keeps the length, and after the last edit.
        let likely = [skip, skip + other.len() - one.len()];
        let near = &other[..other.len().min(likely[1] + ANCHOR_BYTES + SLACK_BYTES)];
        let found = likely.into_iter().find(|at| other[*at..].starts_with(anchor));
        let found = found.or_else(|| memmem::find(near, anchor))?;
        let before = one[..skip].iter().rev().zip(other[..found].iter().rev());
        let shared = before.take_while(|(one, other)| one == other).count();
        Some((skip - shared, found - shared))
    })
}

fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    const WORD_BYTES: usize = 32;
    let words = one.as_chunks::<WORD_BYTES>().0.iter().zip(other.as_chunks::<WORD_BYTES>().0);
    let whole = words.take_while(|(one, other)| one == other).count() * WORD_BYTES;
    let rest = one[whole..].iter().zip(&other[whole..]);
    whole + rest.take_while(|(one, other)| one == other).count()
}

/// Begins a sequence. Its first byte has the start of both its lengths.
fn put_literals(block: &mut Vec<u8>, literals: &[u8], copy_length: usize) {
    block.push(((literals.len().min(15) << 4) | copy_length.min(15)) as u8);
    put_length(block, literals.len());
    block.extend_from_slice(literals);
}

/// What the first byte could not hold of a length.
fn put_length(block: &mut Vec<u8>, length: usize) {
    if let Some(rest) = length.checked_sub(15) {
        block.resize(block.len() + rest / 255, 255);
        block.push((rest % 255) as u8);
    }
}

#[cfg(test)]
mod tests {
    use lz4_flex::block::decompress_with_dict;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    #[test]
    fn edits_take_little_more_than_what_they_add() {
        let field = |n: u64| format!("\"key{n}\":\"{:x}\",", n.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let base: String = (1..100).map(field).collect();
        let added: String = (200..210).map(field).collect();
        let state = base.replace(&field(20), &added).replace(&field(60), "").replace("y80", "y08");
        for (from, to, new) in [(&base, &state, added.len()), (&state, &base, 2 * field(20).len())]
        {
            let (from, to) = (from.as_bytes(), to.as_bytes());
            let packed = block(from, to, new + 40).unwrap();
            assert_eq!(decompress_with_dict(&packed, to.len(), from).unwrap(), to);
            assert_eq!(block(from, to, packed.len() - 1), None);
        }
    }

    proptest! {
        #[test]
        fn any_edited_state_comes_back(
            (letters, base) in (1..=u8::MAX, vec(any::<u8>(), 0..3_000)),
            edits in vec((any::<Index>(), 0..600_usize, vec(any::<u8>(), 0..600)), 0..5),
        ) {
            let mut state = base.clone();
            for (at, removed, added) in edits {
                let at = at.index(state.len() + 1);
                state.splice(at..state.len().min(at + removed), added);
            }
            // With few letters, an anchor is found in wrong places.
            let letters = letters >> (letters % 8) | 1;
            let spelled = |bytes: Vec<u8>| -> Vec<u8> { bytes.iter().map(|it| it % letters).collect() };
            let (base, state) = (spelled(base), spelled(state));
            let packed = block(&base, &state, 2 * state.len() + 1).unwrap();
            prop_assert_eq!(decompress_with_dict(&packed, state.len(), &base).unwrap(), state);
        }
    }
}
