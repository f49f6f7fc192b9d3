//! Drops records that are past the retention or beyond the budget.

use prost::Message as _;

use crate::database::{Cursor, item_with_prefix, total_order};
use crate::limits::{DROPPED_RECORDS_MAX, FOLDED_BYTES_MAX, RECENT_MS};
use crate::stored::{Indexed, Usage};
use crate::{Error, History, ObjectId, Position, keys, next_to_trim};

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
        let now = self.totals.read().extent.as_ref().map_or(0, |extent| extent.time);
        let namespaces: Vec<String> = self.totals.read().namespaces.keys().cloned().collect();
        let mut shares =
            namespaces.iter().map(|it| self.share(it)).collect::<Result<Vec<_>, _>>()?;
        loop {
            let excess = self.totals.read().bytes.saturating_sub(budget - budget / 100);
            let Some(next) = next_to_trim(&shares, budget, now).filter(|_| excess > 0) else {
                return Ok(());
            };
            let (namespace, (bytes, oldest)) = (&namespaces[next], shares[next]);
            // Only a part, after which it may be another namespace's turn.
            let horizon = oldest + now.saturating_sub(oldest) / 8 + 1;
            let (horizon, bytes) = if oldest + RECENT_MS < now {
                (horizon.min(now - RECENT_MS), excess)
            } else {
                (horizon, excess.min(bytes / 8 + 1))
            };
            if !self.drop_oldest(namespace, horizon, bytes)? {
                return Err(Error::Damaged(format!("the size of {namespace:?} is wrong")));
            }
            shares[next] = self.share(namespace)?;
        }
    }

    /// The bytes of a namespace's records, and the time of the oldest.
    fn share(&self, namespace: &str) -> Result<(u64, u64), Error> {
        let usage = self.totals.read().namespaces.get(namespace).copied().unwrap_or_default();
        if usage.bytes == 0 {
            return Ok((0, 0));
        }
        let cursor = self.oldest(namespace, usage.begins);
        let first = item_with_prefix(&cursor, &keys::index(namespace))?;
        let first = first.map(|(rest, _)| ObjectId::from_index(namespace, rest)).transpose()?;
        Ok((usage.bytes, first.map_or(0, |(_, at)| at.time)))
    }

    /// A cursor at a namespace's oldest record, past the tombstones of those before `begins`.
    fn oldest(&self, namespace: &str, begins: u64) -> Cursor<'_> {
        let mut cursor = self.db.raw_iterator_opt(total_order());
        let begins = Position { time: begins, revision: 0 };
        cursor.seek([&keys::index(namespace)[..], &begins.bytes()].concat());
        cursor
    }

    /// Drops about `bytes` of a namespace's records that are older than `horizon`; whether it had any.
    fn drop_oldest(&self, namespace: &str, horizon: u64, bytes: u64) -> Result<bool, Error> {
        let mut batch = self.batch();
        let prefix = keys::index(namespace);
        let mut cursor = self.oldest(namespace, batch.usage(namespace).begins);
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
