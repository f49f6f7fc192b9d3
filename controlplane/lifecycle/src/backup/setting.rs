//! The backup schedule as one of the cluster's settings.
//!
//! Unlike other settings, it has no overrides: all machines prune the same destination, so the
//! shortest retention would win. `machine.yaml` has a copy, and an edit of that copy changes the
//! cluster's schedule.

use std::path::Path;

use anyhow::Context as _;
use serde::Deserialize as _;
use serde_json::json;

use super::destination::Destination;
use super::legacy::{self, Published};
use super::{every, record, retention};
use crate::cluster::rollout::{Rollout, Slot};
use crate::machine::applied::Applied;
use crate::machine::settings::{Schedule, Settings};
use crate::machine::table::BACKUP;
use crate::machine::trial;
use crate::machine::values::{self, Values};

pub fn of(values: &Values) -> anyhow::Result<Option<Schedule>> {
    Option::deserialize(values::get(values, BACKUP)).context(BACKUP)
}

/// Without credentials, for `Applied::schedule`.
pub fn shown(schedule: Option<&Schedule>) -> String {
    values::show(&json!(schedule))
}

fn put(values: &mut Values, schedule: Option<&Schedule>) {
    values.remove(BACKUP);
    values.extend(schedule.map(|it| (BACKUP.to_owned(), json!(it))));
}

/// The cluster's schedule, with what an earlier release has published. Needs a quorum.
pub async fn read(data: &Path) -> anyhow::Result<Option<Schedule>> {
    let mut slot = Slot::open(data).await?;
    let values = slot.read().await?.unwrap_or_default().settings.values;
    let published = Published::load(&slot).await?.and_then(|it| it.unmerged());
    Ok(longest(published, of(&values)?))
}

/// Whether `schedule` is the cluster's, and no other is on its way. `is_default` if it applies only
/// while the cluster has none.
pub(super) async fn is_undisputed(
    data: &Path,
    schedule: &Schedule,
    is_default: bool,
) -> anyhow::Result<bool> {
    let mut slot = Slot::open(data).await?;
    let rollout = slot.read().await?.context("the store has no settings yet")?;
    let (cluster, applied) = (of(&rollout.settings.values)?, Applied::load(data));
    let own = of(&applied.started_with.unwrap_or_default())?;
    Ok(cluster.as_ref().map_or(is_default, |it| it == schedule)
        && cluster == of(&rollout.wanted().values)?
        && applied.schedule == Some(shown(own.as_ref()))
        && Published::load(&slot).await?.and_then(|it| it.unmerged()).is_none())
}

