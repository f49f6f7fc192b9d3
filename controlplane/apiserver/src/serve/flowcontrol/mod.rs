//! API Priority and Fairness.
//!
//! The first matching FlowSchema assigns a request to a priority level. Each level has its own
//! seats, and may lend those that it does not use.

mod controller;
mod demand;
mod level;
mod metrics;
mod queues;
mod schema;
mod share;
mod shuffle_sharding;
mod table;

use std::sync::Arc;
use std::time::Duration;

use http::header::{HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use http::{Response as HttpResponse, StatusCode};
use kijabi_common::clock;
use kijabi_common::tasks::Shutdown;

use self::table::Classification;
pub(crate) use self::table::Table;
use crate::backend::registry::Registry;
use crate::base::exchange::{self, Response};
use crate::base::loopback::Loopback;
use crate::base::request::RequestInfo;
use crate::base::user::User;

const GROUP: &str = "flowcontrol.apiserver.k8s.io";
const SCHEMAS: &str = "flowschemas";
const LEVELS: &str = "prioritylevelconfigurations";

const SCHEMA_HEADER: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const LEVEL_HEADER: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");
/// The longest wait in a queue: a quarter of the default request timeout.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(15);
/// The work estimate of a list.
const OBJECTS_PER_SEAT: usize = 100;
/// Seats that one request takes at most.
const WIDTH_MAX: usize = 10;
/// How often borrowing is adjusted.
const PERIOD: Duration = Duration::from_secs(10);

/// Admits requests by priority level.
#[derive(Debug)]
pub(crate) struct FlowControl {
    table: Arc<Table>,
    registry: Arc<Registry>,
}

/// A request that has its seats, until this is dropped.
#[derive(Debug)]
pub(crate) struct Admitted {
    _seat: level::Seat,
    uids: ClassificationHeaders,
}

/// The `X-Kubernetes-PF-*` headers.
#[derive(Clone, Debug)]
struct ClassificationHeaders {
    schema: HeaderValue,
    level: HeaderValue,
}

impl ClassificationHeaders {
    fn of(classification: &Classification) -> Self {
        // A UID that another server stored may not be a valid header value.
        let value =
            |uid: &str| HeaderValue::from_str(uid).unwrap_or_else(|_| HeaderValue::from_static(""));
        Self { schema: value(&classification.schema.uid), level: value(&classification.level.uid) }
    }

    fn put(&self, headers: &mut HeaderMap) {
        headers.insert(SCHEMA_HEADER, self.schema.clone());
        headers.insert(LEVEL_HEADER, self.level.clone());
    }
}

impl Admitted {
    /// Adds the UIDs of the FlowSchema and the priority level.
    pub(crate) fn mark<T>(&self, response: &mut HttpResponse<T>) {
        self.uids.put(response.headers_mut());
    }
}

impl FlowControl {
    /// The views of `table` must be registered with `registry`.
    pub(crate) fn new(table: Arc<Table>, registry: Arc<Registry>) -> Self {
        Self { table, registry }
    }

    /// Waits for a request's seats. The error is the 429 response.
    pub(crate) async fn enter(
        &self,
        info: &RequestInfo,
        user: &User,
    ) -> Result<Admitted, Response> {
        let classification = self.table.classification(info, user);
        let (schema, level) =
            (classification.schema.name.as_str(), classification.level.name.as_str());
        let width = self.width(info).min(classification.level.width_max);
        let uids = ClassificationHeaders::of(&classification);
        let came = clock::now();
        match classification.level.level.enter(classification.flow, width, QUEUE_WAIT_MAX).await {
            Ok(seat) => {
                metrics::dispatched(schema, level, came.elapsed());
                Ok(Admitted { _seat: seat, uids })
            }
            Err(why) => {
                metrics::rejected(schema, level, why.as_str());
                let mut response = too_many(classification.level.level.retry_after());
                uids.put(response.headers_mut());
                Err(response)
            }
        }
    }

    // Differs from Kubernetes: a write takes one seat, however many watch what it changes.
    /// How many seats a request takes: lists take more, and watches that begin with one.
    fn width(&self, info: &RequestInfo) -> usize {
        let version = info.query.get("resourceVersion").unwrap_or_default();
        let is_list = match info.verb {
            "list" => true,
            "watch" => info.query.flag("sendInitialEvents") || matches!(version, "" | "0"),
            _ => false,
        };
        if !is_list || !info.name.is_empty() {
            return 1;
        }
        let all = self.registry.catalogue();
        let kind = all.lookup(&info.api_group, &info.api_version, &info.resource);
        let cache = kind.and_then(|kind| self.registry.cache(kind).ok());
        cache.map_or(1, |cache| cache.len().div_ceil(OBJECTS_PER_SEAT)).clamp(1, WIDTH_MAX)
    }

    /// Adjusts borrowing periodically, until `shutdown`.
    pub(crate) async fn run(table: Arc<Table>, shutdown: Shutdown) {
        let mut ticks = kijabi_common::clock::every(PERIOD);
        ticks.reset();
        loop {
            tokio::select! {
                _ = ticks.tick() => table.divide(),
                () = shutdown.wait() => return,
            }
        }
    }

    /// Maintains the default objects and the FlowSchemas' `Dangling` condition.
    pub(crate) async fn keep_objects(
        registry: Arc<Registry>,
        client: Loopback,
        shutdown: Shutdown,
    ) {
        controller::run(&registry, &client, shutdown).await;
    }
}

/// 429, in the form upstream gives it.
fn too_many(seconds: u64) -> Response {
    let text = "Too many requests, please try again later.\n";
    let mut response = exchange::text(StatusCode::TOO_MANY_REQUESTS, text);
    response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
    response
}
