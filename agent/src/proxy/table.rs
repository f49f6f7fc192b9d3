//! The table of all services, and what has to be told to `nft` when some of them change.
//!
//! Owns: who of several services has an address that they all claim, and the order of commands in a
//! transaction. Pure. Must not know: what the rules of a service say. A newcomer's trap: one command
//! that the kernel refuses undoes the whole transaction, so nothing is added that is there and
//! nothing removed that is not.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::SocketAddrV4;

use kijabi_client::Key;

use super::frame::Frame;
use super::plan::{Front, Rules};
use super::shared::{self, Entry, Shared};

type Element = (Shared, String);

/// The rules of all services as the kernel should have them.
#[derive(Debug, Default)]
pub(super) struct Table {
    services: BTreeMap<Key, Rules>,
    /// Who claims an element, and with which entry: the first one has it.
    claims: BTreeMap<Element, BTreeMap<Key, Entry>>,
    /// The health check port and the number of local endpoints, of services that have one.
    health: BTreeMap<Key, (u16, usize)>,
}

/// What is different now.
#[derive(Debug, Default)]
pub(super) struct TableDiff {
    chains: BTreeMap<String, Option<Vec<String>>>,
    new_chains: BTreeSet<String>,
    new_clients: BTreeMap<String, u32>,
    old_clients: BTreeSet<String>,
    /// The elements that were touched, and their entries before.
    elements: BTreeMap<Element, Option<Entry>>,
    /// Where UDP goes now, from fronts that changed.
    pub(super) flows: BTreeMap<Front, BTreeSet<SocketAddrV4>>,
}

/// Chains and sets that nothing leads to any more. The kernel may take a moment to see that.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Leftovers {
    chains: BTreeSet<String>,
    clients: BTreeSet<String>,
}

// === impl Leftovers ===

impl Leftovers {
    /// Adds what a change has emptied, without what it uses again.
    pub(super) fn follow(&mut self, change: &TableDiff) {
        self.chains.retain(|name| !change.new_chains.contains(name));
        self.clients.retain(|name| !change.new_clients.contains_key(name));
        let gone = change.chains.iter().filter(|(_, chain)| chain.is_none());
        self.chains.extend(gone.map(|(name, _)| name.clone()));
        self.clients.extend(change.old_clients.iter().cloned());
    }

    /// The transaction that removes them.
    pub(super) fn commands(&self, table: &str) -> String {
        let chains = self.chains.iter().map(|name| format!("delete chain ip {table} {name}\n"));
        let clients = self.clients.iter().map(|name| format!("delete set ip {table} {name}\n"));
        chains.chain(clients).collect()
    }
}

// === impl Table ===

impl Table {
    /// Takes the rules of a service; none: it is gone.
    pub(super) fn set(&mut self, key: &Key, rules: Option<Rules>, change: &mut TableDiff) {
        let old = self.services.remove(key).unwrap_or_default();
        let new = rules.unwrap_or_default();
        if old == new {
            if new != Rules::default() {
                self.services.insert(key.clone(), new);
            }
            return;
        }
        match new.health {
            Some(health) => self.health.insert(key.clone(), health),
            None => self.health.remove(key),
        };
        for name in old.chains.keys().filter(|name| !new.chains.contains_key(*name)) {
            change.chains.insert(name.clone(), None);
        }
        for (name, chain) in &new.chains {
            let before = old.chains.get(name);
            if before.is_none() {
                change.new_chains.insert(name.clone());
            }
            if before != Some(chain) {
                change.chains.insert(name.clone(), Some(chain.clone()));
            }
        }
        let is_new = |(name, _): &(&String, &u32)| !old.clients.contains_key(*name);
        change
            .new_clients
            .extend(new.clients.iter().filter(is_new).map(|(name, it)| (name.clone(), *it)));
        let is_gone = |name: &&String| !new.clients.contains_key(*name);
        change.old_clients.extend(old.clients.keys().filter(is_gone).cloned());
        for element in old.elements.keys().filter(|it| !new.elements.contains_key(*it)) {
            self.claim(element, key, None, change);
        }
        for (element, entry) in &new.elements {
            if old.elements.get(element) != Some(entry) {
                self.claim(element, key, Some(entry.clone()), change);
            }
        }
        for front in old.flows.keys().filter(|front| !new.flows.contains_key(*front)) {
            if !self.is_of_another(key, *front) {
                change.flows.insert(*front, BTreeSet::new());
            }
        }
        for (front, endpoints) in &new.flows {
            if old.flows.get(front) != Some(endpoints) && !self.is_of_another(key, *front) {
                change.flows.insert(*front, endpoints.clone());
            }
        }
        if new != Rules::default() {
            self.services.insert(key.clone(), new);
        }
    }

