//! Converts objects between versions, by built-in rules or a CRD's conversion webhook.
//!
//! The caches hold objects as stored, so a failing webhook affects only requests for another
//! version.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kijabi_kinds::custom::conversion::Conversion;
use kijabi_kinds::kind::Kind;
use parking_lot::Mutex;
use serde_json::Value;

use super::Registry;
use crate::backend::cache::Entry;
use crate::backend::objects::{convert_locally, served};
use crate::backend::outbound::{Destination, OutboundError};
use crate::base::limits::{CONVERSION_BYTES_MAX, CONVERTED_BYTES_MAX};
use crate::base::status::ApiError;

// Differs from Kubernetes: what a webhook converts is the object alone. Managed fields keep the paths of
// the version in which they were written.
/// The timeout of one ConversionReview.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Webhooks to which connections are kept.
const WEBHOOKS_MAX: usize = 256;

/// Clients of conversion webhooks, and their cached results.
#[derive(Debug, Default)]
pub(super) struct Conversions {
    webhooks: Mutex<BTreeMap<String, Arc<Destination>>>,
    converted: Mutex<ConvertedCache>,
}

/// A FIFO cache of converted objects, since many clients read the same ones.
#[derive(Debug, Default)]
struct ConvertedCache {
    objects: HashMap<Key, Bytes>,
    order: VecDeque<Key>,
    bytes: usize,
}

/// One state of an object in another version.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    /// The identity of the CRD's conversion settings.
    definition: String,
    uid: String,
    revision: String,
    api_version: String,
}

impl Key {
    fn new(conversion: &Conversion, object: &Value, api_version: &str) -> Self {
        let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default().to_owned();
        Self {
            definition: conversion.identity.clone(),
            uid: text("uid"),
            revision: text("resourceVersion"),
            api_version: api_version.to_owned(),
        }
    }
}

impl ConvertedCache {
    /// Returns JSON, so that the caller parses it outside the lock.
    fn get(&self, key: &Key) -> Option<Bytes> {
        self.objects.get(key).cloned()
    }

    fn put(&mut self, key: Key, bytes: Bytes) {
        self.bytes += bytes.len();
        if let Some(before) = self.objects.insert(key.clone(), bytes) {
            self.bytes -= before.len();
        } else {
            self.order.push_back(key);
        }
        while self.bytes > CONVERTED_BYTES_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.bytes -= self.objects.remove(&oldest).map_or(0, |bytes| bytes.len());
        }
    }
}

/// The kind's conversion webhook, if it has one.
fn conversion_of(kind: &Kind) -> Option<&Conversion> {
    kind.custom.as_ref().and_then(|custom| custom.conversion())
}

impl Registry {
    /// Whether converting objects to `kind` may call a webhook.
    pub(crate) fn needs_webhook(kind: &Kind) -> bool {
        conversion_of(kind).is_some()
    }

    /// Decodes a batch of entries and converts them to `kind`, preserving their order.
    pub(crate) async fn all_to_served(
        &self,
        kind: &Kind,
        batch: &[Arc<Entry>],
    ) -> Result<Vec<Value>, ApiError> {
        let mut objects: Vec<Value> = batch.iter().map(|entry| entry.object()).collect();
        if let Some(conversion) = conversion_of(kind) {
            objects = self.in_version(conversion, &kind.api_version(), objects).await?;
        }
        Ok(objects.into_iter().map(|object| served(kind, object)).collect())
    }

    /// Converts a stored object to `kind`.
    pub(crate) async fn shown(&self, kind: &Kind, mut object: Value) -> Result<Value, ApiError> {
        if let Some(conversion) = conversion_of(kind) {
            let all = self.in_version(conversion, &kind.api_version(), vec![object]).await?;
            object = all.into_iter().next().unwrap_or_default();
        }
        Ok(served(kind, object))
    }

    /// Converts cache entries in place if `kind` has a conversion webhook.
    pub(crate) async fn convert_entries(
        &self,
        kind: &Kind,
        entries: Vec<&mut Arc<Entry>>,
    ) -> Result<(), ApiError> {
        let Some(conversion) = conversion_of(kind) else { return Ok(()) };
        let objects = entries.iter().map(|entry| entry.object()).collect();
        let objects = self.in_version(conversion, &kind.api_version(), objects).await?;
        for (entry, object) in entries.into_iter().zip(objects) {
            *entry = Arc::new(Entry::new(kind, &entry.place, entry.revision, &object));
        }
        Ok(())
    }

