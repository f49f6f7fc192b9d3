//! Decodes and encodes request bodies in JSON, YAML and protobuf, with Kubernetes' error messages.
//!
//! A decoded object is in *normal form*, as after a round trip through its Go type: it has `kind`,
//! `apiVersion` and every field that Go always writes. Strategies rely on this.

pub mod excerpt;
pub mod fold;
mod in_place;
pub mod json;
pub(crate) mod outline;
pub mod plain;
pub mod protobuf;
pub mod special;
mod typed;
pub mod yaml;
pub mod yaml_write;

use serde_json::Value;

pub use typed::untyped;
pub(crate) use typed::zero;
pub use typed::{Decoded, normal};

use crate::schema::{self, Type};
use json::Node;

/// The media types of bodies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Media {
    /// `application/json`
    Json,
    /// `application/yaml`
    Yaml,
    /// `application/vnd.kubernetes.protobuf`
    Protobuf,
}

/// The kind that a request's path asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expected<'a> {
    /// API group, empty for the core group.
    pub group: &'a str,
    /// API version.
    pub version: &'a str,
    /// Kind.
    pub kind: &'a str,
}

/// Why a body is refused: the message of a `BadRequest` status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DecodeError(pub String);

/// The type that a body declares.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct TypeMeta {
    group: String,
    version: String,
    kind: String,
}

impl TypeMeta {
    fn from_parts(api_version: &str, kind: String) -> Result<Self, String> {
        let (group, version) = match api_version.split('/').collect::<Vec<_>>().as_slice() {
            [version] => (String::new(), (*version).to_owned()),
            [group, version] => ((*group).to_owned(), (*version).to_owned()),
            _ => return Err(format!("unexpected GroupVersion string: {api_version}")),
        };
        Ok(Self { group, version, kind })
    }

    fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.clone()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }
}

/// Reads a body as an object of the expected kind, which may also be an options kind such as
/// `meta.k8s.io/v1 DeleteOptions`. A kind that the schema table does not know is read as a custom
/// object. Unknown and duplicate fields are in the result; [`refuse_strict`] makes them an error.
pub fn decode(body: &[u8], media: Media, expected: Expected<'_>) -> Result<Decoded, DecodeError> {
    let unrecognized = |why: &str| {
        let shown = summary(body);
        let kind = expected.kind;
        DecodeError(format!(
            "the object provided is unrecognized (must be of type {kind}): {why} ({shown})"
        ))
    };
    if media == Media::Json
        && let Some(mut object) = plain::read(body)
        && let Some(named) = type_meta_of_value(&object)
    {
        return decode_with(named, expected, |target| {
            if in_place::normalize(&mut object, target) {
                return Ok(Decoded { object, strict: Vec::new() });
            }
            // Reports come in the order of the text.
            drop(object);
            typed::decode(json::parse(body)?, target)
        });
    }
    let (node, duplicates) = match media {
        Media::Json => {
            let node = json::parse(body).map_err(|why| unrecognized(&interpreted(&why)))?;
            (node, None)
        }
        Media::Yaml => {
            let document = yaml::parse(body).map_err(|why| unrecognized(&why))?;
            (document.node, document.duplicates)
        }
        Media::Protobuf => {
            let (named, message) =
                protobuf::decode_envelope(body).map_err(|why| unrecognized(&why))?;
            let read = |target| protobuf::message(message, target);
            return decode_as(named, expected, read);
        }
    };
    let named = type_meta(&node).map_err(|why| unrecognized(&interpreted(&why)))?;
    let mut decoded = decode_as(named, expected, |_| Ok(node))?;
    if let Some(duplicates) = duplicates {
        decoded.strict.insert(0, duplicates);
    }
    Ok(decoded)
}

