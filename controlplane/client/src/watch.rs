//! The one way to follow a kind: list, watch, retry with backoff, and survive a bad object.
//!
//! Objects are decoded straight into their type. If that fails once, the watch lists again and from
//! then on decodes each object by itself, which is slower: a bad one is then reported with its
//! identity, so that it neither fails the list nor is taken for deleted.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _, future, stream};
use kijabi_common::backoff::Backoff;
use kube::api::ObjectMeta;
use kube::core::DynamicResourceScope;
use kube::runtime::watcher::{self, Error, Event};
use kube::{Api, Client, Resource};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::{limits, metrics};

const RETRY: Backoff = Backoff { min: limits::WATCH_BACKOFF_MIN, max: limits::WATCH_BACKOFF_MAX };
/// The failure of a watch in a row that is logged.
const FAILURES_TO_LOG: u32 = 4;

/// An object, or the namespace, name and UID of one that cannot be decoded.
pub type Decoded<K> = Result<K, Box<ObjectMeta>>;

/// The lists and changes of what `api` and `config` select, without end.
pub fn events<K>(
    name: &'static str,
    api: Api<K>,
    config: watcher::Config,
) -> BoxStream<'static, Event<Decoded<K>>>
where
    K: Resource + Clone + DeserializeOwned + fmt::Debug + Send + 'static,
{
    let config = config.page_size(limits::LIST_PAGE_OBJECTS);
    let (client, url) = (api.clone().into_client(), api.resource_url().to_owned());
    let typed = watcher::watcher(api, config.clone())
        .take_while(|event| future::ready(!event.as_ref().is_err_and(is_decode_error)))
        .map_ok(|event| map(event, Ok));
    let one_by_one = stream::once(future::lazy(move |_| {
        if K::metadata_api() {
            untyped::<true>(client, &url, config)
        } else {
            untyped::<false>(client, &url, config)
        }
    }));
    let one_by_one = one_by_one.flatten().map_ok(move |event| map(event, |it| decode(name, it)));
    retrying(name, typed.boxed().chain(one_by_one.boxed())).boxed()
}

/// Waits after each error, and logs once for each outage.
pub(crate) fn retrying<T>(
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

pub(crate) fn map<A, B>(event: Event<A>, with: impl FnOnce(A) -> B) -> Event<B> {
    match event {
        Event::Init => Event::Init,
        Event::InitApply(object) => Event::InitApply(with(object)),
        Event::InitDone => Event::InitDone,
        Event::Apply(object) => Event::Apply(with(object)),
        Event::Delete(object) => Event::Delete(with(object)),
    }
}

fn is_decode_error(error: &Error) -> bool {
    use kube::Error::{Api, SerdeError};
    match error {
        Error::InitialListFailed(SerdeError(_)) | Error::WatchFailed(SerdeError(_)) => true,
        // kube reads an event that it cannot decode as a Status, all of whose fields are optional.
        Error::WatchFailed(Api(status)) => status.code == 0,
        _ => false,
    }
}

fn decode<K: DeserializeOwned>(name: &str, Text(identity, text): Text) -> Decoded<K> {
    serde_json::from_str(&text).map_err(|error| {
        metrics::undecodable(name);
        let (namespace, object) = (identity.namespace.as_deref(), identity.name.as_deref());
        tracing::warn!(watch = name, namespace, object, %error, "cannot decode object, skipping it");
        Box::new(identity)
    })
}

/// Any object's identity and its JSON.
#[derive(Clone, Debug)]
struct Text(ObjectMeta, String);

fn untyped<const METADATA_ONLY: bool>(
    client: Client,
    url: &str,
    config: watcher::Config,
) -> BoxStream<'static, Result<Event<Text>, Error>> {
    let api = Api::<AtPath<Text, METADATA_ONLY>>::all_with(client, &url.to_owned());
    watcher::watcher(api, config).map_ok(|event| map(event, |object| object.0)).boxed()
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = Value::deserialize(deserializer)?;
        let field = |name: &str| value["metadata"][name].as_str().map(str::to_owned);
        let identity = ObjectMeta {
            namespace: field("namespace"),
            name: field("name"),
            uid: field("uid"),
            resource_version: field("resourceVersion"),
            ..ObjectMeta::default()
        };
        Ok(Self(identity, value.to_string()))
    }
}

impl AsRef<ObjectMeta> for Text {
    fn as_ref(&self) -> &ObjectMeta {
        &self.0
    }
}

impl AsMut<ObjectMeta> for Text {
    fn as_mut(&mut self) -> &mut ObjectMeta {
        &mut self.0
    }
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
mod tests {
    use std::time::Duration;

    use k8s_openapi::api::core::v1::Pod;
    use kijabi_common::tasks::Shutdown;
    use kube::client::Body;
    use serde_json::json;

    use super::*;
    use crate::cache::spawn_watch;
    use crate::{Cache, Key};

    const GOOD: &str = "2026-01-01T00:00:00Z";
    const BAD: &str = "-141-08-08T00:00:00Z";

    fn pod(name: &str, version: &str, time: &str) -> Value {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {
            "namespace": "a", "name": name, "uid": name, "resourceVersion": version, "deletionTimestamp": time,
        }})
    }

    /// A server that gives these answers in turn, and then none.
    fn server(answers: Vec<String>) -> Client {
        let mut answers = answers.into_iter();
        let service = tower::service_fn(move |request: http::Request<Body>| {
            assert_eq!(request.uri().path(), "/api/v1/namespaces/a/pods");
            let answer = answers.next();
            async move {
                let Some(answer) = answer else { return future::pending().await };
                Ok::<_, std::io::Error>(http::Response::new(Body::from(answer.into_bytes())))
            }
        });
        Client::new(service, "a")
    }

    #[tokio::test(start_paused = true)]
    async fn an_undecodable_object_neither_fails_the_list_nor_counts_as_deleted() {
        let list = |items: &[Value]| {
            json!({"metadata": {"resourceVersion": "9"}, "items": items}).to_string()
        };
        let event =
            |kind: &str, object: Value| format!("{}\n", json!({"type": kind, "object": object}));
        let api = Api::<Pod>::namespaced(
            server(vec![
                list(&[pod("spoiled", "1", GOOD), pod("gone", "2", GOOD)]),
                event("MODIFIED", pod("spoiled", "3", BAD)),
                list(&[pod("spoiled", "3", BAD), pod("gone", "4", BAD), pod("bad", "5", BAD)]),
                event("DELETED", pod("gone", "10", BAD)) + &event("ADDED", pod("new", "11", GOOD)),
            ]),
            "a",
        );
        let (cache, shutdown) = (Cache::new(&[]), Shutdown::new());
        let (added, mut seen) = tokio::sync::mpsc::channel(8);
        cache.subscribe(move |change: &crate::ObjectChange<Pod>| {
            let name = Key::of(change.latest().as_ref()).name;
            added.try_send((name, change.new.is_some())).unwrap();
        });
        spawn_watch("test", api, watcher::Config::default(), cache.clone(), shutdown.clone());
        for (name, exists) in [("spoiled", true), ("gone", true), ("gone", false), ("new", true)] {
            let change = tokio::time::timeout(Duration::from_secs(60), seen.recv()).await;
            assert_eq!(change, Ok(Some((name.to_owned(), exists))));
        }
        assert_eq!(cache.len(), 2);
        shutdown.trigger();
    }
}
