//! Content negotiation and response encoding: JSON, YAML and protobuf, as objects, Tables or
//! metadata. An unsupported combination is skipped in favour of the client's next choice.

mod accept;
mod items;
mod list;
mod list_encoder;
mod table;

pub(crate) use accept::{Format, Negotiated, Offer, Shape};
pub(crate) use items::Items;
pub(crate) use list_encoder::{ListEncoder, ListMeta};
pub(crate) use table::{IncludeObject, partial_metadata};

use std::borrow::Cow;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use kijabi_kinds::kind::Kind;
use kijabi_model::codec::protobuf;
use serde_json::{Value, json};

use crate::backend::cache::Entry;
use crate::backend::storage::ManagedFields;
use crate::base::exchange::{self, Response};
use crate::base::request::Query;
use crate::base::status::ApiError;

const FORMATS: &[&str] = &["application/json", "application/yaml", protobuf::MEDIA_TYPE];

/// The negotiated encoder of a response.
#[derive(Clone, Debug)]
pub(crate) struct Output {
    /// The negotiated form.
    pub(crate) form: Negotiated,
    /// The `includeObject` of Table rows.
    pub(crate) include: IncludeObject,
    /// Whether JSON is indented.
    pub(crate) pretty: bool,
    /// The time up to which tables count ages, in milliseconds since 1970, if it is not the present.
    pub(crate) now: Option<u64>,
}

impl Output {
    /// The output for a request about objects of a kind, or about one of their subresources.
    pub(crate) fn negotiate(
        headers: &HeaderMap,
        query: &Query,
        kind: &Kind,
        subresource: &str,
    ) -> Result<Self, ApiError> {
        let accept: Vec<&str> =
            headers.get_all(header::ACCEPT).iter().filter_map(|one| one.to_str().ok()).collect();
        let accept = accept.join(",");
        let custom = kind.custom.is_some();
        let offer = Offer {
            // The scale of a custom resource is a built-in kind.
            protobuf: !custom || subresource == "scale",
            tables: custom || !kind.columns.is_empty(),
            metadata: true,
        };
        let form = Negotiated::from_accept(&accept, offer).ok_or_else(|| {
            let known = custom || accept::names_a_format(&accept);
            if known { ApiError::not_acceptable_types(FORMATS) } else { ApiError::not_acceptable() }
        })?;
        let include = query.get("includeObject").filter(|_| matches!(form.shape, Shape::Table(_)));
        let include = IncludeObject::parse(include.unwrap_or_default())?;
        let agent = headers.get(header::USER_AGENT).and_then(|one| one.to_str().ok());
        Ok(Self { form, include, pretty: is_pretty(query, agent.unwrap_or_default()), now: None })
    }

    /// A key for cached frames: equal keys produce equal bytes.
    pub(crate) fn words(&self) -> String {
        format!("{:?} {:?}", self.form, self.include)
    }

    /// A response with one object.
    pub(crate) fn object(
        &self,
        status: StatusCode,
        kind: &Kind,
        object: &Value,
    ) -> Result<Response, ApiError> {
        let shaped = self.shaped(kind, object, true)?;
        Ok(self.respond(status, &shaped))
    }

    /// Whether the cached bytes of an object of `kind` are in the form asked for.
    pub(crate) fn is_verbatim(&self, kind: &Kind) -> bool {
        self.form.shape == Shape::Object
            && self.form.format == Format::Json
            && !self.pretty
            && kind.is_storage_form()
    }

    /// A response with an entry's cached bytes.
    pub(crate) fn verbatim(&self, status: StatusCode, entry: &Entry) -> Response {
        let [head, tail] = entry.encoded.object(self.form.managed);
        exchange::with_type(status, Format::Json.content_type(), [head, tail, b"\n"].concat())
    }

    /// A response with an entry of a kind in its storage form, parsed only if the form needs that.
    pub(crate) fn entry(
        &self,
        status: StatusCode,
        kind: &Kind,
        entry: &Entry,
    ) -> Result<Response, ApiError> {
        if self.is_verbatim(kind) {
            return Ok(self.verbatim(status, entry));
        }
        if self.form.shape == Shape::Object
            && self.form.format == Format::Protobuf
            && self.form.managed == ManagedFields::Keep
        {
            let message = entry.uncached_message(kind.schema_type());
            let body = protobuf::enveloped(&kind.api_version(), kind.kind, &message);
            return Ok(exchange::with_type(status, protobuf::MEDIA_TYPE, body));
        }
        self.object(status, kind, &self.trimmed(entry.object()))
    }

