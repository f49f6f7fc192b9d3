//! The status of scheduled backups, published by the machine that makes them.
//!
//! It is a store key outside the Kubernetes API, and is valid while the backup Lease exists. A
//! machine whose local backups fail has a key of its own, which expires unless they keep failing.

use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kijabi_bucket::Variables;
use kijabi_client::time;
use kube::{Api, Client};
use serde::{Deserialize, Serialize};

use super::every;
use super::schedule::LEASE;
use crate::cluster::access;
use crate::machine::settings::Schedule;

pub(super) const KEY: &str = "/kijabi/backup";
/// Followed by a machine's name.
const LOCAL_PREFIX: &str = "/kijabi/backup/";
/// Any machine with a schedule has taken the Lease by then.
const VACANT_SECONDS: i64 = 60;
/// A backup that takes longer is considered hung.
pub(super) const OVERDUE: Duration = Duration::from_secs(3_600);

#[derive(Serialize, Deserialize)]
struct Record {
    machine: String,
    /// Without credentials.
    schedule: Schedule,
    /// When it was written, in seconds since 1970.
    time: i64,
    /// Why the last attempt has failed.
    failure: Option<String>,
}

impl Record {
    fn new(machine: &str, of: &Schedule, failure: Option<String>) -> Self {
        let schedule = Schedule { s3: Variables::new(), ..of.clone() };
        Self { machine: machine.into(), schedule, time: time::now().as_second(), failure }
    }

    fn failed(&self) -> Option<String> {
        let why = self.failure.as_ref()?;
        Some(format!("the last scheduled backup on {} failed: {why}", self.machine))
    }
}

pub(super) async fn publish(data: &Path, machine: &str, of: &Schedule, failure: Option<String>) {
    let record = Record::new(machine, of, failure);
    let written = async {
        let store = access::own_member(data).await?;
        Ok(store.put(KEY.as_bytes(), serde_json::to_vec(&record)?, 0).await?)
    };
    warn_if_failed(written.await);
}

pub(super) async fn fail_local(
    data: &Path,
    machine: &str,
    of: &Schedule,
    why: String,
    ttl: Duration,
) {
    let (key, record) = (format!("{LOCAL_PREFIX}{machine}"), Record::new(machine, of, Some(why)));
    let written = async {
        let store = access::own_member(data).await?;
        let lease = store.grant_lease(ttl.as_secs().try_into()?).await?;
        Ok(store.put(key.as_bytes(), serde_json::to_vec(&record)?, lease).await?)
    };
    warn_if_failed(written.await);
}

pub(super) async fn clear_local(data: &Path, machine: &str) {
    let key = format!("{LOCAL_PREFIX}{machine}");
    let deleted = async { Ok(access::own_member(data).await?.delete(&key).await?) };
    warn_if_failed(deleted.await);
}

fn warn_if_failed(written: anyhow::Result<()>) {
    if let Err(error) = written {
        tracing::warn!("cannot record the state of backups: {error:#}");
    }
}

/// How many backups the last holder of the Lease has kept.
pub(super) async fn retention(data: &Path) -> anyhow::Result<Option<u32>> {
    Ok(load(data).await?.map(|it| it.schedule.keep))
}

async fn load(data: &Path) -> anyhow::Result<Option<Record>> {
    let store = access::own_member(data).await?;
    if store.get(&format!("/registry/leases/kube-system/{LEASE}")).await?.is_none() {
        return Ok(None);
    }
    Ok(store.get(KEY).await?.map(|text| serde_json::from_slice(&text)).transpose()?)
}

/// Whether the last attempt, on any machine, failed. True if that is unknown.
pub(super) async fn has_failed(data: &Path) -> bool {
    !matches!(load(data).await, Ok(None | Some(Record { failure: None, .. })))
}

/// What is wrong with the scheduled backups, and what to do.
/// Returns the machine, the message and the remedy.
pub async fn problem(
    data: &Path,
    client: &Client,
) -> anyhow::Result<Option<(Option<String>, String, String)>> {
    let local = access::own_member(data).await?.below(LOCAL_PREFIX).await?;
    if let Some(pair) = local.first() {
        let record: Record = serde_json::from_slice(&pair.value)?;
        let remedy = format!("check {}", record.schedule.folder);
        return Ok(record.failed().map(|message| (Some(record.machine), message, remedy)));
    }
    let Some(record) = load(data).await? else { return Ok(None) };
    let lease = Api::<Lease>::namespaced(client.clone(), "kube-system").get_opt(LEASE).await?;
    let Some(renewed) = lease.and_then(|it| it.spec?.renew_time) else { return Ok(None) };
    let failed = record.failed();
    let Record { machine, schedule, time: written, .. } = record;
    let (now, folder) = (time::now().as_second(), &schedule.folder);
    let patience = every(&schedule.every)?.as_secs().saturating_add(OVERDUE.as_secs());
    Ok(if now - renewed.0.as_second() > VACANT_SECONDS {
        let remedy =
            "run `kijabi settings set --backup-dir`; to do without: kijabi backup unschedule";
        Some((
            None,
            format!("no machine makes the backups to {folder} that {machine} made: {remedy}"),
            remedy.to_owned(),
        ))
    } else {
        let is_overdue = u64::try_from(now - written).is_ok_and(|age| age > patience);
        let message =
            failed.or(is_overdue.then(|| format!("the scheduled backup on {machine} is overdue")));
        message.map(|message| (Some(machine), message, format!("check {folder}")))
    })
}
