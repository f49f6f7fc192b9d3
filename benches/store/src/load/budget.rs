//! Keeps a load from filling the quota of a store that has other users.
//!
//! Deleting keys frees nothing until the store compacts, and the reported size lags behind the writes.
//! So requests are counted before they are sent, and the database may reach only half of its quota:
//! etcd's pages can take twice the bytes of their contents.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use kijabi_common::tasks::Shutdown;
use kijabi_proto::etcdserverpb as pb;

use super::session::Session;
use super::usage::Meters;
use super::wire::Method;

/// etcd's default, for a store that does not tell its quota.
const QUOTA_BYTES: i64 = 2 << 30;
/// What a write takes beyond its request: its revision, and a tombstone after the clean-up.
const OVERHEAD_BYTES: i64 = 128;
const REFRESH_PERIOD: Duration = Duration::from_secs(1);

/// The bytes that a load may still write.
#[derive(Debug)]
pub(super) struct Budget {
    sent: AtomicI64,
    /// The limit for `sent`.
    limit: AtomicI64,
    size_max: i64,
    spent: Shutdown,
}

impl Budget {
    pub(super) fn unlimited() -> Self {
        Self::new(i64::MAX, 0)
    }

    fn new(size_max: i64, size: i64) -> Self {
        Self { sent: 0.into(), limit: (size_max - size).into(), size_max, spent: Shutdown::new() }
    }

    /// By the smallest quota and the largest database among the endpoints.
    pub(super) async fn of(session: &Session, meters: &Meters) -> Self {
        let members = statuses(session).await;
        let quota = match members.iter().map(|it| it.db_size_quota).filter(|it| *it > 0).min() {
            Some(quota) => Some(quota),
            // Before 3.6, only etcd's metrics have it.
            None => meters.quota().await,
        };
        let size = members.iter().map(|it| it.db_size).max();
        if quota.is_none() {
            eprintln!("warning: the store does not tell its quota; assuming 2 GiB");
        }
        if size.is_none() {
            eprintln!("warning: the store does not tell its size; assuming that it is empty");
        }
        Self::new(quota.unwrap_or(QUOTA_BYTES) / 2, size.unwrap_or(0))
    }

    /// Counts a request, and says whether it may be sent.
    pub(super) fn allows(&self, method: Method, bytes: usize) -> bool {
        if !matches!(method, Method::Put | Method::Txn | Method::LeaseGrant) {
            return true;
        }
        let bytes = bytes as i64 + OVERHEAD_BYTES;
        let sent = self.sent.fetch_add(bytes, Ordering::Relaxed) + bytes;
        let fits = sent <= self.limit.load(Ordering::Relaxed);
        if !fits {
            self.spent.trigger();
        }
        fits
    }

    /// Resolves once a request has been held back.
    pub(super) async fn spent(&self) {
        self.spent.wait().await;
    }

    /// An error if a request has been held back.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.spent.is_triggered(),
            "the database would have over half of its quota ({} MiB): compact and defragment the \
             store, raise its --quota-backend-bytes, or write less",
            self.size_max >> 19
        );
        Ok(())
    }

    /// Follows the database's size, which compactions and other clients change.
    pub(super) async fn follow(&self, session: &Session) -> std::convert::Infallible {
        loop {
            // The size is taken to include only what was sent a period earlier.
            let settled = self.sent.load(Ordering::Relaxed);
            tokio::time::sleep(REFRESH_PERIOD).await;
            if let Some(size) = statuses(session).await.iter().map(|it| it.db_size).max() {
                self.limit.store(settled + self.size_max - size, Ordering::Relaxed);
            }
        }
    }
}

/// The statuses of the members that answer; the user may lack the permission.
async fn statuses(session: &Session) -> Vec<pb::StatusResponse> {
    let ask = |member| session.call(member, Method::Status, &pb::StatusRequest {});
    join_all((0..session.dialer.endpoints()).map(ask)).await.into_iter().flatten().collect()
}
