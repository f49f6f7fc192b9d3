//! The objects of a collection, which are decoded and converted only as they are sent.

use std::sync::Arc;
use std::vec::IntoIter;

use kijabi_kinds::kind::Kind;
use serde_json::Value;

use crate::backend::cache::{Entry, Listing};
use crate::backend::objects::served;
use crate::backend::registry::Registry;
use crate::backend::storage::{EncodedObject, ManagedFields, parse};
use crate::base::limits::{CONVERSION_BATCH_BYTES, LIST_PIECE_BYTES};
use crate::base::status::ApiError;

/// Chooses one of an entry's cached encodings.
type View = fn(&Entry) -> &EncodedObject;

/// The objects that have yet to be sent. A clone shares them.
#[derive(Clone)]
pub(crate) enum Items {
    /// In the served version, so that their cached encodings can be copied.
    Cached(Listing, View),
    /// In any stored version.
    Stored(Listing, Arc<Registry>),
    /// Made for this response.
    Made(IntoIter<Arc<Value>>),
}

/// One object of [`Items`].
pub(crate) enum Item {
    Cached(Arc<Entry>, View),
    /// It needs no webhook to be converted.
    Stored(Arc<Entry>),
    Served(Value),
}

impl Items {
    pub(crate) fn cached(entries: impl Into<Listing>) -> Self {
        Self::Cached(entries.into(), |entry| &entry.encoded)
    }

    pub(crate) fn made(objects: Vec<Value>) -> Self {
        Self::Made(objects.into_iter().map(Arc::new).collect::<Vec<_>>().into_iter())
    }

    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Self::Cached(entries, _) | Self::Stored(entries, _) => entries.is_empty(),
            Self::Made(objects) => objects.len() == 0,
        }
    }

    /// The next few objects. Only those from a conversion webhook are already decoded.
    pub(crate) async fn next_batch(&mut self, kind: &Kind) -> Result<Vec<Item>, ApiError> {
        Ok(match self {
            Self::Cached(entries, view) => {
                let batch = entries.next_batch(LIST_PIECE_BYTES).await?;
                batch.into_iter().map(|entry| Item::Cached(entry, *view)).collect()
            }
            Self::Stored(entries, registry) if Registry::needs_webhook(kind) => {
                let batch = entries.next_batch(CONVERSION_BATCH_BYTES).await?;
                registry.all_to_served(kind, &batch).await?.into_iter().map(Item::Served).collect()
            }
            Self::Stored(entries, _) => {
                entries.next_batch(LIST_PIECE_BYTES).await?.into_iter().map(Item::Stored).collect()
            }
            Self::Made(objects) => {
                objects.take(1).map(Arc::unwrap_or_clone).map(Item::Served).collect()
            }
        })
    }
}

impl Item {
    /// The object in the version of `kind`.
    pub(crate) fn into_object(self, kind: &Kind) -> Value {
        match self {
            Self::Cached(entry, _) => entry.object(),
            Self::Stored(entry) => served(kind, entry.object()),
            Self::Served(object) => object,
        }
    }

    /// Like `into_object`, but a custom resource has only its metadata and what its columns show.
    pub(super) fn into_row_object(self, kind: &Kind) -> Value {
        let (Some(custom), Self::Stored(entry)) = (&kind.custom, &self) else {
            return self.into_object(kind);
        };
        let read = |json: &[u8]| parse(json).expect("it was encoded from a JSON value");
        let mut object = read(&entry.encoded.excerpt(custom.row_fields()));
        object["metadata"] = read(entry.encoded.metadata(ManagedFields::Keep)[0]);
        served(kind, object)
    }

    /// The cached encoding, if its metadata is that of the served object. A custom kind's schema
    /// neither prunes nor defaults metadata, but built-in conversions change annotations.
    pub(super) fn with_served_metadata(&self, kind: &Kind) -> Option<&EncodedObject> {
        match self {
            Self::Cached(entry, view) => Some(view(entry)),
            Self::Stored(entry) if kind.custom.is_some() => Some(&entry.encoded),
            Self::Stored(_) | Self::Served(_) => None,
        }
    }
}
