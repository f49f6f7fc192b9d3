//! Deletes an object immediately, gracefully or after its finalizers.
//!
//! With a grace period of zero the object is first marked and then removed, so watchers see both
//! events, as in Kubernetes.

use kijabi_kinds::kind::Kind;
use kijabi_model::codec::fold::Fold;
use kijabi_model::objectmeta;
use serde_json::Value;

use super::change::{self, Stored};
use super::contention::Contention;
use super::options::{DeleteOptions, Propagation, resource_version};
use super::write::Written;
use super::{Call, Handlers, finalizers, folded, is_terminating, managed, meta, timestamp_after};
use crate::backend::registry::Registry;
use crate::backend::storage::{Cas, Revision};
use crate::base::limits::GRACE_SECONDS_MAX;
use crate::base::loopback::skips_admission;
use crate::base::status::{ApiError, GroupResource};
use crate::security::admission::Operation;

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

/// The outcome of a deletion.
#[derive(Debug)]
pub(super) struct Removed {
    /// The object as it is now, or was last.
    pub(super) object: Written,
    /// Whether it is gone.
    pub(super) gone: bool,
}

#[derive(Debug, PartialEq)]
enum Decision {
    /// Deletion is under way already.
    Pending,
    /// Write the marked object; it stays until its grace or finalizers are over.
    Mark(Value),
    /// Write the marked object, then remove it.
    MarkAndRemove(Value),
    /// Remove it.
    Remove,
}

impl Handlers {
    /// Deletes the object `name` of the call's resource and namespace.
    pub(super) async fn remove(
        &self,
        call: &Call,
        name: &str,
        options: &DeleteOptions,
    ) -> Result<Removed, ApiError> {
        let registry = self.registry();
        let not_found = || ApiError::not_found(call.resource(), name);
        let read = || change::read(registry, &call.kind, &call.namespace, name);
        let fold = folded::of_pod(call).filter(|_| self.may_fold(call, options.dry_run));
        let cached = registry.cache(&call.kind)?.latest(&call.namespace, name);
        let mut present = match cached.zip(fold) {
            Some((entry, fold)) => Some(Stored::folded(&entry, fold)),
            None => read().await?,
        };
        // The state that this request marked. If the object disappears after that, the deletion has
        // succeeded.
        let mut marked: Option<Written> = None;
        let mut contention = Contention::default();
        loop {
            let Some(stored) = present else {
                let object = marked.ok_or_else(not_found)?;
                return Ok(Removed { object, gone: true });
            };
            let decision = self.admit_and_decide(call, name, &stored, options).await;
            let is_mark = matches!(decision, Ok(Decision::Mark(_) | Decision::MarkAndRemove(_)));
            if stored.folded.is_some() && !is_mark {
                present = read().await?;
                continue;
            }
            let (object, gone) = match decision? {
                Decision::Pending => {
                    return Ok(Removed { object: Written::Object(stored.object), gone: false });
                }
                Decision::Mark(object) => (object, false),
                Decision::MarkAndRemove(object) => (object, true),
                Decision::Remove => match self.erase(call, name, stored, options.dry_run).await? {
                    Ok(object) => return Ok(Removed { object, gone: true }),
                    Err(now) => {
                        present = Box::pin(contention.retry(self, call, name, now)).await?;
                        continue;
                    }
                },
            };
            if !options.dry_run {
                // Undo asks for the version before the mark; finalizers may delay the removal.
                self.keep_secret(call, &stored.object, true).await?;
            }
            let (expected, fold) = (stored.revision, stored.folded);
            // Freed before waiting for the store: see `write.rs`.
            drop(stored);
            let written = self.mark(call, name, object, fold, expected, options.dry_run).await?;
            let found = match written {
                Err(now) => now,
                Ok(object) if !gone => return Ok(Removed { object, gone }),
                Ok(written) => {
                    let object = marked.insert(written).clone().into_object();
                    let revision = resource_version(meta(&object, "resourceVersion"))?;
                    let stored = Stored { object, revision, is_stale: false, folded: None };
                    match self.erase(call, name, stored, options.dry_run).await? {
                        Ok(object) => return Ok(Removed { object, gone }),
                        Err(now) => now,
                    }
                }
            };
            present = Box::pin(contention.retry(self, call, name, found)).await?;
        }
    }