/// Merges this machine's schedule and an earlier release's into the cluster's, and copies the result
/// to `machine.yaml`. The settings keep their version, so that no machine restarts.
pub async fn reconcile(
    data: &Path,
    slot: &mut Slot,
    rollout: &mut Rollout,
    applied: &mut Applied,
) -> anyhow::Result<()> {
    let Some(started) = applied.started_with.as_ref().filter(|_| rollout.next.is_none()) else {
        return Ok(());
    };
    let (own, before) = (of(started)?, of(&rollout.settings.values)?);
    own.as_ref().map(|it| every(&it.every)).transpose()?;
    let version = applied.document.as_ref().and_then(|it| it.versions.get(BACKUP).copied());
    let (mut cluster, is_recovered) = (before.clone(), rollout.is_recovered());
    if is_recovered && applied.schedule.is_some() {
        // A backup's schedule may have keys that were withdrawn, or a shorter retention.
        cluster.clone_from(&own);
        rollout.settings.versions.remove(BACKUP);
        rollout.settings.versions.extend(version.map(|it| (BACKUP.to_owned(), it)));
    }
    let published = Published::load(slot).await?;
    cluster = longest(published.as_ref().and_then(Published::unmerged), cluster);
    // Otherwise this machine has missed a change, which replaces what it has.
    if rollout.settings.versions.get(BACKUP).copied() == version {
        cluster = merged(cluster, own.clone(), applied.schedule.as_deref());
        if let Some(cluster) = cluster.as_mut().filter(|_| applied.schedule.is_none()) {
            // The machine that has pruned so far may be the last to be upgraded.
            cluster.keep = cluster.keep.max(record::retention(data).await?.unwrap_or(0));
        }
    }
    if let Some(new) = &mut cluster
        && before.as_ref().is_none_or(|it| it.folder != new.folder)
    {
        // A machine that joins or was off could not ask for the number, and may have a default.
        retention::raise(&slot.store, new).await?;
        if !is_recovered && let Some(set) = Destination::new(data, BACKUP, &new.folder) {
            set.note_set(&slot.store).await?;
        }
    }
    if cluster != before || is_recovered {
        put(&mut rollout.settings.values, cluster.as_ref());
        slot.write(rollout).await?;
        tracing::info!("the cluster's backup schedule is {}", shown(cluster.as_ref()));
    }
    if published.is_some() {
        slot.store.delete(legacy::KEY).await?;
    }
    if let Some(document) = &mut applied.document {
        document.values.remove(BACKUP);
        document
            .values
            .extend(cluster.as_ref().map(|it| (BACKUP.to_owned(), json!(shown(Some(it))))));
    }
    if own != cluster
        && let Err(error) = copy(data, own.as_ref(), cluster.clone())
    {
        tracing::debug!("cannot copy the backup schedule: {error:#}");
        cluster = own;
    }
    put(applied.started_with.get_or_insert_default(), cluster.as_ref());
    applied.schedule = Some(shown(cluster.as_ref()));
    applied.save(data)
}

/// Leaves an edit alone that waits for a restart.
fn copy(data: &Path, old: Option<&Schedule>, new: Option<Schedule>) -> anyhow::Result<()> {
    let _held = trial::lock(data)?;
    let mut settings = Settings::of_machine(data)?.1;
    let Some(plane) = settings.control_plane.as_mut().filter(|it| it.backup.as_ref() == old) else {
        return Ok(());
    };
    tracing::info!("machine.yaml gets the cluster's backup schedule: {}", shown(new.as_ref()));
    plane.backup = new;
    settings.save(data)
}

/// The cluster's schedule once it has heard of a machine's `own`, which was `agreed` the last time.
fn merged(
    cluster: Option<Schedule>,
    own: Option<Schedule>,
    agreed: Option<&str>,
) -> Option<Schedule> {
    let was = |schedule: Option<&Schedule>| agreed == Some(shown(schedule).as_str());
    if was(own.as_ref()) {
        cluster
    } else if was(cluster.as_ref()) {
        // A file that was made from a template may lack it, which must not end all backups.
        own.or(cluster)
    } else {
        longest(cluster, own)
    }
}

/// The schedule that reaches further back, or else the first, with as many files as either keeps.
pub fn longest(first: Option<Schedule>, second: Option<Schedule>) -> Option<Schedule> {
    let reach = |it: &Schedule| every(&it.every).unwrap_or_default().saturating_mul(it.keep);
    match (first, second) {
        (Some(first), Some(second)) => {
            let keep = first.keep.max(second.keep);
            Some(Schedule { keep, ..if reach(&second) > reach(&first) { second } else { first } })
        }
        (first, second) => first.or(second),
    }
}

#[cfg(test)]
mod tests {
    use kijabi_bucket::Variables;

    use super::*;
    use crate::machine::layout;

    /// From `FOLDER EVERY KEEP`, or `-` for none.
    fn schedule(text: &str) -> Option<Schedule> {
        let [folder, every, keep] = text.split(' ').collect::<Vec<_>>()[..] else { return None };
        let (folder, keep) = (folder.parse().unwrap(), keep.parse().unwrap());
        Some(Schedule { folder, s3: Variables::new(), every: every.into(), keep })
    }

