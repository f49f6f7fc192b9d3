//! Remembers how many backups each destination was last told to keep.
//!
//! Backups outlast their schedule. One that returns without a number must not prune them by a default.

use std::path::Path;

use crate::cluster::access::Access;
use crate::cluster::store::Client as StoreClient;
use crate::machine::settings::Schedule;

/// Followed by the destination.
const PREFIX: &str = "/kijabi/kept-backups/";

fn key(of: &Schedule) -> String {
    format!("{PREFIX}{}", of.folder.to_string().trim_end_matches('/'))
}

async fn noted(store: &StoreClient, of: &Schedule) -> anyhow::Result<Option<u32>> {
    Ok(store.get(&key(of)).await?.and_then(|it| serde_json::from_slice(&it).ok()))
}

pub(super) async fn note(store: &StoreClient, of: &Schedule) -> anyhow::Result<()> {
    if noted(store, of).await? != Some(of.keep) {
        store.put(key(of).as_bytes(), of.keep.to_string().into(), 0).await?;
    }
    Ok(())
}

/// Raises the number of a schedule to the one that its destination had last.
pub(super) async fn raise(store: &StoreClient, schedule: &mut Schedule) -> anyhow::Result<()> {
    schedule.keep = schedule.keep.max(noted(store, schedule).await?.unwrap_or(0));
    Ok(())
}

/// The number for a schedule that was given without one.
pub(crate) async fn for_untyped(data: &Path, schedule: &Schedule) -> anyhow::Result<u32> {
    let mut schedule = schedule.clone();
    raise(&StoreClient::connect(&Access::of_machine(data)).await?, &mut schedule).await?;
    Ok(schedule.keep)
}
