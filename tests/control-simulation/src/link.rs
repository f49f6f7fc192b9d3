//! A faulty load balancer between a component and the API servers: it delays, drops and rejects.
//!
//! It wraps the production transport inside the component's process, which is cheaper than a proxy.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body::Frame;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, StreamBody};
use kijabi_common::{rng, tasks};
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::sleep;
use tower::BoxError;

use crate::machine::{Role, now};
use crate::world::World;

/// The longest time by which a write arrives after its sender has got an error.
pub(crate) const LATE_MAX: Duration = Duration::from_secs(5);
const SLOW_LIST: Duration = Duration::from_millis(300);
const SLOW_EVENT_MAX: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// A watch's events wait until the trouble ends.
    LateWatch,
    /// They are dropped then, and the watch ends with 410.
    Relist,
    /// They are dropped then, and the client goes on with another API server.
    Switch,
    /// They arrive one by one, each after a pause, so the cache moves on while it is behind.
    SlowWatch,
    /// A write is stored, and its sender gets an error.
    LostReply,
    LostRequest,
    /// The sender gets an error, and the write arrives seconds later.
    LateWrite,
    /// As by an admission policy.
    Refused,
    /// Now and then a write meets one of these, or the watch that would show it does, or both.
    Flaky,
    /// A list takes as long as in a large namespace.
    SlowList,
}

pub(crate) const OF_WATCHES: [Effect; 4] =
    [Effect::LateWatch, Effect::Relist, Effect::Switch, Effect::SlowWatch];
pub(crate) const OF_WRITES: [Effect; 4] =
    [Effect::LostReply, Effect::LostRequest, Effect::LateWrite, Effect::Refused];

#[derive(Debug)]
pub(crate) struct Trouble {
    pub(crate) role: Role,
    pub(crate) resource: String,
    pub(crate) effect: Effect,
    pub(crate) until: Duration,
}

pub(crate) type Troubles = Arc<Mutex<Vec<Trouble>>>;
type Answer = Response<UnsyncBoxBody<Bytes, kube::Error>>;

struct Link {
    world: Arc<Mutex<World>>,
    troubles: Troubles,
    role: Role,
    servers: Vec<kube::Client>,
    current: AtomicUsize,
}

pub(crate) fn client(
    world: Arc<Mutex<World>>,
    troubles: Troubles,
    role: Role,
    servers: Vec<kube::Client>,
) -> kube::Client {
    let current = AtomicUsize::new(rng::below(servers.len() as u64) as usize);
    let link = Arc::new(Link { world, troubles, role, servers, current });
    kube::Client::new(tower::service_fn(move |request| link.clone().send(request)), "default")
}

fn resource_of(path: &str) -> &str {
    let parts: Vec<_> =
        path.split('/').skip(if path.starts_with("/apis") { 4 } else { 3 }).collect();
    match parts[..] {
        ["namespaces", _, "status" | "finalize"] => "namespaces",
        ["namespaces", _, resource, ..] | [resource, ..] => resource,
        [] => "",
    }
}

fn status(code: u16, reason: &str) -> Value {
    json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": "simulated"})
}

fn failure(code: u16, reason: &str) -> Result<Answer, BoxError> {
    let body = Body::from(status(code, reason).to_string().into_bytes());
    Ok(Response::builder().status(code).body(body.boxed_unsync())?)
}

fn is_collector(request: &Request<Body>) -> bool {
    let token = request.headers().get("authorization").and_then(|it| it.to_str().ok());
    let claims = token.and_then(|it| URL_SAFE_NO_PAD.decode(it.split('.').nth(1)?).ok());
    claims.is_some_and(|it| String::from_utf8_lossy(&it).contains("generic-garbage-collector"))
}

impl Link {
    fn trouble(&self, resource: &str, among: &[Effect]) -> Option<(Effect, Duration)> {
        let (mut all, now) = (self.troubles.lock(), now());
        all.retain(|it| it.until > now);
        let found = all.iter().rfind(|it| {
            it.role == self.role && it.resource == resource && among.contains(&it.effect)
        });
        found.map(|it| (it.effect, it.until.saturating_sub(now)))
    }

