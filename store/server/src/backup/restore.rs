//! A new member's data folder, made from a snapshot or from an etcd member's data.
//!
//! Owns: the order of the steps, and that nothing is left behind when one fails. Must not know:
//! what rows mean. A newcomer's trap: the folder `member` appears at the very end and whole; until
//! then everything is in a folder beside it that no member looks at.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kijabi_disk::lock::DataDir;
use kijabi_disk::small;
use kijabi_disk::snapshot::StateHome;
use kijabi_disk::state::State;
use kijabi_disk::vfs::{RealVfs, Vfs as _};
use kijabi_disk::wal::{Wal, WalOptions};
use kijabi_machine::exchange::{FirstMember, Seed, row_crc};
use kijabi_machine::state::{StateBatch, StateView as _, Table};
use kijabi_machine::{Machine, Settings};
use sha2::{Digest as _, Sha256};

use super::import::{Filled, fill};
use super::origin::{Log, RESTORED_FILE};
use super::snapshot_file::hex;
use super::{BackupError, Source, in_place, takeover};
use crate::config::{self, Config, Parsed};
pub(crate) use crate::files::PLACE;
use crate::history::Lineage;
use crate::identity::{self, Identity};
use crate::replication::consensus::{Peer, seed};

/// The member to make.
#[derive(Clone, Debug)]
pub struct NewMember {
    /// Its name.
    pub name: String,
    /// All first members as `name=url[,name=url…]`.
    pub initial_cluster: String,
    /// What keeps clusters apart that were made alike.
    pub initial_cluster_token: String,
    /// Its URLs for other members, separated by commas.
    pub initial_advertise_peer_urls: String,
    /// Where to make it; a directory that is missing or empty, or that of a stopped etcd member of
    /// the source's cluster.
    pub data_dir: PathBuf,
    /// Where its Raft log goes, if not into the data folder.
    pub wal_dir: Option<PathBuf>,
    /// How much the revision is raised.
    pub bump_revision: u64,
    /// Whether everything up to the raised revision is compacted.
    pub mark_compacted: bool,
}

/// What was made.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Restored {
    /// The member's id.
    pub member_id: u64,
    /// The new cluster's id.
    pub cluster_id: u64,
    /// Its revision.
    pub revision: i64,
    /// Its compacted revision; -1 for none.
    pub compacted: i64,
    /// Revisions of keys taken over.
    pub rows: u64,
    /// Entries of an etcd member's log that its database did not hold yet.
    pub replayed: u64,
    /// Where that log broke off in the middle of a record, if it did.
    pub torn: Option<String>,
}

/// Where a member is made before it gets its place, [`PLACE`], in the same data folder.
pub(crate) const STAGING: &str = "member.new";

/// Who begins the new cluster.
pub(super) struct Founders {
    pub(super) identity: Identity,
    pub(super) members: BTreeMap<u64, Peer>,
    /// The term of the first entry, equal on all members. Leaders' terms are higher.
    pub(super) term: u64,
    /// The term that this member begins in, at least that one.
    pub(super) vote_term: u64,
}

/// A higher term is damage, and would leave no room for elections.
const TERM_MAX: u64 = 1 << 62;

/// How revisions go on.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Raise {
    pub(super) bump_revision: u64,
    pub(super) mark_compacted: bool,
}

// === impl NewMember ===

impl NewMember {
    /// Makes the member. If this fails, everything is as it was.
    pub fn make(&self, source: &Source) -> Result<Restored, BackupError> {
        let config = self.config()?;
        let existed = self.data_dir.exists();
        if existed && !is_free(&self.data_dir) {
            return self.replace_etcd(config, source);
        }
        if let Some(wal_dir) = self.wal_dir.as_ref().filter(|dir| dir.exists()) {
            return Err(BackupError::WalDirTaken(wal_dir.clone()));
        }
        let locked = DataDir::open(&self.data_dir)?;
        // What a try before has left that was killed.
        let _ = std::fs::remove_dir_all(self.data_dir.join(STAGING));
        let made = self.make_in(config, source);
        if made.is_err() {
            // What cannot be removed is a leftover that no member looks at.
            let _ = std::fs::remove_dir_all(self.data_dir.join(STAGING));
            if let Some(wal_dir) = &self.wal_dir {
                let _ = std::fs::remove_dir_all(wal_dir);
            }
            let _ = std::fs::remove_file(self.data_dir.join("LOCK"));
            if !existed {
                let _ = std::fs::remove_dir(&self.data_dir);
            }
        }
        drop(locked);
        made
    }

