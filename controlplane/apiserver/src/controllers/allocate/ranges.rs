//! The ranges of cluster IPs: the configured one and the ServiceCIDRs.
//!
//! Also reconciles the default ServiceCIDR, the `Ready` condition, and the finalizer that keeps a
//! range while it is in use. Every API server does this, with identical results.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use kijabi_common::ip::{self, Family, IpNet, OfFamily as _};
use kijabi_common::tasks::Shutdown;
use parking_lot::RwLock;
use serde_json::{Value, json};

use crate::backend::cache::{Selection, Start, View, WatchCache, WatchItem};
use crate::backend::registry::Registry;
use crate::backend::storage::Revision;
use crate::base::loopback::Loopback;
use crate::base::retry;
use crate::base::status::ApiError;
use crate::base::system_fields::timestamp;
use crate::config::ServiceRanges;

const GROUP: &str = "networking.k8s.io";
const PLURAL: &str = "servicecidrs";
const PATH: &str = "/apis/networking.k8s.io/v1/servicecidrs";
/// The default ServiceCIDR.
const DEFAULT_NAME: &str = "kubernetes";
const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// The resync period.
const PERIOD: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(500);

/// The ranges from which cluster IPs are allocated.
#[derive(Debug)]
pub(crate) struct Ranges {
    own: ServiceRanges,
    others: RwLock<BTreeMap<String, Vec<IpNet>>>,
}

impl Ranges {
    pub(crate) fn of(own: ServiceRanges) -> Arc<Self> {
        Arc::new(Self { own, others: RwLock::default() })
    }

    /// The view that keeps them up to date, with the group and plural it is of.
    pub(crate) fn view(self: &Arc<Self>) -> (&'static str, &'static str, Arc<dyn View>) {
        (GROUP, PLURAL, self.clone())
    }

    /// All ranges of a family, the server's own first.
    pub(super) fn all(&self, family: Family) -> Vec<IpNet> {
        let (own, others) = (self.own.all().of(family), self.others.read());
        let others =
            others.values().flatten().filter(|it| it.family() == family && Some(**it) != own);
        own.into_iter().chain(others.copied()).collect()
    }

    /// Reconciles the ServiceCIDRs until `shutdown`.
    pub(crate) async fn run(
        self: Arc<Self>,
        registry: Arc<Registry>,
        client: Loopback,
        shutdown: Shutdown,
    ) {
        let keep = retry::forever("ServiceCIDRs", || self.follow(&registry, &client));
        tokio::select! {
            () = shutdown.wait() => {}
            () = keep => {}
        }
    }

    async fn follow(&self, registry: &Registry, client: &Loopback) -> Result<(), ApiError> {
        let kind = Registry::kind(GROUP, "v1", PLURAL).ok_or_else(ApiError::unknown_resource)?;
        let cache = registry.cache(kind)?;
        cache.wait_fresh(Revision(0)).await?;
        let mut watcher = cache.watch(Start::Now, Selection::default())?;
        loop {
            self.reconcile(registry, &cache, client).await?;
            tokio::select! {
                step = watcher.next() => match step {
                    // Delay, so that a lagging server and this one do not undo each other in a
                    // tight loop.
                    WatchItem::Events(_) | WatchItem::InitialEnd => tokio::time::sleep(RETRY).await,
                    WatchItem::Failed(error) => return Err(error),
                    WatchItem::Ended => return Ok(()),
                },
                () = tokio::time::sleep(PERIOD) => {}
            }
        }
    }

    async fn reconcile(
        &self,
        registry: &Registry,
        cache: &WatchCache,
        client: &Loopback,
    ) -> Result<(), ApiError> {
        let cidrs: Vec<_> = self.own.all().iter().map(|it| it.to_string()).collect();
        if cache.get("", DEFAULT_NAME)?.is_none() {
            let own = json!({"metadata": {"name": DEFAULT_NAME}, "spec": {"cidrs": cidrs}});
            client.ensure(PATH, &own).await.map_err(ApiError::internal)?;
        }
        for entry in cache.snapshot(&Selection::default())?.entries {
            let mut object = entry.object();
            let is_terminating = !object["metadata"]["deletionTimestamp"].is_null();
            let is_used = is_terminating && self.is_needed(registry, &object)?;
            let path = format!("{PATH}/{}", entry.name());
            let gains_a_family = entry.name() == DEFAULT_NAME
                && cidrs.len() == 2
                && object["spec"]["cidrs"] == json!(cidrs[..1]);
            let write = if gains_a_family {
                object["spec"]["cidrs"] = json!(cidrs);
                Some(Write::Object)
            } else {
                next(&mut object, is_terminating, is_used)
            };
            let outcome = match write {
                None => continue,
                Some(Write::Object) => client.update(&path, &object).await,
                Some(Write::Status) => client.update(&format!("{path}/status"), &object).await,
            };
            if let Err(refused) = outcome {
                // After a conflict, the watch triggers another pass.
                tracing::debug!(%refused, name = entry.name(), "a ServiceCIDR stays as it was");
            }
        }
        Ok(())
    }

