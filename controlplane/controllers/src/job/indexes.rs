//! Sets of completion indexes in the format of a Job's status: `1,3-5,7`. They are stored as
//! ranges, so memory does not grow with `completions`.

use std::fmt;

/// Sorted, inclusive, non-adjacent ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Indexes(Vec<(i32, i32)>);

// === impl Indexes ===

impl Indexes {
    /// Parses the indexes below `completions`, skipping malformed parts.
    pub(crate) fn parse(text: &str, completions: i32) -> Self {
        let range = |part: &str| -> Option<(i32, i32)> {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last) = (first.parse().ok()?, last.parse::<i32>().ok()?);
            let last = last.min(completions.saturating_sub(1));
            (0 <= first && first <= last).then_some((first, last))
        };
        Self::merged(text.split(',').filter_map(range).collect())
    }

    pub(crate) fn of(all: impl IntoIterator<Item = i32>) -> Self {
        Self::merged(all.into_iter().map(|index| (index, index)).collect())
    }

    fn merged(mut ranges: Vec<(i32, i32)>) -> Self {
        ranges.sort_unstable();
        let mut merged: Vec<(i32, i32)> = Vec::new();
        for (first, last) in ranges {
            match merged.last_mut() {
                Some(before) if first <= before.1.saturating_add(1) => {
                    before.1 = before.1.max(last);
                }
                _ => merged.push((first, last)),
            }
        }
        Self(merged)
    }

    /// The union.
    pub(crate) fn with(&self, other: &Self) -> Self {
        Self::merged(self.0.iter().chain(&other.0).copied().collect())
    }

    pub(crate) fn contains(&self, index: i32) -> bool {
        let after = self.0.partition_point(|(first, _)| *first <= index);
        after.checked_sub(1).is_some_and(|at| index <= self.0[at].1)
    }

    pub(crate) fn count(&self) -> i32 {
        self.0.iter().map(|(first, last)| last - first + 1).fold(0, i32::saturating_add)
    }

    /// The size of the intersection.
    pub(crate) fn shared_with(&self, other: &Self) -> i32 {
        let size = |one: &Self| i64::from(one.count());
        // |A ∩ B| = |A| + |B| - |A ∪ B|
        let shared = size(self) + size(other) - size(&self.with(other));
        i32::try_from(shared).unwrap_or(i32::MAX)
    }

    /// The first `count` indexes below `end` that are not in the set.
    pub(crate) fn first_missing(&self, count: usize, end: i32) -> Vec<i32> {
        let mut missing = Vec::new();
        let mut next = 0;
        let gaps = self.0.iter().copied().chain([(end, end)]);
        for (first, last) in gaps {
            let room = count - missing.len();
            missing.extend((next..first.min(end)).take(room));
            next = last.saturating_add(1);
        }
        missing
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (first, last)) in self.0.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_are_parsed_and_formatted_as_upstream() {
        for (text, end, written, count) in [
            ("", 9, "", 0),
            ("1,3-5,7", 9, "1,3-5,7", 5),
            ("1,2,3", 9, "1-3", 3),
            ("1,2", 9, "1,2", 2),
            ("0-100", 5, "0-4", 5),
            ("7", 5, "", 0),
            ("x,2,4-3,-1,99999999999", 9, "2", 1),
            ("0-2147483647", i32::MAX, "0-2147483646", i32::MAX),
        ] {
            let indexes = Indexes::parse(text, end);
            assert_eq!((indexes.to_string().as_str(), indexes.count()), (written, count), "{text}");
        }
    }

    #[test]
    fn index_sets_report_members_gaps_and_overlap() {
        let some = Indexes::of([4, 1, 2]);
        assert_eq!(
            [0, 1, 2, 3, 4, 5].map(|index| some.contains(index)),
            [false, true, true, false, true, false]
        );
        assert_eq!(some.first_missing(2, 9), [0, 3]);
        assert_eq!(some.first_missing(9, 7), [0, 3, 5, 6]);
        assert_eq!(some.first_missing(9, 2), [0]);
        assert_eq!(Indexes::default().first_missing(2, i32::MAX), [0, 1]);
        assert_eq!(some.shared_with(&Indexes::parse("2-9", 10)), 2);
    }
}
