//! `address.json`: the last known addresses of this machine and its peers.
//!
//! It distinguishes a new address from one that the machine had all along: a machine that briefly
//! loses its address must not move to its second interface.

use std::net::{IpAddr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::path::Path;

use kijabi_common::ip::{self, Family, IpNet, OfFamily as _};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

pub(super) const FILE: &str = "address.json";
/// The name prefix of the device that holds a lost address, which does not count as assigned.
pub(super) const OFFLINE_DEVICE: &str = "kjh";
const FORMER_MAX: usize = 8;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct AddressState {
    address: Option<IpAddr>,
    prefix: u8,
    pub(super) device: String,
    /// The device's other addresses.
    others: Vec<IpAddr>,
    /// The machine's earlier addresses, the latest first.
    pub former: Vec<IpAddr>,
    /// The id of its store member.
    pub member: Option<u64>,
    /// The store that this member was last seen in.
    pub store: Option<KnownStore>,
    /// On a worker, the API servers that were listed once, the latest first.
    pub(super) unlisted_servers: Vec<SocketAddr>,
    /// On a worker, the control plane's addresses, each with its Node's creation in microseconds.
    pub masters: std::collections::BTreeMap<IpAddr, i64>,
    /// Addresses that the control plane has given up, the latest first.
    pub retired: Vec<IpAddr>,
    /// On a worker, the approximate revision of the store that it last used.
    pub(super) revision: i64,
    /// The revision of a newer store that it has seen running beside that one.
    pub(super) copy: Option<i64>,
    /// The device of its address of the other IP family.
    pub(super) second_device: Option<String>,
    detour: Option<Detour>,
}

/// The state, which no other task of this process can change until this is dropped.
pub struct Edit<'a> {
    state: AddressState,
    data: &'a Path,
    _turn: MutexGuard<'static, ()>,
}

impl Edit<'_> {
    pub fn save(&self) -> anyhow::Result<()> {
        if self.state == AddressState::load(self.data) {
            return Ok(());
        }
        Ok(kijabi_pki::write_private(&self.data.join(FILE), &serde_json::to_vec(&self.state)?)?)
    }
}

impl Deref for Edit<'_> {
    type Target = AddressState;

    fn deref(&self) -> &AddressState {
        &self.state
    }
}

impl DerefMut for Edit<'_> {
    fn deref_mut(&mut self) -> &mut AddressState {
        &mut self.state
    }
}

/// Records that a worker moved to another interface automatically.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Detour {
    /// The device that it has left.
    home: String,
    /// The address that it has taken. Any other one in `machine.yaml` is the administrator's choice.
    address: IpAddr,
}

/// The last known state of the store, for when the local member does not answer.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct KnownStore {
    pub cluster_id: u64,
    /// Any revision that it has had.
    pub revision: i64,
    /// The peer addresses of all members.
    pub peers: Vec<SocketAddr>,
    /// When it last had a quorum while a member was absent, in milliseconds since 1970.
    #[serde(default)]
    pub quorum_ms: u64,
    /// The result of the last split-brain check.
    #[serde(default)]
    pub other_side: Vec<OtherSide>,
}

/// A machine that runs another store with this cluster's keys.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct OtherSide {
    pub address: IpAddr,
    /// Whether that store, and not this machine's, comes from the last recovery or restore.
    pub is_newer: bool,
    pub has_quorum: bool,
}

impl std::fmt::Display for OtherSide {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let which = if self.is_newer {
            "a recovered or restored store"
        } else {
            "the store from before this side's recovery"
        };
        let quorum = if self.has_quorum { "with" } else { "without" };
        write!(f, "the cluster is split: {which} runs at {}, {quorum} a quorum", self.address)
    }
}

/// A global address of this machine.
#[derive(Debug)]
pub struct Assigned {
    pub device: String,
    pub net: IpNet,
    /// False for an IPv6 address that is temporary, deprecated or a duplicate.
    is_stable: bool,
}

/// The machine's addresses; none if the kernel does not tell.
pub fn assigned() -> Vec<Assigned> {
    kijabi_network::interfaces::global_addresses()
        .into_iter()
        .filter(|it| !it.device.starts_with(OFFLINE_DEVICE))
        .map(|it| Assigned { device: it.device, net: it.net, is_stable: it.is_lasting })
        .collect()
}

pub(super) fn device_of(address: IpAddr, all: &[Assigned]) -> Option<&str> {
    all.iter().find(|it| it.net.addr() == address).map(|it| it.device.as_str())
}

