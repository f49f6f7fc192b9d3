//! Lets the writers of one object take turns once they keep conflicting. Otherwise n writers need
//! about n² tries.
//!
//! A turn covers one try, and a request's first two tries need none. So a stale resource version is
//! refused at once, and a webhook can write the object that it is asked about.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use kijabi_common::clock::{self, Instant};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::change::{self, Stored};
use super::{Call, Handlers};
use crate::backend::registry::Registry;
use crate::backend::storage::{Key, StoreError};
use crate::base::limits::UPDATE_TIME_MAX;
use crate::base::status::ApiError;

/// A fair lock for each contended object.
pub(super) type Turns = parking_lot::Mutex<BTreeMap<Key, Weak<Mutex<()>>>>;

/// The conflicts of one request.
#[derive(Default)]
pub(super) struct Contention {
    since: Option<Instant>,
    turn: Option<OwnedMutexGuard<()>>,
}

impl Contention {
    /// Returns the object for the next try. `found` is what the last try conflicted with.
    pub(super) async fn retry(
        &mut self,
        handlers: &Handlers,
        call: &Call,
        name: &str,
        found: Option<Stored>,
    ) -> Result<Option<Stored>, ApiError> {
        let Some(since) = self.since else {
            self.since = Some(clock::now());
            return Ok(found);
        };
        drop((found, self.turn.take()));
        if since.elapsed() >= UPDATE_TIME_MAX {
            return Err(StoreError::TimedOut.into());
        }
        let key = Registry::key(&call.kind, &call.namespace, name)?;
        self.turn = Some(lock_of(&handlers.0.turns, key).lock_owned().await);
        change::read(handlers.registry(), &call.kind, &call.namespace, name).await
    }
}

fn lock_of(turns: &Turns, key: Key) -> Arc<Mutex<()>> {
    let mut all = turns.lock();
    all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
        let lock = Arc::default();
        all.retain(|_, other| other.strong_count() > 0);
        all.insert(key, Arc::downgrade(&lock));
        lock
    })
}
