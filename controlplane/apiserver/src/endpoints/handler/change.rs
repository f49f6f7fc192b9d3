//! The optimistic update loop behind PUT, PATCH and the subresources, like Kubernetes'
//! `GuaranteedUpdate`. It also deletes an object whose last finalizer is removed.
//!
//! The first attempt starts from the watch cache, so an error or a no-op is confirmed against the
//! store.

use kijabi_kinds::kind::Kind;
use kijabi_kinds::kinds::{certificatesigningrequest, namespace, pod};
use kijabi_model::codec::fold::Fold;
use kijabi_model::field::FieldError;
use kijabi_model::managed::keep_times_if_same;
use kijabi_model::objectmeta;
use serde_json::Value;

use super::contention::Contention;
use super::options::WriteOptions;
use super::write::{PreparedWrite, Written};
use super::{Call, Handlers, create, finalizers, is_terminating, managed, meta, scale};
use crate::backend::registry::Registry;
use crate::backend::storage::{Cas, Record, Revision};
use crate::base::offload;
use crate::base::status::ApiError;
use crate::security::admission::{Operation, Reservation};

/// A stored object, converted to the request's version.
#[derive(Clone, Debug)]
pub(super) struct Stored {
    pub(super) object: Value,
    pub(super) revision: Revision,
    /// Whether even a no-op update must rewrite it.
    pub(super) is_stale: bool,
    /// The parts of `object` that are left as text, if any.
    pub(super) folded: Option<Fold>,
}

impl Stored {
    /// Decodes and converts a record.
    pub(super) async fn of(
        registry: &Registry,
        kind: &Kind,
        record: Option<Record>,
    ) -> Result<Option<Self>, ApiError> {
        let Some(record) = record else { return Ok(None) };
        offload::before_write(record.value.len()).await;
        let object = record.object()?;
        // So that any update moves a custom object to the present storage version.
        let is_stale = record.is_stale
            || kind
                .custom
                .as_ref()
                .is_some_and(|it| object["apiVersion"] != it.stored_api_version());
        let object = registry.shown(kind, object).await?;
        Ok(Some(Self { object, revision: record.revision, is_stale, folded: None }))
    }
}

/// The strategy that prepares and validates an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rules {
    /// The main resource.
    Object,
    /// `/status`.
    Status,
    /// A CSR's `/approval`.
    Approval,
    /// A pod's `/ephemeralcontainers`.
    Ephemeral,
    /// A pod's `/resize`.
    Resize,
    /// A namespace's `/finalize`, which changes only `spec.finalizers`.
    Finalize,
    /// No admission or validation, for changes that the server computes, such as a binding.
    Own,
}

/// Computes the new object from the current one. It is called again after a conflict.
pub(super) type TryUpdate<'a> = dyn FnMut(&Value) -> Result<Value, ApiError> + Send + 'a;

pub(super) struct GuaranteedUpdate<'a> {
    pub(super) call: &'a Call,
    pub(super) options: &'a WriteOptions,
    pub(super) rules: Rules,
    /// How the managed fields are kept.
    pub(super) tracking: managed::Tracking,
    pub(super) try_update: &'a mut TryUpdate<'a>,
}

enum Plan {
    Keep(Value),
    DryRun(Value),
    Write(PreparedWrite),
    Remove(Value),
}

impl Handlers {
    /// Changes the object that `call` names; `None` if there is none.
    pub(super) async fn change(
        &self,
        change: GuaranteedUpdate<'_>,
    ) -> Result<Option<Written>, ApiError> {
        self.change_folded(change, None).await
    }

    /// Like `change`. The first try may leave the parts that `fold` names as text: see `folded.rs`.
    pub(super) async fn change_folded(
        &self,
        mut change: GuaranteedUpdate<'_>,
        fold: Option<Fold>,
    ) -> Result<Option<Written>, ApiError> {
        let call = change.call;
        let registry = self.registry();
        let cached = registry.cache(&call.kind)?.latest(&call.namespace, &call.name);
        if let Some(entry) = &cached {
            offload::before_write(entry.encoded.bytes().len()).await;
        }
        let fold = fold.filter(|_| self.may_fold(call, change.options.dry_run));
        let mut present = match (cached, fold) {
            (Some(entry), Some(fold)) => Some(Stored::folded(&entry, fold)),
            (Some(entry), None) => {
                let object = registry.shown(&call.kind, entry.object()).await?;
                Some(Stored { object, revision: entry.revision, is_stale: false, folded: None })
            }
            (None, _) => None,
        };
        let mut from_store = false;
        let mut contention = Contention::default();
        loop {
            if present.is_none() && !from_store {
                present = read(registry, &call.kind, &call.namespace, &call.name).await?;
                from_store = true;
            }
            let Some(stored) = present.as_ref() else { return Ok(None) };
            let plan = self.plan(&mut change, stored).await;
            if stored.folded.is_some() && !matches!(plan, Ok((Plan::Write(_), _))) {
                present = None;
                continue;
            }
            let needs_live_check = !from_store && matches!(plan, Err(_) | Ok((Plan::Keep(_), _)));
            if needs_live_check {
                let fresh = read(registry, &call.kind, &call.namespace, &call.name).await?;
                from_store = true;
                let is_same = |one: &Stored| one.revision == stored.revision && !one.is_stale;
                if !fresh.as_ref().is_some_and(is_same) {
                    present = fresh;
                    continue;
                }
            }
            let (plan, reservation) = plan?;
            let expected = stored.revision;
            // Freed before waiting for the store: see `write.rs`.
            drop(present);
            // After a store error the write may have been applied, so the allocations are kept.
            match self.execute(call, plan, expected).await? {
                Ok(written) => {
                    reservation.commit().await;
                    return Ok(Some(written));
                }
                Err(record) => {
                    reservation.abort().await;
                    let found = Stored::of(registry, &call.kind, record).await?;
                    present = Box::pin(contention.retry(self, call, &call.name, found)).await?;
                    from_store = true;
                }
            }
        }
    }

