//! Two-phase allocation from shared pools, such as cluster IPs.
//!
//! If a request is cancelled before it commits or aborts, its allocation leaks until the pool's
//! repair loop frees it.

use futures::future::BoxFuture;
use serde_json::Value;

use super::Attributes;
use crate::base::status::ApiError;

/// Allocates from one pool.
pub(crate) trait Allocator: Send + Sync {
    /// Allocates what the final object needs and sets it in the object. A dry run sets values
    /// without allocating them.
    fn reserve<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<Reservation, ApiError>>;

    /// Releases a deleted object's allocations.
    fn release<'a>(
        &'a self,
        attributes: &'a Attributes<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, ()>;
}

/// The allocations for an object that is about to be stored.
#[must_use = "a reservation is either committed or aborted"]
#[derive(Default)]
pub(crate) struct Reservation {
    on_commit: Vec<BoxFuture<'static, ()>>,
    on_abort: Vec<BoxFuture<'static, ()>>,
}

impl Reservation {
    /// A reservation of nothing.
    pub(crate) fn none() -> Self {
        Self::default()
    }

    /// Adds an action for a successful write, to release what the object no longer uses.
    pub(crate) fn on_commit(&mut self, undo: BoxFuture<'static, ()>) {
        self.on_commit.push(undo);
    }

    /// Adds an action for a failed write, to release the new allocations.
    pub(crate) fn on_abort(&mut self, undo: BoxFuture<'static, ()>) {
        self.on_abort.push(undo);
    }

    /// The object was stored.
    pub(crate) async fn commit(self) {
        for one in self.on_commit {
            one.await;
        }
    }

    /// The object was not stored.
    pub(crate) async fn abort(self) {
        for one in self.on_abort {
            one.await;
        }
    }

    /// Combines two reservations.
    pub(crate) fn and(mut self, other: Self) -> Self {
        self.on_commit.extend(other.on_commit);
        self.on_abort.extend(other.on_abort);
        self
    }
}
