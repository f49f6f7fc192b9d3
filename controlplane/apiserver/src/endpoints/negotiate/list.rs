//! Sends every list: piece by piece, as the client reads, and yielding between pieces.
//!
//! A short list is one body with a length. A longer one is a stream, whose status has already been
//! sent when an item fails, so it then ends in an error and without its tail.

use std::io;
use std::sync::Arc;

use futures::{StreamExt as _, stream};
use http::StatusCode;
use kijabi_kinds::kind::KindRef;

use super::{Format, Items, ListEncoder, ListMeta, Negotiated, Output};
use crate::backend::storage::ManagedFields;
use crate::base::exchange::{self, Response};
use crate::base::limits::{LIST_PIECE_BYTES, RESPONSE_SMALL_BYTES_MAX};
use crate::base::offload;
use crate::base::status::ApiError;
use crate::base::streamed::{self, Collection, Part, Unsent};
use crate::base::turn::Turn;
use crate::security::audit::ListAsJson;

/// The items of a list that are not encoded yet.
struct Pieces {
    kind: KindRef,
    items: Items,
    encoder: ListEncoder,
    turn: Turn,
}

/// What follows the first piece of a long list.
struct Rest {
    pieces: Pieces,
    /// The bytes of items that the head has announced and that are not sent yet.
    announced: Option<usize>,
    tail: Option<Vec<u8>>,
    _unsent: Unsent,
}

impl Output {
    /// A response with a list.
    pub(crate) async fn send_list(
        &self,
        kind: &KindRef,
        meta: &ListMeta,
        items: Items,
    ) -> Result<Response, ApiError> {
        let mut response = self.encode_list(kind, meta, items.clone()).await?;
        if Collection::is_in(&response) {
            let list = Arc::new((self.clone(), kind.clone(), meta.clone(), items));
            response.extensions_mut().insert(ListAsJson(Arc::new(move |omits_managed_fields| {
                let list = list.clone();
                Box::pin(async move {
                    let (output, kind, meta, items) = &*list;
                    let json = output.compact_json(omits_managed_fields);
                    json.encode_list(kind, meta, items.clone()).await
                })
            })));
        }
        Ok(response)
    }

    fn compact_json(&self, omits_managed_fields: bool) -> Self {
        let managed = if omits_managed_fields { ManagedFields::Drop } else { self.form.managed };
        let form = Negotiated { format: Format::Json, managed, ..self.form };
        Self { form, pretty: false, ..self.clone() }
    }

    async fn encode_list(
        &self,
        kind: &KindRef,
        meta: &ListMeta,
        items: Items,
    ) -> Result<Response, ApiError> {
        let encoder = ListEncoder::new(self, meta, matches!(items, Items::Cached(..)))?;
        let mut pieces = Pieces { kind: kind.clone(), items, encoder, turn: Turn::begin() };
        let mut first = offload::scope(Box::pin(pieces.next(RESPONSE_SMALL_BYTES_MAX))).await?;
        let content_type = self.form.format.content_type();
        if pieces.items.is_empty() {
            let whole = pieces.encoder.whole(kind, &first);
            return Ok(exchange::with_type(StatusCode::OK, content_type, whole));
        }
        let announced = match self.form.format {
            Format::Protobuf => Some(pieces.measure().await?),
            Format::Json | Format::Yaml => None,
        };
        let items_bytes = first.len() + announced.unwrap_or_default();
        let [mut head, tail] = pieces.encoder.head_and_tail(kind, items_bytes);
        head.append(&mut first);
        let mut response = exchange::with_type(StatusCode::OK, content_type, "");
        let rest =
            Rest { pieces, announced, tail: Some(tail), _unsent: Collection::mark(&mut response) };
        let rest = stream::unfold(rest, |mut rest| async move {
            let part = rest.next().await.map_err(|error| {
                tracing::warn!(resource = rest.pieces.kind.plural, %error, "a list was cut short");
                io::Error::other(error.to_string())
            });
            Some((part, rest))
        });
        let parts = stream::iter([Ok(Part::Data(head.into()))]).chain(rest);
        Ok(response.map(|_| streamed::body(parts)))
    }
}

