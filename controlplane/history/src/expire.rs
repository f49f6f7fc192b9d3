//! Drops records that are past the retention, and trims the largest namespace when the history is
//! over its budget.

use prost::Message as _;

use crate::database::{item_with_prefix, total_order};
use crate::limits::{DROPPED_RECORDS_MAX, FOLDED_BYTES_MAX};
use crate::stored::{Indexed, Usage};
use crate::{Error, History, ObjectId, Position, keys};

impl History {
    /// Drops the records that are older than the retention at the time `now`.
    pub fn expire(&self, now: u64) -> Result<(), Error> {
        let horizon = now.saturating_sub(self.settings.retention);
        let namespaces: Vec<String> = self.totals.read().namespaces.keys().cloned().collect();
        for namespace in namespaces {
            while self.drop_oldest(&namespace, horizon, u64::MAX)? {}
            let mut batch = self.batch();
            let usage = batch.usage(&namespace);
            if usage.bytes == 0 && usage.latest < horizon {
                *usage = Usage::default();
                batch.commit()?;
            }
        }
        Ok(())
    }

    /// Drops records until the budget holds, and a little more, so that this is seldom needed.
    pub fn trim(&self) -> Result<(), Error> {
        let budget = self.settings.budget;
        if self.totals.read().bytes <= budget {
            return Ok(());
        }
        loop {
            let totals = self.totals.read();
            let excess = totals.bytes.saturating_sub(budget - budget / 100);
            let largest = totals.namespaces.iter().max_by_key(|(_, usage)| usage.bytes);
            let Some((namespace, usage)) = largest.filter(|_| excess > 0) else { return Ok(()) };
            // Not all from one: it may be hardly larger than the next.
            let (namespace, bytes) = (namespace.clone(), excess.min(usage.bytes / 8 + 1));
            drop(totals);
            if !self.drop_oldest(&namespace, u64::MAX, bytes)? {
                return Err(Error::Damaged(format!("the size of {namespace:?} is wrong")));
            }
        }
    }

    /// Drops about `bytes` of a namespace's records that are older than `horizon`; whether it had any.
    fn drop_oldest(&self, namespace: &str, horizon: u64, bytes: u64) -> Result<bool, Error> {
        let mut batch = self.batch();
        let prefix = keys::index(namespace);
        let mut cursor = self.db.raw_iterator_opt(total_order());
        // Past the tombstones of earlier rounds.
        let begins = Position { time: batch.usage(namespace).begins, revision: 0 };
        cursor.seek([&prefix[..], &begins.bytes()].concat());
        let (mut dropped, mut folded) = (0, 0);
        for _ in 0..DROPPED_RECORDS_MAX {
            let Some((rest, value)) = item_with_prefix(&cursor, &prefix)? else { break };
            let (id, at) = ObjectId::from_index(namespace, rest)?;
            if at.time >= horizon || dropped >= bytes || folded >= FOLDED_BYTES_MAX {
                break;
            }
            let indexed = Indexed::decode(value)?;
            batch.remove(&id, at, indexed.bytes);
            if indexed.begins_tail {
                folded += batch.fold(&id)?;
            }
            batch.usage(namespace).begins = at.time;
            dropped += indexed.bytes;
            cursor.next();
        }
        if dropped > 0 {
            batch.commit()?;
        }
        Ok(dropped > 0)
    }
}
