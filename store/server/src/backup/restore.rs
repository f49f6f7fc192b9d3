//! Restores a new member's data directory from a snapshot or from an etcd member's data.
//!
//! It is built in a staging directory and renamed to `member` last. A failure leaves nothing
//! behind.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::ScopedJoinHandle;

use kijabi_disk::lock::DataDir;
use kijabi_disk::small;
use kijabi_disk::snapshot::StateHome;
use kijabi_disk::state::State;
use kijabi_disk::vfs::{RealVfs, Vfs as _};
use kijabi_disk::wal::{Wal, WalOptions};
use kijabi_machine::exchange::{Bucket, FirstMember, Seed, row_crc};
use kijabi_machine::state::{StateBatch, StateView as _, Table};
use kijabi_machine::{Machine, Settings};
use kijabi_snapshot::{HashCheck, SnapshotFile};
use ring::digest::{Context, SHA256};

use super::import::import_into;
use super::origin::{LogReport, RESTORED_FILE};
use super::{BackupError, Source, in_place, takeover};
use crate::base::history_id::Lineage;
use crate::base::identity::{self, Identity};
use crate::base::ids::{MemberId, Term};
use crate::config::{self, Config, Parsed};
use crate::replication::consensus::{Peer, seed};
pub(crate) use crate::store::files::MEMBER_DIR;

/// The member to restore.
#[derive(Clone, Debug)]
pub struct NewMember {
    /// Its name.
    pub name: String,
    /// All initial members as `name=url[,name=url…]`.
    pub initial_cluster: String,
    /// Gives otherwise identical clusters different ids.
    pub initial_cluster_token: String,
    /// Its peer URLs, separated by commas.
    pub initial_advertise_peer_urls: String,
    /// A directory that is missing or empty, or that of a stopped etcd member of the source's
    /// cluster.
    pub data_dir: PathBuf,
    /// The WAL directory, if it is outside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The amount to add to the revision.
    pub bump_revision: u64,
    /// Whether to mark the bumped revision as compacted.
    pub mark_compacted: bool,
}

/// The result of a restore.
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
    /// Key revisions imported.
    pub rows: u64,
    /// Entries replayed from etcd's WAL.
    pub replayed: u64,
    /// The position of a torn record in that WAL, if any.
    pub torn: Option<String>,
}

/// The staging directory, which is renamed to [`MEMBER_DIR`] when complete.
pub(crate) const STAGING: &str = "member.new";

/// The identity, members and terms that the new cluster starts with.
pub(super) struct Bootstrap {
    pub(super) identity: Identity,
    pub(super) members: BTreeMap<MemberId, Peer>,
    /// The term of the first entry, equal on all members. Leaders' terms are higher.
    pub(super) term: Term,
    /// This member's initial term; at least `term`.
    pub(super) vote_term: Term,
}

type BootstrapFn<'a> = dyn FnMut(&State, Term) -> Result<Bootstrap, BackupError> + 'a;

/// A higher term is damage, and would leave no room for elections.
const TERM_MAX: u64 = 1 << 62;

/// `--bump-revision` and `--mark-compacted`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RevisionBump {
    pub(super) bump_revision: u64,
    pub(super) mark_compacted: bool,
    /// Whether several members raise the revision further at their first start.
    pub(super) is_provisional: bool,
}

// === impl NewMember ===

impl NewMember {
    /// Restores the member. A failure changes nothing.
    pub fn make(&self, source: &Source) -> Result<Restored, BackupError> {
        self.make_checked(source, HashCheck::Skipped)
    }

    /// Like [`NewMember::make`], and checks the hash of a snapshot file meanwhile.
    pub fn make_checked(&self, source: &Source, check: HashCheck) -> Result<Restored, BackupError> {
        self.make_with(source, check, self.bump())
    }

    /// Like [`NewMember::make_checked`], but the revision becomes a reading of the clock, and so exceeds
    /// those of earlier restores. Several members have their bump only until they first start.
    pub fn make_by_clock(
        &self,
        source: &Source,
        check: HashCheck,
    ) -> Result<Restored, BackupError> {
        let bump = if self.has_peers()? {
            RevisionBump { is_provisional: true, ..self.bump() }
        } else {
            RevisionBump { bump_revision: super::bump::of_store(source.revision()?), ..self.bump() }
        };
        self.make_with(source, check, bump)
    }

