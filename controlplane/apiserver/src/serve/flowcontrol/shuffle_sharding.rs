//! Shuffle sharding. Two flows rarely get the same hand of queues, so one that floods its queues
//! leaves the other at least one.

/// The hand of a flow: `size` different numbers below `queues`, from its hash alone.
pub(super) fn deal(hash: u64, queues: u32, size: u32) -> Vec<u32> {
    let (mut rest, mut taken) = (hash, Vec::<u32>::new());
    for already in 0..size.min(queues) {
        let left = u64::from(queues - already);
        // Less than `queues`, which is a u32.
        let mut one = (rest % left) as u32;
        rest /= left;
        // `one` is an index among the queues that are not dealt yet.
        let mut index = 0;
        while taken.get(index).is_some_and(|lower| *lower <= one) {
            one += 1;
            index += 1;
        }
        taken.insert(index, one);
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hand_has_different_queues_and_each_queue_its_turn() {
        let mut seen = [0; 16];
        for hash in 0..10_000_u64 {
            let hand = deal(hash.wrapping_mul(0x9e37_79b9_7f4a_7c15), 16, 4);
            assert!(hand.len() == 4 && hand.windows(2).all(|two| two[0] < two[1]), "{hand:?}");
            for one in hand {
                seen[one as usize] += 1;
            }
        }
        assert!(seen.iter().all(|times| (2_200..2_800).contains(times)), "{seen:?}");
        assert_eq!(deal(7, 1, 1), [0]);
        assert_eq!(deal(u64::MAX, 3, 3), [0, 1, 2]);
    }
}
