//! The event recorder, which never blocks or fails its caller.
//!
//! Events are best effort: when the queue is full they are dropped.

mod correlate;

use std::borrow::Cow;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Event as CoreEvent, EventSource, ObjectReference};
use k8s_openapi::api::events::v1::{Event as SeriesEvent, EventSeries};
use k8s_openapi::jiff::Timestamp;
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::core::Request;
use kube::{Client, Resource};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

use self::correlate::{Action, Correlator};
use crate::errors::code_of;
use crate::limits;
use crate::time::{now, whole_seconds};

/// An Event's `type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventType {
    /// Informational.
    Normal,
    /// Something may need attention.
    Warning,
}

impl EventType {
    fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// Which of the two Event APIs a component writes, as its Kubernetes counterpart does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventApi {
    /// `v1`, used by controllers: repeats increment `count`.
    Core,
    /// `events.k8s.io/v1`, used by the scheduler: repeats form a series.
    Series,
}

/// An event to record.
#[derive(Clone, Debug)]
pub struct Note {
    /// The involved object.
    pub about: ObjectReference,
    /// `Normal` or `Warning`.
    pub kind: EventType,
    /// One CamelCase word.
    pub reason: &'static str,
    /// What was done; only `events.k8s.io/v1` has it.
    pub action: &'static str,
    /// A human-readable description.
    pub message: String,
}

/// A [`Note`] whose reason need not be a constant.
#[derive(Clone, Debug)]
struct Entry {
    about: ObjectReference,
    kind: EventType,
    reason: Cow<'static, str>,
    action: &'static str,
    message: String,
}

/// Boxed, because a channel allocates room for 32 messages at once, and hollow nodes are many.
type Queued = Box<(Entry, Timestamp)>;

/// Where `v1` Events are written.
pub trait Sink: Send + Sync {
    /// Creates an Event.
    fn create<'a>(&'a self, event: &'a CoreEvent) -> BoxFuture<'a, Result<(), String>>;

    /// Merges `change` into an Event; false if that has expired.
    fn merge<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
        change: &'a Value,
    ) -> BoxFuture<'a, Result<bool, String>>;
}

impl Sink for Client {
    fn create<'a>(&'a self, event: &'a CoreEvent) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(create(self, event))
    }

    fn merge<'a>(
        &'a self,
        namespace: &'a str,
        name: &'a str,
        change: &'a Value,
    ) -> BoxFuture<'a, Result<bool, String>> {
        Box::pin(merge(self, CoreEvent::url_path(&(), Some(namespace)), name, change))
    }
}

/// Queues events and writes them in the background.
#[derive(Clone, Debug)]
pub struct Recorder {
    notes: mpsc::Sender<Queued>,
}

impl Recorder {
    /// Starts the sending task; `component` is what users see under "From".
    pub fn spawn(
        client: Client,
        component: &str,
        instance: String,
        api: EventApi,
        shutdown: Shutdown,
    ) -> Self {
        let target = match api {
            EventApi::Core => Target::Core { sink: Box::new(client), host: None },
            EventApi::Series => Target::Series { client, instance },
        };
        Self::start(target, component, limits::EVENT_QUEUE_MAX, shutdown)
    }

    /// Like `spawn`, for a component on `node`. Its events are written one at a time, in order.
    pub fn spawn_on_node(
        sink: Box<dyn Sink>,
        component: &str,
        node: &str,
        queue_max: usize,
        shutdown: Shutdown,
    ) -> Self {
        let target = Target::Core { sink, host: Some(node.to_owned()) };
        Self::start(target, component, queue_max, shutdown)
    }

    fn start(target: Target, component: &str, queue_max: usize, shutdown: Shutdown) -> Self {
        let (notes, queue) = mpsc::channel(queue_max);
        let sender = Arc::new(Sender { target, component: component.to_owned() });
        tasks::spawn_until("events", shutdown, send_all(sender, queue));
        Self { notes }
    }

    /// Records an event about `object`.
    pub fn note<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        kind: EventType,
        reason: &'static str,
        action: &'static str,
        message: String,
    ) {
        self.send(Note { about: reference_to(object), kind, reason, action, message });
    }

    /// Records an event, or drops it if the queue is full.
    pub fn send(&self, note: Note) {
        let Note { about, kind, reason, action, message } = note;
        self.queue(Entry { about, kind, reason: reason.into(), action, message });
    }

    /// Records an event whose reason is not a constant.
    pub fn record(&self, about: ObjectReference, kind: EventType, reason: &str, message: String) {
        self.queue(Entry { about, kind, reason: reason.to_owned().into(), action: "", message });
    }

    fn queue(&self, entry: Entry) {
        _ = self.notes.try_send(Box::new((entry, now())));
    }
}

