//! Assigns pool addresses and announcing nodes by MetalLB's rules. An assignment is kept while it
//! is valid, and those of other controllers are left alone.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kijabi_client::{ANNOUNCED_BY, Key};
use kijabi_common::ip::{self, Dual, OfFamily as _};
use kube::core::{Selector, SelectorExt as _};

use super::on_nodes::{has_node_addresses, ports};
use super::pool::{IpAddressPool, L2Advertisement};
use crate::nodes::is_ready;
use crate::service::families_of;
use crate::suspects::is_suspected;

/// The annotation that records a Service's pool.
pub(crate) const FROM_POOL: &str = "metallb.io/ip-allocated-from-pool";
const WANTED_IPS: &str = "metallb.io/loadBalancerIPs";
pub(super) const WANTED_POOL: &str = "metallb.io/address-pool";
const SHARING_KEY: &str = "metallb.io/allow-shared-ip";
pub(super) const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The most addresses of a pool to search for a free one.
const TRIES_MAX: usize = 1 << 16;

/// The services that have each address.
type Holders<'a> = BTreeMap<IpAddr, Vec<&'a Service>>;

#[derive(Debug, Default)]
pub(crate) struct View {
    pub(crate) services: Vec<Arc<Service>>,
    pub(crate) pools: Vec<Arc<IpAddressPool>>,
    pub(crate) advertisements: Vec<Arc<L2Advertisement>>,
    pub(crate) nodes: Vec<Arc<Node>>,
    /// Only for Services with `externalTrafficPolicy: Local`.
    pub(crate) slices: BTreeMap<Key, Vec<Arc<EndpointSlice>>>,
}

/// The desired state of one Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Assignment {
    /// One of each of its families that the pool has.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) pool: Option<String>,
    pub(crate) node: Option<String>,
    /// Why it has no address.
    pub(crate) problem: Option<String>,
}

/// The assignments of the Services that this controller manages, in the order of `view`.
pub(crate) fn plan(view: &View) -> Vec<(Arc<Service>, Assignment)> {
    let mut pools = view.pools.clone();
    pools.sort_by_key(|pool| {
        let priority = pool.spec.service_allocation.as_ref().map_or(0, |it| it.priority);
        (priority == 0, priority, pool.metadata.name.clone())
    });
    let ours: Vec<&Arc<Service>> =
        view.services.iter().filter(|service| is_ours(service)).collect();
    // Existing assignments take precedence over new ones.
    let mut taken = Holders::new();
    for service in &view.services {
        for address in status_addresses(service) {
            taken.entry(address).or_default().push(service);
        }
    }
    let (mut kept, mut keepers) = (BTreeMap::new(), Holders::new());
    // An address stays with the oldest of those that can no longer share it.
    let mut by_age = ours.clone();
    by_age.sort_by_key(|it| it.metadata.creation_timestamp.clone());
    for service in by_age {
        let mut held = status_addresses(service);
        held.retain(|it| families_of(service).has(it.family()));
        let is_kept = |pool: &&Arc<IpAddressPool>| {
            held.iter().all(|it| may_have(service, pool, *it) && is_open(&keepers, *it, service))
        };
        if let Some(pool) = pools.iter().find(is_kept).filter(|_| !held.is_empty()) {
            for address in &held {
                keepers.entry(*address).or_default().push(service);
            }
            kept.insert(Key::of(&**service), (held, pool.clone()));
        }
    }
    let (mut all, mut announcers) = (Vec::new(), BTreeMap::new());
    for service in ours {
        let kept = kept.remove(&Key::of(&**service));
        let kept =
            kept.and_then(|(held, pool)| Some((from_pool(service, &pool, &held, &taken)?, pool)));
        let assignment = match kept.map_or_else(|| choose(service, &pools, &taken), Ok) {
            Ok((addresses, pool)) => {
                for address in &addresses {
                    taken.entry(*address).or_default().push(service);
                }
                let address = addresses[0];
                // A shared address has a single announcer.
                let first = keepers.get(&address).map_or(&**service, |it| it[0]);
                let node = announcers
                    .entry(address)
                    .or_insert_with(|| announcer(view, first, &pool, address));
                Assignment {
                    addresses,
                    pool: pool.metadata.name.clone(),
                    node: node.clone(),
                    problem: None,
                }
            }
            Err(problem) => Assignment { problem: Some(problem), ..Assignment::default() },
        };
        all.push((service.clone(), assignment));
    }
    all
}

