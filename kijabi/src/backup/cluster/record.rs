//! The status of scheduled backups, published by the machine that makes them.
//!
//! It is a store key outside the Kubernetes API, and is valid while the backup Lease exists.

use std::path::Path;

use k8s_openapi::api::coordination::v1::Lease;
use kijabi_client::time;
use kube::{Api, Client};
use serde::{Deserialize, Serialize};

use super::every;
use super::schedule::LEASE;
use crate::cluster::access::Access;
use crate::cluster::store::Client as StoreClient;
use crate::machine::backup_location::Variables;
use crate::machine::settings::Schedule;

pub(super) const KEY: &str = "/kijabi/backup";
/// Any machine with a schedule has taken the Lease by then.
const VACANT_SECONDS: i64 = 60;
/// A backup that takes longer is considered hung.
const OVERDUE_SECONDS: u64 = 3_600;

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

pub(super) async fn publish(data: &Path, machine: &str, of: &Schedule, failure: Option<String>) {
    let schedule = Schedule { s3: Variables::new(), ..of.clone() };
    let record =
        Record { machine: machine.into(), schedule, time: time::now().as_second(), failure };
    let written = async {
        let store = StoreClient::connect(&Access::of_machine(data)).await?;
        store.put(KEY.as_bytes(), serde_json::to_vec(&record)?, 0).await
    };
    if let Err(error) = written.await {
        tracing::warn!("cannot record the state of backups: {error:#}");
    }
}

async fn load(access: &Access) -> anyhow::Result<Option<Record>> {
    let store = StoreClient::connect(access).await?;
    if store.get(&format!("/registry/leases/kube-system/{LEASE}")).await?.is_none() {
        return Ok(None);
    }
    Ok(store.get(KEY).await?.map(|text| serde_json::from_slice(&text)).transpose()?)
}

/// Whether the last attempt, on any machine, failed. True if that is unknown.
pub(super) async fn has_failed(data: &Path) -> bool {
    !matches!(load(&Access::of_machine(data)).await, Ok(None | Some(Record { failure: None, .. })))
}

/// What is wrong with the scheduled backups, and what to do.
/// Returns the machine, the message and the remedy.
pub(crate) async fn problem(
    data: &Path,
    client: &Client,
) -> anyhow::Result<Option<(Option<String>, String, String)>> {
    let Some(record) = load(&Access::of_machine(data)).await? else { return Ok(None) };
    let lease = Api::<Lease>::namespaced(client.clone(), "kube-system").get_opt(LEASE).await?;
    let Some(renewed) = lease.and_then(|it| it.spec?.renew_time) else { return Ok(None) };
    let Record { machine, schedule, time: written, failure } = record;
    let (now, folder) = (time::now().as_second(), &schedule.folder);
    let patience = every(&schedule.every)?.as_secs().saturating_add(OVERDUE_SECONDS);
    Ok(if now - renewed.0.as_second() > VACANT_SECONDS {
        let remedy = "set `backup` under control-plane in machine.yaml and restart kijabi; to do without: \
                      kijabi backup unschedule";
        Some((
            None,
            format!("no machine makes the backups to {folder} that {machine} made: {remedy}"),
            remedy.to_owned(),
        ))
    } else {
        let is_overdue = u64::try_from(now - written).is_ok_and(|age| age > patience);
        let failed =
            failure.map(|why| format!("the last scheduled backup on {machine} failed: {why}"));
        let message =
            failed.or(is_overdue.then(|| format!("the scheduled backup on {machine} is overdue")));
        message.map(|message| (Some(machine), message, format!("check {folder}")))
    })
}
