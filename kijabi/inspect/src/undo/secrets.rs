//! Earlier versions of Secrets: the history says when they changed, and the trash has what they were.

use anyhow::Context as _;
use jiff::Timestamp;
use serde_json::Value;

use crate::past::{Changes, Filter, Operation};
use crate::resources::Target;
use crate::session::Session;
use crate::trash::Contents;

/// A Secret as it was before the write at `revision`.
pub(super) async fn before(
    session: &Session,
    trash: &Contents,
    target: &Target,
    revision: i64,
) -> anyhow::Result<Value> {
    let item = trash.secret_before(&target.namespace, &target.name, revision);
    let item = item
        .with_context(|| format!("the earlier content of {target} is gone: {}", trash.absence()))?;
    session.get(&item.path()).await
}

pub(super) async fn at(
    session: &Session,
    trash: &Contents,
    target: &Target,
    time: Timestamp,
) -> anyhow::Result<Option<Value>> {
    let later =
        Changes::new(session, Filter { since: Some(time), ..Filter::of(target) }).rest().await?;
    match later.iter().find(|change| change.time > time) {
        None => session.find(&target.path()).await,
        Some(next) if next.operation == Operation::Created => Ok(None),
        Some(next) => before(session, trash, target, next.revision()).await.map(Some),
    }
}
