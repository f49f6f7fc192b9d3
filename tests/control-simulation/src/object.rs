//! A stored object as JSON. The rules read it without the product's types and helpers.

use std::fmt;

use serde_json::Value;

/// The label and annotation that the mutating webhook sets.
pub(crate) const STAMP: &str = "example.com/stamp";

pub(crate) struct Object {
    pub(crate) kind: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) revision: i64,
    pub(crate) json: Value,
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// An integer, also in a string; 0 for anything else.
pub(crate) fn number(value: &Value) -> i64 {
    value.as_i64().or_else(|| text(value).parse().ok()).unwrap_or_default()
}

/// What a Node's status calls a volume, whose handle is its name.
pub(crate) fn status_name(volume: &str) -> String {
    format!("kubernetes.io/csi/example.com^{volume}")
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.namespace, self.name)
    }
}

impl std::ops::Index<&str> for Object {
    type Output = Value;

    fn index(&self, field: &str) -> &Value {
        &self.json[field]
    }
}

impl Object {
    pub(crate) fn new(mut json: Value, revision: i64) -> Self {
        if let Some(metadata) = json["metadata"].as_object_mut() {
            metadata.remove("managedFields");
        }
        let [namespace, name, uid] =
            ["namespace", "name", "uid"].map(|it| text(&json["metadata"][it]).to_owned());
        Self { kind: text(&json["kind"]).to_owned(), namespace, name, uid, revision, json }
    }

    pub(crate) fn collection(&self) -> String {
        let (version, kind) = (text(&self["apiVersion"]), self.kind.to_lowercase());
        let root = if version.contains('/') { "apis" } else { "api" };
        let ending = match kind.as_str() {
            "endpoints" => "",
            kind if kind.ends_with('s') => "es",
            _ => "s",
        };
        match self.namespace.as_str() {
            "" => format!("/{root}/{version}/{kind}{ending}"),
            namespace => format!("/{root}/{version}/namespaces/{namespace}/{kind}{ending}"),
        }
    }

    pub(crate) fn path(&self) -> String {
        format!("{}/{}", self.collection(), self.name)
    }

    pub(crate) fn has_place_of(&self, other: &Self) -> bool {
        self.name == other.name && self.kind == other.kind && self.namespace == other.namespace
    }

    pub(crate) fn is_deleting(&self) -> bool {
        !self["metadata"]["deletionTimestamp"].is_null()
    }

    pub(crate) fn has_finalizer(&self, name: &str) -> bool {
        items(&self["metadata"]["finalizers"]).iter().any(|it| it == name)
    }

    pub(crate) fn owners(&self) -> &[Value] {
        items(&self["metadata"]["ownerReferences"])
    }

    pub(crate) fn is_owned_by(&self, owner: &Self) -> bool {
        self.owners().iter().any(|it| it["uid"] == owner.uid && it["name"] == owner.name)
    }

    pub(crate) fn label(&self, name: &str) -> &str {
        text(&self["metadata"]["labels"][name])
    }

    pub(crate) fn condition(&self, kind: &str) -> &Value {
        items(&self["status"]["conditions"])
            .iter()
            .find(|it| it["type"] == kind)
            .unwrap_or(&Value::Null)
    }

    pub(crate) fn is(&self, condition: &str) -> bool {
        self.condition(condition)["status"] == "True"
    }

    pub(crate) fn phase(&self) -> &str {
        text(&self["status"]["phase"])
    }

    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.phase(), "Succeeded" | "Failed")
    }

    pub(crate) fn node(&self) -> &str {
        text(&self["spec"]["nodeName"])
    }

    /// The whole CPUs that a pod requests.
    pub(crate) fn cpus(&self) -> i64 {
        number(&self["spec"]["containers"][0]["resources"]["requests"]["cpu"])
    }

    /// The names of a pod's PersistentVolumeClaims.
    pub(crate) fn claims(&self) -> impl Iterator<Item = String> {
        items(&self["spec"]["volumes"]).iter().filter_map(|it| match it.get("ephemeral") {
            Some(_) => Some(format!("{}-{}", self.name, text(&it["name"]))),
            None => it["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned),
        })
    }

    /// The volume of a VolumeAttachment.
    pub(crate) fn volume(&self) -> &str {
        text(&self["spec"]["source"]["persistentVolumeName"])
    }
}
