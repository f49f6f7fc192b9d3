//! The ControllerRevisions of DaemonSets and StatefulSets. A rollback renumbers the existing
//! revision instead of creating another.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use kijabi_client::{Cache, Key, ObjectChange, WorkQueue};
use kube::Client;
use kube::api::{Api, DeleteParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions};
use kube::core::SelectorExt as _;
use serde_json::{Value, json};

use crate::error::{Error, code_of, ignore_not_found};
use crate::owner::{controller_of, reference_to};
use crate::pod_owner::{PodOwner, matching, owner_of, selector_of};
use crate::{claims, template};

/// The pod label that identifies its revision.
pub(crate) const POD_LABEL: &str = "controller-revision-hash";

/// An owner that keeps ControllerRevisions.
pub(crate) trait Revisioned: PodOwner {
    /// The label of a revision that holds its hash.
    const HASH_LABEL: &'static str;

    fn template(&self) -> PodTemplateSpec;

    /// `status.collisionCount`.
    fn collisions(&self) -> Option<i32>;
}

/// The revisions of an owner.
#[derive(Clone, Debug)]
pub(crate) struct History {
    /// The revision of the current template.
    pub(crate) newest: Arc<ControllerRevision>,
    /// The others, the lowest numbers first.
    pub(crate) old: Vec<Arc<ControllerRevision>>,
}

#[derive(Debug)]
pub(crate) enum Outcome {
    Known(History),
    /// A hash collision: the caller must increment `collisionCount`.
    NameTaken,
}

/// Brings the revisions of `owner` in line with its template.
pub(crate) async fn update<O: Revisioned>(
    client: &Client,
    owner: &O,
    cache: &Cache<ControllerRevision>,
) -> Result<Outcome, Error> {
    let meta = owner.meta();
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    let api: Api<ControllerRevision> = Api::namespaced(client.clone(), namespace);
    let selector = selector_of(owner)?;
    let owned = cache.indexed("owner", meta.uid.as_deref().unwrap_or_default());
    let candidates = owned.into_iter().chain(cache.indexed("orphan", namespace));
    let selects = |labels: &BTreeMap<String, String>| selector.matches(labels);
    let all = claims::claim(client, owner, candidates, selects, |_| true).await?;
    let data = data_of(&owner.template());
    let (step, old) = plan(all, &data);
    let newest = match step {
        RevisionStep::Keep(revision) => revision,
        RevisionStep::Renumber(revision, number) => {
            let patch = Patch::Merge(json!({ "revision": number }));
            let name = revision.metadata.name.as_deref().unwrap_or_default();
            Arc::new(api.patch(name, &PatchParams::default(), &patch).await?)
        }
        RevisionStep::Create(number) => {
            let revision = new_revision(owner, &data, number);
            match api.create(&PostParams::default(), &revision).await {
                Ok(made) => Arc::new(made),
                Err(error) if code_of(&error) == 409 => {
                    // The cache may not have shown it yet.
                    let there = api.get(revision.metadata.name.as_deref().unwrap_or_default());
                    let there = there.await?;
                    let is_ours = controller_of(&there.metadata).map(|one| &one.uid)
                        == owner.meta().uid.as_ref();
                    if !is_ours || !is_of(&there, &data) {
                        return Ok(Outcome::NameTaken);
                    }
                    Arc::new(there)
                }
                Err(error) => return Err(error.into()),
            }
        }
    };
    Ok(Outcome::Known(History { newest, old }))
}

#[derive(Debug)]
enum RevisionStep {
    Keep(Arc<ControllerRevision>),
    /// A rollback: make this revision the newest.
    Renumber(Arc<ControllerRevision>, i64),
    /// Create a revision with this number.
    Create(i64),
}

