//! Finds earlier versions of Secrets. The history has the times of their changes; the trash has the
//! data.

use std::collections::BTreeSet;

use anyhow::Context as _;
use serde_json::Value;

use super::facts::View;
use super::helm;
use super::plan::Write;
use crate::history_api::Operation;
use crate::objects::meta;
use crate::resources::Target;
use crate::trash::{Contents, Item};
use crate::why::requires;

/// The version that the write at `revision` replaced. The trash may lack it and have an older one,
/// which must not come back in its place.
pub(super) fn replaced<'a>(
    view: View<'_>,
    trash: &'a Contents,
    target: &Target,
    revision: i64,
) -> anyhow::Result<Option<&'a Item>> {
    let Some(item) = trash.secret_before(&target.namespace, &target.name, revision) else {
        return Ok(None);
    };
    let previous = view.last_of(target, |it| it.revision() < revision)?;
    let is_outdated = previous.is_some_and(|it| {
        it.revision() > item.revision
            && it.operation != Operation::Erased
            && it.missing_since.is_none()
    });
    Ok((!is_outdated).then_some(item))
}

/// A Secret as it was before the write at `revision`.
pub(super) fn before(
    view: View<'_>,
    trash: &Contents,
    target: &Target,
    revision: i64,
) -> anyhow::Result<Value> {
    let item = replaced(view, trash, target, revision)?;
    let item = item
        .with_context(|| format!("the earlier content of {target} is gone: {}", trash.absence()))?;
    view.get(&item.path())
}

/// Whether the trash never stores it: a token, or the cluster's own keys.
pub(super) fn is_never_kept(secret: &Value) -> bool {
    let (namespace, name) = (meta(secret, "namespace"), meta(secret, "name"));
    secret["type"] == "kubernetes.io/service-account-token"
        || secret["type"] == "bootstrap.kubernetes.io/token"
        || namespace == "kube-system" && (name.starts_with("kijabi-") || name == "kubeadm-certs")
}

/// Whether it is a Helm record, and the trash has a later one of its release.
pub(super) fn is_superseded(secret: &Target, trash: &Contents) -> bool {
    let Some((release, revision)) = helm::revision(&secret.name) else { return false };
    let items = trash.items.iter().filter(|it| it.namespace == secret.namespace);
    items.filter_map(|it| helm::revision(&it.name)).any(|it| it.0 == release && it.1 > revision)
}

/// Everything in the keys and strings of a value that could be an object's name.
pub(super) fn words(value: &Value) -> BTreeSet<&str> {
    match value {
        Value::String(text) => {
            text.split(|it: char| !it.is_alphanumeric() && !"-.".contains(it)).collect()
        }
        Value::Array(items) => items.iter().flat_map(words).collect(),
        Value::Object(fields) => {
            fields.values().flat_map(words).chain(fields.keys().map(String::as_str)).collect()
        }
        _ => BTreeSet::new(),
    }
}

/// Whether a write starts something that needs the Secret. A new custom resource does if it may have
/// owned it, mentions it or is part of its name: its operator would generate another password.
pub(super) fn is_needed(secret: &Target, write: &Write, was_owned: bool) -> bool {
    let dashed = |name: &str| format!("-{}-", name.replace('.', "-"));
    let is_related = || {
        was_owned
            || dashed(&secret.name).contains(&dashed(&write.target.name))
            || ["spec", "status"].iter().any(|it| words(&write.earlier[it]).contains(&*secret.name))
    };
    write.target.namespace == secret.namespace
        && helm::revision(&secret.name).is_none()
        && (write.is_custom() && write.current.is_none() && is_related()
            || requires(&write.earlier, secret))
}
