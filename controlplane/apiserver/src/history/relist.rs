//! Compares the history with all objects of the store: at its beginning, and after a gap.
//!
//! The history's revision moves last, so a relist that is cut off is made again.

use std::collections::HashSet;
use std::sync::Arc;

use kijabi_common::{clock, tasks};
use kijabi_history::{Change, Error, Gap, History, ObjectId, Position};

use super::content::{id_of, kept, key_of};
use super::recorder::{Failure, erased};
use crate::backend::storage::{Client, KeyRange, Pages, Record};

/// Makes the history's latest states those of the store.
pub(super) async fn run(client: &Client, history: &Arc<History>) -> Result<(), Failure> {
    let known = history.summary(clock::wall_ms());
    if known.is_none() {
        let history = history.clone();
        tasks::blocking(move || history.clear()).await??;
    }
    let range = KeyRange::all();
    let mut pages = Pages::new(client, &range);
    let (mut keys, mut erasures) = (HashSet::new(), Vec::new());
    let (mut end, since) = (None, known.as_ref().map(|known| known.time));
    while let Some(page) = pages.next().await? {
        let now = Position { time: clock::wall_ms(), revision: page.revision.0 };
        let (time, history) = (end.get_or_insert(now).time, history.clone());
        keys.extend(page.records.iter().map(|record| record.key.clone()));
        let missed =
            |record: &&Record| known.as_ref().is_some_and(|it| record.revision.0 > it.revision);
        erasures
            .extend(page.records.iter().filter(missed).filter_map(|it| erased(&it.key, &it.value)));
        tasks::blocking(move || compare(&history, &page.records, time, since)).await??;
    }
    let (end, history) = (end.unwrap_or_default(), history.clone());
    let finishing = tasks::blocking(move || {
        let gone = history.existing(&|id| !keys.contains(&key_of(id)))?;
        finish(&history, gone, erasures, end, since)
    });
    finishing.await??;
    if let Some(since) = since {
        let (from, to) = (super::text(since), super::text(end.time));
        tracing::warn!(%from, %to, "the history has a gap: the store no longer has those changes");
    }
    Ok(())
}

fn compare(
    history: &History,
    records: &[Record],
    time: u64,
    since: Option<u64>,
) -> Result<(), Error> {
    let mut batch = history.batch();
    for record in records {
        let Some(id) = id_of(&record.key) else { continue };
        let (object, missing_since) = (Some(kept(&id, &record.value)), since.unwrap_or_default());
        let at = Position { time, revision: record.revision.0 };
        let change = Change { id, at, author: None, object, missing_since };
        if since.is_some() { batch.record(&change) } else { batch.baseline(&change) }?;
    }
    batch.commit()
}

fn finish(
    history: &History,
    gone: Vec<ObjectId>,
    erasures: Vec<ObjectId>,
    end: Position,
    since: Option<u64>,
) -> Result<(), Error> {
    for id in gone {
        let mut batch = history.batch();
        // The revision is not known. One of its own keeps these apart in a list of changes.
        let revision = batch.latest(&id)?.unwrap_or_default().revision + 1;
        let (at, missing_since) = (Position { revision, ..end }, since.unwrap_or_default());
        batch.record(&Change { id, at, missing_since, ..Change::default() })?;
        batch.commit()?;
    }
    let mut batch = history.batch();
    for id in erasures {
        batch.erase(&Change { id, at: end, ..Change::default() })?;
    }
    batch.advance(end, end.time, since.map(|from| Gap { from, to: end.time }));
    batch.commit()
}
