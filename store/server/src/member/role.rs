//! A member's start as a standby, and what it does outside the state machine when its role changes.

use kijabi_common::tasks;
use kijabi_disk::snapshot::StateHome;
use kijabi_machine::standby::RECORD_KEY;
use kijabi_machine::state::Table;
use kijabi_proto::standby::command::Change;
use kijabi_proto::standby::{Begin, Record, Role};

use super::data_dir::{self, DirContents};
use super::repair::PeersFile;
use super::start_error::StartCause;
use crate::base::identity;
use crate::config::Config;
use crate::standby::{Follower, Replica};
use crate::store::Store;
use crate::store::files::MemberFiles;

fn has_other_data(config: &Config, whose: &str) -> StartCause {
    StartCause::Standby(format!(
        "--standby-of: the data directory {} has the data of {whose}: a standby needs an empty one",
        config.data_dir.display()
    ))
}

/// Refuses a directory or a source that cannot make a standby. Changes nothing.
pub(super) async fn check(config: &Config, follower: &dyn Follower) -> Result<(), StartCause> {
    if data_dir::inspect(config).is_ok_and(|it| it != DirContents::KijabiOrEmpty) {
        return Err(has_other_data(config, "an etcd member"));
    }
    let files = MemberFiles::from_config(config);
    if !files.member.exists() && !config.initial_cluster_existing {
        return follower.check(config).await.map_err(StartCause::Standby);
    }
    // What this misses, such as damaged files, `settle` finds once the log is applied.
    let has_no_record =
        || matches!(StateHome::read_row(&files.state(), Table::Cluster, RECORD_KEY), Ok((_, None)));
    let has_served = PeersFile::exists(&files) && files.check_not_repairing().is_ok();
    if has_served && identity::is_ordinary(&files.member) && has_no_record() {
        return Err(has_other_data(config, "a store that is no standby"));
    }
    Ok(())
}

/// Called before a member serves, once it has caught up. With a source, an unused store becomes a
/// standby here, so that it never takes a write.
pub(super) async fn settle(
    store: &Store,
    follower: Option<&dyn Follower>,
) -> Result<(), StartCause> {
    let has_source = follower.is_some();
    let is_unused = || store.serializable().read().is_unused();
    while has_source && is_unused() {
        // Only the leader's proposal is taken.
        let begin = Change::Begin(Begin::default());
        if store.propose_standby(store.raft_status().term, begin).await.is_err() {
            tokio::time::sleep(store.config().heartbeat_interval).await;
        }
    }
    let record = store.serializable().read().standby().cloned().unwrap_or_default();
    match (record.role(), has_source) {
        (Role::Primary, true) if record.cluster_id == 0 => {
            return Err(has_other_data(store.config(), "a store that is no standby"));
        }
        (Role::Primary, true) => {
            tracing::warn!("--standby-of has no effect: this store has been promoted");
        }
        (Role::Standby, false) => {
            tracing::warn!(
                "this standby follows nothing while a member without --standby-of leads"
            );
        }
        _ => {}
    }
    if let Some(follower) = follower {
        follower.before_serving(&Replica(store.clone())).await;
    }
    if is_ordinary(&record) { Ok(()) } else { Ok(set_format(store, false).await?) }
}

/// Whether earlier versions read the store rightly.
fn is_ordinary(record: &Record) -> bool {
    record.role() == Role::Primary && record.cluster_id == 0
}

async fn set_format(store: &Store, is_ordinary: bool) -> std::io::Result<()> {
    let directory = MemberFiles::from_config(store.config()).member;
    let saving = tasks::blocking(move || identity::set_ordinary(&directory, is_ordinary));
    saving.await?.map_err(std::io::Error::other)
}

/// Ends the clients' streams at a fence, and keeps earlier versions from opening the directory.
/// Until the format is saved, they stop at the entry in the log.
pub(super) async fn watch(store: Store) {
    let (mut records, mut before) = (store.role().watch(), None);
    loop {
        let record = records.borrow_and_update().clone();
        if store.role().record().is_some() && before.replace(record.role()) != Some(record.role()) {
            tracing::info!(role = record.role().as_str_name(), "the store's role");
            store.set_streams_ended(record.role() == Role::Fenced);
            if let Err(error) = set_format(&store, is_ordinary(&record)).await {
                tracing::warn!(%error, "cannot save the format of the data directory");
            }
        }
        if records.changed().await.is_err() {
            return;
        }
    }
}
