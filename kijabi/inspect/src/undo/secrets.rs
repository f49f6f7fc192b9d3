//! Earlier versions of Secrets: the history says when they changed, and the trash has what they were.

use anyhow::Context as _;
use jiff::Timestamp;
use serde_json::Value;

use super::plan::Write;
use crate::past::{Changes, Filter, Operation};
use crate::resources::Target;
use crate::session::Session;
use crate::trash::{Contents, Item};
use crate::{objects, why};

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

/// The release and revision in the name of a Helm record.
fn helm_revision(name: &str) -> Option<(&str, u64)> {
    let (release, revision) = name.strip_prefix("sh.helm.release.v1.")?.rsplit_once(".v")?;
    Some((release, revision.parse().ok()?))
}

/// Whether it is a Helm record, and the trash has a later one of its release.
pub(super) fn is_superseded(secret: &Target, trash: &Contents) -> bool {
    let Some((release, revision)) = helm_revision(&secret.name) else { return false };
    let items = trash.items.iter().filter(|it| it.namespace == secret.namespace);
    items.filter_map(|it| helm_revision(&it.name)).any(|it| it.0 == release && it.1 > revision)
}

/// Whether a write starts something that needs the Secret. Any new custom resource may: its
/// operator would generate another password.
pub(super) fn is_needed(secret: &Target, write: &Write) -> bool {
    let is_used = || {
        why::needs(objects::pod_template(&write.earlier))
            .into_iter()
            .any(|it| it.0 == "Secret" && it.1 == secret.name)
    };
    write.target.namespace == secret.namespace
        && helm_revision(&secret.name).is_none()
        && (write.is_custom() && write.current.is_none() || is_used())
}
