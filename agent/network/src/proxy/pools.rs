//! Pools of endpoints, and the rules that choose one for a connection.
//!
//! The rules are the same for all pools. They pass a 32-bit number from one lookup to the next: a
//! pool's in the upper 18 bits, and that of an endpoint within the pool in the lower 14. It travels in
//! the priority of the connection's first packet, because marks belong to CNI plugins and VPNs.
//!
//! ```text
//! sizes       pool . power of two that its number of endpoints rounds up to
//! slots       pool . 0, 1, 2, … → pool and endpoint        chosen at random
//! endpoints   pool and endpoint → address . port
//! sticky      pool                                         with session affinity
//! timeouts    pool . seconds
//! affinity    client . pool → pool and endpoint            written by the kernel
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};
use std::net::SocketAddr;

use kijabi_common::ip::Family;

use super::sets::Elements;
use crate::limits::{AFFINITY_CLIENTS_MAX, AFFINITY_TIMEOUTS_MAX};
use crate::nft::{Syntax as _, TableId};

const ENDPOINT_BITS: u32 = 14;
/// Endpoints of one pool; further ones get no connections.
pub(super) const ENDPOINTS_MAX: usize = 1 << ENDPOINT_BITS;
/// The highest number of a pool. None has 0, which is the priority of most packets.
const POOLS_MAX: u32 = u32::MAX >> ENDPOINT_BITS;
const POOL_MASK: u32 = u32::MAX << ENDPOINT_BITS;
/// Random slots that are tried before one that is surely filled. Each is filled with a probability
/// above one half, so the shares of two endpoints differ by less than one part in 30,000.
const DRAWS: usize = 16;
/// Kubernetes' default and largest `timeoutSeconds`, which always have a rule.
pub(super) const DEFAULT_TIMEOUT: u32 = 10_800;
const LONGEST_TIMEOUT: u32 = 86_400;

/// The number by which the table knows a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PoolId(u32);

/// The desired state of a pool.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PoolSpec {
    /// At least one, without duplicates.
    pub(super) endpoints: Vec<SocketAddr>,
    /// Seconds for which a client stays with its endpoint.
    pub(super) affinity: Option<u32>,
}

/// A pool as the kernel has it.
#[derive(Debug)]
pub(super) struct Pool {
    pub(super) id: PoolId,
    /// Each endpoint with its number, which is stable because affinity entries refer to it.
    slots: Vec<(SocketAddr, u32)>,
    affinity: Option<u32>,
}

/// What pools must share: their numbers, and the rules for their timeouts.
#[derive(Debug, Default)]
pub(super) struct Allocator {
    ids: BTreeSet<u32>,
    last_id: u32,
    /// How many pools have each timeout.
    timeouts: BTreeMap<u32, usize>,
}

/// A packet priority as `nft` writes it.
struct Priority(u32);

impl fmt::Display for Priority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}:{:x}", self.0 >> 16, self.0 & 0xffff)
    }
}

impl fmt::Display for PoolId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Priority(self.0).fmt(f)
    }
}

// === impl Allocator ===

impl Allocator {
    /// A pool without endpoints; none if all numbers are taken.
    ///
    /// Numbers are given out in turn: a packet that is between two lookups during a transaction must
    /// not find another service's endpoints under the number it has.
    pub(super) fn create(&mut self) -> Option<Pool> {
        if self.ids.len() >= POOLS_MAX as usize {
            return None;
        }
        let mut in_turn = (self.last_id + 1..=POOLS_MAX).chain(1..=self.last_id);
        self.last_id = in_turn.find(|id| self.ids.insert(*id))?;
        Some(Pool { id: PoolId(self.last_id << ENDPOINT_BITS), slots: Vec::new(), affinity: None })
    }

    pub(super) fn update(&mut self, pool: &mut Pool, spec: &PoolSpec) {
        self.release_timeout(pool);
        pool.affinity = spec.affinity.map(|seconds| self.acquire_timeout(seconds));
        pool.set_endpoints(&spec.endpoints);
    }

    pub(super) fn remove(&mut self, pool: &Pool) {
        self.release_timeout(pool);
        self.ids.remove(&(pool.id.0 >> ENDPOINT_BITS));
    }

    /// The timeouts that need a rule.
    pub(super) fn timeouts(&self) -> BTreeSet<u32> {
        self.timeouts.keys().copied().chain([DEFAULT_TIMEOUT, LONGEST_TIMEOUT]).collect()
    }