/// Whether a beta version has the same protobuf encoding as `v1`. kube-apiserver goes on storing a
/// kind as beta for one release after it is stable, and never rewrites old objects.
fn is_encoded_as_v1(named: &TypeMeta) -> bool {
    matches!(
        (named.group.as_str(), named.version.as_str(), named.kind.as_str()),
        (
            "admissionregistration.k8s.io"
                | "apiregistration.k8s.io"
                | "batch"
                | "coordination.k8s.io"
                | "rbac.authorization.k8s.io"
                | "scheduling.k8s.io"
                | "storage.k8s.io"
                | "storagemigration.k8s.io",
            "v1beta1",
            _
        ) | ("networking.k8s.io", "v1beta1", "IPAddress" | "IngressClass" | "ServiceCIDR")
            | ("flowcontrol.apiserver.k8s.io", "v1beta3", _)
            | ("resource.k8s.io", "v1beta2", _)
            | ("resource.k8s.io", "v1alpha3", "DeviceTaintRule")
            | (
                "certificates.k8s.io",
                "v1alpha1" | "v1beta1",
                "ClusterTrustBundle" | "PodCertificateRequest"
            )
    )
}

// Differs from Kubernetes: other versions that are no longer served cannot be read.
/// Decodes an object as kube-apiserver stores it: protobuf, with its type in the envelope.
pub fn decode_stored(value: &[u8]) -> Result<Value, DecodeError> {
    decode_stored_strict(value).map(|it| it.object)
}

/// [`decode_stored`], with reports of the fields that a newer version has set.
pub fn decode_stored_strict(value: &[u8]) -> Result<Decoded, DecodeError> {
    let (mut named, message) = protobuf::decode_envelope(value).map_err(DecodeError)?;
    if is_encoded_as_v1(&named) {
        named.version = "v1".into();
    }
    let itself = named.clone();
    let expected = Expected { group: &itself.group, version: &itself.version, kind: &itself.kind };
    let Expected { group, version, kind } = expected;
    if schema::type_of_kind(group, version, kind).is_none() {
        let why = format!("no kind {kind:?} is registered for version \"{group}/{version}\"");
        return Err(DecodeError(why));
    }
    decode_as(named, expected, |target| protobuf::message(message, target))
}

/// The error that `fieldValidation=Strict` makes of unknown and duplicate fields.
pub fn refuse_strict(decoded: &Decoded, expected: Expected<'_>) -> Result<(), DecodeError> {
    if decoded.strict.is_empty() {
        return Ok(());
    }
    let reports = decoded.strict.join(", ");
    Err(handled_as(
        decoded.object.get("kind").and_then(Value::as_str).unwrap_or(expected.kind),
        expected.version,
        expected,
        &format!("strict decoding error: {reports}"),
    ))
}

fn handled_as(kind: &str, version: &str, expected: Expected<'_>, why: &str) -> DecodeError {
    let wanted = expected.kind;
    DecodeError(format!("{kind} in version {version:?} cannot be handled as a {wanted}: {why}"))
}

fn interpreted(why: &str) -> String {
    format!("couldn't get version/kind; json parse error: {why}")
}

/// The first bytes of a body, as Kubernetes shows them.
fn summary(body: &[u8]) -> String {
    const SHOWN: usize = 30;
    let (start, more) = match body.get(..SHOWN) {
        Some(start) if body.len() > SHOWN => (start, " ..."),
        _ => (body, ""),
    };
    match start {
        [] => "<empty>".into(),
        [b'{', ..] => format!("{}{more}", String::from_utf8_lossy(start)),
        _ => format!("{}{more}", base16ct::lower::encode_string(start)),
    }
}

/// Reads the body's `apiVersion` and `kind`.
fn type_meta(node: &Node) -> Result<TypeMeta, String> {
    const HEAD: &str = "struct { APIVersion string \"json:\\\"apiVersion,omitempty\\\"\"; Kind string \"json:\\\"kind,omitempty\\\"\" }";
    match node {
        Node::Object(_) | Node::Null => {}
        other => {
            let found = other.go_kind();
            return Err(format!("json: cannot unmarshal {found} into Go value of type {HEAD}"));
        }
    }
    let text = |name: &str| match node.get(name) {
        None | Some(Node::Null) => Ok(String::new()),
        Some(Node::String(text)) => Ok(text.clone()),
        Some(other) => {
            let found = other.go_kind();
            Err(format!(
                "json: cannot unmarshal {found} into Go struct field .{name} of type string"
            ))
        }
    };
    let (api_version, kind) = (text("apiVersion")?, text("kind")?);
    TypeMeta::from_parts(&api_version, kind)
}