    /// Plays [`Effect::Flaky`] for one write.
    fn flake(&self, resource: &str) -> Option<Effect> {
        self.trouble(resource, &[Effect::Flaky])?;
        let any = |all: &[Effect]| all[rng::below(all.len() as u64) as usize];
        let draw = rng::below(8);
        if draw < 3 && self.trouble(resource, &OF_WATCHES).is_none() {
            let until = now() + Duration::from_millis(500 + rng::below(5_000));
            let trouble = Trouble {
                role: self.role,
                resource: resource.to_owned(),
                effect: any(&OF_WATCHES),
                until,
            };
            tracing::info!("fault: {trouble:?}");
            self.troubles.lock().push(trouble);
        }
        match draw {
            1 => Some(Effect::LostReply),
            2 | 3 => Some(any(&OF_WRITES)),
            _ => None,
        }
    }

    async fn send(self: Arc<Self>, request: Request<Body>) -> Result<Answer, BoxError> {
        let resource = resource_of(request.uri().path()).to_owned();
        if request.method() == Method::GET {
            let is_watch = request.uri().query().is_some_and(|it| it.contains("watch=true"));
            let answer = self.forward(request).await?;
            if self.trouble(&resource, &[Effect::SlowList]).is_some() {
                sleep(SLOW_LIST).await;
            }
            let is_open = is_watch && answer.status().is_success();
            return Ok(answer.map(|body| {
                if is_open { self.watch(resource, body) } else { body.boxed_unsync() }
            }));
        }
        let trouble = self.trouble(&resource, &OF_WRITES).filter(|_| rng::below(3) > 0);
        let Some(effect) = self.flake(&resource).or(trouble.map(|it| it.0)) else {
            return Ok(self.write(request).await?.map(Body::boxed_unsync));
        };
        tracing::info!("{effect:?}: {} {}", request.method(), request.uri().path());
        match effect {
            Effect::Refused => return failure(403, "Forbidden"),
            Effect::LostReply => drop(self.write(request).await),
            Effect::LateWrite => drop(tasks::detach("late-write", async move {
                let leaders = self.world.lock().leaders();
                sleep(LATE_MAX.mul_f64(rng::unit())).await;
                // A new leader knows nothing of what is still on its way.
                if self.world.lock().leaders() == leaders {
                    drop(self.write(request).await);
                }
            })),
            _ => {}
        }
        if rng::below(2) == 0 { failure(504, "Timeout") } else { Err("connection closed".into()) }
    }

    async fn write(&self, request: Request<Body>) -> kube::Result<Response<Body>> {
        let (method, uri) = (request.method().clone(), request.uri().clone());
        if method == Method::DELETE
            && is_collector(&request)
            && let Some(body) = request.body().try_clone()
        {
            let options: Value =
                serde_json::from_slice(&body.collect_bytes().await?).unwrap_or_default();
            self.world.lock().rules.owners.collects(&options["preconditions"]);
        }
        let answer = self.forward(request).await;
        if !matches!(resource_of(uri.path()), "leases" | "events") {
            tracing::info!(
                "{method} {} {}",
                uri.path(),
                answer.as_ref().map_or(0, |it| it.status().as_u16())
            );
        }
        answer
    }

    async fn forward(&self, request: Request<Body>) -> kube::Result<Response<Body>> {
        let current = self.current.load(Relaxed);
        let answer = self.servers[current % self.servers.len()].send(request).await;
        answer.inspect_err(|_| _ = self.current.fetch_max(current + 1, Relaxed))
    }

    fn watch(self: Arc<Self>, resource: String, body: Body) -> UnsyncBoxBody<Bytes, kube::Error> {
        let frames = futures::stream::unfold(Some((self, resource, body, true)), async |state| {
            let (link, resource, mut body, is_between_events) = state?;
            let data = match body.frame().await? {
                Ok(frame) => frame.into_data().ok()?,
                Err(error) => return Some((Err(error), None)),
            };
            if is_between_events && let Some((effect, left)) = link.trouble(&resource, &OF_WATCHES)
            {
                let is_slow = effect == Effect::SlowWatch;
                sleep(if is_slow { left.min(SLOW_EVENT_MAX).mul_f64(rng::unit()) } else { left })
                    .await;
                if effect == Effect::Switch {
                    link.current.fetch_add(1, Relaxed);
                    return None;
                }
                if effect == Effect::Relist {
                    let event = json!({"type": "ERROR", "object": status(410, "Expired")});
                    return Some((Ok(Frame::data(format!("{event}\n").into())), None));
                }
            }
            let state = (link, resource, body, data.ends_with(b"\n"));
            Some((Ok(Frame::data(data)), Some(state)))
        });
        StreamBody::new(futures::StreamExt::fuse(frames)).boxed_unsync()
    }
}
