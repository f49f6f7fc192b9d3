//! Earlier versions of Secrets: the history says when they changed, and the trash has what they were.

use anyhow::Context as _;
use jiff::Timestamp;
use serde_json::Value;

use crate::past::{Changes, Filter, Operation};
use crate::resources::Target;
use crate::session::Session;
use crate::trash::{Contents, Item};

/// The version that the write at `revision` replaced. The trash may lack it and have an older one,
/// which must not come back in its place.
pub(super) async fn replaced<'a>(
    session: &Session,
    trash: &'a Contents,
    target: &Target,
    revision: i64,
) -> anyhow::Result<Option<&'a Item>> {
    let Some(item) = trash.secret_before(&target.namespace, &target.name, revision) else {
        return Ok(None);
    };
    let mut changes = Changes::new(session, Filter::of(target));
    let previous = changes.find(|it| it.revision() < revision).await?;
    let is_outdated = previous.is_some_and(|it| {
        it.revision() > item.revision
            && it.operation != Operation::Erased
            && it.missing_since.is_none()
    });
    Ok((!is_outdated).then_some(item))
}

/// A Secret as it was before the write at `revision`.
pub(super) async fn before(
    session: &Session,
    trash: &Contents,
    target: &Target,
    revision: i64,
) -> anyhow::Result<Value> {
    let item = replaced(session, trash, target, revision).await?;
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
