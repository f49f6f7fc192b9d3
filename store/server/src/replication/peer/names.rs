//! Resolving the names in peer URLs.
//!
//! Each connection looks its name up again. While the name server is slow or fails, the last known
//! addresses are used, so that an election does not wait for it. A stale address does no harm: each
//! request names the cluster and the member that it is for.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use kijabi_base::tasks;
use parking_lot::Mutex;

/// How long a look-up is waited for if there are addresses from before.
const FRESH_WAIT: Duration = Duration::from_millis(100);

type Found = Result<Vec<SocketAddr>, String>;

/// What is known of each `host:port` that a member has had. Cloning shares.
#[derive(Clone, Default)]
pub(crate) struct Names(Arc<Mutex<BTreeMap<String, Name>>>);

#[derive(Default)]
struct Name {
    known: Option<Vec<SocketAddr>>,
    /// The look-up under way. It goes on when nobody waits for it.
    pending: Option<Shared<BoxFuture<'static, Found>>>,
}

impl Names {
    pub(crate) async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let lookup = tokio::net::lookup_host(address.to_owned());
        let lookup = lookup.map(|found| found.map(Iterator::collect).map_err(|e| e.to_string()));
        let found = self.resolve_by(address, lookup.boxed()).await;
        found.map_err(|error| io::Error::other(format!("lookup {address}: {error}")))
    }

    async fn resolve_by(&self, address: &str, lookup: BoxFuture<'static, Found>) -> Found {
        let (known, pending) = {
            let mut names = self.0.lock();
            let name = names.entry(address.to_owned()).or_default();
            let pending = name.pending.get_or_insert_with(|| {
                let noting = tasks::detach("lookup", self.clone().note(address.to_owned(), lookup));
                noting.map(|ended| ended.map_err(|error| error.to_string())?).boxed().shared()
            });
            (name.known.clone(), pending.clone())
        };
        let Some(known) = known else { return pending.await };
        let fresh = tokio::time::timeout(FRESH_WAIT, pending).await;
        Ok(fresh.ok().and_then(Result::ok).unwrap_or(known))
    }

    async fn note(self, address: String, lookup: BoxFuture<'static, Found>) -> Found {
        let found = lookup.await;
        let mut names = self.0.lock();
        let name = names.entry(address).or_default();
        *name = Name { known: found.clone().ok().or(name.known.take()), pending: None };
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_name_server_is_waited_for_once_and_its_late_answers_count() {
        let (names, slow) = (Names::default(), Duration::from_secs(5));
        let at = |port| -> Found { Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))]) };
        let ask = |delay, found: Found| {
            names.resolve_by("m:1", tokio::time::sleep(delay).map(|()| found).boxed())
        };
        assert!(ask(slow, Err("no such host".into())).await.is_err());
        assert_eq!(ask(slow, at(1)).await, at(1));
        assert_eq!(ask(slow, at(2)).await, at(1));
        tokio::time::sleep(slow).await;
        assert_eq!(ask(Duration::ZERO, Err("no such host".into())).await, at(2));
        assert_eq!(ask(Duration::ZERO, at(3)).await, at(3));
    }
}