    async fn admit_and_decide(
        &self,
        call: &Call,
        name: &str,
        stored: &Stored,
        options: &DeleteOptions,
    ) -> Result<Decision, ApiError> {
        // An eviction was admitted as such.
        if call.subresource().is_empty() && !skips_admission() {
            let old = Some(&stored.object);
            let attributes = call.attributes(Operation::Delete, name, old, options.dry_run);
            let attributes = attributes.with_options(&options.object);
            self.admission().delete(&attributes.folded(stored.folded.is_some())).await?;
        }
        decide(&call.kind, stored, options)
    }

    /// Writes the marked object. The inner error is the conflicting state.
    async fn mark(
        &self,
        call: &Call,
        name: &str,
        object: Value,
        fold: Option<Fold>,
        expected: Revision,
        dry_run: bool,
    ) -> Result<Result<Written, Option<Stored>>, ApiError> {
        if dry_run {
            return Ok(Ok(Written::Object(object)));
        }
        let key = Registry::key(&call.kind, &call.namespace, name)?;
        let prepared = self.prepare_write(call, name, object, fold).await?;
        let lease = self.registry().lease(&call.kind).await?;
        match self.write(call, &key, expected, lease, prepared).await? {
            Ok(written) => Ok(Ok(written)),
            Err(now) => Ok(Err(Stored::of(self.registry(), &call.kind, now).await?)),
        }
    }

    /// Removes the object. The inner error is the conflicting state.
    async fn erase(
        &self,
        call: &Call,
        name: &str,
        stored: Stored,
        dry_run: bool,
    ) -> Result<Result<Written, Option<Stored>>, ApiError> {
        let Stored { object, revision, .. } = stored;
        if dry_run {
            return Ok(Ok(Written::Object(object)));
        }
        let key = Registry::key(&call.kind, &call.namespace, name)?;
        self.keep_secret(call, &object, true).await?;
        super::completion::begin_writes();
        match self.registry().client().delete(&key, revision).await? {
            Cas::Done(revision) => {
                let attributes = call.attributes(Operation::Delete, name, None, false);
                self.admission().release(&attributes, &object).await;
                self.registry().settle(&call.kind, revision).await;
                Ok(Ok(Written::at(object, revision)))
            }
            Cas::Changed(now) => Ok(Err(Stored::of(self.registry(), &call.kind, now).await?)),
        }
    }
}

/// Preconditions of the options against the object.
pub(super) fn check_preconditions(
    kind: &Kind,
    object: &Value,
    options: &DeleteOptions,
) -> Result<(), ApiError> {
    // Kubernetes names the kind, not the resource, in these two texts.
    let resource = GroupResource::new(kind.group, kind.kind);
    let name = meta(object, "name");
    if let Some(wanted) = options.uid.as_deref().filter(|wanted| *wanted != meta(object, "uid")) {
        let why = format!(
            "the UID in the precondition ({wanted}) does not match the UID in record ({}). The \
             object might have been deleted and then recreated",
            meta(object, "uid")
        );
        return Err(ApiError::conflict(resource, name, &why));
    }
    let version = meta(object, "resourceVersion");
    if let Some(wanted) = options.resource_version.as_deref().filter(|wanted| *wanted != version) {
        let why = format!(
            "the ResourceVersion in the precondition ({wanted}) does not match the ResourceVersion \
             in record ({version}). The object might have been modified"
        );
        return Err(ApiError::conflict(resource, name, &why));
    }
    Ok(())
}