/// The reference an Event carries to `object`.
pub fn reference_to<K: Resource<DynamicType = ()>>(object: &K) -> ObjectReference {
    let meta = object.meta();
    ObjectReference {
        api_version: Some(K::api_version(&()).into_owned()),
        kind: Some(K::kind(&()).into_owned()),
        name: meta.name.clone(),
        namespace: meta.namespace.clone(),
        uid: meta.uid.clone(),
        resource_version: meta.resource_version.clone(),
        field_path: None,
    }
}

struct Sender {
    target: Target,
    component: String,
}

enum Target {
    Core { sink: Box<dyn Sink>, host: Option<String> },
    Series { client: Client, instance: String },
}

/// The next event to write. Until then, the correlator forgets old ones at `expiry`.
async fn next_action(
    queue: &mut mpsc::Receiver<Queued>,
    correlator: &mut Correlator,
    expiry: &mut Option<clock::Instant>,
) -> Option<Action> {
    const EXPIRY_INTERVAL: std::time::Duration = std::time::Duration::from_secs(60);
    loop {
        let now = clock::now();
        if expiry.is_some_and(|at| at <= now) {
            *expiry = correlator.expire(now).then_some(now + EXPIRY_INTERVAL);
        }
        let queued = match *expiry {
            Some(at) => tokio::time::timeout(at - now, queue.recv()).await,
            None => Ok(queue.recv().await),
        };
        let Ok(queued) = queued else { continue };
        let ((note, at), now) = (*queued?, clock::now());
        expiry.get_or_insert(now + EXPIRY_INTERVAL);
        if let Some(action) = correlator.correlate(note, now, at) {
            return Some(action);
        }
    }
}

async fn send_all(sender: Arc<Sender>, queue: mpsc::Receiver<Queued>) {
    let (api, requests_max) = match sender.target {
        Target::Core { host: Some(_), .. } => (EventApi::Core, 1),
        Target::Core { host: None, .. } => (EventApi::Core, limits::EVENT_REQUESTS_MAX),
        Target::Series { .. } => (EventApi::Series, limits::EVENT_REQUESTS_MAX),
    };
    let actions = stream::unfold((queue, Correlator::new(api), None), |mut state| async move {
        let action = next_action(&mut state.0, &mut state.1, &mut state.2).await?;
        Some((action, state))
    });
    // The latest in-flight write of each Event. Concurrent writes to one Event would conflict, and
    // an older count could land last.
    let mut writes: Vec<(String, oneshot::Receiver<()>)> = Vec::new();
    actions
        .for_each_concurrent(requests_max, |action| {
            writes.retain_mut(|(_, ended)| ended.try_recv() == Err(TryRecvError::Empty));
            let before = writes.iter().position(|(name, _)| *name == action.name);
            let before = before.map(|at| writes.swap_remove(at).1);
            let (writing, ended) = oneshot::channel();
            writes.push((action.name.clone(), ended));
            let sender = sender.clone();
            async move {
                let _writing = writing;
                if let Some(before) = before {
                    let _ = before.await;
                }
                if let Err(error) = sender.write_event(&action).await {
                    tracing::debug!(component = sender.component, %error, "event was not stored");
                }
            }
        })
        .await;
}

impl Sender {
    async fn write_event(&self, action: &Action) -> Result<(), String> {
        match &self.target {
            Target::Core { sink, host } => self.send_core(&**sink, host.as_deref(), action).await,
            Target::Series { client, instance } => self.send_series(client, instance, action).await,
        }
    }

    async fn send_core(
        &self,
        sink: &dyn Sink,
        host: Option<&str>,
        action: &Action,
    ) -> Result<(), String> {
        if action.count > 1 {
            let change = json!({
                "count": action.count,
                "lastTimestamp": whole_seconds(action.last_at),
                "message": action.note.message,
            });
            if sink.merge(namespace_of(&action.note), &action.name, &change).await? {
                return Ok(());
            }
        }
        let (component, host) = (Some(self.component.clone()), host.map(str::to_owned));
        let event = CoreEvent {
            metadata: metadata_of(action),
            involved_object: action.note.about.clone(),
            reason: Some(action.note.reason.to_string()),
            message: Some(action.note.message.clone()),
            type_: Some(action.note.kind.as_str().to_owned()),
            reporting_component: component.clone(),
            reporting_instance: Some(host.clone().unwrap_or_default()),
            source: Some(EventSource { component, host }),
            first_timestamp: Some(whole_seconds(action.first_at)),
            last_timestamp: Some(whole_seconds(action.last_at)),
            count: Some(action.count),
            ..CoreEvent::default()
        };
        sink.create(&event).await
    }