    /// Executes the plan. The inner error is the conflicting record.
    async fn execute(
        &self,
        call: &Call,
        plan: Plan,
        expected: Revision,
    ) -> Result<Result<Written, Option<Record>>, ApiError> {
        let registry = self.registry();
        let key = Registry::key(&call.kind, &call.namespace, &call.name)?;
        match plan {
            Plan::Keep(object) | Plan::DryRun(object) => Ok(Ok(Written::Object(object))),
            Plan::Remove(object) => match registry.client().delete(&key, expected).await? {
                Cas::Changed(record) => Ok(Err(record)),
                Cas::Done(revision) => {
                    let attributes = call.attributes(Operation::Delete, &call.name, None, false);
                    self.admission().release(&attributes, &object).await;
                    registry.settle(&call.kind, revision).await;
                    Ok(Ok(Written::at(object, revision)))
                }
            },
            Plan::Write(prepared) => {
                let lease = registry.lease(&call.kind).await?;
                self.write(call, &key, expected, lease, prepared).await
            }
        }
    }

    async fn plan(
        &self,
        change: &mut GuaranteedUpdate<'_>,
        stored: &Stored,
    ) -> Result<(Plan, Reservation), ApiError> {
        let old = &stored.object;
        let mut new = (change.try_update)(old)?;
        super::level::check_read_whole(change.call, change.options, &mut new, old)?;
        if change.rules != Rules::Own {
            self.check_update(change, stored, &mut new).await?;
        }
        keep_times_if_same(&mut new, old);
        if new == *old && !stored.is_stale {
            return Ok((Plan::Keep(new), Reservation::none()));
        }
        let (call, dry_run) = (change.call, change.options.dry_run);
        let is_finished = is_finished(&call.kind, &new, old);
        // A rewrite under a new encryption key loses nothing.
        if !dry_run && (!stored.is_stale || new != *old) {
            self.keep_secret(call, old, is_finished).await?;
        }
        super::completion::begin_writes();
        if is_finished {
            let plan = if dry_run { Plan::DryRun(new) } else { Plan::Remove(new) };
            return Ok((plan, Reservation::none()));
        }
        let attributes = call.attributes(Operation::Update, &call.name, Some(old), dry_run);
        let reservation = self.admission().reserve(&attributes, &mut new).await?;
        let plan = if dry_run {
            // A conversion webhook may still refuse it.
            self.registry().stored(&call.kind, &new).await.map(drop).map(|()| Plan::DryRun(new))
        } else {
            self.prepare_write(call, &call.name, new, stored.folded).await.map(Plan::Write)
        };
        match plan {
            Ok(plan) => Ok((plan, reservation)),
            Err(error) => {
                reservation.abort().await;
                Err(error)
            }
        }
    }