/// A stable address of this family on the interface that has `beside`.
pub(super) fn companion(beside: IpAddr, family: Family, all: &[Assigned]) -> Option<IpAddr> {
    let device = device_of(beside, all)?;
    let same = all.iter().filter(|it| it.device == device && it.net.family() == family);
    let mut same: Vec<_> = same.filter(|it| it.is_stable).map(|it| it.net.addr()).collect();
    same.sort_by_key(|it| *it != beside);
    same.first().copied()
}

impl AddressState {
    /// A missing or damaged file reads as empty; the next start rewrites it.
    pub fn load(data: &Path) -> Self {
        let bytes = std::fs::read(data.join(FILE)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    /// Loads the state for a change. Several tasks write the file, so they take turns.
    pub fn edit(data: &Path) -> Edit<'_> {
        static WRITER: Mutex<()> = Mutex::new(());
        let turn = WRITER.lock();
        Edit { state: Self::load(data), data, _turn: turn }
    }

    /// Notes that the machine has `address`, if it is among `all`.
    pub(super) fn note(&mut self, address: IpAddr, all: &[Assigned]) {
        let Some(own) = all.iter().find(|one| address == one.net.addr()) else { return };
        if let Some(old) = self.address.replace(address) {
            self.former.insert(0, old);
        }
        self.former.retain(|old| *old != address);
        self.former.truncate(FORMER_MAX);
        let others = all.iter().filter(|one| one.device == own.device && one.net != own.net);
        let others = others.filter(|one| one.net.family() == address.family());
        self.others = others.map(|one| one.net.addr()).collect();
        (self.prefix, self.device) = (own.net.prefix_len(), own.device.clone());
    }

    /// Whether the machine had `lost` on a device that has no address now, as before DHCP has answered.
    pub(super) fn is_awaited(&self, lost: IpAddr, all: &[Assigned]) -> bool {
        let is_other =
            |it: &Assigned| it.net.family() == lost.family() && !ip::is_link_local(it.net.addr());
        self.address == Some(lost) && !all.iter().any(|it| it.device == self.device && is_other(it))
    }

    /// The original interface, if the machine moved to `address` automatically.
    pub(super) fn home(&self, address: IpAddr) -> Option<&str> {
        self.detour.as_ref().filter(|it| it.address == address).map(|it| it.home.as_str())
    }

    /// Records an automatic move. Returns whether it leaves the second address's interface.
    pub(super) fn note_move(&mut self, old: IpAddr, new: IpAddr, all: &[Assigned]) -> bool {
        let (home, to) = (self.home(old).unwrap_or(&self.device).to_owned(), device_of(new, all));
        self.detour = (to != Some(&home)).then_some(Detour { home, address: new });
        to != Some(&self.device) && self.second_device.as_ref() == Some(&self.device)
    }

    /// The address that has taken the place of `lost` on its device.
    pub(super) fn successor(&self, lost: IpAddr, all: &[Assigned]) -> Option<IpAddr> {
        let bits = lost.family().bits();
        // A /32 beside an address with a subnet is somebody's floating address.
        let fits = |net: &IpNet| {
            net.family() == lost.family() && (net.prefix_len() < bits || self.prefix == bits)
        };
        let on_device =
            all.iter().filter(|one| one.device == self.device && one.is_stable).map(|one| one.net);
        let mut new = on_device.filter(fits).map(|net| net.addr());
        let new = new.find(|one| !self.others.contains(one) && !ip::is_link_local(*one))?;
        (self.address == Some(lost)).then_some(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(text: &str) -> Vec<Assigned> {
        let pairs = text.split_whitespace().filter_map(|word| word.split_once('='));
        pairs
            .map(|(it, net)| Assigned {
                device: it.into(),
                net: net.parse().unwrap(),
                is_stable: true,
            })
            .collect()
    }

    #[test]
    fn only_a_new_address_on_the_same_device_is_a_successor() {
        let (old, new) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 7]));
        let mut state = AddressState::default();
        assert_eq!(state.successor(old, &all("a=192.0.2.7/24")), None, "nothing is known");
        state.note(old, &all("a=192.0.2.1/24 a=192.0.2.2/24 b=198.51.100.1/24"));
        for (now, expected) in [
            ("a=192.0.2.2/24 b=198.51.100.1/24 b=198.51.100.2/24", None),
            ("a=192.0.2.9/32 a=169.254.3.4/16", None),
            ("a=192.0.2.2/24 a=192.0.2.7/24", Some(new)),
        ] {
            assert_eq!(state.successor(old, &all(now)), expected, "{now}");
        }
        for (address, former) in [(new, old), (new, old), (old, new)] {
            state.note(address, &all(&format!("a={address}/24")));
            assert_eq!(state.former, [former]);
        }
    }
}
