//! Merges all Services into one table, resolves conflicting addresses and renders incremental
//! transactions.
//!
//! One failed command aborts a whole transaction, so the diff must be exact.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use kijabi_client::Key;

use super::base::BaseChains;
use super::plan::{Frontend, PoolName, Rules};
use super::pools::{self, Allocator, Pool, PoolId, PoolSpec};
use super::sets::{self, ElementDiff, Elements, Entry, Group};
use crate::nft::TableId;

type Element = (Group, String);

/// The rules of all services as the kernel should have them.
#[derive(Debug, Default)]
pub(super) struct Table {
    services: BTreeMap<Key, Installed>,
    /// The Services that claim each element. The first one wins.
    claims: BTreeMap<Element, BTreeMap<Key, Entry<PoolId>>>,
    allocator: Allocator,
    /// The Services that claim each health check port, with their numbers of local endpoints.
    health: BTreeMap<u16, BTreeMap<Key, usize>>,
}

/// What one service has in the table.
#[derive(Debug, Default)]
struct Installed {
    elements: Vec<Element>,
    pools: Vec<(PoolName, Pool)>,
    flows: BTreeMap<Frontend, BTreeSet<SocketAddr>>,
    health_port: Option<u16>,
}

#[derive(Debug, Default)]
pub(super) struct TableDiff {
    elements: ElementDiff,
    /// The affinity timeouts before the first change.
    timeouts: Option<BTreeSet<u32>>,
    /// The endpoints of the UDP frontends that changed.
    pub(super) flows: BTreeMap<Frontend, BTreeSet<SocketAddr>>,
    /// Health check ports that may have to answer differently.
    pub(super) health_ports: BTreeSet<u16>,
}

// === impl Table ===

impl Table {
    /// Replaces a Service's rules. Empty rules remove it.
    pub(super) fn set(&mut self, key: &Key, new: Rules, change: &mut TableDiff) {
        let old = self.services.remove(key).unwrap_or_default();
        let pools = self.set_pools(key, old.pools, &new.pools, change);
        for element in old.elements.iter().filter(|it| !new.elements.contains_key(*it)) {
            self.claim(element, key, None, change);
        }
        let mut elements = Vec::with_capacity(new.elements.len());
        for (element, entry) in new.elements {
            let entry = entry.resolve(|name| Some(pools.get(&name)?.id));
            self.claim(&element, key, Some(entry), change);
            elements.push(element);
        }
        for frontend in old.flows.keys().filter(|frontend| !new.flows.contains_key(*frontend)) {
            if !self.is_of_another(key, *frontend) {
                change.flows.insert(*frontend, BTreeSet::new());
            }
        }
        for (frontend, endpoints) in &new.flows {
            if old.flows.get(frontend) != Some(endpoints) && !self.is_of_another(key, *frontend) {
                change.flows.insert(*frontend, endpoints.clone());
            }
        }
        let health = old.health_port.map(|port| (port, None)).into_iter();
        for (port, local) in health.chain(new.health.map(|(port, local)| (port, Some(local)))) {
            set_claim(&mut self.health, &port, key, local);
            change.health_ports.insert(port);
        }
        if !elements.is_empty() {
            let (pools, health_port) = (pools.into_iter().collect(), new.health.map(|it| it.0));
            let installed = Installed { elements, pools, flows: new.flows, health_port };
            self.services.insert(key.clone(), installed);
        }
    }

    fn set_pools(
        &mut self,
        key: &Key,
        old: Vec<(PoolName, Pool)>,
        wanted: &BTreeMap<PoolName, PoolSpec>,
        change: &mut TableDiff,
    ) -> BTreeMap<PoolName, Pool> {
        change.timeouts.get_or_insert_with(|| self.allocator.timeouts());
        let (mut old, mut new) = (BTreeMap::from_iter(old), BTreeMap::new());
        for (name, spec) in wanted {
            let Some(mut pool) = old.remove(name).or_else(|| self.allocator.create()) else {
                tracing::error!(service = %key, "too many service ports; connections to this one are refused");
                continue;
            };
            let before = pool.elements(key);
            self.allocator.update(&mut pool, spec);
            change.elements.replace(before, pool.elements(key));
            new.insert(*name, pool);
        }
        for pool in old.values() {
            change.elements.replace(pool.elements(key), Elements::new());
            self.allocator.remove(pool);
        }
        new
    }

    /// Whether the address is another Service's cluster IP, which takes precedence.
    fn is_of_another(&self, key: &Key, frontend: Frontend) -> bool {
        let Some(address) = frontend.0 else { return false };
        let owners = self.claims.get(&(Group::ClusterIps, address.to_string()));
        owners.is_some_and(|owners| !owners.contains_key(key))
    }

    fn claim(
        &mut self,
        element: &Element,
        key: &Key,
        entry: Option<Entry<PoolId>>,
        change: &mut TableDiff,
    ) {
        let before = self.elements(element);
        set_claim(&mut self.claims, element, key, entry);
        change.elements.replace(before, self.elements(element));
    }

    fn elements(&self, element @ (group, key): &Element) -> Elements {
        let entry = self.claims.get(element).and_then(|claims| claims.values().next());
        entry.map(|entry| group.elements(key, entry)).unwrap_or_default()
    }

    /// The service that load balancers ask for at `port`, and how many endpoints of it this node has.
    pub(super) fn health(&self, port: u16) -> Option<(Key, usize)> {
        self.health.get(&port)?.iter().next().map(|(key, local)| (key.clone(), *local))
    }

    /// The endpoints of all UDP frontends.
    pub(super) fn flows(&self) -> BTreeMap<Frontend, BTreeSet<SocketAddr>> {
        let all = self.services.iter().flat_map(|(key, installed)| {
            installed.flows.iter().filter(|(frontend, _)| !self.is_of_another(key, **frontend))
        });
        all.map(|(frontend, endpoints)| (*frontend, endpoints.clone())).collect()
    }

    /// The transaction that carries out a change.
    pub(super) fn commands(&self, table: &TableId, change: &TableDiff) -> String {
        let (mut text, timeouts) = (change.elements.commands(table), self.allocator.timeouts());
        if change.timeouts.as_ref().is_some_and(|before| *before != timeouts) {
            text += &pools::remember_commands(table, &timeouts);
        }
        text
    }

    /// The transaction that creates or replaces the whole table.
    pub(super) fn whole(&self, base: &BaseChains) -> String {
        let table = &base.table;
        let mut text = format!("{}table {table} {{\n", table.deletion());
        sets::declare(table.family, base.cluster, &mut text);
        pools::declare(table.family, &mut text);
        base.chains(&mut text);
        text.push_str("}\n");
        let of_pools = self.services.iter().flat_map(|(key, installed)| {
            installed.pools.iter().map(move |(_, pool)| pool.elements(key))
        });
        let mut all = ElementDiff::default();
        for elements in of_pools.chain(self.claims.keys().map(|element| self.elements(element))) {
            all.replace(Elements::new(), elements);
        }
        text + &pools::remember_commands(table, &self.allocator.timeouts()) + &all.commands(table)
    }
}

/// Sets or withdraws the claim of the service `key` to `what`.
fn set_claim<W: Clone + Ord, V>(
    all: &mut BTreeMap<W, BTreeMap<Key, V>>,
    what: &W,
    key: &Key,
    value: Option<V>,
) {
    let claims = all.entry(what.clone()).or_default();
    match value {
        Some(value) => claims.insert(key.clone(), value),
        None => claims.remove(key),
    };
    if claims.is_empty() {
        all.remove(what);
    }
}