    /// The settings, checked as they are when a member starts with them.
    fn config(&self) -> Result<Config, BackupError> {
        if i64::try_from(self.bump_revision).is_err() {
            return Err(BackupError::Settings("--bump-revision is too large".into()));
        }
        let arguments = [
            ("--name", &self.name),
            ("--initial-cluster", &self.initial_cluster),
            ("--initial-cluster-token", &self.initial_cluster_token),
            ("--initial-advertise-peer-urls", &self.initial_advertise_peer_urls),
        ];
        let arguments =
            arguments.into_iter().flat_map(|(flag, value)| [flag.into(), value.clone()]);
        let nothing: [(String, String); 0] = [];
        match config::parse(arguments, nothing) {
            Ok(Parsed::Run(config)) => {
                config.check_bootstrap().map_err(BackupError::Settings)?;
                Ok(*config)
            }
            Ok(_) => Err(BackupError::Settings("a member needs a name and URLs".into())),
            Err(error) => Err(BackupError::Settings(error.to_string())),
        }
    }

    /// Makes the member where one of etcd is, whose files are kept as at a takeover.
    fn replace_etcd(&self, config: Config, source: &Source) -> Result<Restored, BackupError> {
        let config =
            Config { data_dir: self.data_dir.clone(), wal_dir: self.wal_dir.clone(), ..config };
        let _stopped = in_place::admit(&config, source)?;
        let _locked = DataDir::open(&self.data_dir)?;
        let founders = |state: &State, term| self.founders(config.clone(), state, term);
        let made = takeover::stage(&config, source, self.raise(), founders)?;
        takeover::swap(&config).map(|()| made)
    }

    fn make_in(&self, config: Config, source: &Source) -> Result<Restored, BackupError> {
        let staging = self.data_dir.join(STAGING);
        let wal_dir = self.wal_dir.clone().unwrap_or_else(|| staging.join("wal"));
        let raise = self.raise();
        let made = build(&staging, &wal_dir, source, raise, |state, term| {
            self.founders(config, state, term)
        })?;
        let place = self.data_dir.join(PLACE);
        std::fs::rename(&staging, &place).map_err(BackupError::io(&place))?;
        RealVfs.sync_dir(&self.data_dir).map_err(BackupError::io(&self.data_dir))?;
        Ok(made)
    }

    fn raise(&self) -> Raise {
        Raise { bump_revision: self.bump_revision, mark_compacted: self.mark_compacted }
    }

    /// The first members and this one's identity.
    // Differs from etcd: the ids follow from the content too, so that members made from different
    // backups, or with a different revision, never take each other for one cluster.
    fn founders(
        &self,
        mut config: Config,
        state: &State,
        term: u64,
    ) -> Result<Founders, BackupError> {
        let fingerprint = fingerprint(state, self.raise(), term, config.initial_members().len())?;
        config.initial_cluster_token = format!("{}\n{fingerprint}", config.initial_cluster_token);
        let members = identity::first_members(&config);
        config.check_bootstrap().map_err(BackupError::Settings)?;
        // Several members get the same id whenever this data is restored. Seconds pass faster than
        // elections, so the term still never falls under that id.
        let seconds = if members.len() > 1 { kijabi_base::clock::wall_ms() / 1000 } else { 0 };
        let vote_term = term.max(seconds);
        Ok(Founders { identity: identity::of_first_member(&config), members, term, vote_term })
    }
}

/// Makes the folder of a member in `staging`, durable when this returns. `founders` gets the
/// imported state and the term of its last entry.
pub(super) fn build(
    staging: &Path,
    wal_dir: &Path,
    source: &Source,
    raise: Raise,
    founders: impl FnOnce(&State, u64) -> Result<Founders, BackupError>,
) -> Result<Restored, BackupError> {
    let (_home, state) = StateHome::open(&staging.join("snap"))?;
    let state = Arc::new(state);
    let filled = fill(&state, source)?;
    if filled.replayed == 0 {
        check_copy(&state, &filled, source)?;
    }
    let term = source.log().map_or(filled.taking.term, |log| log.last.term).max(1);
    let Founders { identity, members, term, vote_term } = founders(&state, term)?;
    if term > TERM_MAX {
        let what = format!("{}: impossible Raft term {term}", source.path().display());
        return Err(BackupError::Settings(what));
    }
    let saved = identity::save(staging, identity);
    saved.map_err(|error| BackupError::Settings(error.to_string()))?;
    if members.len() > 1 && !identity.history.is_refounded() {
        let Identity { cluster_id, member_id, .. } = identity;
        let lineage = Lineage { cluster_id, restored: None };
        let log = Log { lineage, member_id, members: members.clone(), ..Log::default() };
        small::save(&staging.join(RESTORED_FILE), serde_json::json!(log).to_string().as_bytes())
            .map_err(BackupError::io(staging))?;
    }
    let (revision, compacted) = plant(&state, &members, term, raise)?;
    state.flush()?;
    drop(state);
    let wal = Wal::open(Arc::new(RealVfs), wal_dir, WalOptions::default())?;
    seed::records(&wal, identity.member_id, term, vote_term).map_err(BackupError::io(wal_dir))?;
    wal.close();
    for dir in [staging.join("snap").as_path(), staging] {
        RealVfs.sync_dir(dir).map_err(BackupError::io(dir))?;
    }
    Ok(Restored {
        member_id: identity.member_id,
        cluster_id: identity.cluster_id,
        revision,
        compacted,
        rows: filled.taking.rows,
        replayed: filled.replayed,
        torn: filled.torn,
    })
}