/// What to do about the revision with `data`, and the other revisions in order.
fn plan(
    mut all: Vec<Arc<ControllerRevision>>,
    data: &Value,
) -> (RevisionStep, Vec<Arc<ControllerRevision>>) {
    all.sort_by(|one, other| {
        let key = |one: &ControllerRevision| (one.revision, one.metadata.name.clone());
        key(one).cmp(&key(other))
    });
    let newest = all.iter().rposition(|one| is_of(one, data)).map(|at| all.remove(at));
    let next = all.last().and_then(|one| one.revision).unwrap_or(0).saturating_add(1);
    let step = match newest {
        Some(newest) if newest.revision < Some(next) => RevisionStep::Renumber(newest, next),
        Some(newest) => RevisionStep::Keep(newest),
        None => RevisionStep::Create(next),
    };
    (step, all)
}

/// A patch that brings the template back, which is what `kubectl rollout undo` sends.
fn data_of(template: &PodTemplateSpec) -> Value {
    let mut template = serde_json::to_value(template).unwrap_or_default();
    template["$patch"] = "replace".into();
    json!({"spec": {"template": template}})
}

fn is_of(revision: &ControllerRevision, data: &Value) -> bool {
    let has = &revision.data.0;
    let bare = |value: &Value| template::without_empty(value.clone());
    has == data || bare(has) == bare(data)
}

fn new_revision<O: Revisioned>(owner: &O, data: &Value, number: i64) -> ControllerRevision {
    let template = owner.template();
    // The first status write turns no count into 0, which must not change the name.
    let hash = template::hash(&template, owner.collisions().filter(|count| *count != 0));
    let name = owner.meta().name.as_deref().unwrap_or_default();
    let mut labels = template.metadata.and_then(|meta| meta.labels).unwrap_or_default();
    labels.insert(O::HASH_LABEL.to_owned(), hash.clone());
    ControllerRevision {
        metadata: ObjectMeta {
            name: Some(format!("{name}-{hash}")),
            namespace: owner.meta().namespace.clone(),
            labels: Some(labels),
            annotations: owner.meta().annotations.clone(),
            owner_references: Some(vec![reference_to(owner)]),
            ..ObjectMeta::default()
        },
        data: RawExtension(data.clone()),
        revision: Some(number),
    }
}

/// The value of a revision's label, empty if it has none.
pub(crate) fn label<'a>(revision: &'a ControllerRevision, label: &str) -> &'a str {
    let labels = revision.metadata.labels.as_ref();
    labels.and_then(|labels| labels.get(label)).map(String::as_str).unwrap_or_default()
}

/// Deletes those of `old` that are beyond `limit`, the oldest first, but none that is in use.
pub(crate) async fn truncate_history(
    client: &Client,
    old: &[Arc<ControllerRevision>],
    limit: Option<i32>,
    is_used: impl Fn(&ControllerRevision) -> bool,
) -> Result<(), Error> {
    for revision in surplus(old, limit, is_used) {
        let meta = &revision.metadata;
        let namespace = meta.namespace.as_deref().unwrap_or_default();
        let api: Api<ControllerRevision> = Api::namespaced(client.clone(), namespace);
        let same = Preconditions { uid: meta.uid.clone(), resource_version: None };
        let params = DeleteParams::default().preconditions(same);
        let name = meta.name.as_deref().unwrap_or_default();
        ignore_not_found(api.delete(name, &params).await)?;
    }
    Ok(())
}

fn surplus(
    old: &[Arc<ControllerRevision>],
    limit: Option<i32>,
    is_used: impl Fn(&ControllerRevision) -> bool,
) -> Vec<Arc<ControllerRevision>> {
    let limit = limit.unwrap_or(10).max(0) as usize;
    let count = old.len().saturating_sub(limit);
    old.iter().filter(|one| !is_used(one)).take(count).cloned().collect()
}