    /// Whether the address is another service's own, which `key` can only claim in vain.
    fn is_of_another(&self, key: &Key, front: Front) -> bool {
        let Some(address) = front.0 else { return false };
        let owners = self.claims.get(&(Shared::ClusterIps, address.to_string()));
        owners.is_some_and(|owners| !owners.contains_key(key))
    }

    fn claim(
        &mut self,
        element: &Element,
        key: &Key,
        entry: Option<Entry>,
        change: &mut TableDiff,
    ) {
        let claims = self.claims.entry(element.clone()).or_default();
        let before = claims.values().next().cloned();
        change.elements.entry(element.clone()).or_insert(before);
        match entry {
            Some(entry) => drop(claims.insert(key.clone(), entry)),
            None => drop(claims.remove(key)),
        }
        if claims.is_empty() {
            self.claims.remove(element);
        }
    }

    /// The ports where load balancers ask for a service's endpoints on this node.
    pub(super) fn health(&self) -> BTreeMap<u16, (Key, usize)> {
        self.health.iter().map(|(key, (port, local))| (*port, (key.clone(), *local))).collect()
    }

    /// Where UDP goes from all fronts.
    pub(super) fn flows(&self) -> BTreeMap<Front, BTreeSet<SocketAddrV4>> {
        let all = self.services.iter().flat_map(|(key, rules)| {
            rules.flows.iter().filter(|(front, _)| !self.is_of_another(key, **front))
        });
        all.map(|(front, endpoints)| (*front, endpoints.clone())).collect()
    }

    /// The transaction that carries out a change, but for what it leaves over.
    pub(super) fn commands(&self, frame: &Frame, change: &TableDiff) -> String {
        let table = &frame.table;
        let mut first = String::new();
        for (name, seconds) in &change.new_clients {
            let _ = writeln!(first, "add set ip {table} {name} {}", clients(*seconds));
        }
        // All chains come before the rules that lead to them.
        for name in &change.new_chains {
            let _ = writeln!(first, "add chain ip {table} {name}");
        }
        for (name, chain) in &change.chains {
            if !change.new_chains.contains(name) {
                let _ = writeln!(first, "flush chain ip {table} {name}");
            }
            for rule in chain.iter().flatten() {
                let _ = writeln!(first, "add rule ip {table} {name} {rule}");
            }
        }
        first + &self.element_commands(table, change.elements.iter())
    }

    /// The commands that take elements from what they were to what they are, one or two for each set.
    fn element_commands<'a>(
        &self,
        table: &str,
        touched: impl Iterator<Item = (&'a Element, &'a Option<Entry>)>,
    ) -> String {
        let mut deleted = BTreeMap::<String, Vec<String>>::new();
        let mut added = deleted.clone();
        for (element @ (shared, key), before) in touched {
            let now = self.claims.get(element).and_then(|claims| claims.values().next());
            let [old, new] = [before.as_ref(), now]
                .map(|entry| entry.map(|it| shared.elements(it)).unwrap_or_default());
            for (set, _) in old.iter().filter(|(set, value)| new.get(*set) != Some(value)) {
                deleted.entry(set.clone()).or_default().push(key.clone());
            }
            for (set, value) in new.into_iter().filter(|(set, value)| old.get(set) != Some(value)) {
                added.entry(set).or_default().push(format!("{key}{value}"));
            }
        }
        let mut text = String::new();
        for (verb, sets) in [("delete", deleted), ("add", added)] {
            for (set, elements) in sets {
                let _ =
                    writeln!(text, "{verb} element ip {table} {set} {{ {} }}", elements.join(", "));
            }
        }
        text
    }

    /// The transaction that makes the whole table, in place of one that may be there.
    pub(super) fn whole(&self, frame: &Frame) -> String {
        let table = &frame.table;
        let mut text =
            format!("add table ip {table}\ndelete table ip {table}\ntable ip {table} {{\n");
        shared::declare(&mut text);
        let all = || self.services.values();
        for (name, seconds) in all().flat_map(|rules| &rules.clients) {
            let _ = writeln!(text, "set {name} {}", clients(*seconds));
        }
        for (name, rules) in all().flat_map(|rules| &rules.chains) {
            let _ = writeln!(text, "chain {name} {{\n{}\n}}", rules.join("\n"));
        }
        frame.chains(&mut text);
        text.push_str("}\n");
        text + &self.element_commands(table, self.claims.keys().map(|element| (element, &None)))
    }
}

fn clients(seconds: u32) -> String {
    format!("{{ type ipv4_addr; flags dynamic, timeout; timeout {seconds}s; }}")
}