    /// Whether the new cluster has other members.
    pub fn has_peers(&self) -> Result<bool, BackupError> {
        Ok(self.config()?.initial_members().len() > 1)
    }

    fn make_with(
        &self,
        source: &Source,
        check: HashCheck,
        bump: RevisionBump,
    ) -> Result<Restored, BackupError> {
        let config = self.config()?;
        let existed = self.data_dir.exists();
        if existed && !is_unused(&self.data_dir) {
            return self.replace_etcd(config, source, check, bump);
        }
        if let Some(wal_dir) = self.wal_dir.as_ref().filter(|dir| dir.exists()) {
            return Err(BackupError::WalDirTaken(wal_dir.clone()));
        }
        let locked = DataDir::open(&self.data_dir)?;
        // Remove the leftovers of a killed attempt.
        let _ = kijabi_files::remove_tree(&self.data_dir.join(STAGING));
        let restored = self.stage_and_rename(config, source, check, bump);
        if restored.is_err() {
            // Best effort: members ignore the leftovers.
            let _ = kijabi_files::remove_tree(&self.data_dir.join(STAGING));
            if let Some(wal_dir) = &self.wal_dir {
                let _ = kijabi_files::remove_tree(wal_dir);
            }
            let _ = std::fs::remove_file(self.data_dir.join("LOCK"));
            if !existed {
                let _ = std::fs::remove_dir(&self.data_dir);
            }
        }
        drop(locked);
        restored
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
        let environment: [(String, String); 0] = [];
        match config::parse(arguments, environment) {
            Ok(Parsed::Run(config)) => {
                config.check_bootstrap().map_err(BackupError::Settings)?;
                Ok(*config)
            }
            Ok(_) => Err(BackupError::Settings("a member needs a name and URLs".into())),
            Err(error) => Err(BackupError::Settings(error.to_string())),
        }
    }

    /// Restores in place of an etcd member, whose files are kept as in a takeover.
    fn replace_etcd(
        &self,
        config: Config,
        source: &Source,
        check: HashCheck,
        bump: RevisionBump,
    ) -> Result<Restored, BackupError> {
        let config =
            Config { data_dir: self.data_dir.clone(), wal_dir: self.wal_dir.clone(), ..config };
        let _stopped = in_place::check_replaceable(&config, source)?;
        let _locked = DataDir::open(&self.data_dir)?;
        let restored = self.stage(&config, source, check, |bootstrap| {
            takeover::stage(&config, source, bump, bootstrap)
        })?;
        takeover::swap(&config).map(|()| restored)
    }

    fn stage_and_rename(
        &self,
        config: Config,
        source: &Source,
        check: HashCheck,
        bump: RevisionBump,
    ) -> Result<Restored, BackupError> {
        let staging = self.data_dir.join(STAGING);
        let wal_dir = self.wal_dir.clone().unwrap_or_else(|| staging.join("wal"));
        let restored = self.stage(&config, source, check, |bootstrap| {
            build(&staging, &wal_dir, source, bump, bootstrap)
        })?;
        let member_dir = self.data_dir.join(MEMBER_DIR);
        std::fs::rename(&staging, &member_dir).map_err(BackupError::io(&member_dir))?;
        RealVfs.sync_dir(&self.data_dir).map_err(BackupError::io(&self.data_dir))?;
        Ok(restored)
    }