/// Whether all others that have the address share it with this service.
fn is_open(holders: &Holders<'_>, address: IpAddr, service: &Service) -> bool {
    holders
        .get(&address)
        .into_iter()
        .flatten()
        .all(|other| std::ptr::eq(*other, service) || can_share(other, service))
}

/// The same sharing key, no common port, and traffic that the same nodes can take.
fn can_share(one: &Service, other: &Service) -> bool {
    let [a, b] = [one, other].map(|it| {
        let pods = it.spec.as_ref().filter(|_| super::is_local(it)).map(|spec| &spec.selector);
        (annotation(it, SHARING_KEY).filter(|key| !key.is_empty()), pods)
    });
    let used = ports(one);
    a.0.is_some() && a == b && ports(other).iter().all(|port| !used.contains(port))
}

/// Reads an annotation. Those that users set also count under MetalLB's former prefix.
pub(crate) fn annotation<'a>(service: &'a Service, name: &str) -> Option<&'a str> {
    let all = service.metadata.annotations.as_ref()?;
    let wish = name.strip_prefix("metallb.io/").filter(|_| name != FROM_POOL);
    all.get(name).or_else(|| all.get(&format!("metallb.universe.tf/{}", wish?))).map(String::as_str)
}

/// The addresses in `status.loadBalancer`.
pub(crate) fn status_addresses(service: &Service) -> Vec<IpAddr> {
    let status = service.status.as_ref().and_then(|it| it.load_balancer.as_ref());
    let ingress = status.into_iter().flat_map(|it| it.ingress.iter().flatten());
    ingress.filter_map(|one| one.ip.as_ref()?.parse().ok()).collect()
}

pub(super) fn is_ours(service: &Service) -> bool {
    let is_balancer = service.spec.as_ref().is_some_and(|spec| {
        spec.type_.as_deref() == Some("LoadBalancer") && spec.load_balancer_class.is_none()
    });
    let is_given = annotation(service, FROM_POOL).is_some()
        || has_node_addresses(service)
        || status_addresses(service).is_empty();
    is_balancer && is_given && service.metadata.deletion_timestamp.is_none()
}

/// The address that the service asks for.
pub(super) fn wanted(service: &Service) -> Option<&str> {
    let by_field = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref());
    annotation(service, WANTED_IPS).or(by_field).filter(|text| !text.is_empty())
}

fn selects(selectors: &[LabelSelector], labels: Option<&BTreeMap<String, String>>) -> bool {
    let none = BTreeMap::new();
    selectors.iter().any(|selector| {
        let selector = Selector::try_from(selector.clone());
        selector.is_ok_and(|selector| selector.matches(labels.unwrap_or(&none)))
    })
}

/// Whether the pool's `serviceAllocation` admits the Service.
fn serves(service: &Service, pool: &IpAddressPool) -> bool {
    let Some(allocation) = &pool.spec.service_allocation else { return true };
    let namespace = service.metadata.namespace.clone().unwrap_or_default();
    let by_namespace =
        allocation.namespaces.is_empty() || allocation.namespaces.contains(&namespace);
    let labels = service.metadata.labels.as_ref();
    let selectors = &allocation.service_selectors;
    by_namespace && (selectors.is_empty() || selects(selectors, labels))
}

fn may_have(service: &Service, pool: &IpAddressPool, address: IpAddr) -> bool {
    let is_wanted = wanted(service).is_none_or(|text| {
        text.parse::<Dual<IpAddr>>().is_ok_and(|it| it.of(address.family()) == Some(address))
    });
    let by_pool = annotation(service, WANTED_POOL);
    let is_pool = by_pool.is_none_or(|name| pool.metadata.name.as_deref() == Some(name));
    is_wanted && is_pool && serves(service, pool) && pool.spec.allows(address)
}

/// The addresses that a Service holds in a pool, plus free ones for its other families. Only
/// `PreferDualStack` accepts a missing family.
fn from_pool(
    service: &Service,
    pool: &IpAddressPool,
    held: &[IpAddr],
    taken: &Holders<'_>,
) -> Option<Vec<IpAddr>> {
    let asked = wanted(service).and_then(|it| it.parse::<Dual<IpAddr>>().ok());
    let of_family = |family| {
        let mut free = asked
            .and_then(|it| it.of(family))
            .into_iter()
            .chain(pool.spec.addresses(family).take(TRIES_MAX));
        let is_free = |it: &IpAddr| is_open(taken, *it, service) && may_have(service, pool, *it);
        held.iter().copied().find(|it| it.family() == family).or_else(|| free.find(is_free))
    };
    let families = families_of(service);
    let found: Vec<IpAddr> = families.iter().filter_map(of_family).collect();
    let policy = service.spec.as_ref().and_then(|it| it.ip_family_policy.as_deref());
    let needed = if policy == Some("PreferDualStack") { 1 } else { families.iter().count() };
    (found.len() >= needed).then_some(found)
}