fn decide(kind: &Kind, stored: &Stored, options: &DeleteOptions) -> Result<Decision, ApiError> {
    let old = &stored.object;
    check_preconditions(kind, old, options)?;
    let mut object = old.clone();
    if !is_terminating(old) && kind.rules().begin_deletion(&mut object, managed::now()) {
        objectmeta::set(&mut object, "deletionTimestamp", timestamp_after(0).into());
        return Ok(Decision::Mark(object));
    }
    let grace = kind.rules().grace_period_seconds(old, options.grace_period_seconds);
    let marking = match grace {
        None => Marking::NotGraceful,
        Some(period) if is_terminating(old) => shorten(&mut object, options, period),
        Some(period) => {
            let deadline = timestamp_after(period.min(GRACE_SECONDS_MAX));
            objectmeta::set(&mut object, "deletionTimestamp", deadline.into());
            objectmeta::set(&mut object, "deletionGracePeriodSeconds", period.into());
            raise_generation(&mut object);
            Marking::Graceful(period)
        }
    };
    if marking == Marking::Pending {
        return Ok(Decision::Pending);
    }
    if let Some(wanted) = garbage_finalizers(kind, old, options) {
        let value = if wanted.is_empty() { Value::Null } else { wanted.into() };
        objectmeta::set(&mut object, "finalizers", value);
    }
    let held = !finalizers(&object).is_empty();
    if held && !matches!(marking, Marking::Graceful(_)) {
        mark_as_deleting(&mut object);
    }
    Ok(match marking {
        // A no-op write would wake the controller that sent the request, which would send it again.
        _ if held && object == *old => Decision::Pending,
        _ if held => Decision::Mark(object),
        Marking::Graceful(period) if period > 0 => Decision::Mark(object),
        Marking::Graceful(_) => Decision::MarkAndRemove(object),
        _ if object != *old => Decision::MarkAndRemove(object),
        _ => Decision::Remove,
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Marking {
    NotGraceful,
    Pending,
    Graceful(i64),
}

/// A second deletion may only shorten the grace of the first.
fn shorten(object: &mut Value, options: &DeleteOptions, period: i64) -> Marking {
    let present = object["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(0);
    if present == 0 {
        return Marking::NotGraceful;
    }
    if options.grace_period_seconds.is_none() || period >= present {
        return Marking::Pending;
    }
    let old = meta(object, "deletionTimestamp").parse::<jiff::Timestamp>();
    let began = old.map_or(0, |at| at.as_second()) - present.clamp(0, GRACE_SECONDS_MAX);
    let now = kijabi_common::clock::wall_ms() as i64 / 1_000;
    let bounded = period.min(GRACE_SECONDS_MAX);
    let left = (began + bounded - now).min(bounded);
    // The timestamp never moves into the past. An elapsed grace period becomes at most one second.
    let period = if left < 0 { period.min(1) } else { period };
    let at = timestamp_after(left.max(0));
    objectmeta::set(object, "deletionTimestamp", at.into());
    objectmeta::set(object, "deletionGracePeriodSeconds", period.into());
    Marking::Graceful(period)
}

fn mark_as_deleting(object: &mut Value) {
    if !is_terminating(object) {
        raise_generation(object);
        objectmeta::set(object, "deletionTimestamp", timestamp_after(0).into());
    }
    objectmeta::set(object, "deletionGracePeriodSeconds", 0.into());
}

fn raise_generation(object: &mut Value) {
    if let Some(generation) = object["metadata"]["generation"].as_i64().filter(|one| *one > 0) {
        objectmeta::set(object, "generation", generation.saturating_add(1).into());
    }
}

/// The finalizers the garbage collector needs, if they differ from those that are there.
fn garbage_finalizers(kind: &Kind, object: &Value, options: &DeleteOptions) -> Option<Vec<String>> {
    let present = finalizers(object);
    // These two keep the default that they had before there were propagation policies.
    let orphans_by_default =
        matches!((kind.group, kind.plural), ("batch", "jobs") | ("", "replicationcontrollers"));
    let (orphan, foreground) = match (options.orphan_dependents, options.propagation) {
        (Some(orphan), _) => (orphan, false),
        (None, Some(policy)) => (policy == Propagation::Orphan, policy == Propagation::Foreground),
        (None, None) => {
            let foreground = present.contains(&FOREGROUND);
            (present.contains(&ORPHAN) || orphans_by_default && !foreground, foreground)
        }
    };
    let others = present.iter().copied().filter(|one| *one != ORPHAN && *one != FOREGROUND);
    let mut wanted: Vec<String> = others.map(str::to_owned).collect();
    if orphan {
        wanted.push(ORPHAN.into());
    }
    if foreground {
        wanted.push(FOREGROUND.into());
    }
    let same =
        wanted.len() == present.len() && wanted.iter().all(|w| present.contains(&w.as_str()));
    (!same).then_some(wanted)
}