    /// Converts an object of `kind` to the storage version.
    pub(crate) async fn stored<'a>(
        &self,
        kind: &Kind,
        object: &'a Value,
    ) -> Result<Cow<'a, Value>, ApiError> {
        if kind.is_storage_form() {
            return Ok(Cow::Borrowed(object));
        }
        let mut object = object.clone();
        if let Some(custom) = &kind.custom
            && let Some(conversion) = custom.conversion()
            && object["apiVersion"] != custom.stored_api_version()
        {
            let all =
                self.call_webhook(conversion, custom.stored_api_version(), &[&object]).await?;
            object = all.into_iter().next().unwrap_or_default();
        }
        kind.rules().to_storage(&mut object);
        Ok(Cow::Owned(object))
    }

    /// Converts an object that need not be stored, bypassing the cache.
    pub(crate) async fn convert_object(
        &self,
        from: &Kind,
        to: &Kind,
        mut object: Value,
    ) -> Result<Value, ApiError> {
        if let Some(conversion) = conversion_of(to)
            && object["apiVersion"] != to.api_version()
        {
            let all = self.call_webhook(conversion, &to.api_version(), &[&object]).await?;
            object = all.into_iter().next().unwrap_or_default();
        }
        Ok(convert_locally(from, to, object))
    }

    /// Converts the stored objects that are not yet in `api_version`.
    async fn in_version(
        &self,
        conversion: &Conversion,
        api_version: &str,
        mut objects: Vec<Value>,
    ) -> Result<Vec<Value>, ApiError> {
        let known = &self.conversions.converted;
        let mut missing = Vec::new();
        for (at, object) in objects.iter_mut().enumerate() {
            if object["apiVersion"] == api_version {
                continue;
            }
            let found = known.lock().get(&Key::new(conversion, object, api_version));
            match found.and_then(|bytes| serde_json::from_slice(&bytes).ok()) {
                Some(converted) => *object = converted,
                None => missing.push(at),
            }
        }
        if missing.is_empty() {
            return Ok(objects);
        }
        let originals: Vec<&Value> = missing.iter().filter_map(|at| objects.get(*at)).collect();
        let keys: Vec<Key> =
            originals.iter().map(|one| Key::new(conversion, one, api_version)).collect();
        let converted = self.call_webhook(conversion, api_version, &originals).await?;
        for ((at, key), object) in missing.into_iter().zip(keys).zip(converted) {
            let bytes = Bytes::from(object.to_string());
            known.lock().put(key, bytes);
            objects[at] = object;
        }
        Ok(objects)
    }

    /// Calls the webhook in batches of bounded size.
    async fn call_webhook(
        &self,
        conversion: &Conversion,
        api_version: &str,
        objects: &[&Value],
    ) -> Result<Vec<Value>, ApiError> {
        let mut converted = Vec::with_capacity(objects.len());
        let mut rest = objects;
        while let Some(first) = rest.first() {
            let (mut texts, mut bytes) = (Vec::new(), 0);
            for object in rest {
                let text = object.to_string();
                bytes += text.len();
                if bytes > CONVERSION_BYTES_MAX && !texts.is_empty() {
                    break;
                }
                texts.push(text);
            }
            let (now, later) = rest.split_at(texts.len());
            let outcome = self.review(conversion, api_version, now, &texts).await;
            converted.extend(outcome.map_err(|why| {
                let text = |field: &str| first[field].as_str().unwrap_or_default();
                let kind = format!("{}, Kind={}", text("apiVersion"), text("kind"));
                ApiError::generic(format!("conversion webhook for {kind} {why}"))
            })?);
            rest = later;
        }
        Ok(converted)
    }

    async fn review(
        &self,
        conversion: &Conversion,
        api_version: &str,
        objects: &[&Value],
        texts: &[String],
    ) -> Result<Vec<Value>, String> {
        fn failed(why: impl std::fmt::Display) -> String {
            format!("failed: {why}")
        }
        let uid = uuid::Uuid::new_v4().to_string();
        let question = conversion.question(&uid, api_version, texts).map_err(failed)?;
        let webhook = self.conversions.webhook(conversion).map_err(failed)?;
        let reply = webhook.post(self, &question.into(), TIMEOUT).await.map_err(failed)?;
        conversion.answer(reply.success().map_err(failed)?, &uid, api_version, objects)
    }
}

impl Conversions {
    fn webhook(&self, conversion: &Conversion) -> Result<Arc<Destination>, OutboundError> {
        let mut all = self.webhooks.lock();
        if let Some(known) = all.get(&conversion.identity) {
            return Ok(known.clone());
        }
        if all.len() >= WEBHOOKS_MAX {
            all.clear();
        }
        let new = Arc::new(Destination::new(&conversion.client_config)?);
        all.insert(conversion.identity.clone(), new.clone());
        Ok(new)
    }
}
