//! The peers of the WireGuard device, and the search for their endpoints.
//!
//! WireGuard learns a peer's endpoint from its authenticated packets, the only way to find one
//! behind NAT, so an active peer's endpoint is left alone. A silent peer is tried at each address
//! that Nodes list for its key: a node can publish another's key, but only the owner can answer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use kijabi_common::clock::Instant;
use kijabi_common::ip::IpNet;

use super::{PORT, PublicKey};

/// A peer with this begins a handshake at once, so nobody waits for a lost session to time out.
const KEEPALIVE_SECONDS: &str = "25";
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// An address gets one handshake, which WireGuard repeats every 5 s.
const TURN: Duration = Duration::from_millis(5_500);

/// Another node: its key, an address that may be its end of the tunnel, and one of its pod ranges.
pub(crate) type Peer = (PublicKey, IpAddr, IpNet);

/// The state of each peer's endpoint search.
#[derive(Debug, Default)]
pub(crate) struct Peers(BTreeMap<PublicKey, Search>);

#[derive(Debug, Default)]
struct Search {
    candidates: Vec<SocketAddr>,
    received: u64,
    /// Until when the endpoint is left alone.
    kept_until: Option<Instant>,
}

/// A line of `wg show dump`.
#[derive(Default)]
struct Present {
    endpoint: Option<SocketAddr>,
    ranges: BTreeSet<String>,
    received: u64,
}

impl Peers {
    /// The arguments of `wg set` that lead from the output of `wg show dump` to these peers.
    pub(super) fn changes(&mut self, dump: &str, peers: &[Peer], now: Instant) -> Vec<String> {
        let mut wanted = BTreeMap::<PublicKey, (Vec<SocketAddr>, BTreeSet<String>)>::new();
        for (key, address, pods) in peers {
            let ((candidates, ranges), at) =
                (wanted.entry(*key).or_default(), (*address, PORT).into());
            if !candidates.contains(&at) {
                candidates.push(at);
            }
            ranges.insert(pods.to_string());
        }
        self.0.retain(|key, _| wanted.contains_key(key));
        let mut present: BTreeMap<_, _> = dump.lines().skip(1).filter_map(parse).collect();
        let mut words = Vec::new();
        for (key, (candidates, ranges)) in wanted {
            let found = present.remove(key.as_str()).unwrap_or_default();
            let endpoint = self.0.entry(key).or_default().next(&found, candidates, now);
            if endpoint.is_some() || found.ranges != ranges {
                let ranges = Vec::from_iter(ranges).join(",");
                let always = [
                    "peer",
                    key.as_str(),
                    "allowed-ips",
                    &ranges,
                    "persistent-keepalive",
                    KEEPALIVE_SECONDS,
                ];
                words.extend(always.map(str::to_owned));
                words
                    .extend(endpoint.iter().flat_map(|it| ["endpoint".to_owned(), it.to_string()]));
            }
        }
        words.extend(present.keys().flat_map(|key| ["peer", key, "remove"]).map(str::to_owned));
        words
    }
}

fn parse(line: &str) -> Option<(&str, Present)> {
    let [key, _, endpoint, ranges, _, received, ..] = line.split('\t').collect::<Vec<_>>()[..]
    else {
        return None;
    };
    let ranges = ranges.split(',').map(str::to_owned).collect();
    Some((
        key,
        Present { endpoint: endpoint.parse().ok(), ranges, received: received.parse().ok()? },
    ))
}

impl Search {
    /// The endpoint to set, if any.
    fn next(
        &mut self,
        found: &Present,
        candidates: Vec<SocketAddr>,
        now: Instant,
    ) -> Option<SocketAddr> {
        if std::mem::replace(&mut self.received, found.received) < found.received {
            self.kept_until = Some(now + SILENCE_MAX);
        }
        let before = std::mem::replace(&mut self.candidates, candidates);
        let place = self.candidates.iter().position(|it| Some(*it) == found.endpoint);
        let is_void = found.endpoint.is_none_or(|it| before.contains(&it) && place.is_none());
        if !is_void && self.kept_until.is_some_and(|it| now < it) {
            return None;
        }
        self.kept_until = Some(now + TURN);
        let next = self.candidates.get(place.map_or(0, |it| (it + 1) % self.candidates.len()));
        next.copied().filter(|it| Some(*it) != found.endpoint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_is_heard_keeps_its_endpoint_and_a_silent_one_is_tried_everywhere() {
        let (text, start) = (format!("{}A=", "b".repeat(42)), kijabi_common::clock::now());
        let (key, mut peers) = (PublicKey::parse(&text).unwrap(), Peers::default());
        let at = |last: u8| format!("192.0.2.{last}:51820");
        for (second, endpoint, received, addresses, expected, why) in [
            (0, "(none)".to_owned(), 0, &[1, 2][..], at(1), "the first address"),
            (1, at(1), 0, &[1, 2], String::new(), "it has its turn"),
            (6, at(1), 0, &[1, 2], at(2), "the external address, or the key's true owner"),
            (12, at(2), 0, &[1, 2], at(1), "round again"),
            (18, at(9), 92, &[1, 2], String::new(), "heard through NAT"),
            (90, at(9), 200, &[3, 1, 2], String::new(), "a copied key changes nothing"),
            (121, at(9), 200, &[1], at(1), "silent"),
            (122, at(1), 300, &[4], at(4), "its Node has another address"),
            (123, at(4), 300, &[], "remove".to_owned(), "its Node is gone"),
        ] {
            let dump =
                format!("own\n{text}\t(none)\t{endpoint}\t172.16.1.0/24\t0\t{received}\t0\t25");
            let peer =
                |last: &u8| (key, [192, 0, 2, *last].into(), "172.16.1.0/24".parse().unwrap());
            let wanted: Vec<Peer> = addresses.iter().map(peer).collect();
            let mut words = peers.changes(&dump, &wanted, start + Duration::from_secs(second));
            assert_eq!(words.pop().unwrap_or_default(), expected, "{why}");
        }
    }
}
