//! Renders the policy table, and changes to it, as `nft` transactions.
//!
//! Only a connection's first packet is checked. Connections from the node to its own pods bypass
//! these hooks, so probes always work.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use kijabi_common::ip::Family;

use super::plan::{Direction, Rules};
use crate::bridge::NEIGHBOUR_DISCOVERY;
use crate::nft::{Syntax as _, TableId};

/// Unreferenced chains and sets. The kernel may take a moment to release them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Leftovers {
    chains: BTreeSet<String>,
    sets: BTreeSet<String>,
}

/// The transaction that replaces the whole table. Without rules the table is deleted, so that
/// packets cost nothing.
pub(super) fn whole(table: &TableId, rules: &Rules) -> String {
    let deletion = table.deletion();
    if *rules == Rules::default() {
        return deletion;
    }
    format!("{deletion}add table {table}\n{}", contents(table, rules))
}

/// The commands that fill an empty table.
pub(super) fn contents(table: &TableId, rules: &Rules) -> String {
    let (mut text, ip, address) = (String::new(), table.family.ip(), table.family.address_type());
    for direction in Direction::BOTH {
        let _ =
            writeln!(text, "add map {table} {} {{ type {address} : verdict; }}", direction.name());
    }
    // Before the node's own rules, which need not be asked then.
    for (chain, hook, direction) in [
        ("from-pods", "forward priority -20", Direction::Egress),
        ("to-pods", "forward priority -10", Direction::Ingress),
        ("to-node", "input priority -20", Direction::Egress),
    ] {
        let (map, own) = (direction.name(), direction.own());
        let _ = write!(
            text,
            "add chain {table} {chain} {{ type filter hook {hook}; policy accept; }}\n\
             add rule {table} {chain} ct state established,related accept\n"
        );
        // "Packet too big" is related to its connection.
        if table.family == Family::V6 {
            let _ = writeln!(text, "add rule {table} {chain} {NEIGHBOUR_DISCOVERY} accept");
        }
        let _ = writeln!(text, "add rule {table} {chain} {ip} {own} vmap @{map}");
    }
    text + &change(table, &Rules::default(), rules)
}

/// The transaction for a change, without the removal of leftovers.
pub(super) fn change(table: &TableId, old: &Rules, new: &Rules) -> String {
    let mut text = String::new();
    for (name, (has_ports, elements)) in &new.sets {
        let before = old.sets.get(name);
        if before.is_none() {
            let ports = if *has_ports { " . inet_proto . inet_service" } else { "" };
            let address = table.family.address_type();
            // It may be left from before.
            let _ = writeln!(text, "add set {table} {name} {{ type {address}{ports}; }}");
            let _ = writeln!(text, "flush set {table} {name}");
        }
        let none = BTreeSet::new();
        let before = before.map_or(&none, |(_, elements)| elements);
        let mut tell = |verb: &str, elements: Vec<&String>| {
            if !elements.is_empty() {
                let elements: Vec<&str> = elements.into_iter().map(String::as_str).collect();
                let elements = elements.join(", ");
                let _ = writeln!(text, "{verb} element {table} {name} {{ {elements} }}");
            }
        };
        tell("delete", before.difference(elements).collect());
        tell("add", elements.difference(before).collect());
    }
    // All chains come before the rules that lead to them.
    for name in new.chains.keys().filter(|name| !old.chains.contains_key(*name)) {
        let _ = writeln!(text, "add chain {table} {name}");
    }
    for (name, rules) in new.chains.iter().filter(|(name, it)| old.chains.get(*name) != Some(it)) {
        let _ = writeln!(text, "flush chain {table} {name}");
        for rule in rules {
            let _ = writeln!(text, "add rule {table} {name} {rule}");
        }
    }
    for ((direction, address), _) in old.pods.iter().filter(|(pod, _)| !new.pods.contains_key(*pod))
    {
        let _ = writeln!(text, "delete element {table} {} {{ {address} }}", direction.name());
    }
    for ((direction, address), chain) in
        new.pods.iter().filter(|(pod, _)| !old.pods.contains_key(*pod))
    {
        let map = direction.name();
        let _ = writeln!(text, "add element {table} {map} {{ {address} : goto {chain} }}");
    }
    text
}

// === impl Leftovers ===

impl Leftovers {
    /// Adds what a change has emptied, without what it uses again.
    pub(super) fn follow(&mut self, old: &Rules, new: &Rules) {
        fn gone<V>(
            left: &mut BTreeSet<String>,
            old: &BTreeMap<String, V>,
            new: &BTreeMap<String, V>,
        ) {
            left.extend(old.keys().cloned());
            left.retain(|name| !new.contains_key(name));
        }
        gone(&mut self.chains, &old.chains, &new.chains);
        gone(&mut self.sets, &old.sets, &new.sets);
    }

    /// The transaction that removes them. Chains are emptied first: they may lead to each other.
    pub(super) fn commands(&self, table: &TableId) -> String {
        let flush = self.chains.iter().map(|name| format!("flush chain {table} {name}\n"));
        let chains = self.chains.iter().map(|name| format!("delete chain {table} {name}\n"));
        let sets = self.sets.iter().map(|name| format!("delete set {table} {name}\n"));
        flush.chain(chains).chain(sets).collect()
    }
}
