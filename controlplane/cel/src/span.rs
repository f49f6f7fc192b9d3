//! Cost and size ranges for estimates, with saturating arithmetic.

/// The bounds of a cost or size.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Span {
    pub(super) min: u64,
    pub(super) max: u64,
}

pub(super) const UNKNOWN: Span = Span { min: 0, max: u64::MAX };

impl Span {
    pub(super) const fn fixed(value: u64) -> Self {
        Self { min: value, max: value }
    }

    pub(super) fn plus(self, other: Self) -> Self {
        let add = u64::saturating_add;
        Self { min: add(self.min, other.min), max: add(self.max, other.max) }
    }

    pub(super) fn times(self, other: Self) -> Self {
        let multiply = u64::saturating_mul;
        Self { min: multiply(self.min, other.min), max: multiply(self.max, other.max) }
    }

    pub(super) fn by(self, factor: f64) -> Self {
        // Casts from floats saturate.
        let scaled = |value: u64| (value as f64 * factor).ceil() as u64;
        Self { min: scaled(self.min), max: scaled(self.max) }
    }

    pub(super) fn or(self, other: Self) -> Self {
        Self { min: self.min.min(other.min), max: self.max.max(other.max) }
    }
}

/// One range that covers both.
pub(super) fn union(known: Option<Span>, next: Span) -> Span {
    known.map_or(next, |known| known.or(next))
}

/// The size of a string after `old` is replaced by `new`.
pub(super) fn replaced(text: Span, old: Span, new: Span) -> Span {
    let times = |count: u64, each: u64| (count as f64 / each as f64).ceil() as u64;
    // Worst case: the shortest match is replaced by the longest replacement.
    let (most, kept_max) = if old.min == 0 {
        (text.max.saturating_add(1), text.max)
    } else if new.max <= old.min {
        (0, text.max)
    } else {
        (times(text.max, old.min), 0)
    };
    let (least, kept_min) = if old.max == 0 {
        (text.min.saturating_add(1), text.min)
    } else if old.max <= new.min {
        (0, text.min)
    } else {
        (times(text.min, old.max), 0)
    };
    Span { min: least, max: most }.times(new).plus(Span { min: kept_min, max: kept_max })
}
