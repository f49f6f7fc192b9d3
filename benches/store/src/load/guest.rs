//! Loads on a store that the run did not start: they write under a prefix of their own, and remove
//! their keys and leases afterwards.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kijabi_common::rng;
use kijabi_proto::etcdserverpb as pb;
use kijabi_store_client::StoreFlags;
use parking_lot::Mutex;

use super::args::Common;
use super::session::Session;
use super::wire::Method;

/// How long a deletion may take before another member is asked.
const DELETE_MAX: Duration = Duration::from_secs(10);
const DELETE_PAUSE: Duration = Duration::from_millis(250);
const REVOKE_MAX: Duration = Duration::from_secs(300);

/// The ids of the leases that a load has granted.
pub(super) type Leases = Arc<Mutex<Vec<i64>>>;

/// A run's keys and leases in an external store.
pub(crate) struct Guest {
    /// Ends with a slash.
    pub(crate) prefix: String,
    pub(super) leases: Leases,
    session: Session,
}

impl Guest {
    /// Fails if the store cannot be reached, or does not let this user write.
    pub(crate) async fn enter(common: &Common, store: &StoreFlags) -> anyhow::Result<Self> {
        let session = Session::logged_in(common, store).await?;
        session.dialer.connect(session.dialer.endpoint(0)).await?;
        let prefix = format!("/kijabi-bench/{:016x}/", rng::below(u64::MAX));
        let guest = Self { prefix, leases: Leases::default(), session };
        if let Err(error) = guest.delete_once(0).await
            && format!("{error:#}").contains("permission denied")
        {
            return Err(error.context("the user needs readwrite on the prefix /kijabi-bench/"));
        }
        Ok(guest)
    }

    /// Cleans up, and passes on the run's result.
    pub(crate) async fn leave<T>(
        mut self,
        common: &Common,
        store: &StoreFlags,
        result: anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        // The first token may have expired.
        if let Ok(session) = Session::logged_in(common, store).await {
            self.session = session;
        }
        match (self.clean_up().await, result) {
            (Err(left), Err(error)) => anyhow::bail!("{error:#}; {left:#}"),
            (cleaned, result) => cleaned.and(result),
        }
    }

    async fn clean_up(&self) -> anyhow::Result<()> {
        let deleted = self.delete_keys().await;
        deleted.with_context(|| format!("cannot delete the keys under {}", self.prefix))?;
        if self.leases.lock().is_empty() {
            return Ok(());
        }
        let revoking = self.session.finish(super::workload::revokers(&self.leases));
        let revoked =
            tokio::time::timeout(REVOKE_MAX, revoking).await.map_err(Into::into).flatten();
        revoked.context("cannot revoke the run's leases, which expire within an hour")
    }

    /// Deletes until nothing is found any more: puts of an interrupted load may still be on their way.
    async fn delete_keys(&self) -> anyhow::Result<()> {
        let mut failure = anyhow::anyhow!("keys keep coming");
        for attempt in 0..self.session.dialer.endpoints() + 5 {
            match self.delete_once(attempt).await {
                Ok(0) if attempt > 0 => return Ok(()),
                Ok(_) => tokio::time::sleep(DELETE_PAUSE).await,
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Returns how many keys it deleted.
    async fn delete_once(&self, endpoint: usize) -> anyhow::Result<i64> {
        let request = pb::DeleteRangeRequest {
            key: self.prefix.clone().into(),
            range_end: format!("{}0", self.prefix.trim_end_matches('/')).into(),
            prev_kv: false,
        };
        let call = self.session.call(endpoint, Method::DeleteRange, &request);
        let response: pb::DeleteRangeResponse = tokio::time::timeout(DELETE_MAX, call).await??;
        Ok(response.deleted)
    }
}
