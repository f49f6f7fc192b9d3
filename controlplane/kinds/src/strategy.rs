//! The behaviour of a kind, which built-in kinds and custom resources both implement.

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use serde_json::Value;

/// One column of a kind's table (`kubectl get`).
#[derive(Debug)]
pub struct Column {
    /// Header, such as `Ready`.
    pub name: &'static str,
    /// JSON type: `string`, `integer`, `date`, …
    pub kind: &'static str,
    /// OpenAPI format, `name` for the name column.
    pub format: &'static str,
    /// 0 is always shown, 1 only with `-o wide`.
    pub priority: i32,
    /// One line of help.
    pub description: &'static str,
}

/// The behaviour of one kind, after Kubernetes' `RESTCreateStrategy` and `RESTUpdateStrategy`.
///
/// Methods are pure and work on the decoded object in this kind's version. The caller handles
/// common metadata. By default a method changes, rejects and supports nothing.
pub trait Strategy: Sync + std::fmt::Debug {
    /// Converts from this version to the storage version.
    fn to_storage(&self, _object: &mut Value) {}

    /// Converts from the storage version to this version.
    fn to_served(&self, _object: &mut Value) {}

    /// Fills in defaults, as Kubernetes does when it reads an object from a client or the store.
    fn default(&self, _object: &mut Value) {}

    /// Clears what a client may not set at creation (status, …) and sets what the server sets
    /// (generation, phase, …). Runs before validation.
    fn prepare_create(&self, _object: &mut Value) {}

    /// Whether an object that was sent without labels gets its template's, those included that
    /// [`Strategy::prepare_create`] adds. Labels that were sent stay as they are.
    fn inherits_labels(&self) -> bool {
        false
    }

    /// Prepares an update of the main resource: status comes from `old`, `generation` grows
    /// when the spec differs.
    fn prepare_update(&self, _object: &mut Value, _old: &Value) {}

    /// Prepares a `/status` update: everything but the status and some metadata comes from `old`.
    fn prepare_status_update(&self, _object: &mut Value, _old: &Value) {}

    /// Records the requesting user in a new object, for kinds that store it. `user_info` may have
    /// `username`, `uid`, `groups` and `extra`. Runs after [`Strategy::prepare_create`].
    fn record_requester(&self, _object: &mut Value, _user_info: &Value) {}

    /// Fills in times that a client left out of a changed status. Runs after the object is prepared.
    fn stamp_times(&self, _object: &mut Value, _old: &Value, _now: Timestamp) {}

    /// Validates a new object, except for `metadata`.
    fn validate_create(&self, _object: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// Validates an update, except for `metadata`.
    fn validate_update(&self, _object: &Value, _old: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// Validates a `/status` update.
    fn validate_status_update(&self, _object: &Value, _old: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    /// Validates a name, or with `prefix` a `generateName`, and returns the error details. Most
    /// kinds accept any DNS subdomain.
    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String> {
        kijabi_model::name::name_is_subdomain(name, prefix)
    }

    /// Texts of `Warning` headers for a request that creates (`old` is `None`) or updates the
    /// object.
    fn warnings(&self, _object: &Value, _old: Option<&Value>) -> Vec<String> {
        Vec::new()
    }

    /// Warnings about a new object before [`Strategy::prepare_create`] changes it.
    fn warnings_as_sent(&self, _object: &Value) -> Vec<String> {
        Vec::new()
    }

    /// The value of a field that a field selector may name, or `None` if the field is not
    /// supported. `metadata.name` and `metadata.namespace` are handled by the caller.
    fn selectable_field(&self, _object: &Value, _field: &str) -> Option<String> {
        None
    }

    /// Whether field selectors support `field`, besides the two metadata fields.
    fn is_selectable(&self, _field: &str) -> bool {
        false
    }

    /// Fields that objects of this kind alone can be selected by.
    fn own_selectable_fields(&self) -> &[&'static str] {
        &[]
    }

    /// The cells of the object's table row, one for each of [`crate::kind::Kind::columns`].
    fn row(&self, _object: &Value, _now: Timestamp) -> Vec<Value> {
        Vec::new()
    }

    /// The conditions of the object's table row; most rows have none.
    fn row_conditions(&self, _object: &Value) -> Vec<Value> {
        Vec::new()
    }

    /// The effective grace period of a deletion, given the requested one. `None` if the kind has no
    /// graceful deletion.
    fn grace_period_seconds(&self, _object: &Value, _asked: Option<i64>) -> Option<i64> {
        None
    }

    /// Prepares an object for deletion. Returns `true` if it is only marked, and removed once its
    /// finalizers are gone.
    fn begin_deletion(&self, _object: &mut Value, _now: Timestamp) -> bool {
        false
    }

    /// Whether finalizer names may lack a domain. Most kinds require one.
    fn takes_any_finalizer(&self) -> bool {
        false
    }

    /// Whether an update may create the object (`allowCreateOnUpdate`: leases, endpoints, …).
    fn may_create_on_update(&self) -> bool {
        false
    }

    /// Whether an update without a resourceVersion is accepted (`allowUnconditionalUpdate`).
    fn may_update_unconditionally(&self) -> bool {
        true
    }
}