    /// Runs `build` beside the hash of the file and that of its keys, each of which takes as long.
    /// Its call of the bootstrap function waits for both.
    fn stage(
        &self,
        config: &Config,
        source: &Source,
        check: HashCheck,
        build: impl FnOnce(&mut BootstrapFn<'_>) -> Result<Restored, BackupError>,
    ) -> Result<Restored, BackupError> {
        fn join<T>(thread: &mut Option<ScopedJoinHandle<'_, T>>) -> Option<T> {
            Some(thread.take()?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        }
        let members = config.initial_members().len();
        std::thread::scope(|scope| {
            let mut checking = (check != HashCheck::Skipped)
                .then(|| scope.spawn(|| SnapshotFile::open(source.path(), check)));
            let mut hashing =
                (members > 1 && source.log().is_none()).then(|| scope.spawn(|| hash_keys(source)));
            let restored = build(&mut |state, term| {
                join(&mut checking).transpose()?;
                let keys = join(&mut hashing).transpose()?;
                Self::bootstrap(
                    config.clone(),
                    &fingerprint(state, keys, self.bump(), term, members)?,
                    term,
                )
            });
            // A wrong hash explains any other failure.
            join(&mut checking).transpose()?;
            restored
        })
    }

    fn bump(&self) -> RevisionBump {
        RevisionBump {
            bump_revision: self.bump_revision,
            mark_compacted: self.mark_compacted,
            is_provisional: false,
        }
    }

    /// The initial members and this one's identity.
    // Differs from etcd: the ids follow from the content too, so that members made from different
    // backups, or with a different revision, never take each other for one cluster.
    fn bootstrap(
        mut config: Config,
        fingerprint: &str,
        term: Term,
    ) -> Result<Bootstrap, BackupError> {
        config.initial_cluster_token = format!("{}\n{fingerprint}", config.initial_cluster_token);
        let members = identity::initial_members(&config);
        config.check_bootstrap().map_err(BackupError::Settings)?;
        // A multi-member restore of the same data always gets the same cluster id. Seconds advance
        // faster than elections, so the term never decreases for that id.
        let seconds = if members.len() > 1 { kijabi_common::clock::wall_ms() / 1000 } else { 0 };
        let vote_term = term.max(Term(seconds));
        Ok(Bootstrap { identity: identity::for_initial_member(&config), members, term, vote_term })
    }
}

/// Durably builds a member directory in `staging`. `bootstrap` gets the imported state and the term
/// of its last entry.
pub(super) fn build(
    staging: &Path,
    wal_dir: &Path,
    source: &Source,
    bump: RevisionBump,
    bootstrap: impl FnOnce(&State, Term) -> Result<Bootstrap, BackupError>,
) -> Result<Restored, BackupError> {
    let (_home, state) = StateHome::load(&staging.join("snap"))?;
    let state = Arc::new(state);
    let stats = import_into(&state, source)?;
    let machine = Machine::open(Arc::clone(&state) as _, Settings::default())?;
    // A takeover replaces its source, so its copy is also read back.
    if stats.replayed == 0
        && (machine.live_bytes() != stats.key_bytes
            || source.log().is_some() && keys_crc(&state)? != stats.importer.crc)
    {
        let what =
            format!("what was written is not what was read from {}", source.path().display());
        return Err(BackupError::io(state.path())(std::io::Error::other(what)));
    }
    let term = source.log().map_or(stats.importer.term, |log| log.last.term).max(1);
    let Bootstrap { identity, members, term, vote_term } = bootstrap(&state, Term(term))?;
    if term > Term(TERM_MAX) {
        let message = format!("{}: impossible Raft term {term}", source.path().display());
        return Err(BackupError::Settings(message));
    }
    let saved = identity::save(staging, identity);
    saved.map_err(|error| BackupError::Settings(error.to_string()))?;
    let (revision, compacted) = seed_state(&state, machine, &members, term, bump)?;
    if members.len() > 1 && !identity.history.is_restored_or_taken_over() {
        let Identity { cluster_id, member_id, .. } = identity;
        let lineage = Lineage { cluster_id, restored: None };
        let log = LogReport {
            lineage,
            member_id,
            members: members.clone(),
            provisional_revision: bump.is_provisional.then_some(revision),
            ..LogReport::default()
        };
        small::save(&staging.join(RESTORED_FILE), serde_json::json!(log).to_string().as_bytes())
            .map_err(BackupError::io(staging))?;
    }
    state.flush()?;
    drop(state);
    let wal = Wal::open(Arc::new(RealVfs), wal_dir, WalOptions::default())?;
    seed::write_wal(&wal, identity.member_id, term, vote_term).map_err(BackupError::io(wal_dir))?;
    wal.close();
    for dir in [staging.join("snap").as_path(), staging] {
        RealVfs.sync_dir(dir).map_err(BackupError::io(dir))?;
    }
    Ok(Restored {
        member_id: identity.member_id.0,
        cluster_id: identity.cluster_id,
        revision,
        compacted,
        rows: stats.importer.rows,
        replayed: stats.replayed,
        torn: stats.torn,
    })
}

/// A digest of the new cluster's initial state, from which its id is derived.
///
/// Clients such as Patroni reject a cluster whose term decreases while its id stays the same. A
/// single member need not agree with any other, so it gets a new id at each restore.
fn fingerprint(
    state: &State,
    keys: Option<Context>,
    bump: RevisionBump,
    term: Term,
    members: usize,
) -> Result<String, BackupError> {
    if members == 1 {
        return Ok(kijabi_common::rng::positive_i64().to_string());
    }
    let tables = &Table::ALL[usize::from(keys.is_some())..];
    let mut hash = keys.unwrap_or_else(|| Context::new(&SHA256));
    let view = state.view();
    for &table in tables {
        view.scan(table, &[], None, &mut |key, value| {
            hash_row(&mut hash, table, key, value);
            ControlFlow::Continue(())
        })?;
    }
    hash.update(&term.0.to_le_bytes());
    hash.update(&bump.bump_revision.to_le_bytes());
    hash.update(&[u8::from(bump.mark_compacted)]);
    Ok(base16ct::lower::encode_string(&hash.finish().as_ref()[..16]))
}

/// The part of a [`fingerprint`] for the first table, from the rows that an import copies into it.
fn hash_keys(source: &Source) -> Result<Context, BackupError> {
    let mut hash = Context::new(&SHA256);
    source.scan(Bucket::Key, &mut |key, value| {
        if !value.is_empty() {
            hash_row(&mut hash, Table::Key, key, value);
        }
        ControlFlow::Continue(())
    })?;
    Ok(hash)
}

/// Must never change: the members of one cluster may be restored by different versions.
fn hash_row(hash: &mut Context, table: Table, key: &[u8], value: &[u8]) {
    for part in [table.name().as_bytes(), key, value] {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
}

/// Writes the new cluster's initial metadata. Returns the revision and the compacted revision.
fn seed_state(
    state: &State,
    mut machine: Machine,
    members: &BTreeMap<MemberId, Peer>,
    term: Term,
    bump: RevisionBump,
) -> Result<(i64, i64), BackupError> {
    let initial: Vec<FirstMember> = members
        .iter()
        .map(|(id, peer)| FirstMember {
            id: id.0,
            name: peer.name.clone(),
            peer_urls: peer.peer_urls.clone(),
        })
        .collect();
    let cluster_seed = Seed {
        members: &initial,
        log_index: seed::first_entry(term).index,
        log_term: term.0,
        bump_revision: bump.bump_revision.cast_signed(),
        mark_compacted: bump.mark_compacted,
    };
    let mut batch = StateBatch::default();
    let revision = cluster_seed
        .plant(&mut machine, &mut batch)
        .ok_or_else(|| BackupError::Settings("--bump-revision is too large".into()))?;
    let mut rows = machine.members();
    for row in &mut rows {
        row.is_learner = members.get(&MemberId(row.id)).is_some_and(|peer| peer.learner);
    }
    machine.set_members(&rows, &mut batch);
    let compacted = machine.compacted_revision();
    seed::write_state(members, term, &mut batch).map_err(BackupError::io(state.path()))?;
    state.write(&batch)?;
    Ok((revision, if bump.mark_compacted { revision } else { compacted }))
}

fn keys_crc(state: &State) -> Result<u32, BackupError> {
    let mut crc = 0;
    state.view().scan_in_bulk(&[], None, &mut |key, value| {
        crc = row_crc(crc, key, value);
        ControlFlow::Continue(())
    })?;
    Ok(crc)
}

/// Whether a directory is empty, apart from disposable entries.
fn is_unused(path: &Path) -> bool {
    let names = RealVfs.list(path);
    names.is_ok_and(|names| {
        names.iter().all(|name| ["LOCK", "lost+found", STAGING].contains(&name.as_str()))
    })
}
