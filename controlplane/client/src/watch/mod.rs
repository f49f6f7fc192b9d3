//! The reflector that all clients use: list, watch, and retry with backoff.
//!
//! Each object is decoded separately. A bad one is reported with its identity, so that it neither
//! fails the list nor appears deleted.

mod texts;

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, future, stream};
use kijabi_common::backoff::Backoff;
use kube::api::ObjectMeta;
use kube::core::DynamicResourceScope;
use kube::runtime::watcher::{self, Error, Event};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use self::texts::Yield;
pub use self::texts::{Collection, Text};
use crate::{limits, metrics};

const RETRY: Backoff = Backoff { min: limits::WATCH_BACKOFF_MIN, max: limits::WATCH_BACKOFF_MAX };
/// The number of consecutive failures at which a watch logs its error.
const FAILURES_TO_LOG: u32 = 4;

/// An object, or the namespace, name and UID of one that cannot be decoded.
pub type Decoded<K> = Result<K, Box<ObjectMeta>>;

/// An endless stream of list and watch events for what `api` and `config` select.
pub fn events<K>(
    name: &'static str,
    api: Api<K>,
    config: watcher::Config,
) -> BoxStream<'static, Event<Decoded<K>>>
where
    K: Resource + Clone + DeserializeOwned + fmt::Debug + Send + 'static,
{
    events_with(name, api, config, kijabi_codec::decode)
}

/// Like `events`, with a custom decoder.
pub fn events_with<K: Resource, T>(
    name: &'static str,
    api: Api<K>,
    config: watcher::Config,
    decode: impl Fn(&str) -> serde_json::Result<T> + Send + 'static,
) -> BoxStream<'static, Event<Decoded<T>>> {
    let path = api.resource_url().to_owned();
    let collection = Collection { path, config, is_metadata_only: K::metadata_api() };
    decoded(name, api.into_client(), collection, decode)
}

pub(crate) fn decoded<T>(
    name: &'static str,
    client: Client,
    collection: Collection,
    decode: impl Fn(&str) -> serde_json::Result<T> + Send + 'static,
) -> BoxStream<'static, Event<Decoded<T>>> {
    let decoded = move |event| {
        map(event, |text: Text| decode(&text).map_err(|error| undecodable(name, &text, &error)))
    };
    texts(name, client, collection).map(decoded).boxed()
}

/// Like `events`, but yields raw JSON.
pub fn texts(
    name: &'static str,
    client: Client,
    collection: Collection,
) -> BoxStream<'static, Event<Text>> {
    retrying(name, collection.follow(client, Yield::All)).boxed()
}

/// Lists and watches for ever, and reads as little as it can of what arrives. For load tests.
pub fn discard(
    name: &'static str,
    client: Client,
    collection: Collection,
) -> BoxFuture<'static, ()> {
    Box::pin(retrying(name, collection.follow(client, Yield::Few)).for_each(|_| async {}))
}

/// Watches one object, yielding `None` while it does not exist. Errors are yielded without backoff.
pub fn object<K: Resource + DeserializeOwned + Send + 'static>(
    api: Api<K>,
    name: &str,
) -> BoxStream<'static, Result<Option<K>, Error>> {
    let config = watcher::Config::default().fields(&format!("metadata.name={name}"));
    let path = api.resource_url().to_owned();
    let events =
        Collection { path, config, is_metadata_only: false }.follow(api.into_client(), Yield::All);
    let decode = |text: Text| {
        let object = kijabi_codec::decode(&text).map_err(kube::Error::SerdeError);
        object.map(Some).map_err(Error::WatchFailed)
    };
    let mut is_listed = false;
    let changes = events.filter_map(move |event| {
        let was_listed = is_listed;
        is_listed = matches!(event, Ok(Event::InitApply(_)));
        future::ready(match event {
            Ok(Event::InitApply(text) | Event::Apply(text)) => Some(decode(text)),
            Ok(Event::Init) => None,
            Ok(Event::InitDone) if was_listed => None,
            Ok(Event::InitDone | Event::Delete(_)) => Some(Ok(None)),
            Err(error) => Some(Err(error)),
        })
    });
    changes.boxed()
}