    /// Admission, the kind's rules and the checks of an update, in Kubernetes' order.
    async fn check_update(
        &self,
        change: &mut GuaranteedUpdate<'_>,
        stored: &Stored,
        new: &mut Value,
    ) -> Result<(), ApiError> {
        let (call, old) = (change.call, &stored.object);
        check_uid(call, new, old)?;
        let is_folded = stored.folded.is_some();
        match change.tracking {
            managed::Tracking::Update if is_folded => {
                managed::updated_folded(call, change.options, old, new);
            }
            managed::Tracking::Update => managed::updated(call, change.options, old, new),
            managed::Tracking::None => {}
        }
        // Plugins see a Scale where the client does.
        let is_scale = call.subresource() == "scale";
        let seen = |object: &Value| is_scale.then(|| scale::scale_of(&call.kind, object));
        let (old_scale, scale) = (seen(old), seen(new));
        let (shown, dry_run) = (old_scale.as_ref().unwrap_or(old), change.options.dry_run);
        let attributes = call.attributes(Operation::Update, &call.name, Some(shown), dry_run);
        let attributes = attributes.with_options(&change.options.object).folded(is_folded);
        if let Some(mut scale) = scale {
            self.admission().admit(&attributes, &mut scale).await?;
            scale::set_replicas(&call.kind, new, &scale)?;
        } else {
            self.admission().admit(&attributes, new).await?;
        }
        create::deduplicate_owners(call, new);
        check_version(call, stored, new)?;
        objectmeta::keep_generation(new, old);
        self.fit_to_level(call, new, old).await;
        let (strategy, in_cluster) = (call.kind.rules(), self.admission().rules(&call.kind));
        match change.rules {
            Rules::Object => in_cluster.prepare_update(new, old),
            Rules::Status => strategy.prepare_status_update(new, old),
            Rules::Approval => certificatesigningrequest::prepare_approval(new, old),
            Rules::Ephemeral => pod::prepare_ephemeral(new, old),
            Rules::Resize => pod::prepare_resize(new, old),
            Rules::Finalize => namespace::prepare_finalize(new, old),
            Rules::Own => {}
        }
        if matches!(change.rules, Rules::Status | Rules::Approval)
            || matches!(call.kind.kind, "ResourceSlice" | "DeviceTaintRule")
        {
            strategy.stamp_times(new, old, managed::now());
        }
        objectmeta::keep_system_fields(new, old);
        super::level::check_nothing_is_lost(call, change.options, new, old)?;
        self.validate_update(call, change.rules, new, old).await?;
        for text in strategy.warnings(new, Some(old)) {
            call.warnings.add(text);
        }
        let scale = seen(new);
        self.admission().validate(&attributes, Some(scale.as_ref().unwrap_or(new))).await
    }

    async fn validate_update(
        &self,
        call: &Call,
        rules: Rules,
        new: &Value,
        old: &Value,
    ) -> Result<(), ApiError> {
        let mut errors = call.kind.metadata_update_errors(new, old, rules == Rules::Object);
        let validate = || match rules {
            Rules::Status => call.kind.status_update_errors(new, old),
            Rules::Object => {
                call.kind.update_errors_by(self.admission().rules(&call.kind), new, old)
            }
            Rules::Approval => certificatesigningrequest::validate_approval(new, old),
            Rules::Ephemeral => pod::validate_ephemeral(new, old),
            Rules::Resize => pod::validate_resize(new, old),
            Rules::Finalize => namespace::validate_finalize(new),
            Rules::Own => Vec::new(),
        };
        errors.extend(offload::evaluate(validate).await);
        call.kind.validate_at(new, old, call.level, &mut errors);
        if errors.is_empty() && rules == Rules::Status {
            errors = self.status_authorization(call, new, old).await?;
        }
        if !errors.is_empty() {
            return Err(call.invalid(&call.name, &errors));
        }
        Ok(())
    }
}

/// A UID in the new object is a precondition.
fn check_uid(call: &Call, new: &Value, old: &Value) -> Result<(), ApiError> {
    let (wanted, existing) = (meta(new, "uid"), meta(old, "uid"));
    if wanted.is_empty() || wanted == existing {
        return Ok(());
    }
    let key = Registry::key(&call.kind, &call.namespace, &call.name)?;
    let why = format!(
        "StorageError: invalid object, Code: 4, Key: {key}, ResourceVersion: 0, AdditionalErrorMsg: \
         Precondition failed: UID in precondition: {wanted}, UID in object meta: {existing}"
    );
    Err(ApiError::conflict(call.resource(), &call.name, &why))
}

/// A resourceVersion in the new object must be the current one.
fn check_version(call: &Call, stored: &Stored, new: &mut Value) -> Result<(), ApiError> {
    let present = stored.revision.to_string();
    match meta(new, "resourceVersion") {
        given if given == present => Ok(()),
        "" | "0" if call.kind.rules().may_update_unconditionally() => {
            objectmeta::set(new, "resourceVersion", present.into());
            Ok(())
        }
        "" | "0" => {
            let field = "metadata.resourceVersion";
            let error = FieldError::invalid(field, &0.into(), "must be specified for an update");
            Err(ApiError::invalid(call.kind.group, call.kind.plural, &call.name, &[error]))
        }
        given => match super::options::resource_version(given) {
            Ok(_) => Err(ApiError::modified(call.resource(), &call.name)),
            Err(error) => Err(error),
        },
    }
}

/// Whether the update removes the last finalizer of a terminating object.
fn is_finished(kind: &Kind, new: &Value, old: &Value) -> bool {
    let grace = old["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(0);
    let spec_finalizers = new["spec"]["finalizers"].as_array().is_some_and(|all| !all.is_empty());
    let held = kind.plural == "namespaces" && spec_finalizers;
    is_terminating(old) && grace == 0 && finalizers(new).is_empty() && !held
}

/// Reads an object from the store.
pub(super) async fn read(
    registry: &Registry,
    kind: &Kind,
    namespace: &str,
    name: &str,
) -> Result<Option<Stored>, ApiError> {
    // The kind must have a cache: only stored kinds do.
    registry.cache(kind)?;
    let key = Registry::key(kind, namespace, name)?;
    let (record, _) = registry.client().get(&key).await?;
    Stored::of(registry, kind, record).await
}