/// A digest of everything that the new cluster begins with, from which its id follows.
///
/// Clients such as Patroni shun a cluster whose term falls under one id. A member alone need not
/// agree with any other, so its id is new even if the same data is restored again.
fn fingerprint(
    state: &State,
    raise: Raise,
    term: u64,
    members: usize,
) -> Result<String, BackupError> {
    if members == 1 {
        return Ok(kijabi_base::rng::positive_i64().to_string());
    }
    let mut hash = Sha256::new();
    let view = state.view();
    for table in Table::ALL {
        view.scan(table, &[], None, &mut |key, value| {
            for part in [table.name().as_bytes(), key, value] {
                hash.update((part.len() as u64).to_le_bytes());
                hash.update(part);
            }
            ControlFlow::Continue(())
        })?;
    }
    hash.update(term.to_le_bytes());
    hash.update(raise.bump_revision.to_le_bytes());
    hash.update([u8::from(raise.mark_compacted)]);
    Ok(hex(&hash.finalize()[..16]))
}

/// Writes the beginning of the new cluster. Returns the revision and the compacted one.
fn plant(
    state: &Arc<State>,
    members: &BTreeMap<u64, Peer>,
    term: u64,
    raise: Raise,
) -> Result<(i64, i64), BackupError> {
    let first: Vec<FirstMember> = members
        .iter()
        .map(|(id, peer)| FirstMember {
            id: *id,
            name: peer.name.clone(),
            peer_urls: peer.peer_urls.clone(),
        })
        .collect();
    let mut machine = Machine::open(Arc::clone(state) as _, Settings::default())?;
    let begin = Seed {
        members: &first,
        log_index: seed::first_entry(term).index,
        log_term: term,
        bump_revision: raise.bump_revision.cast_signed(),
        mark_compacted: raise.mark_compacted,
    };
    let mut batch = StateBatch::default();
    let revision = begin
        .plant(&mut machine, &mut batch)
        .ok_or_else(|| BackupError::Settings("--bump-revision is too large".into()))?;
    let mut rows = machine.members();
    for row in &mut rows {
        row.is_learner = members.get(&row.id).is_some_and(|peer| peer.learner);
    }
    machine.set_members(&rows, &mut batch);
    let compacted = machine.compacted_revision();
    seed::rows(members, term, &mut batch).map_err(BackupError::io(state.path()))?;
    state.write(&batch)?;
    Ok((revision, if raise.mark_compacted { revision } else { compacted }))
}

/// Compares the rows of keys that were written with those that were read.
fn check_copy(state: &State, filled: &Filled, source: &Source) -> Result<(), BackupError> {
    let (mut crc, mut rows) = (0, 0);
    state.view().scan(Table::Key, &[], None, &mut |key, value| {
        rows += 1;
        crc = row_crc(crc, key, value);
        ControlFlow::Continue(())
    })?;
    if (crc, rows) == (filled.taking.crc, filled.taking.rows) {
        return Ok(());
    }
    let source = std::io::Error::other(format!(
        "what was written is not what was read from {}",
        source.path().display()
    ));
    Err(BackupError::Io { path: state.path().to_owned(), source })
}

/// Whether nothing is in a folder but what nobody would miss.
fn is_free(path: &Path) -> bool {
    let names = RealVfs.list(path);
    names.is_ok_and(|names| {
        names.iter().all(|name| ["LOCK", "lost+found", STAGING].contains(&name.as_str()))
    })
}