/// Queues the owners that a changed revision affects.
pub(crate) fn on_revision<O: Revisioned>(
    change: &ObjectChange<ControllerRevision>,
    owners: &Cache<O>,
    queue: &WorkQueue<Key>,
) {
    let owner = |one: &Option<Arc<ControllerRevision>>| {
        one.as_ref().and_then(|one| owner_of(&one.metadata, owners)).map(|one| Key::of(&*one))
    };
    let (before, now) = (owner(&change.old), owner(&change.new));
    // An owner that keeps its revision has written it itself.
    if before != now
        && let Some(owner) = before
    {
        queue.add(owner);
    }
    if let Some(new) = &change.new
        && controller_of(&new.metadata).is_none()
    {
        for owner in matching(&new.metadata, owners) {
            queue.add(Key::of(&*owner));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(image: &str) -> PodTemplateSpec {
        serde_json::from_value(json!({"metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "c", "image": image}]}}))
        .unwrap()
    }

    fn revision(image: &str, number: i64) -> Arc<ControllerRevision> {
        Arc::new(ControllerRevision {
            metadata: ObjectMeta { name: Some(format!("web-{image}")), ..ObjectMeta::default() },
            data: RawExtension(data_of(&template(image))),
            revision: Some(number),
        })
    }

    /// What is done, as a word, and the numbers of the others.
    fn planned(all: Vec<Arc<ControllerRevision>>, image: &str) -> (String, Vec<i64>) {
        let (step, old) = plan(all, &data_of(&template(image)));
        let step = match step {
            RevisionStep::Keep(one) => format!("keep {}", one.revision.unwrap()),
            RevisionStep::Renumber(one, to) => format!("{} becomes {to}", one.revision.unwrap()),
            RevisionStep::Create(number) => format!("create {number}"),
        };
        (step, old.iter().map(|one| one.revision.unwrap()).collect())
    }

    #[test]
    fn each_template_has_one_revision_and_the_present_one_the_highest_number() {
        let all = || vec![revision("b", 2), revision("a", 1)];
        assert_eq!(planned(vec![], "a"), ("create 1".into(), vec![]));
        assert_eq!(planned(all(), "b"), ("keep 2".into(), vec![1]));
        assert_eq!(planned(all(), "c"), ("create 3".into(), vec![1, 2]));
        assert_eq!(planned(all(), "a"), ("1 becomes 3".into(), vec![2]), "a rollback");
        assert_eq!(planned(vec![revision("a", i64::MAX)], "b").0, format!("create {}", i64::MAX));
        // One that another controller manager wrote, with Go's empty fields.
        let mut other = (*revision("a", 1)).clone();
        other.data.0["spec"]["template"]["metadata"]["creationTimestamp"] = Value::Null;
        assert_eq!(planned(vec![Arc::new(other)], "a"), ("keep 1".into(), vec![]));
    }

    #[test]
    fn history_is_truncated_oldest_first_except_for_live_revisions() {
        let old: Vec<_> = ["a", "b", "c", "d"].into_iter().zip(1..).collect();
        let old: Vec<_> = old.into_iter().map(|(image, number)| revision(image, number)).collect();
        let gone = |limit: i32, used: i64| -> Vec<i64> {
            let surplus = surplus(&old, Some(limit), |one| one.revision.unwrap() == used);
            surplus.iter().map(|one| one.revision.unwrap()).collect()
        };
        assert!(gone(4, 0).is_empty());
        assert_eq!(gone(2, 0), [1, 2]);
        assert_eq!(gone(2, 1), [2, 3]);
        assert_eq!(gone(-1, 2), [1, 3, 4]);
    }

    /// SYNC-1: an update, a rollback and an update, with one old revision kept.
    #[test]
    fn a_crash_after_any_write_leaves_the_same_history() {
        let mut all = vec![revision("a", 1)];
        for (image, expected) in [("b", [1, 2]), ("a", [2, 3]), ("c", [3, 4])] {
            for _ in 0..4 {
                let (step, old) = plan(all.clone(), &data_of(&template(image)));
                match step {
                    RevisionStep::Create(number) | RevisionStep::Renumber(_, number) => {
                        all = [old, vec![revision(image, number)]].concat();
                    }
                    RevisionStep::Keep(_) => {
                        let doomed = surplus(&old, Some(1), |_| false);
                        all.retain(|one| doomed.first() != Some(one));
                    }
                }
            }
            assert_eq!(all.iter().map(|one| one.revision.unwrap()).collect::<Vec<_>>(), expected);
        }
    }
}