// Differs from Kubernetes: there is a controller for load balancers without a cloud.
/// Allocates addresses for a Service that has none. The errors are MetalLB's.
fn choose(
    service: &Service,
    pools: &[Arc<IpAddressPool>],
    taken: &Holders<'_>,
) -> Result<(Vec<IpAddr>, Arc<IpAddressPool>), String> {
    if let Some(wanted) = wanted(service) {
        let asked: Dual<IpAddr> =
            wanted.parse().map_err(|_| format!("invalid spec.loadBalancerIP {wanted:?}"))?;
        let pool = pools.iter().find(|pool| asked.iter().all(|it| may_have(service, pool, it)));
        let pool = pool.ok_or_else(|| format!("[{wanted:?}] is not allowed in config"))?;
        if !asked.iter().all(|it| is_open(taken, it, service)) {
            return Err(format!("can't change sharing key for {wanted:?}, address also in use"));
        }
        let found = from_pool(service, pool, &[], taken).map(|it| (it, pool.clone()));
        return found.ok_or_else(|| {
            format!("requested loadBalancer IP(s) [{wanted:?}] does not match the ipFamily of the service")
        });
    }
    let by_name = annotation(service, WANTED_POOL);
    if let Some(name) = by_name
        && !pools.iter().any(|pool| pool.metadata.name.as_deref() == Some(name))
    {
        return Err(format!("unknown pool {name:?}"));
    }
    let open = pools.iter().filter(|it| by_name.is_some() || it.spec.auto_assign != Some(false));
    let offers = open.filter_map(|it| Some((from_pool(service, it, &[], taken)?, it.clone())));
    // The first pool with the most families.
    let best = offers.min_by_key(|(addresses, _)| std::cmp::Reverse(addresses.len()));
    best.ok_or_else(|| "no available IPs".to_owned())
}

/// The node to announce an address; the current one while it is eligible.
fn announcer(
    view: &View,
    service: &Service,
    pool: &IpAddressPool,
    address: IpAddr,
) -> Option<String> {
    let name = pool.metadata.name.clone().unwrap_or_default();
    let of_pool = view.advertisements.iter().filter(|one| {
        let (names, selectors) = (&one.spec.ip_address_pools, &one.spec.ip_address_pool_selectors);
        names.is_empty() && selectors.is_empty()
            || names.contains(&name)
            || selects(selectors, pool.metadata.labels.as_ref())
    });
    let of_pool: Vec<_> = of_pool.collect();
    let spec = service.spec.as_ref()?;
    let is_local = spec.external_traffic_policy.as_deref() == Some("Local");
    let slices = view.slices.get(&Key::of(service));
    let endpoints: Vec<_> =
        slices.into_iter().flatten().flat_map(|slice| slice.endpoints.iter().flatten()).collect();
    let has_endpoint = |node: &str| {
        endpoints.iter().any(|endpoint| {
            let is_ready = endpoint.conditions.as_ref().and_then(|it| it.ready).unwrap_or(true);
            is_ready && endpoint.node_name.as_deref() == Some(node)
        })
    };
    let may = |node: &Node| {
        let labels = node.metadata.labels.as_ref();
        let is_excluded = labels.is_some_and(|labels| labels.contains_key(EXCLUDED));
        let is_selected = of_pool.iter().any(|one| {
            one.spec.node_selectors.is_empty() || selects(&one.spec.node_selectors, labels)
        });
        let name = node.metadata.name.as_deref().unwrap_or_default();
        !is_excluded && is_selected && is_ready(node) && (!is_local || has_endpoint(name))
    };
    let mut nodes: Vec<&Node> = view.nodes.iter().map(AsRef::as_ref).filter(|it| may(it)).collect();
    avoid_suspects(&mut nodes);
    let names: Vec<&str> = nodes.iter().filter_map(|it| it.metadata.name.as_deref()).collect();
    let now = annotation(service, ANNOUNCED_BY).filter(|name| names.contains(name));
    // Addresses are spread over the nodes.
    let next = || names.get(ip::number(address) as usize % names.len().max(1)).copied();
    now.or_else(next).map(str::to_owned)
}

/// Leaves out the nodes that the failure detector suspects, unless no other is there.
pub(super) fn avoid_suspects(nodes: &mut Vec<&Node>) {
    if !nodes.iter().all(|it| is_suspected(it)) {
        nodes.retain(|it| !is_suspected(it));
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