impl Pieces {
    /// Encodes items until they have more than `bytes`, or none is left.
    async fn next(&mut self, bytes: usize) -> Result<Vec<u8>, ApiError> {
        let mut piece = Vec::new();
        while piece.len() <= bytes && !self.items.is_empty() {
            let batch = self.items.next_batch(&self.kind).await?;
            for item in batch {
                self.turn.yield_if_over().await;
                self.encoder.put(&mut piece, &self.kind, item);
            }
        }
        Ok(piece)
    }

    /// The size of the remaining items, which protobuf needs before the first. They are encoded
    /// twice so that they need not be kept.
    async fn measure(&self) -> Result<usize, ApiError> {
        let (kind, items, encoder) = (self.kind.clone(), self.items.clone(), self.encoder.clone());
        let (mut copy, mut bytes) = (Self { kind, items, encoder, turn: Turn::begin() }, 0);
        while !copy.items.is_empty() {
            bytes += copy.next(LIST_PIECE_BYTES).await?.len();
        }
        Ok(bytes)
    }
}

impl Rest {
    async fn next(&mut self) -> Result<Part, ApiError> {
        if self.pieces.items.is_empty() {
            return Ok(self.tail.take().map_or(Part::Finished, |tail| Part::Data(tail.into())));
        }
        let piece = offload::scope(Box::pin(self.pieces.next(LIST_PIECE_BYTES))).await?;
        if let Some(announced) = self.announced {
            let left = announced.checked_sub(piece.len());
            self.announced = left.filter(|left| (*left == 0) == self.pieces.items.is_empty());
            if self.announced.is_none() {
                return Err(ApiError::generic("a repeated conversion gave another result"));
            }
        }
        Ok(Part::Data(piece.into()))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::TryStreamExt as _;
    use http_body::Body as _;
    use http_body_util::BodyExt as _;
    use kijabi_kinds::catalogue;
    use serde_json::{Value, json};

    use super::super::{IncludeObject, Shape, partial_metadata, table};
    use super::*;
    use crate::backend::cache::Entry;
    use crate::backend::storage::Revision;

    fn config_maps(count: usize) -> (KindRef, Vec<Arc<Entry>>) {
        let kind = catalogue::lookup("", "v1", "configmaps").unwrap();
        let entry = |number| {
            let name = format!("m{number}");
            let notes = json!({"lines": "a\n\n []\n\n", "long": "x".repeat(20_000)});
            let object = json!({"kind": "ConfigMap", "apiVersion": "v1", "data": {"k": "- "},
                "metadata": {"name": name, "annotations": notes, "finalizers": ["a/b"]}});
            Arc::new(Entry::new(kind, &name, Revision(7), &object))
        };
        (kind.into(), (0..count).map(entry).collect())
    }

    fn output(format: Format, shape: Shape, pretty: bool) -> Output {
        let form = Negotiated { format, shape, ..Negotiated::default() };
        Output { form, include: IncludeObject::Metadata, pretty, now: Some(0) }
    }

    fn as_one_value(output: &Output, kind: &KindRef, objects: &[Value]) -> Value {
        let mut list = match output.form.shape {
            Shape::Table(version) => {
                let rows = objects.iter().map(|it| table::row(kind, version, output, it));
                table::table(kind, version, true, rows.collect())
            }
            Shape::MetadataList(version) => {
                let items: Value = objects.iter().map(|it| partial_metadata(it, version)).collect();
                let kind = "PartialObjectMetadataList";
                json!({"kind": kind, "apiVersion": "meta.k8s.io/v1", "items": items})
            }
            _ => {
                let item = |it: &Value| json!({"metadata": it["metadata"], "data": it["data"]});
                let items: Value = objects.iter().map(item).collect();
                json!({"kind": "ConfigMapList", "apiVersion": "v1", "items": items})
            }
        };
        list["metadata"] =
            json!({"resourceVersion": "9", "continue": "c", "remainingItemCount": 3});
        list
    }

    async fn bytes(response: Response) -> Bytes {
        response.into_body().collect().await.unwrap().to_bytes()
    }

    #[tokio::test]
    async fn the_pieces_are_the_encoding_of_the_whole_list_in_every_form() {
        let meta = ListMeta { revision: Revision(9), next: "c".into(), remaining: Some(3) };
        let formats = [
            (Format::Json, false),
            (Format::Json, true),
            (Format::Yaml, true),
            (Format::Protobuf, false),
        ];
        let outputs = [Shape::Object, Shape::Table("v1"), Shape::MetadataList("v1")]
            .into_iter()
            .flat_map(|shape| formats.map(|(format, pretty)| output(format, shape, pretty)))
            .filter(|it| (it.form.format, it.form.shape) != (Format::Protobuf, Shape::Table("v1")));
        for (output, count) in outputs.flat_map(|it| [0, 1, 2, 20].map(|count| (it.clone(), count)))
        {
            let (kind, entries) = config_maps(count);
            let objects: Vec<Value> = entries.iter().map(|entry| entry.object()).collect();
            let whole = as_one_value(&output, &kind, &objects);
            let wanted = bytes(output.plain(StatusCode::OK, &whole)).await;
            let made = output.send_list(&kind, &meta, Items::made(objects)).await.unwrap();
            assert_eq!(made.body().size_hint().exact().is_none(), count == 20, "{output:?}");
            assert!(bytes(made).await == wanted, "{count} in {output:?}");
            let cached = output.send_list(&kind, &meta, Items::cached(entries)).await.unwrap();
            let cached = bytes(cached).await;
            if output.is_verbatim(&kind) {
                assert!(cached.starts_with(br#"{"kind":"ConfigMapList","apiVersion":"v1","#));
                assert!(serde_json::from_slice::<Value>(&cached).unwrap() == whole, "{count}");
            } else {
                assert!(cached == wanted, "{count} cached in {output:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_list_is_encoded_only_as_far_as_it_is_read() {
        let (kind, entries) = config_maps(100);
        let last = Arc::downgrade(&entries[99]);
        let (output, meta) = (output(Format::Yaml, Shape::Object, false), ListMeta::default());
        let response = output.send_list(&kind, &meta, Items::cached(entries)).await.unwrap();
        let collection = response.extensions().get::<Collection>().unwrap().clone();
        let mut pieces = response.into_body().into_data_stream();
        for _ in 0..5 {
            let piece = pieces.try_next().await.unwrap().unwrap();
            assert!(piece.len() < 2 * RESPONSE_SMALL_BYTES_MAX, "{}", piece.len());
        }
        assert!(last.upgrade().is_some() && !collection.is_sent());
        while pieces.try_next().await.unwrap().is_some() {}
        assert!(last.upgrade().is_none() && collection.is_sent());
    }

    #[tokio::test]
    async fn items_of_another_size_than_was_announced_fail_the_list() {
        for difference in [-1, 0, 1] {
            let (kind, entries) = config_maps(10);
            let output = output(Format::Protobuf, Shape::Object, false);
            let encoder = ListEncoder::new(&output, &ListMeta::default(), true).unwrap();
            let pieces =
                Pieces { kind, items: Items::cached(entries), encoder, turn: Turn::begin() };
            let announced = pieces.measure().await.unwrap().checked_add_signed(difference);
            let unsent = Collection::mark(&mut exchange::text(StatusCode::OK, ""));
            let mut rest = Rest { pieces, announced, tail: None, _unsent: unsent };
            let is_whole = loop {
                match rest.next().await {
                    Ok(Part::Data(_)) => {}
                    end => break end.is_ok(),
                }
            };
            assert_eq!(is_whole, difference == 0);
        }
    }
}