    async fn send_series(
        &self,
        client: &Client,
        instance: &str,
        action: &Action,
    ) -> Result<(), String> {
        let series = (action.count > 1).then(|| EventSeries {
            count: action.count,
            last_observed_time: crate::time::now_micro(),
        });
        if series.is_some() {
            let path = SeriesEvent::url_path(&(), Some(namespace_of(&action.note)));
            if merge(client, path, &action.name, &json!({ "series": series })).await? {
                return Ok(());
            }
        }
        let event = SeriesEvent {
            metadata: metadata_of(action),
            regarding: Some(action.note.about.clone()),
            reason: Some(action.note.reason.to_string()),
            note: Some(action.note.message.clone()),
            type_: Some(action.note.kind.as_str().to_owned()),
            action: Some(action.note.action.to_owned()),
            event_time: Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime(
                action.first_at,
            )),
            reporting_controller: Some(self.component.clone()),
            reporting_instance: Some(instance.to_owned()),
            series,
            ..SeriesEvent::default()
        };
        create(client, &event).await
    }
}

async fn create<K>(client: &Client, event: &K) -> Result<(), String>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + Serialize,
{
    let sent = async {
        let body = serde_json::to_vec(event).map_err(kube::Error::SerdeError)?;
        let path = K::url_path(&(), event.meta().namespace.as_deref());
        let request = Request::new(path).create(&PostParams::default(), body);
        client.request_text(request.map_err(kube::Error::BuildRequest)?).await
    };
    sent.await.map(drop).map_err(|error| error.to_string())
}

async fn merge(client: &Client, path: String, name: &str, change: &Value) -> Result<bool, String> {
    let request = Request::new(path).patch(name, &PatchParams::default(), &Patch::Merge(change));
    let request = request.map_err(|error| kube::Error::BuildRequest(error).to_string())?;
    match client.request_text(request).await {
        Ok(_) => Ok(true),
        Err(error) if code_of(&error) == 404 => Ok(false),
        Err(error) => Err(error.to_string()),
    }
}

fn metadata_of(action: &Action) -> ObjectMeta {
    ObjectMeta {
        name: Some(action.name.clone()),
        namespace: Some(namespace_of(&action.note).to_owned()),
        ..ObjectMeta::default()
    }
}

/// Events about cluster-scoped objects live in `default`.
fn namespace_of(note: &Entry) -> &str {
    note.about.namespace.as_deref().filter(|namespace| !namespace.is_empty()).unwrap_or("default")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reports the count of each write when that ends. The lower the count, the longer it takes.
    struct Slow(mpsc::Sender<i64>);

    impl Slow {
        async fn write(&self, count: i64) {
            for _ in count..10 {
                tokio::task::yield_now().await;
            }
            self.0.send(count).await.unwrap();
        }
    }

    impl Sink for Slow {
        fn create<'a>(&'a self, event: &'a CoreEvent) -> BoxFuture<'a, Result<(), String>> {
            Box::pin(async {
                self.write(event.count.unwrap().into()).await;
                Ok(())
            })
        }

        fn merge<'a>(
            &'a self,
            _: &'a str,
            _: &'a str,
            change: &'a Value,
        ) -> BoxFuture<'a, Result<bool, String>> {
            Box::pin(async {
                self.write(change["count"].as_i64().unwrap()).await;
                Ok(true)
            })
        }
    }

    #[tokio::test]
    async fn repeats_of_an_event_are_written_in_order() {
        let (report, mut written) = mpsc::channel(16);
        let target = Target::Core { sink: Box::new(Slow(report)), host: None };
        let recorder = Recorder::start(target, "test", 16, Shutdown::new());
        for _ in 0..6 {
            recorder.record(ObjectReference::default(), EventType::Normal, "Again", "again".into());
        }
        for count in 1..=6 {
            assert_eq!(written.recv().await, Some(count));
        }
    }
}