    #[test]
    fn where_machines_disagree_no_backup_goes_that_either_would_keep() {
        for (first, second, wanted) in [
            ("/a 12h 100", "/b 12h 5", "/a 12h 100"),
            ("/a 1h 24", "/a 12h 5", "/a 12h 24"),
            ("/a 12h 4294967295", "/a 24h 5", "/a 12h 4294967295"),
            ("/a 1h 2", "-", "/a 1h 2"),
            ("-", "-", "-"),
        ] {
            assert_eq!(merged(schedule(first), schedule(second), None), schedule(wanted));
            assert_eq!(merged(schedule(second), schedule(first), None), schedule(wanted));
        }
    }

    #[test]
    fn only_an_edit_of_the_clusters_current_schedule_shortens_it() {
        for (cluster, own, agreed, wanted) in [
            ("/a 1h 9", "/b 1h 2", "/a 1h 9", "/b 1h 2"),
            ("/a 1h 9", "/b 1h 2", "/a 1h 5", "/a 1h 9"),
            ("/a 1h 9", "-", "/a 1h 9", "/a 1h 9"),
            ("/a 1h 2", "/a 1h 9", "/a 1h 9", "/a 1h 2"),
            ("-", "/a 1h 9", "/a 1h 9", "-"),
            ("-", "/a 1h 9", "-", "/a 1h 9"),
        ] {
            let agreed = shown(schedule(agreed).as_ref());
            assert_eq!(merged(schedule(cluster), schedule(own), Some(&agreed)), schedule(wanted));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_schedule_that_0_4_0_has_stored_is_merged_and_its_key_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let data = &layout::folder(directory.path()).unwrap();
        std::fs::create_dir_all(data.join(layout::PKI_DIR)).unwrap();
        std::fs::write(data.join(layout::PKI_DIR).join("sa.key"), "secret").unwrap();
        let machine = "version: 1\nnode-name: m1\nnode-ip: 127.0.0.1\nkubelet-port: 10250\n\
                       cluster: {pod-network-cidr: 172.16.0.0/16, service-cidr: 10.96.0.0/16, \
                       service-dns-domain: cluster.local}\n\
                       control-plane: {bind-port: 6443, store-client-port: 2379, store-peer-port: 2380}\n";
        std::fs::write(Settings::path(data), machine).unwrap();
        let member = kijabi_server::Member::start(kijabi_server::Config {
            data_dir: data.join(layout::STORE_DIR),
            listen_client_urls: vec![layout::store_socket(data)],
            ..kijabi_server::Config::default()
        });
        let member = member.await.unwrap();
        let mut slot = Slot::open(data).await.unwrap();
        let mut rollout = slot.read().await.unwrap().unwrap_or_default();
        slot.write(&mut rollout).await.unwrap();
        let mut applied = Applied::default();
        applied.started_with.get_or_insert_default();

        let folder = data.join("nas").display().to_string();
        let wanted = schedule(&format!("{folder} 1h 9"));
        // The second is the copy that 0.5.0 kept, which must not undo a later change.
        for (origin, keep) in [("m2", 9), ("settings", 50)] {
            let stored = json!({
                "cluster_id": slot.cluster_id, "origin": origin,
                "schedule": {"folder": folder, "every": "1h", "keep": keep},
            });
            let sealed = slot.key.seal(stored.to_string().as_bytes());
            slot.store.put(b"/kijabi/schedule", sealed, 0).await.unwrap();
            reconcile(data, &mut slot, &mut rollout, &mut applied).await.unwrap();

            let settings = slot.read().await.unwrap().unwrap().settings;
            assert_eq!(of(&settings.values).unwrap(), wanted, "from {origin}");
            assert_eq!(Settings::of_machine(data).unwrap().1.plane().unwrap().backup, wanted);
            assert_eq!(slot.store.get("/kijabi/schedule").await.unwrap(), None);
        }
        member.shutdown().await;
    }
}
