//! Parses `Accept` and chooses a representation.
//!
//! Quality ranks before order, and a clause with an unsupported `as=` is skipped. Tables are never
//! protobuf, and custom resources only as metadata.

use kijabi_model::codec::protobuf;

use crate::backend::storage::ManagedFields;

/// A serialization format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    /// `application/json`
    Json,
    /// `application/yaml`
    Yaml,
    /// `application/vnd.kubernetes.protobuf`
    Protobuf,
}

impl Format {
    /// Its `Content-Type`.
    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Yaml => "application/yaml",
            Self::Protobuf => protobuf::MEDIA_TYPE,
        }
    }
}

/// The transformation that `as=` requests, with its `meta.k8s.io` version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// The objects themselves.
    Object,
    /// A `Table`.
    Table(&'static str),
    /// `PartialObjectMetadata`.
    Metadata(&'static str),
    /// `PartialObjectMetadataList`.
    MetadataList(&'static str),
}

/// The representations that an endpoint supports besides plain JSON and YAML.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Offer {
    /// The objects in protobuf.
    pub(crate) protobuf: bool,
    /// Tables.
    pub(crate) tables: bool,
    /// `PartialObjectMetadata`, in every format.
    pub(crate) metadata: bool,
}

impl Offer {
    /// The representations of errors.
    pub(crate) const ERRORS: Self = Self { protobuf: true, tables: false, metadata: false };
}

/// A format and a shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Negotiated {
    /// The format.
    pub(crate) format: Format,
    /// The shape.
    pub(crate) shape: Shape,
    /// Only JSON objects and their metadata can be had without managed fields.
    pub(crate) managed: ManagedFields,
}

impl Default for Negotiated {
    fn default() -> Self {
        Self { format: Format::Json, shape: Shape::Object, managed: ManagedFields::Keep }
    }
}

impl Negotiated {
    /// The first acceptable form, or `None` if there is none. No header accepts everything.
    pub(crate) fn from_accept(header: &str, offer: Offer) -> Option<Self> {
        if header.trim().is_empty() {
            return Some(Self::default());
        }
        let mut clauses: Vec<(u32, Clause<'_>)> =
            header.split(',').filter_map(Clause::parse).map(|c| (c.quality, c)).collect();
        // A stable sort: among equals the order of the header stands.
        clauses.sort_by_key(|(quality, _)| std::cmp::Reverse(*quality));
        clauses.iter().find_map(|(_, clause)| clause.offered(offer))
    }
}

/// Whether the header names a supported format, even with an unsupported transformation.
pub(super) fn names_a_format(header: &str) -> bool {
    header.split(',').filter_map(Clause::parse).any(|clause| clause.format().is_some())
}

#[derive(Debug, Default)]
struct Clause<'a> {
    media_type: &'a str,
    quality: u32,
    target: &'a str,
    version: &'a str,
    group: &'a str,
    stream: &'a str,
    drop: &'a str,
}

