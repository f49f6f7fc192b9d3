//! A caching DNS resolver for peer URLs.
//!
//! Each dial does a new lookup. While DNS is slow or failing, the cached addresses are used, so
//! that elections do not wait for it. A stale address is harmless: each request names its cluster
//! and target member.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use kijabi_common::tasks;
use parking_lot::Mutex;

/// How long to wait for a lookup before falling back to the cache.
const FRESH_WAIT: Duration = Duration::from_millis(100);

type LookupResult = Result<Vec<SocketAddr>, String>;

/// Cached addresses by `host:port`. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct Resolver(Arc<Mutex<BTreeMap<String, CacheEntry>>>);

#[derive(Default)]
struct CacheEntry {
    cached: Option<Vec<SocketAddr>>,
    /// The running lookup, which continues even without waiters.
    pending: Option<Shared<BoxFuture<'static, LookupResult>>>,
}

impl Resolver {
    pub(crate) async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let lookup = tokio::net::lookup_host(address.to_owned());
        let lookup = lookup.map(|result| result.map(Iterator::collect).map_err(|e| e.to_string()));
        let result = self.resolve_with(address, lookup.boxed()).await;
        result.map_err(|error| io::Error::other(format!("lookup {address}: {error}")))
    }

    async fn resolve_with(
        &self,
        address: &str,
        lookup: BoxFuture<'static, LookupResult>,
    ) -> LookupResult {
        let (cached, pending) = {
            let mut cache = self.0.lock();
            let entry = cache.entry(address.to_owned()).or_default();
            let pending = entry.pending.get_or_insert_with(|| {
                let task = tasks::detach(
                    "lookup",
                    self.clone().lookup_and_cache(address.to_owned(), lookup),
                );
                task.map(|joined| joined.map_err(|error| error.to_string())?).boxed().shared()
            });
            (entry.cached.clone(), pending.clone())
        };
        let Some(cached) = cached else { return pending.await };
        let fresh = tokio::time::timeout(FRESH_WAIT, pending).await;
        Ok(fresh.ok().and_then(Result::ok).unwrap_or(cached))
    }

    async fn lookup_and_cache(
        self,
        address: String,
        lookup: BoxFuture<'static, LookupResult>,
    ) -> LookupResult {
        let result = lookup.await;
        let mut cache = self.0.lock();
        let entry = cache.entry(address).or_default();
        *entry = CacheEntry { cached: result.clone().ok().or(entry.cached.take()), pending: None };
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_lookup_blocks_only_once_and_still_updates_the_cache() {
        let (resolver, slow) = (Resolver::default(), Duration::from_secs(5));
        let at = |port| -> LookupResult { Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))]) };
        let resolve = |delay, result: LookupResult| {
            resolver.resolve_with("m:1", tokio::time::sleep(delay).map(|()| result).boxed())
        };
        assert!(resolve(slow, Err("no such host".into())).await.is_err());
        assert_eq!(resolve(slow, at(1)).await, at(1));
        assert_eq!(resolve(slow, at(2)).await, at(1));
        tokio::time::sleep(slow).await;
        assert_eq!(resolve(Duration::ZERO, Err("no such host".into())).await, at(2));
        assert_eq!(resolve(Duration::ZERO, at(3)).await, at(3));
    }
}