/// Like `object`, with backoff after each error.
pub fn object_paced<K: Resource + DeserializeOwned + Send + 'static>(
    api: Api<K>,
    name: &str,
) -> BoxStream<'static, Result<Option<K>, Error>> {
    let paced = stream::unfold((object(api, name), 0_u32), |(mut changes, failures)| async move {
        if let Some(earlier) = failures.checked_sub(1) {
            tokio::time::sleep(RETRY.jittered(earlier)).await;
        }
        let change = changes.next().await?;
        let failures = match &change {
            Ok(_) => 0,
            Err(error) if is_expired(error) => 1,
            Err(_) => failures.saturating_add(1),
        };
        Some((change, (changes, failures)))
    });
    paced.boxed()
}

/// Such a response shows that the server is up, so the relist needs no long backoff.
fn is_expired(error: &Error) -> bool {
    matches!(error, Error::WatchError(status) if status.code == 410)
}

/// Waits after each error, and logs once for each outage.
fn retrying<T>(
    name: &'static str,
    events: impl Stream<Item = Result<Event<T>, Error>>,
) -> impl Stream<Item = Event<T>> {
    let failures = Arc::new(AtomicU32::new(0));
    events.filter_map(move |event| match event {
        Ok(event) => {
            // Each attempt to list begins with `Init`, also one that fails.
            if !matches!(event, Event::Init | Event::InitApply(_)) {
                failures.store(0, Ordering::Relaxed);
            }
            future::Either::Left(future::ready(Some(event)))
        }
        Err(error) => {
            if is_expired(&error) {
                failures.store(0, Ordering::Relaxed);
            }
            let earlier = failures.fetch_add(1, Ordering::Relaxed);
            if earlier == FAILURES_TO_LOG - 1 {
                tracing::warn!(watch = name, %error, "watch failed, retrying");
            } else {
                tracing::debug!(watch = name, %error, "watch failed, retrying");
            }
            let wait = tokio::time::sleep(RETRY.jittered(earlier));
            future::Either::Right(futures::FutureExt::map(wait, |()| None))
        }
    })
}

fn map<A, B>(event: Event<A>, with: impl FnOnce(A) -> B) -> Event<B> {
    match event {
        Event::Init => Event::Init,
        Event::InitApply(object) => Event::InitApply(with(object)),
        Event::InitDone => Event::InitDone,
        Event::Apply(object) => Event::Apply(with(object)),
        Event::Delete(object) => Event::Delete(with(object)),
    }
}

/// Reports an object that cannot be decoded, and returns its identity.
fn undecodable(name: &str, text: &str, error: &serde_json::Error) -> Box<ObjectMeta> {
    let value: Value = serde_json::from_str(text).unwrap_or_default();
    let field = |name: &str| value["metadata"][name].as_str().map(str::to_owned);
    let identity = ObjectMeta {
        namespace: field("namespace"),
        name: field("name"),
        uid: field("uid"),
        resource_version: field("resourceVersion"),
        ..ObjectMeta::default()
    };
    metrics::undecodable(name);
    let (namespace, object) = (identity.namespace.as_deref(), identity.name.as_deref());
    tracing::warn!(watch = name, namespace, object, %error, "cannot decode object, skipping it");
    Box::new(identity)
}

/// An object of any kind, decoded as `T`, in a collection whose URL path is known already.
#[derive(Clone, Debug)]
pub struct AtPath<T, const METADATA_ONLY: bool = false>(pub T);

impl<'de, T: Deserialize<'de>, const METADATA_ONLY: bool> Deserialize<'de>
    for AtPath<T, METADATA_ONLY>
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::deserialize(deserializer).map(Self)
    }
}

impl<T: AsRef<ObjectMeta> + AsMut<ObjectMeta>, const METADATA_ONLY: bool> Resource
    for AtPath<T, METADATA_ONLY>
{
    /// The URL path of the collection; kind, group and version are not needed to list and watch.
    type DynamicType = String;
    type Scope = DynamicResourceScope;

    fn kind(_: &String) -> Cow<'_, str> {
        Cow::default()
    }

    fn group(_: &String) -> Cow<'_, str> {
        Cow::default()
    }

    fn version(_: &String) -> Cow<'_, str> {
        Cow::default()
    }

    fn plural(url: &String) -> Cow<'_, str> {
        url.rsplit('/').next().unwrap_or_default().into()
    }

    fn url_path(url: &String, _: Option<&str>) -> String {
        url.clone()
    }

    fn metadata_api() -> bool {
        METADATA_ONLY
    }

    fn meta(&self) -> &ObjectMeta {
        self.0.as_ref()
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.0.as_mut()
    }
}

#[cfg(test)]
mod tests;