    /// Whether an allocated address is covered only by this ServiceCIDR.
    fn is_needed(&self, registry: &Registry, object: &Value) -> Result<bool, ApiError> {
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        let terminating = ranges_of(object);
        let others = self.others.read().clone();
        let others: Vec<IpNet> = others
            .into_iter()
            .filter(|(one, _)| one != name)
            .flat_map(|(_, ranges)| ranges)
            .collect();
        let kind =
            Registry::kind(GROUP, "v1", "ipaddresses").ok_or_else(ApiError::unknown_resource)?;
        let taken = registry.cache(kind)?.snapshot(&Selection::default())?.entries;
        let mut taken = taken.iter().filter_map(|entry| entry.name().parse::<IpAddr>().ok());
        let is_in = |all: &[IpNet], one: IpAddr| all.iter().any(|range| range.contains(&one));
        Ok(taken.any(|one| is_in(&terminating, one) && !is_in(&others, one)))
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Write {
    Object,
    Status,
}

/// Applies the next finalizer or status change. Returns the write that is needed, if any.
fn next(object: &mut Value, is_terminating: bool, is_used: bool) -> Option<Write> {
    let mut finalizers = object["metadata"]["finalizers"].as_array().cloned().unwrap_or_default();
    let is_held = finalizers.iter().any(|one| one == FINALIZER);
    if is_terminating && !is_used {
        finalizers.retain(|one| one != FINALIZER);
        object["metadata"]["finalizers"] = finalizers.into();
        return is_held.then_some(Write::Object);
    }
    if !is_terminating && !is_held {
        finalizers.push(FINALIZER.into());
        object["metadata"]["finalizers"] = finalizers.into();
        return Some(Write::Object);
    }
    let (status, reason, message) = if is_terminating {
        let why = "There are still IPAddresses referencing the ServiceCIDR, please remove them or \
                   create a new ServiceCIDR";
        ("False", "Terminating", why)
    } else {
        ("True", "", "Kubernetes Service CIDR is ready")
    };
    let mut all = object["status"]["conditions"].as_array().cloned().unwrap_or_default();
    let same = |one: &Value| {
        one["type"] == "Ready" && one["status"] == status && one["message"] == message
    };
    if all.iter().any(same) {
        return None;
    }
    all.retain(|one| one["type"] != "Ready");
    all.push(json!({"type": "Ready", "status": status, "reason": reason, "message": message,
        "lastTransitionTime": timestamp()}));
    object["status"] = json!({"conditions": all});
    Some(Write::Status)
}

fn ranges_of(object: &Value) -> Vec<IpNet> {
    let all = object["spec"]["cidrs"].as_array().into_iter().flatten();
    all.filter_map(|cidr| ip::range(cidr.as_str()?))
        .filter(|it| ServiceRanges::check(*it).is_ok())
        .collect()
}

/// A ServiceCIDR's ranges, if it is ready.
fn ready(object: &Value) -> Option<Vec<IpNet>> {
    let mut conditions = object["status"]["conditions"].as_array()?.iter();
    let is_ready = conditions.any(|one| one["type"] == "Ready" && one["status"] == "True");
    let stays = object["metadata"]["deletionTimestamp"].is_null();
    (is_ready && stays).then(|| ranges_of(object))
}

impl View for Ranges {
    fn replace(&self, objects: &[(&str, Value)]) {
        let all = objects.iter().filter_map(|(name, one)| Some(((*name).to_owned(), ready(one)?)));
        let all = all.collect();
        *self.others.write() = all;
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        let mut others = self.others.write();
        match object.and_then(ready) {
            Some(range) => drop(others.insert(place.to_owned(), range)),
            None => drop(others.remove(place)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_used_from_when_it_is_ready_until_it_goes() {
        let ranges = Ranges::of("10.96.0.0/16".parse().unwrap());
        let mut object =
            json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["203.0.113.0/24"]}});
        assert_eq!(next(&mut object, false, false), Some(Write::Object));
        assert_eq!(next(&mut object, false, false), Some(Write::Status));
        assert_eq!(next(&mut object, false, false), None);
        ranges.change("more", Some(&object));
        assert_eq!(ranges.all(Family::V4).len(), 2);
        object["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        ranges.change("more", Some(&object));
        assert_eq!(ranges.all(Family::V4).len(), 1);
        assert_eq!(next(&mut object, true, true), Some(Write::Status));
        assert_eq!(object["status"]["conditions"][0]["reason"], "Terminating");
        assert_eq!(next(&mut object, true, false), Some(Write::Object));
        assert_eq!(object["metadata"]["finalizers"], json!([]));
    }
}
