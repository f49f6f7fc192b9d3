//! The arithmetic of address ranges. Pure.
//!
//! Owns: which /24 is next. Must not know: nodes. A newcomer's trap: a range outside the cluster's, set
//! by hand on a node, takes nothing away from it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use ipnet::Ipv4Net;

/// Bits of a node's range.
const NODE_BITS: u8 = 24;

/// The cluster's range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Range(Ipv4Net);

// === impl Range ===

impl Range {
    /// Reads the cluster's range; it must have room for one node's at least.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let range: Ipv4Net = text.parse().ok()?;
        (range.prefix_len() <= NODE_BITS).then_some(Self(range.trunc()))
    }

    /// The numbers of the node ranges that `cidr` overlaps.
    fn overlapped(self, cidr: &str) -> std::ops::Range<u32> {
        let Ok(other) = cidr.parse::<Ipv4Net>() else { return 0..0 };
        let base = self.0.network();
        let (first, last) = (other.network().max(base), other.broadcast().min(self.0.broadcast()));
        let number = |address: Ipv4Addr| (address.to_bits() - base.to_bits()) >> (32 - NODE_BITS);
        if first <= last { number(first)..number(last) + 1 } else { 0..0 }
    }
}

/// Which node has which part of the cluster's range.
pub(crate) struct Allocator {
    range: Range,
    by_node: BTreeMap<String, String>,
    /// How many nodes overlap each node range in use, by its number.
    used: BTreeMap<u32, u32>,
}

impl Allocator {
    pub(crate) fn new(range: Range) -> Self {
        Self { range, by_node: BTreeMap::new(), used: BTreeMap::new() }
    }

    /// Records the range that a node has.
    pub(crate) fn occupy(&mut self, node: &str, cidr: &str) {
        self.release(node);
        self.by_node.insert(node.to_owned(), cidr.to_owned());
        for number in self.range.overlapped(cidr) {
            *self.used.entry(number).or_default() += 1;
        }
    }

    /// Frees the range of a node.
    pub(crate) fn release(&mut self, node: &str) {
        let Some(cidr) = self.by_node.remove(node) else { return };
        for number in self.range.overlapped(&cidr) {
            if let Some(users @ 2..) = self.used.remove(&number) {
                self.used.insert(number, users - 1);
            }
        }
    }

    /// The node's range; the lowest free one if it has none yet.
    pub(crate) fn allocate(&mut self, node: &str) -> Option<String> {
        if let Some(cidr) = self.by_node.get(node) {
            return Some(cidr.clone());
        }
        let number =
            self.used.keys().zip(0..).take_while(|(used, at)| **used == *at).count() as u32;
        if number >= 1 << (NODE_BITS - self.range.0.prefix_len()) {
            return None;
        }
        let base = Ipv4Addr::from(self.range.0.network().to_bits() + (number << (32 - NODE_BITS)));
        let cidr = format!("{base}/{NODE_BITS}");
        self.occupy(node, &cidr);
        Some(cidr)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Range {
        fn next_free<'a>(self, taken: impl Iterator<Item = &'a str>) -> Option<String> {
            let mut allocator = Allocator::new(self);
            for cidr in taken {
                allocator.occupy(cidr, cidr);
            }
            allocator.allocate("new")
        }
    }

    #[test]
    fn a_range_is_free_when_its_last_user_is_gone() {
        let mut allocator = Allocator::new(Range::parse("10.0.0.0/24").unwrap());
        let only = Some("10.0.0.0/24".to_owned());
        assert_eq!(allocator.allocate("a"), only);
        assert_eq!(allocator.allocate("a"), only, "a retry gets the same range");
        allocator.occupy("b", "10.0.0.128/25");
        allocator.release("a");
        assert_eq!(allocator.allocate("c"), None);
        allocator.release("b");
        assert_eq!(allocator.allocate("c"), only);
    }

    #[test]
    fn the_lowest_free_range_is_next() {
        let range = Range::parse("172.16.0.0/16").unwrap();
        for (taken, next) in [
            (&[][..], Some("172.16.0.0/24")),
            (&["172.16.0.0/24", "172.16.2.0/24"][..], Some("172.16.1.0/24")),
            (&["10.0.0.0/24", "nonsense"][..], Some("172.16.0.0/24")),
            (&["172.16.0.0/23"][..], Some("172.16.2.0/24")),
            (&["172.16.0.0/16"][..], None),
            (&["0.0.0.0/0"][..], None),
        ] {
            let free = range.next_free(taken.iter().copied());
            assert_eq!(free.as_deref(), next, "{taken:?}");
        }
    }

    #[test]
    fn all_ranges_are_handed_out_once_and_then_none() {
        let range = Range::parse("172.16.0.0/22").unwrap();
        let mut taken: Vec<String> = Vec::new();
        while let Some(next) = range.next_free(taken.iter().map(String::as_str)) {
            taken.push(next);
        }
        assert_eq!(taken, ["172.16.0.0/24", "172.16.1.0/24", "172.16.2.0/24", "172.16.3.0/24"]);
    }

    #[test]
    fn bad_cluster_ranges() {
        for text in ["", "172.16.0.0", "172.16.0.0/25", "172.16.0.0/40", "x/16", "fd00::/48"] {
            assert_eq!(Range::parse(text), None, "{text}");
        }
    }
}
