//! Keeps a wrong clock from doing lasting harm.
//!
//! A jump of the clock cannot be told from a machine that was off. So nothing expires by the new time
//! until it has held for a day, and if the clock returns, records from the future get a new date.

use crate::database::{item_with_prefix, total_order};
use crate::limits::{CLOCK_AHEAD_MAX, CLOCK_BEHIND_MAX, CLOCK_DOUBT, DROPPED_RECORDS_MAX};
use crate::{Error, History, ObjectId, Position, keys};

/// The start of 2026. A clock that goes back further has lost its battery and is never trusted.
const EARLIEST: u64 = 1_767_225_600_000;

impl History {
    /// Compares the clock with the running time since the last call. Returns the time by which
    /// records may expire.
    pub fn check_clock(&self, now: u64, elapsed: u64) -> Result<u64, Error> {
        let Some(mut extent) = self.totals.read().extent.clone() else { return Ok(now) };
        let expected = if extent.trusted == 0 { extent.time } else { extent.trusted } + elapsed;
        let is_plausible = now <= expected + CLOCK_AHEAD_MAX && expected <= now + CLOCK_BEHIND_MAX;
        (extent.trusted, extent.doubted) =
            if is_plausible || extent.doubted >= CLOCK_DOUBT && now >= EARLIEST {
                (now, 0)
            } else {
                (expected, extent.doubted + elapsed)
            };
        if extent.trusted <= now {
            let namespaces = self.totals.read().namespaces.clone();
            for (name, _) in namespaces.iter().filter(|it| it.1.latest > now + CLOCK_BEHIND_MAX) {
                while self.redate(name, now, expected.min(now))? {}
            }
            extent.begins = extent.begins.min(now);
            for gap in &mut extent.gaps {
                (gap.from, gap.to) = (gap.from.min(now), gap.to.min(now));
            }
        }
        let (mut batch, trusted) = (self.batch(), extent.trusted);
        batch.extent = Some(extent);
        batch.commit().map(|()| trusted.min(now))
    }

    /// Moves the oldest records after `now` to about `time`, in their order; whether there are more.
    fn redate(&self, namespace: &str, now: u64, time: u64) -> Result<bool, Error> {
        let (mut batch, prefix) = (self.batch(), keys::index(namespace));
        let future = Position { time: now + CLOCK_BEHIND_MAX, revision: 0 };
        let future = [&prefix[..], &future.bytes()].concat();
        let mut cursor = self.db.raw_iterator_opt(total_order());
        cursor.seek_for_prev(&future);
        let mut last = Position { time, revision: 0 };
        if let Some((rest, _)) = item_with_prefix(&cursor, &prefix)? {
            last = last.max(ObjectId::from_index(namespace, rest)?.1);
        }
        let usage = batch.usage(namespace);
        usage.begins = usage.begins.min(last.time);
        cursor.seek(&future);
        for _ in 0..DROPPED_RECORDS_MAX {
            let Some((rest, indexed)) = item_with_prefix(&cursor, &prefix)? else {
                batch.usage(namespace).latest = last.time;
                return batch.commit().map(|()| false);
            };
            let (id, at) = ObjectId::from_index(namespace, rest)?;
            // Revisions go back at a restore.
            last = Position { time: last.time + u64::from(at.revision < last.revision), ..at };
            if last.time >= now + CLOCK_BEHIND_MAX {
                // There is no room before the bound until time has passed.
                return batch.commit().map(|()| false);
            }
            let record = self.db.get(id.record(at))?.unwrap_or_default();
            batch.remove(&id, at, 0);
            batch.pending.put(&id.record(last), |to| to.extend_from_slice(&record));
            batch.pending.put(&id.index(last), |to| to.extend_from_slice(indexed));
            cursor.next();
        }
        batch.commit().map(|()| true)
    }
}
