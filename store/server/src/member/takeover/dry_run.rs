//! Reports what would prevent a takeover. Read-only, and works while etcd is running.

use std::fmt;

use futures::future::join_all;
use kijabi_proto::etcdserverpb::AlarmType;
use kijabi_store_base::limits::{ANSWER_BYTES_MAX, SNAPSHOT_DISK_RESERVE_BYTES, TXN_DEPTH_MAX};
use tower::BoxError;

use super::election::{ElectionView, PeerState, Step};
use super::peers::{Client, listener_tls};
use crate::backup::takeover::EtcdMember;
use crate::config::{Config, ETCD_VERSION};
use crate::security::auth::Authenticator;
use crate::security::tls::Side;

/// The files of a running etcd may change under a reader.
const OPEN_ATTEMPTS_MAX: usize = 3;

/// The findings of [`dry_run`], displayed one a line.
#[derive(Debug, Default)]
pub struct DryRun {
    notes: Vec<String>,
    problems: Vec<String>,
}

/// Examines the etcd member that `config` describes.
pub async fn dry_run(config: &Config) -> DryRun {
    let mut report = DryRun::default();
    for notice in config.notices.iter().filter(|it| it.is_warning) {
        let mut words = vec!["warning:", &notice.message];
        words.extend(notice.fields.iter().map(|(_, value)| value.as_str()));
        report.notes.push(words.join(" "));
    }
    let mut etcd = super::open(config, true).await;
    for _ in 1..OPEN_ATTEMPTS_MAX {
        if etcd.is_err() {
            etcd = super::open(config, true).await;
        }
    }
    let results = match etcd {
        Ok(etcd) => vec![
            report.check_files(config, &etcd),
            report.check_network(config, &etcd).await,
            report.note_differences(config, &etcd),
        ],
        Err(error) => vec![Err(error)],
    };
    report.problems.extend(results.into_iter().filter_map(Result::err).map(|it| it.to_string()));
    report.problems.extend(Authenticator::new(config).err().map(|it| it.to_string()));
    report
}

impl DryRun {
    /// Whether no problem was found.
    pub fn is_clear(&self) -> bool {
        self.problems.is_empty()
    }

    fn check_files(&mut self, config: &Config, etcd: &EtcdMember) -> Result<(), BoxError> {
        let (log, dir) = (&etcd.log, &config.data_dir);
        self.notes.push(format!(
            "member {:x} of cluster {:x}: its log ends at term {}, index {}",
            log.member_id, log.lineage.cluster_id, log.last.0, log.last.1
        ));
        if etcd.source.is_running() {
            self.notes.push("etcd runs here, so its keys were not checked for damage".into());
        }
        if log.members.len() > 1 {
            self.notes.push(
                "the members compare their data at the takeover; `etcdctl endpoint hashkv --cluster` \
                 does so while etcd runs".into());
        }
        for id in log.data.iter().flat_map(|it| &it.corrupt) {
            self.problems.push(format!(
                "etcd's alarm CORRUPT names member {id:x}: writes are refused after a takeover too, \
                 until `etcdctl alarm disarm`"
            ));
        }
        if etcd.has_v2_keys {
            self.problems.push("keys were written through the v2 API, which is not served".into());
        }
        let free = kijabi_disk::space::available(dir).unwrap_or(u64::MAX) >> 20;
        let needed = (etcd.source.path().metadata()?.len() + SNAPSHOT_DISK_RESERVE_BYTES) >> 20;
        if free < needed {
            self.problems.push(format!("the disk has {free} MiB free, but needs {needed}"));
        }
        let writable = rustix::fs::access(dir, rustix::fs::Access::WRITE_OK);
        Ok(writable.map_err(|error| format!("cannot write to {}: {error}", dir.display()))?)
    }

    /// What the clients of this cluster will notice.
    fn note_differences(&mut self, config: &Config, etcd: &EtcdMember) -> Result<(), BoxError> {
        let (minor, has_users) = (etcd.source.minor_version()?, etcd.source.is_auth_enabled()?);
        let mut note = |applies: bool, message: &str| {
            self.notes.extend(applies.then(|| format!("afterwards: {message}")));
        };
        note(
            true,
            &format!("members report version {ETCD_VERSION}, and the Raft index starts again"),
        );
        note(
            true,
            &format!(
                "a transaction fails if it reads over {} MiB between writes to those keys, or if it nests over {TXN_DEPTH_MAX} transactions",
                ANSWER_BYTES_MAX >> 20
            ),
        );
        note(minor < 7, "clients are served on the client URLs only, not on the peer URLs");
        note(
            has_users && minor < 7,
            "the status, the member list, alarms and leases need a login, compaction needs the role \
             root, and nested transactions are checked; etcd before 3.4.42, 3.5.28 and 3.6.9 is looser",
        );
        note(
            has_users && minor < 7,
            "a put in a transaction needs permission for its previous value and its lease's keys; \
             etcd before 3.4.44, 3.5.30 and 3.6.11 is looser",
        );
        note(has_users && config.auth_token.starts_with("simple"), "clients must log in again");
        note(etcd.log.lineage.restored.is_some(), "the freshly restored cluster has a new id");
        note(
            !etcd.source.members_with_alarm(AlarmType::Nospace)?.is_empty(),
            "the alarm NOSPACE is still on",
        );
        Ok(())
    }

    async fn check_network(&mut self, config: &Config, etcd: &EtcdMember) -> Result<(), BoxError> {
        listener_tls(config, Side::Client, &config.listen_client_urls)?;
        listener_tls(config, Side::Peer, &config.listen_peer_urls)?;
        let (client, local) = (Client::new(config)?, &etcd.log);
        let others = ElectionView { local, vote: None, peers: &Default::default() }.others();
        let states = join_all(others.values().map(|peer| client.poll(&peer.peer_urls))).await;
        for (id, state) in others.into_keys().zip(states) {
            let view = ElectionView { local, vote: None, peers: &[(id, state.clone())].into() };
            let name = view.name(id);
            match (state, view.step(false)) {
                (PeerState::Etcd, _) => self.notes.push(format!("{name} runs etcd")),
                (PeerState::Unreachable(reason), _) => {
                    // Once etcd is stopped everywhere, no response is expected.
                    let list =
                        if etcd.source.is_running() { &mut self.problems } else { &mut self.notes };
                    list.push(format!("{name} does not answer: {reason}"));
                }
                (_, Step::Abort(reason)) => self.problems.push(reason),
                (_, Step::Wait(reason)) if view.blocker().or(view.conflict()).is_some() => {
                    self.problems.push(reason);
                }
                _ => self.notes.push(format!("{name} runs Kijabi")),
            }
        }
        Ok(())
    }
}

impl fmt::Display for DryRun {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.notes.iter().try_for_each(|note| writeln!(out, "{note}"))?;
        self.problems.iter().try_for_each(|problem| writeln!(out, "problem: {problem}"))?;
        if self.is_clear() { writeln!(out, "found no problem on this member") } else { Ok(()) }
    }
}