/// Reads `apiVersion` and `kind` from a parsed value; `None` if they are malformed.
fn type_meta_of_value(object: &Value) -> Option<TypeMeta> {
    let fields = object.as_object()?;
    let text = |name: &str| fields.get(name).map_or(Some(""), Value::as_str);
    TypeMeta::from_parts(text("apiVersion")?, text("kind")?.into()).ok()
}

fn decode_as(
    named: TypeMeta,
    expected: Expected<'_>,
    read: impl FnOnce(&'static Type) -> Result<Node, String>,
) -> Result<Decoded, DecodeError> {
    decode_with(named, expected, |target| typed::decode(read(target)?, target))
}

/// Decodes a body as its declared type, and checks that this is the expected one.
fn decode_with(
    mut named: TypeMeta,
    expected: Expected<'_>,
    decode: impl FnOnce(&'static Type) -> Result<Decoded, String>,
) -> Result<Decoded, DecodeError> {
    if named.kind.is_empty() {
        named.kind = expected.kind.into();
    }
    if named.version.is_empty() && named.group.is_empty() {
        named.group = expected.group.into();
    }
    if named.version.is_empty() && named.group == expected.group {
        named.version = expected.version.into();
    }
    // kubectl before 1.22 sends v1beta1; both versions have the same fields.
    let is_eviction = expected.kind == "Eviction" && named.group == expected.group;
    if is_eviction && named.version == "v1beta1" {
        named.version = expected.version.into();
    }
    let refuse = |why: &str| handled_as(&named.kind, &named.version, expected, why);
    let target = target(&named, expected).ok_or_else(|| {
        refuse(&format!(
            "no kind {:?} is registered for version {:?} in scheme \"pkg/api/legacyscheme/scheme.go:30\"",
            named.kind,
            named.api_version()
        ))
    })?;
    let mut decoded = decode(target).map_err(|why| refuse(&why))?;
    if named.kind != expected.kind || (named.group != expected.group && !is_options(expected)) {
        let from = target.go_name();
        let into = format!("{}.{}", internal_package(expected.group), expected.kind);
        return Err(refuse(&format!("converting ({from}) to ({into}): unknown conversion")));
    }
    if named.version != expected.version && !is_options(expected) {
        let wanted = TypeMeta {
            group: expected.group.into(),
            version: expected.version.into(),
            kind: String::new(),
        };
        return Err(DecodeError(format!(
            "the API version in the data ({}) does not match the expected API version ({})",
            named.api_version(),
            wanted.api_version()
        )));
    }
    if let Some(object) = decoded.object.as_object_mut() {
        object.insert("apiVersion".into(), named.api_version().into());
        object.insert("kind".into(), named.kind.clone().into());
    }
    Ok(decoded)
}

/// Options kinds are registered with every group.
fn is_options(expected: Expected<'_>) -> bool {
    expected.group == "meta.k8s.io"
}

fn target(named: &TypeMeta, expected: Expected<'_>) -> Option<&'static Type> {
    let known = schema::type_of_kind(expected.group, expected.version, expected.kind);
    if is_options(expected) && named.kind == expected.kind {
        return known;
    }
    let TypeMeta { group, version, kind } = named;
    if (Expected { group, version, kind }) == expected {
        return known.or_else(|| Some(schema::custom_object()));
    }
    schema::type_of_kind(group, version, kind)
}

/// The Go package of a group's internal types.
fn internal_package(group: &str) -> &str {
    match group {
        "" | "events.k8s.io" => "core",
        "rbac.authorization.k8s.io" => "rbac",
        other => other.split('.').next().unwrap_or(other),
    }
}

/// Normalises an object that the server built or changed. Values of the wrong type become null.
pub fn normalized(object: Value, target: &'static Type) -> Value {
    typed::normal(object, target).map(|decoded| decoded.object).unwrap_or_default()
}

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
