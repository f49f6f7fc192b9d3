//! Each machine's monotonic clock, which may run fast or slow, and the common wall clock.

use super::{Kernel, SECOND};

/// The wall clock at the beginning.
const EPOCH: u64 = 1_800_000_000 * SECOND;
/// Each machine has been up for so much longer than the one before.
const UPTIME: u64 = 100_000 * SECOND;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Monotonic,
    Wall,
}

pub(super) struct Clock {
    /// The true time when the rate was set, and what the clock showed then.
    set: (u64, u64),
    percent: u64,
}

impl Clock {
    pub(super) fn of(machine: usize) -> Self {
        Self { set: (0, (machine as u64 + 1) * UPTIME), percent: 100 }
    }

    fn read(&self, now: u64) -> u64 {
        self.set.1 + (now - self.set.0) * self.percent / 100
    }

    pub(super) fn set_rate(&mut self, now: u64, fast_by_percent: i32) {
        *self = Self { set: (now, self.read(now)), percent: (100 + fast_by_percent) as u64 };
    }
}

impl Kernel {
    /// No two readings are the same, as on a real machine.
    pub fn read_clock(&mut self, kind: Kind) -> u64 {
        self.now += 2;
        match kind {
            Kind::Monotonic => self.machines[self.here()].clock.read(self.now),
            Kind::Wall => EPOCH + self.now,
        }
    }

    /// The true time when `span` will have passed on this machine's clock.
    pub fn after(&self, span: u64) -> u64 {
        self.now + span.saturating_mul(100).div_ceil(self.machines[self.here()].clock.percent)
    }

    /// The true time when a clock will show `reading`.
    pub fn when(&mut self, kind: Kind, reading: u64) -> u64 {
        let span = reading.saturating_sub(self.read_clock(kind));
        if kind == Kind::Wall { self.now + span } else { self.after(span) }
    }
}
