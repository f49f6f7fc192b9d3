//! Classifies a data directory and checks, without changing it, whether a command may use it.

use std::path::Path;

use anyhow::bail;

use super::address_state::AddressState;
use super::settings::Settings;
use super::{layout, lock, store_marker};

/// Any of these shows that Kijabi has used a directory.
const EVIDENCE: [&str; 6] = [
    lock::FILE,
    layout::PID_FILE,
    "store.begun",
    "store/member/identity",
    "agent/containerd/config.toml",
    "agent/log/pods",
];

/// How a command uses its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Up,
    Init,
    Join,
    /// To run or manage a machine of `init` or `join`.
    Machine,
    /// To report on such a machine, or on a cluster of `up`.
    Status,
    /// To use single files, such as the kubeconfig or containerd's socket.
    Files,
    /// To run, create or read a store member by itself.
    Store,
    /// To run a node agent by itself.
    Agent,
    /// To stop what runs there or delete Kijabi's files, in whatever state they are.
    Remove,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Missing, empty, or only prepared with keys, manifests or an imported store.
    Unused,
    Up,
    Machine,
    MasterWithoutSettings,
    /// Also what an interrupted `join` leaves.
    WorkerWithoutSettings,
    Store,
    Agent,
    /// The directory `agent` of a machine.
    MachinesAgent,
}

/// Whether Kijabi has used this directory.
pub fn is_kijabis(data: &Path) -> bool {
    EVIDENCE.iter().any(|file| data.join(file).exists())
        || matches!(Settings::load(data), Ok(Some(_)))
}

fn kind(data: &Path) -> Kind {
    let has = |file: &str| data.join(file).exists();
    let has_settings = |data: &Path| Settings::path(data).symlink_metadata().is_ok();
    let resolved = data.canonicalize().unwrap_or_else(|_| data.to_owned());
    if has("member") && !(has_settings(data) && is_kijabis(data)) {
        Kind::Store
    } else if has_settings(data) {
        Kind::Machine
    } else if has(store_marker::MARK) {
        Kind::MasterWithoutSettings
    } else if has("node/client.pem") {
        Kind::WorkerWithoutSettings
    } else if has(layout::ADMIN_KUBECONFIG) && has("store/member") {
        Kind::Up
    } else if resolved.ends_with(layout::AGENT_DIR) && resolved.parent().is_some_and(has_settings) {
        Kind::MachinesAgent
    } else if has("containerd/config.toml") && has("log/pods") {
        Kind::Agent
    } else {
        Kind::Unused
    }
}

/// Fails on a worker, unless it was given a copy of `admin.conf`.
pub fn check_control_plane(data: &Path) -> anyhow::Result<()> {
    match Settings::load(data) {
        Ok(Some(settings))
            if !data.join(layout::ADMIN_KUBECONFIG).exists()
                && !data.join(store_marker::MARK).exists() =>
        {
            settings.plane().map(drop)
        }
        _ => Ok(()),
    }
}

/// Fails, with advice, unless the directory suits `purpose`.
pub fn check(data: &Path, purpose: Purpose) -> anyhow::Result<()> {
    use Purpose::{Agent, Files, Init, Join, Machine, Remove, Status, Store, Up};

    let place = data.display();
    let is_only_master = || AddressState::load(data).store.is_some_and(|it| it.peers.len() == 1);
    match (kind(data), purpose) {
        // A command that needs files there names the one that it cannot read.
        (Kind::Unused, _)
        | (_, Remove)
        | (Kind::Up, Up | Status | Files)
        | (Kind::Machine, Init | Join | Machine | Status | Files)
        | (Kind::WorkerWithoutSettings, Join | Files)
        | (Kind::MasterWithoutSettings | Kind::MachinesAgent, Files)
        | (Kind::Agent, Agent | Files)
        | (Kind::Store, Store) => Ok(()),
        (Kind::Store, _) => bail!(
            "{place} is the data directory of a store or of etcd: use another one (to begin with that \
             data: kijabi import {place} --data-dir NEW/store, then kijabi up --data-dir NEW)"
        ),
        (Kind::Up | Kind::Machine, Store) if data.join("store/member").exists() => bail!(
            "data directory {place}: it is the directory of a whole cluster: its store is \
             --data-dir {place}/store"
        ),
        (Kind::Up, Machine) => bail!(
            "{place} has a cluster of `kijabi up`, and this command is for one of `kijabi init`"
        ),
        (Kind::Up, _) => bail!(
            "{place} has a cluster of `kijabi up`, which this command is not for: give another \
             --data-dir, or delete that cluster with `kijabi reset` before `kijabi init` or `kijabi join`"
        ),
        (Kind::Machine, _) | (Kind::MachinesAgent, Agent) => bail!(
            "{place} belongs to a machine of `kijabi init` or `kijabi join`: start that with \
             `systemctl start kijabi` or `kijabi run`, or give another --data-dir"
        ),
        (Kind::MasterWithoutSettings, Init) if is_only_master() => Ok(()),
        (Kind::MasterWithoutSettings, _) if is_only_master() => bail!(
            "{} is missing: put it back, or repeat `kijabi init` with the same flags, which keeps the data",
            Settings::path(data).display()
        ),
        (Kind::MasterWithoutSettings | Kind::WorkerWithoutSettings, _) => bail!(
            "{} is missing: put it back, or run `kijabi reset` and then `kijabi join`",
            Settings::path(data).display()
        ),
        (Kind::Agent | Kind::MachinesAgent, _) => {
            bail!("{place} is the directory of a node agent: give another --data-dir")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_only_master_gets_lost_settings_back_from_init() {
        let data = tempfile::tempdir().unwrap();
        std::fs::write(data.path().join(store_marker::MARK), "").unwrap();
        for (peers, may) in [(&["192.0.2.1:1"][..], true), (&["192.0.2.1:1", "192.0.2.2:1"], false)]
        {
            let mut place = AddressState::edit(data.path());
            let store = serde_json::json!({"cluster-id": 1, "revision": 1, "peers": peers});
            place.store = serde_json::from_value(store).unwrap();
            place.save().unwrap();
            assert_eq!(check(data.path(), Purpose::Init).is_ok(), may);
            assert!(check(data.path(), Purpose::Up).is_err());
        }
    }
}