    /// `seconds`, or the next longer timeout that has a rule if there is no room for another.
    fn acquire_timeout(&mut self, seconds: u32) -> u32 {
        let known = self.timeouts();
        let granted = if known.len() < AFFINITY_TIMEOUTS_MAX {
            seconds
        } else {
            known.range(seconds..).next().copied().unwrap_or(LONGEST_TIMEOUT)
        };
        *self.timeouts.entry(granted).or_default() += 1;
        granted
    }

    fn release_timeout(&mut self, pool: &Pool) {
        let Some(seconds) = pool.affinity else { return };
        if let Some(users) = self.timeouts.remove(&seconds).filter(|users| *users > 1) {
            self.timeouts.insert(seconds, users - 1);
        }
    }
}

// === impl Pool ===

impl Pool {
    /// Moves as few endpoints to other slots as it can, so that a change writes little.
    fn set_endpoints(&mut self, endpoints: &[SocketAddr]) {
        let mut missing: BTreeSet<_> = endpoints.iter().take(ENDPOINTS_MAX).copied().collect();
        for slot in (0..self.slots.len()).rev() {
            if !missing.remove(&self.slots[slot].0) {
                self.slots.swap_remove(slot);
            }
        }
        let taken: BTreeSet<u32> = self.slots.iter().map(|(_, number)| *number).collect();
        let free = (0..).filter(|number| !taken.contains(number));
        self.slots.extend(missing.into_iter().zip(free));
    }

    /// Its elements. `owner` is written beside each endpoint, for people who list the table.
    pub(super) fn elements(&self, owner: &impl fmt::Display) -> Elements {
        let (id, mut all) = (self.id, Elements::new());
        let mut add = |set: &str, key, rest| all.insert((set.to_owned(), key), rest);
        for (slot, (address, number)) in self.slots.iter().enumerate() {
            let endpoint = Priority(id.0 | number);
            add("slots", format!("{id} . {slot}"), format!(" : {endpoint}"));
            let rest = format!(" comment \"{owner}\" : {} . {}", address.ip(), address.port());
            add("endpoints", endpoint.to_string(), rest);
        }
        if !self.slots.is_empty() {
            add("sizes", format!("{id} . {}", self.slots.len().next_power_of_two()), String::new());
        }
        if let Some(seconds) = self.affinity {
            add("sticky", id.to_string(), String::new());
            add("timeouts", format!("{id} . {seconds}"), String::new());
        }
        all
    }
}

/// Declares the pools' sets and chains inside a table's block. The chain `balance` forwards a packet
/// whose priority is a pool's number.
///
/// A lookup can miss while a transaction changes the pool. The packet is dropped then, and sent again.
pub(super) fn declare(family: Family, text: &mut String) {
    let (ip, address) = (family.ip(), family.address_type());
    let client = client(family);
    let (pool_and_number, mask) = ("meta priority . numgen random mod 1", Priority(POOL_MASK));
    let _ = write!(
        text,
        "set sizes {{ typeof {pool_and_number}; }}\n\
         map slots {{ typeof {pool_and_number} : meta priority; }}\n\
         map endpoints {{ type classid : {address} . inet_service; }}\n\
         set sticky {{ type classid; }}\n\
         set timeouts {{ typeof {pool_and_number}; }}\n\
         map affinity {{\n\
           typeof {client} . meta priority : meta priority;\n\
           flags dynamic, timeout; size {AFFINITY_CLIENTS_MAX};\n\
         }}\n\
         chain balance {{\n\
           meta priority @sticky goto balance-sticky\n\
           jump pick\n\
           jump translate\n\
           drop\n\
         }}\n\
         chain balance-sticky {{\n\
           meta priority set {client} . meta priority map @affinity jump remember\n\
           meta priority set meta priority & {mask}\n\
           delete @affinity {{ {client} . meta priority : meta priority }}\n\
           jump pick\n\
           jump remember\n\
           drop\n\
         }}\n\
         chain remember {{\n}}\n\
         chain translate {{\n\
           meta l4proto {{ tcp, udp, sctp }} dnat {ip} to meta priority map @endpoints\n\
         }}\n"
    );
    let draw =
        |size| format!("meta priority set meta priority . numgen random mod {size} map @slots");
    let mut pick = String::new();
    for size in (0..=ENDPOINT_BITS).map(|bits| 1_u32 << bits) {
        let rules = match size {
            1 | 2 => draw(size),
            _ => format!("{} return\n", draw(size)).repeat(DRAWS) + &draw(size / 2),
        };
        let _ = writeln!(text, "chain pick-{size} {{\n{rules}\n}}");
        let _ = writeln!(pick, "meta priority . {} @sizes goto pick-{size}", constant(size));
    }
    let _ = writeln!(text, "chain pick {{\n{pick}}}");
}

