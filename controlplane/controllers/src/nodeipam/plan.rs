//! The allocator of node CIDRs. A manually set range outside the cluster CIDR occupies nothing.

use std::collections::BTreeMap;

use kijabi_common::ip::{self, Dual, IpNet, OfFamily as _};

/// Node ranges of one IPv6 range that are used, which is Kubernetes' bound.
const IPV6_NODES_MAX: u128 = 1 << 16;

/// The cluster's range, or one of each family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Range(Dual<IpNet>, (u8, u8));

impl Range {
    /// Reads the cluster's ranges; each must have room for one node's at least. `prefixes` are those of
    /// a node's IPv4 and IPv6 range.
    pub(crate) fn new(text: &str, prefixes: (u8, u8)) -> Option<Self> {
        let all = Self(text.parse().ok()?, prefixes);
        let fits = |it: IpNet| {
            (it.prefix_len().max(1)..it.max_prefix_len()).contains(&all.node_prefix(it))
        };
        all.0.iter().all(fits).then_some(all)
    }

    fn node_prefix(self, range: IpNet) -> u8 {
        range.family().pick(self.1.0, self.1.1)
    }
}

/// The node ranges of one family.
struct CidrSet {
    range: IpNet,
    node_prefix: u8,
    /// How many nodes overlap each node range in use, by its number.
    used: BTreeMap<u128, u32>,
    /// The last holder of each range that was freed.
    freed: BTreeMap<u128, String>,
    /// Where the round-robin search begins.
    next: u128,
}

impl CidrSet {
    fn host_bits(&self) -> u8 {
        self.range.family().bits() - self.node_prefix
    }

    fn count(&self) -> u128 {
        let all = 1 << (self.node_prefix - self.range.prefix_len());
        self.range.family().pick(all, IPV6_NODES_MAX.min(all))
    }

    /// The numbers of the node ranges that `cidr` overlaps.
    fn overlapped(&self, cidr: &str) -> std::ops::Range<u128> {
        let Some(other) = ip::range(cidr).filter(|it| ip::overlap(*it, self.range)) else {
            return 0..0;
        };
        let base = self.range.network();
        let (first, last) =
            (other.network().max(base), other.broadcast().min(self.range.broadcast()));
        let number = |address| (ip::number(address) - ip::number(base)) >> self.host_bits();
        number(first)..self.count().min(number(last) + 1)
    }

    /// The range that `node` had before, which its pods may still use, or else the next free one.
    /// Those of other deleted nodes come last, for the same reason.
    fn choose(&mut self, node: &str) -> Option<String> {
        let number = match self.freed.iter().find(|(_, holder)| *holder == node) {
            Some((number, _)) => *number,
            None => {
                let all = (self.next..self.count()).chain(0..self.next);
                let mut free = all.filter(|number| !self.used.contains_key(number));
                let fresh = free.clone().find(|number| !self.freed.contains_key(number));
                let number = fresh.or_else(|| free.next())?;
                self.next = number + 1;
                number
            }
        };
        let base = ip::nth(self.range, number << self.host_bits())?;
        Some(format!("{base}/{}", self.node_prefix))
    }
}

/// Which node has which part of the cluster's ranges.
pub(crate) struct Allocator {
    families: Vec<CidrSet>,
    by_node: BTreeMap<String, Vec<String>>,
}

impl Allocator {
    pub(crate) fn new(ranges: Range) -> Self {
        let families = ranges.0.iter().map(|range| CidrSet {
            range,
            node_prefix: ranges.node_prefix(range),
            used: BTreeMap::new(),
            freed: BTreeMap::new(),
            next: 0,
        });
        Self { families: families.collect(), by_node: BTreeMap::new() }
    }

    /// Records the ranges that a node has.
    pub(crate) fn occupy(&mut self, node: &str, cidrs: &[String]) {
        self.release(node);
        self.by_node.insert(node.to_owned(), cidrs.to_vec());
        for set in &mut self.families {
            for cidr in cidrs {
                for number in set.overlapped(cidr) {
                    *set.used.entry(number).or_default() += 1;
                    set.freed.remove(&number);
                }
            }
        }
    }