impl<'a> Clause<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let mut parts = text.split(';').map(str::trim);
        let media_type = parts.next().filter(|one| !one.is_empty())?;
        let mut clause = Self { media_type, quality: 1_000, ..Self::default() };
        for part in parts {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            match name.trim() {
                "as" => clause.target = value.trim(),
                "v" => clause.version = value.trim(),
                "g" => clause.group = value.trim(),
                "stream" => clause.stream = value.trim(),
                "drop" => clause.drop = value.trim(),
                "q" => {
                    let quality = value.trim().parse::<f64>().unwrap_or(1.0);
                    clause.quality = (quality.clamp(0.0, 1.0) * 1_000.0) as u32;
                }
                _ => {}
            }
        }
        Some(clause)
    }

    fn format(&self) -> Option<Format> {
        match self.media_type {
            "application/json" | "application/*" | "*/*" => Some(Format::Json),
            "application/yaml" => Some(Format::Yaml),
            protobuf::MEDIA_TYPE => Some(Format::Protobuf),
            _ => None,
        }
    }

    fn offered(&self, offer: Offer) -> Option<Negotiated> {
        let format = self.format().filter(|_| self.quality > 0)?;
        if !matches!((self.stream, format), ("", _) | ("watch", Format::Json | Format::Protobuf)) {
            return None;
        }
        let shape = self.shape()?;
        let had = match shape {
            Shape::Object => offer.protobuf || format != Format::Protobuf,
            Shape::Table(_) => offer.tables && format != Format::Protobuf,
            // Differs from Kubernetes: metadata of v1beta1 is not written in protobuf.
            Shape::Metadata(version) | Shape::MetadataList(version) => {
                offer.metadata && (version == "v1" || format != Format::Protobuf)
            }
        };
        // Differs from Kubernetes: 1.36 ignores `drop`, which KEP-5958 adds to a later release.
        let drops = format == Format::Json
            && !matches!(shape, Shape::Table(_))
            && self.drop.split('+').any(|path| path == "metadata.managedFields");
        let managed = if drops { ManagedFields::Drop } else { ManagedFields::Keep };
        had.then_some(Negotiated { format, shape, managed })
    }

    fn shape(&self) -> Option<Shape> {
        if self.target.is_empty() {
            return Some(Shape::Object);
        }
        if self.group != "meta.k8s.io" {
            return None;
        }
        let version = match self.version {
            "v1" => "v1",
            "v1beta1" => "v1beta1",
            _ => return None,
        };
        match self.target {
            "Table" => Some(Shape::Table(version)),
            "PartialObjectMetadata" => Some(Shape::Metadata(version)),
            "PartialObjectMetadataList" => Some(Shape::MetadataList(version)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_supported_media_type_wins() {
        let all = Offer { protobuf: true, tables: true, metadata: true };
        let custom = Offer { protobuf: false, ..all };
        let json =
            |shape| Some(Negotiated { format: Format::Json, shape, ..Negotiated::default() });
        let protobuf =
            |shape| Some(Negotiated { format: Format::Protobuf, shape, ..Negotiated::default() });
        for (header, want) in [
            ("", json(Shape::Object)),
            ("*/*", json(Shape::Object)),
            ("text/html, */*", json(Shape::Object)),
            ("text/html", None),
            ("application/vnd.kubernetes.protobuf", protobuf(Shape::Object)),
            ("application/vnd.kubernetes.protobuf;stream=watch", protobuf(Shape::Object)),
            (
                "application/vnd.kubernetes.protobuf;stream=tail,application/json",
                json(Shape::Object),
            ),
            ("application/yaml;stream=watch", None),
            ("application/vnd.kubernetes.protobuf,application/json", protobuf(Shape::Object)),
            (
                "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io,application/json",
                json(Shape::Object),
            ),
            (
                "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;v=v1;g=meta.k8s.io",
                protobuf(Shape::Metadata("v1")),
            ),
            (
                "application/yaml",
                Some(Negotiated {
                    format: Format::Yaml,
                    shape: Shape::Object,
                    ..Negotiated::default()
                }),
            ),
            (
                "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json",
                json(Shape::Table("v1")),
            ),
            (
                "application/json;as=Table;v=v1beta1;g=meta.k8s.io, application/json",
                json(Shape::Table("v1beta1")),
            ),
            ("application/json;as=Table;v=v9;g=meta.k8s.io, application/json", json(Shape::Object)),
            ("application/json;as=Table;v=v9;g=meta.k8s.io", None),
            (
                "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1",
                json(Shape::MetadataList("v1")),
            ),
            (
                "application/json;q=0.1,application/yaml;q=0.9",
                Some(Negotiated {
                    format: Format::Yaml,
                    shape: Shape::Object,
                    ..Negotiated::default()
                }),
            ),
            ("application/json;q=0", None),
        ] {
            assert_eq!(Negotiated::from_accept(header, all), want, "{header}");
        }
        for (header, offer, want) in [
            ("application/vnd.kubernetes.protobuf", custom, None),
            ("application/vnd.kubernetes.protobuf,application/json", custom, json(Shape::Object)),
            (
                "application/vnd.kubernetes.protobuf;as=PartialObjectMetadata;v=v1;g=meta.k8s.io",
                custom,
                protobuf(Shape::Metadata("v1")),
            ),
            ("application/json;as=Table;v=v1;g=meta.k8s.io", Offer::ERRORS, None),
        ] {
            assert_eq!(Negotiated::from_accept(header, offer), want, "{header}");
        }
    }
}