/// The commands that fill the chain `remember`. It notes a client's endpoint and forwards there, or
/// returns if that endpoint has left the pool. A timeout is a constant of a rule, so each has its own.
pub(super) fn remember_commands(table: &TableId, timeouts: &BTreeSet<u32>) -> String {
    let (client, pool) = (client(table.family), format!("meta priority & {}", Priority(POOL_MASK)));
    let mut text = format!("flush chain {table} remember\n");
    for seconds in timeouts {
        let _ = writeln!(
            text,
            "add rule {table} remember {pool} . {} @timeouts \
             update @affinity {{ {client} . {pool} timeout {seconds}s : meta priority }} goto translate",
            constant(*seconds)
        );
    }
    // While the map is full, new clients are served without affinity.
    text + &format!("add rule {table} remember goto translate\n")
}

/// What tells clients apart. `nft` 1.0.6 cannot update a map whose keys have more than 16 bytes, so of
/// an IPv6 address it is the last 12. Clients that have those in common share an endpoint.
fn client(family: Family) -> &'static str {
    family.pick("ip saddr", "@nh,96,32 . @nh,128,32 . @nh,160,32")
}

/// A number as part of a key, where `nft` takes no literal.
fn constant(value: u32) -> String {
    format!("numgen random mod 1 offset {value}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(ports: impl IntoIterator<Item = u16>, affinity: Option<u32>) -> PoolSpec {
        let endpoints = ports.into_iter().map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        PoolSpec { endpoints: endpoints.collect(), affinity }
    }

    fn pool(allocator: &mut Allocator, spec: &PoolSpec) -> Pool {
        let mut pool = allocator.create().unwrap();
        allocator.update(&mut pool, spec);
        pool
    }

    #[test]
    fn endpoints_keep_their_numbers_and_leave_no_empty_slot() {
        let mut allocator = Allocator::default();
        let mut pool = pool(&mut allocator, &spec(1..=5, None));
        let mut slots_with = |ports: &[u16]| {
            allocator.update(&mut pool, &spec(ports.iter().copied(), None));
            pool.slots.iter().map(|(to, number)| (to.port(), *number)).collect::<Vec<_>>()
        };
        assert_eq!(slots_with(&[2, 3, 5]), [(5, 4), (2, 1), (3, 2)]);
        assert_eq!(slots_with(&[3, 5, 6, 7, 8]), [(5, 4), (3, 2), (6, 0), (7, 1), (8, 3)]);
    }

    #[test]
    fn an_endpoints_number_never_reaches_into_its_pools() {
        let mut allocator = Allocator::default();
        let mut pool = pool(&mut allocator, &spec(1..=20_000, None));
        allocator.update(&mut pool, &spec(10_000..=30_000, None));
        let numbers: BTreeSet<_> = pool.slots.iter().map(|(_, number)| *number).collect();
        assert_eq!(numbers, (0..1 << ENDPOINT_BITS).collect());
    }

    #[test]
    fn a_pools_number_is_used_again_only_after_all_others() {
        let mut allocator = Allocator::default();
        let first = allocator.create().unwrap();
        allocator.remove(&first);
        let ids: Vec<_> = std::iter::from_fn(|| Some(allocator.create()?.id)).collect();
        assert_eq!(ids.len(), POOLS_MAX as usize);
        assert_eq!(ids.iter().position(|id| *id == first.id), Some(ids.len() - 1));
    }

    #[test]
    fn timeouts_beyond_the_limit_are_rounded_up() {
        let mut allocator = Allocator::default();
        let mut with = |seconds| pool(&mut allocator, &spec([1], Some(seconds)));
        let pools: Vec<_> = (1..=200).map(|n| with(10 * n)).collect();
        let granted = [5, 20, 1_000, 20_000].map(|seconds| with(seconds).affinity.unwrap());
        assert_eq!(granted, [10, 20, DEFAULT_TIMEOUT, LONGEST_TIMEOUT]);
        assert_eq!(allocator.timeouts().len(), AFFINITY_TIMEOUTS_MAX);
        for pool in &pools {
            allocator.remove(pool);
        }
        assert_eq!(allocator.timeouts(), [10, 20, DEFAULT_TIMEOUT, LONGEST_TIMEOUT].into());
    }
}