    /// Frees the ranges of a node.
    pub(crate) fn release(&mut self, node: &str) {
        for cidr in self.by_node.remove(node).unwrap_or_default() {
            for set in &mut self.families {
                for number in set.overlapped(&cidr) {
                    if let Some(users @ 2..) = set.used.remove(&number) {
                        set.used.insert(number, users - 1);
                    } else {
                        set.freed.insert(number, node.to_owned());
                    }
                }
            }
        }
    }

    /// The node's ranges. It gets one of each family that it lacks.
    pub(crate) fn allocate(&mut self, node: &str) -> Option<Vec<String>> {
        let held = self.by_node.get(node);
        let of = |set: &mut CidrSet| {
            let own = held.into_iter().flatten().find(|it| !set.overlapped(it).is_empty());
            own.cloned().or_else(|| set.choose(node))
        };
        let cidrs = self.families.iter_mut().map(of).collect::<Option<Vec<_>>>()?;
        self.occupy(node, &cidrs);
        Some(cidrs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Range {
        fn parse(text: &str) -> Option<Self> {
            Self::new(text, (24, 64))
        }

        fn next_free<'a>(self, taken: impl Iterator<Item = &'a str>) -> Option<String> {
            let mut allocator = Allocator::new(self);
            for cidr in taken {
                allocator.occupy(cidr, &[cidr.to_owned()]);
            }
            allocator.allocate("new").map(|it| it.join(","))
        }
    }

    #[test]
    fn a_range_is_free_when_its_last_user_is_gone() {
        let mut allocator = Allocator::new(Range::parse("10.0.0.0/24").unwrap());
        let only = Some(vec!["10.0.0.0/24".to_owned()]);
        assert_eq!(allocator.allocate("a"), only);
        assert_eq!(allocator.allocate("a"), only, "a retry gets the same range");
        allocator.occupy("b", &["10.0.0.128/25".to_owned()]);
        allocator.release("a");
        assert_eq!(allocator.allocate("c"), None);
        allocator.release("b");
        assert_eq!(allocator.allocate("c"), only);
    }

    #[test]
    fn the_lowest_free_range_is_first() {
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
    fn a_node_gets_a_range_of_each_family_or_none() {
        let range = Range::parse("fd00::/8,172.16.0.0/16").unwrap();
        for (taken, next) in [
            (&[][..], Some("fd00::/64,172.16.0.0/24")),
            (&["fd00::/63", "172.16.0.0/24"], Some("fd00:0:0:2::/64,172.16.1.0/24")),
            (&["::/0"], None),
        ] {
            assert_eq!(range.next_free(taken.iter().copied()).as_deref(), next, "{taken:?}");
        }
    }

    #[test]
    fn bad_cluster_ranges() {
        for text in ["", "172.16.0.0", "172.16.0.0/25", "172.16.0.0/40", "x/16", "fd00::/65"] {
            assert_eq!(Range::parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_freed_range_goes_back_to_its_node_and_to_others_last() {
        let mut allocator = Allocator::new(Range::parse("10.0.0.0/22").unwrap());
        allocator.occupy("listed", &["10.0.0.0/24".to_owned()]);
        allocator.release("listed");
        for (node, number) in [("a", 1), ("b", 2), ("a", 1), ("c", 3), ("d", 0), ("e", 1), ("a", 2)]
        {
            assert_eq!(allocator.allocate(node).unwrap(), [format!("10.0.{number}.0/24")]);
            allocator.release(node);
        }
    }

    #[test]
    fn ranges_of_another_size_avoid_those_in_use() {
        let range = Range::new("10.0.0.0/16,fd00::/112", (22, 120)).unwrap();
        let next = range.next_free(["10.0.1.0/24", "fd00::/120"].into_iter());
        assert_eq!(next.unwrap(), "10.0.4.0/22,fd00::100/120");
    }
}