    /// A response with an object of another kind, such as a Scale, without transformation.
    pub(crate) fn plain(&self, status: StatusCode, object: &Value) -> Response {
        self.respond(status, object)
    }

    /// Applies the requested transformation to one object.
    pub(crate) fn shaped<'a>(
        &self,
        kind: &Kind,
        object: &'a Value,
        headers: bool,
    ) -> Result<Cow<'a, Value>, ApiError> {
        match self.form.shape {
            Shape::Object
                if self.form.managed == ManagedFields::Keep
                    || object["metadata"]["managedFields"].is_null() =>
            {
                Ok(Cow::Borrowed(object))
            }
            Shape::Object => Ok(Cow::Owned(self.trimmed(object.clone()))),
            Shape::Table(version) => {
                let rows = vec![table::row(kind, version, self, object)];
                let mut table = table::table(kind, version, headers, rows);
                table["metadata"] =
                    json!({"resourceVersion": object["metadata"]["resourceVersion"]});
                Ok(Cow::Owned(table))
            }
            Shape::Metadata(version) => {
                Ok(Cow::Owned(self.trimmed(partial_metadata(object, version))))
            }
            Shape::MetadataList(_) => Err(ApiError::not_acceptable_transform(
                "you requested PartialObjectMetadataList, but the requested object is not a list",
            )),
        }
    }

    /// The object without what the client asked to drop.
    pub(crate) fn trimmed(&self, mut object: Value) -> Value {
        if self.form.managed == ManagedFields::Drop
            && let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut)
        {
            metadata.remove("managedFields");
        }
        object
    }

    fn respond(&self, status: StatusCode, value: &Value) -> Response {
        if self.form.format == Format::Protobuf
            && let Some(bytes) = protobuf::encode_named(value)
        {
            return exchange::with_type(status, protobuf::MEDIA_TYPE, bytes);
        }
        let format = if self.form.format == Format::Yaml { Format::Yaml } else { Format::Json };
        exchange::with_type(status, format.content_type(), self.text(value))
    }

    /// Serializes as YAML if that was negotiated, and otherwise as JSON.
    fn text(&self, value: &Value) -> Bytes {
        const ALWAYS: &str = "a JSON value always has a JSON form";
        if self.form.format == Format::Yaml {
            return kijabi_model::codec::yaml_write::write(value).into();
        }
        let mut out = Vec::with_capacity(crate::base::limits::TYPICAL_OBJECT_BYTES);
        if self.pretty {
            serde_json::to_writer_pretty(&mut out, value).expect(ALWAYS);
        } else {
            kijabi_model::codec::plain::write(&mut out, value);
        }
        out.push(b'\n');
        out.into()
    }
}

/// Re-encodes an error response in the format that the client accepts. Other responses are
/// unchanged.
pub(crate) fn error_as_accepted(mut response: Response, accept: Option<&HeaderValue>) -> Response {
    let Some(error) = response.extensions_mut().remove::<ApiError>() else { return response };
    let accept = accept.and_then(|one| one.to_str().ok()).unwrap_or_default();
    let form = Negotiated::from_accept(accept, Offer::ERRORS).unwrap_or_default();
    if form.format == Format::Json {
        return response;
    }
    let output = Output { form, include: IncludeObject::default(), pretty: false, now: None };
    let status = serde_json::to_value(error.status()).unwrap_or_default();
    let (parts, body) = output.respond(response.status(), &status).into_parts();
    response.headers_mut().extend(parts.headers);
    response.map(|_| body)
}

/// Whether to indent: on request, and by default for curl, wget and browsers.
fn is_pretty(query: &Query, agent: &str) -> bool {
    match query.get("pretty") {
        Some(_) => query.flag("pretty"),
        None => ["curl", "Wget", "Mozilla/5.0"].iter().any(|known| agent.starts_with(known)),
    }
}
