//! What the API server needs to serve a kind: its discovery information and its strategy.
//!
//! Several kinds may share a storage prefix, as core/v1 and events.k8s.io/v1 Events do.
//! [`Kind::storage`] returns the one that is stored.

use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::Arc;

use jiff::Timestamp;
use kijabi_model::field::FieldError;
use kijabi_model::schema::{self, Type};
use serde_json::Value;

use crate::custom::Custom;

/// Everything the API server must know to serve one resource of one group and version.
#[derive(Debug)]
pub struct Kind {
    /// API group, empty for the core group.
    pub group: &'static str,
    /// API version within the group, such as `v1`.
    pub version: &'static str,
    /// The kind, such as `Pod`.
    pub kind: &'static str,
    /// The resource in paths, such as `pods`.
    pub plural: &'static str,
    /// The singular name, such as `pod`.
    pub singular: &'static str,
    /// Short names for clients, such as `po`.
    pub short_names: &'static [&'static str],
    /// Categories, such as `all`.
    pub categories: &'static [&'static str],
    /// Whether objects live in a namespace.
    pub namespaced: bool,
    /// The supported verbs, in discovery order.
    pub verbs: &'static [&'static str],
    /// The subresources.
    pub subresources: &'static [Subresource],
    /// Path of the resource below `/registry/`, such as `pods` or `services/specs`.
    pub storage_prefix: &'static str,
    /// The type in the schema table, such as `io.k8s.api.core.v1.Pod`.
    pub schema: &'static str,
    /// Defaulting, validation and table rows.
    pub strategy: &'static dyn Strategy,
    /// Columns of the kind's table, without the server-added ones.
    pub columns: &'static [Column],
    /// The `Warning` header of every response about this resource, or empty.
    pub deprecation: &'static str,
    /// Set for a custom resource. It overrides `strategy` and `columns`.
    pub custom: Option<Box<Custom>>,
}

/// A handle that keeps a kind alive even if its CRD is deleted.
#[derive(Clone, Debug)]
pub enum KindRef {
    /// One of [`crate::catalogue::KINDS`].
    BuiltIn(&'static Kind),
    /// Defined by a CustomResourceDefinition.
    Custom(Arc<Kind>),
}

impl Deref for KindRef {
    type Target = Kind;

    fn deref(&self) -> &Kind {
        match self {
            Self::BuiltIn(kind) => kind,
            Self::Custom(kind) => kind,
        }
    }
}

impl KindRef {
    /// Whether both are the same kind of the same definition.
    pub fn is(&self, other: &Self) -> bool {
        std::ptr::eq::<Kind>(&raw const **self, &raw const **other)
    }
}

impl From<&'static Kind> for KindRef {
    fn from(kind: &'static Kind) -> Self {
        Self::BuiltIn(kind)
    }
}

/// A subresource of a resource.
#[derive(Debug)]
pub struct Subresource {
    /// The last path segment, such as `status`.
    pub name: &'static str,
    /// Group, version, kind of its body; group and version empty when they are the resource's own.
    pub gvk: (&'static str, &'static str, &'static str),
    /// The verbs.
    pub verbs: &'static [&'static str],
}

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

    /// The cells of the object's table row, one for each of [`Kind::columns`].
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

impl Kind {
    /// `v1` or `group/version`, as `apiVersion` has it.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.into()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// The type of its objects.
    pub fn schema_type(&self) -> &'static Type {
        schema::type_named(self.schema).expect("the schema table has every kind of the kind table")
    }

    /// The effective strategy, built-in or custom.
    pub fn rules(&self) -> &dyn Strategy {
        match &self.custom {
            Some(custom) => custom.as_ref(),
            None => self.strategy,
        }
    }

    /// The kind of its lists.
    pub fn list_kind(&self) -> String {
        match &self.custom {
            Some(custom) => custom.list_kind().to_owned(),
            None => format!("{}List", self.kind),
        }
    }

    /// The subresource of that name.
    pub fn subresource(&self, name: &str) -> Option<&'static Subresource> {
        self.subresources.iter().find(|one| one.name == name)
    }

    /// The group, version and kind of a subresource's body, or of the resource if `subresource` is
    /// empty.
    pub fn object_kind(&self, subresource: &str) -> (&'static str, &'static str, &'static str) {
        match self.subresource(subresource).map(|one| one.gvk) {
            Some(("", "", kind)) => (self.group, self.version, kind),
            Some(own) => own,
            None => (self.group, self.version, self.kind),
        }
    }

    /// The accepted verbs. Discovery lists fewer while a CRD is terminating.
    pub fn taken_verbs(&self) -> &'static [&'static str] {
        if self.custom.is_some() { crate::custom::definition::VERBS } else { self.verbs }
    }

    /// Whether the resource supports a verb.
    pub fn takes(&self, verb: &str) -> bool {
        self.verbs.contains(&verb)
    }
}

/// The order of versions: `v2`, `v1`, `v1beta1`, `v1alpha1`, then all others by name.
pub(crate) fn by_priority(a: &str, b: &str) -> Ordering {
    match (rank(a), rank(b)) {
        (Some(a), Some(b)) => b.cmp(&a),
        (Some(_), None) => Ordering::Less,
        (None, Some(_)) => Ordering::Greater,
        (None, None) => a.cmp(b),
    }
}

/// Stability, major and minor number.
fn rank(version: &str) -> Option<(u8, u64, u64)> {
    let rest = version.strip_prefix('v')?;
    let (stability, (major, minor)) = match (rest.split_once("alpha"), rest.split_once("beta")) {
        (Some(parts), _) => (0, parts),
        (None, Some(parts)) => (1, parts),
        (None, None) => (2, (rest, "0")),
    };
    let number = |text: &str| {
        let is_plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse().ok().filter(|_| is_plain)
    };
    Some((stability, number(major)?, number(minor)?))
}
