//! Finds the names that a client cannot resolve, for `kijabi why`.
//!
//! A resolver tries each search domain, so most negative answers mean nothing. A name counts only if
//! no name with its first label resolved for that client. A lookup that resolves takes no lock.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::Name;
use kijabi_common::clock::Instant;
use parking_lot::Mutex;

const SLOTS: usize = 16_384;
const CLIENTS_MAX: usize = 256;
const NAMES_PER_CLIENT_MAX: usize = 8;
/// How long a resolver gets to try its other search domains.
const SEARCH_TIME: Duration = Duration::from_secs(3);

/// A name that did not resolve.
#[derive(Debug)]
pub struct FailedLookup {
    /// Who asked.
    pub client: IpAddr,
    /// The shortest of the names that it tried.
    pub name: String,
    /// The DNS response code.
    pub code: u16,
    /// How often it asked for that name.
    pub count: u64,
}

#[derive(Debug)]
struct Search {
    slot: usize,
    began: Instant,
    name: Name,
    code: ResponseCode,
    count: u64,
}

/// The lookups that have failed since they were last taken.
#[derive(Debug)]
pub struct Unresolved {
    hasher: RandomState,
    /// By the hash of client and first label. A collision hides a failure, and never invents one.
    resolved: Box<[AtomicBool]>,
    searches: Mutex<HashMap<IpAddr, Vec<Search>>>,
}

impl Unresolved {
    pub(super) fn new() -> Self {
        let resolved = (0..SLOTS).map(|_| AtomicBool::new(false)).collect();
        Self { hasher: RandomState::new(), resolved, searches: Mutex::default() }
    }

    pub(super) fn note(&self, client: IpAddr, name: &Name, code: ResponseCode, now: Instant) {
        let slot = self.hasher.hash_one((client, name.iter().next())) as usize % SLOTS;
        if self.resolved[slot].load(Relaxed) {
            return;
        }
        if code == ResponseCode::NoError {
            return self.resolved[slot].store(true, Relaxed);
        }
        let mut all = self.searches.lock();
        if all.len() >= CLIENTS_MAX && !all.contains_key(&client) {
            return;
        }
        let own = all.entry(client).or_default();
        own.retain(|it| !self.resolved[it.slot].load(Relaxed));
        if let Some(search) = own.iter_mut().find(|it| it.slot == slot) {
            if name.len() < search.name.len() {
                (search.name, search.code, search.count) = (name.clone(), code, 0);
            }
            search.count += u64::from(name.len() == search.name.len());
        } else if own.len() < NAMES_PER_CLIENT_MAX {
            own.push(Search { slot, began: now, name: name.clone(), code, count: 1 });
        }
    }

    /// Takes the searches that have ended without an address.
    pub fn take(&self, now: Instant) -> Vec<FailedLookup> {
        let (mut all, mut failed) = (self.searches.lock(), Vec::new());
        all.retain(|&client, own| {
            own.retain(|it| !self.resolved[it.slot].load(Relaxed));
            failed.extend(own.extract_if(.., |it| now - it.began >= SEARCH_TIME).map(|it| {
                let name = it.name.to_ascii().trim_end_matches('.').to_lowercase();
                FailedLookup { client, name, code: it.code.into(), count: it.count }
            }));
            !own.is_empty()
        });
        self.resolved.iter().for_each(|it| it.store(false, Relaxed));
        failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ResponseCode::{NXDomain, NoError};

    #[test]
    fn a_search_fails_only_if_every_domain_does() {
        let (table, now) = (Unresolved::new(), kijabi_common::clock::now());
        let search = |last| {
            for (name, code) in [
                ("db.a.svc.cluster.local.", NXDomain),
                ("db.cluster.local.", NXDomain),
                ("db.", last),
            ] {
                table.note([10, 0, 0, 1].into(), &name.parse().unwrap(), code, now);
            }
        };
        search(NoError);
        assert!(table.take(now + SEARCH_TIME).is_empty());
        search(NXDomain);
        search(NXDomain);
        assert!(table.take(now).is_empty(), "the search may still go on");
        let failed = table.take(now + SEARCH_TIME);
        assert_eq!(failed.iter().map(|it| (&*it.name, it.count)).collect::<Vec<_>>(), [("db", 2)]);
    }

    #[test]
    fn a_flood_of_names_and_addresses_is_bounded() {
        let (table, now) = (Unresolved::new(), kijabi_common::clock::now());
        for number in 0..8_000_u32 {
            let name = Name::from_ascii(format!("n{number}.")).unwrap();
            table.note((number / 20).to_be_bytes().into(), &name, NXDomain, now);
        }
        assert_eq!(table.take(now + SEARCH_TIME).len(), CLIENTS_MAX * NAMES_PER_CLIENT_MAX);
    }
}
