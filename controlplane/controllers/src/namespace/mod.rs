//! The namespace controller: deletes all content of a terminating namespace, then finalizes it.
//!
//! Objects may be created or held by finalizers meanwhile, so it finalizes only after a fresh list
//! finds nothing.

mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, WorkQueue, outcome};
use kijabi_common::clock::{self, Instant};
use kube::Client;
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, ObjectMeta, PostParams};
use parking_lot::Mutex;

use self::plan::{Deletion, Findings, NamespaceWrite, Remaining};
use crate::discovery::{ServedKind, ServedKinds};
use crate::error::{Error, code_of, ignore_not_found, message_of};
use crate::gc::ObjectCounts;
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

/// The requeue delay while content remains.
const REQUEUE_MIN: Duration = Duration::from_secs(2);
/// The delay grows up to this while nothing is removed.
const REQUEUE_MAX: Duration = Duration::from_secs(30);
/// Kinds of one namespace that are emptied concurrently.
const KINDS_AT_ONCE: usize = 8;

struct Namespaces {
    client: Client,
    cache: Arc<Cache<Namespace>>,
    /// Until when each namespace stays, because a deletion in it may still arrive.
    held: Mutex<BTreeMap<String, Instant>>,
}

/// Starts the controller.
pub(crate) fn start(context: &Context, object_counts: &ObjectCounts) {
    let caches = context.inputs();
    let queue = Arc::new(WorkQueue::<Key>::new());
    let to = queue.clone();
    caches.of::<Namespace>().subscribe(move |change| {
        if change.new.as_ref().is_some_and(|one| one.metadata.deletion_timestamp.is_some()) {
            to.add(Key::of(change.latest().as_ref()));
        }
    });
    let (to, namespaces) = (queue.clone(), caches.of::<Namespace>());
    object_counts.subscribe(move |namespace| {
        let key = Key::new("", namespace);
        if namespaces.get(&key).is_some_and(|it| plan::needs_finalizing(&it)) {
            to.add_after(key, REQUEUE_MIN);
        }
    });
    let controller = Arc::new(Namespaces {
        client: context.client.clone(),
        cache: caches.of::<Namespace>(),
        held: Mutex::default(),
    });
    worker::spawn(context, caches, controller, queue, limits::WORKERS);
}

impl Reconcile for Namespaces {
    type Key = Key;
    const NAME: &'static str = "namespace";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        if !self.cache.get(key).is_some_and(|namespace| plan::needs_finalizing(&namespace)) {
            return Ok(None);
        }
        // A live read, because the deletions are irreversible.
        let api: Api<Namespace> = Api::all(self.client.clone());
        let Some(namespace) = api.get_opt(&key.name).await? else { return Ok(None) };
        if !plan::needs_finalizing(&namespace) {
            return Ok(None);
        }
        let findings = self.empty(&key.name).await;
        let params = PostParams::default();
        let mut next = plan::next_write(&namespace, &findings, now());
        if let Some(NamespaceWrite::Status(changed)) = &next {
            let written = api.replace_status(&key.name, &params, changed).await?;
            next = plan::next_write(&written, &findings, now());
        }
        let Some(NamespaceWrite::Finalize(finalized)) = next else {
            let since = namespace.metadata.deletion_timestamp.map_or_else(now, |time| time.0);
            let age = now().duration_since(since).unsigned_abs();
            return Ok(Some((age / 8).clamp(REQUEUE_MIN, REQUEUE_MAX)));
        };
        self.held.lock().retain(|_, until| clock::now() < *until);
        if self.held.lock().contains_key(&key.name) {
            return Ok(Some(REQUEUE_MIN));
        }
        ignore_not_found(
            api.replace_subresource("finalize", &key.name, &params, &finalized).await,
        )?;
        Ok(None)
    }
}

impl Namespaces {
    /// Deletes the namespace's content, and returns what remains and what failed.
    async fn empty(&self, namespace: &str) -> Findings {
        let mut findings = Findings::default();
        let kinds = ServedKinds::discover(&self.client).await.unwrap_or_else(|error| {
            findings.discovery_error = Some(message_of(&error));
            ServedKinds::default()
        });
        if !kinds.stale.is_empty() {
            let stale = kinds.stale.join(", ");
            findings.discovery_error = Some(format!("stale GroupVersion discovery: {stale}"));
        }
        for phase in plan::phases(kinds.deletable()) {
            for batch in phase.chunks(KINDS_AT_ONCE) {
                let work = batch.iter().map(|kind| self.delete_kind(namespace, kind));
                for outcome in futures::future::join_all(work).await {
                    match outcome {
                        Ok(remaining) => findings.remaining.extend(remaining),
                        // Its definition was deleted since discovery.
                        Err(error) if code_of(&error) == 404 => {}
                        Err(error) => findings.errors.push(message_of(&error)),
                    }
                }
            }
            if !findings.is_phase_done() {
                break;
            }
        }
        findings
    }

    async fn delete_kind(
        &self,
        namespace: &str,
        kind: &ServedKind,
    ) -> kube::Result<Option<Remaining>> {
        let (resource, all) = (&kind.resource, ListParams::default());
        let api = Api::<DynamicObject>::namespaced_with(self.client.clone(), namespace, resource);
        let mut left = list(&api).await?;
        let (deletions, params) = (plan::deletions(kind, &left), DeleteParams::background());
        for deletion in &deletions {
            let answer = match deletion {
                Deletion::Collection => {
                    ignore_not_found(api.delete_collection(&params, &all).await)
                }
                Deletion::Object(name) => ignore_not_found(api.delete(name, &params).await),
            };
            // It names no uid, so it must not arrive in the next namespace of this name.
            if answer.as_ref().is_err_and(outcome::is_unknown) {
                self.held
                    .lock()
                    .insert(namespace.to_owned(), clock::now() + outcome::LATE_WRITE_MAX);
            }
            answer?;
        }
        if !deletions.is_empty() {
            left = list(&api).await?;
        }
        Ok(Remaining::of(&resource.plural, &resource.group, left.into_iter()))
    }
}

async fn list(api: &Api<DynamicObject>) -> kube::Result<Vec<ObjectMeta>> {
    Ok(api
        .list_metadata(&ListParams::default())
        .await?
        .into_iter()
        .map(|one| one.metadata)
        .collect())
}
