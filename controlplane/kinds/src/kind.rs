//! What the API server needs to serve a kind: its discovery information and its strategy.
//!
//! Several kinds may share a storage prefix, as core/v1 and events.k8s.io/v1 Events do.
//! [`Kind::storage`] returns the one that is stored.

use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::Arc;

use kijabi_model::schema::{self, Type};

use crate::custom::Custom;
use crate::strategy::{Column, Strategy};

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
        if self.custom.is_some() { crate::custom::VERBS } else { self.verbs }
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
