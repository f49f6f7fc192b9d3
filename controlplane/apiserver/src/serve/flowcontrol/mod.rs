//! API Priority and Fairness.
//!
//! The first matching FlowSchema assigns a request to a priority level. Each level has its own
//! seats, and may lend those that it does not use.

mod demand;
mod figures;
mod hand;
mod level;
mod queues;
mod schema;
mod share;
mod table;
mod upkeep;

use std::sync::Arc;
use std::time::Duration;

use http::header::{HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use http::{Response as HttpResponse, StatusCode};
use kijabi_common::clock;
use kijabi_common::tasks::Shutdown;

pub(crate) use self::table::Table;
use self::table::Turn;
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
const PATIENCE: Duration = Duration::from_secs(15);
/// The work estimate of a list.
const OBJECTS_A_SEAT: usize = 100;
/// Seats that one request takes at most.
const WIDTH_MAX: usize = 10;
/// How often borrowing is adjusted.
const PERIOD: Duration = Duration::from_secs(10);

/// Admits requests by priority level.
#[derive(Debug)]
pub struct FlowControl {
    table: Arc<Table>,
    registry: Arc<Registry>,
}

/// A request that has its seats, until this is dropped.
#[derive(Debug)]
pub(crate) struct Admitted {
    _seat: level::Seat,
    marks: Marks,
}

/// The `X-Kubernetes-PF-*` headers.
#[derive(Clone, Debug)]
struct Marks {
    schema: HeaderValue,
    level: HeaderValue,
}

impl Marks {
    fn of(turn: &Turn) -> Self {
        // A UID that another server stored may not be a valid header value.
        let value =
            |uid: &str| HeaderValue::from_str(uid).unwrap_or_else(|_| HeaderValue::from_static(""));
        Self { schema: value(&turn.schema.uid), level: value(&turn.level.uid) }
    }

    fn put(&self, headers: &mut HeaderMap) {
        headers.insert(SCHEMA_HEADER, self.schema.clone());
        headers.insert(LEVEL_HEADER, self.level.clone());
    }
}

impl Admitted {
    /// Adds the UIDs of the FlowSchema and the priority level.
    pub(crate) fn mark<T>(&self, response: &mut HttpResponse<T>) {
        self.marks.put(response.headers_mut());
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
        let turn = self.table.turn(info, user);
        let (schema, level) = (turn.schema.name.as_str(), turn.level.name.as_str());
        let width = self.width(info).min(turn.level.width_max);
        let marks = Marks::of(&turn);
        let came = clock::now();
        match turn.level.level.enter(turn.flow, width, PATIENCE).await {
            Ok(seat) => {
                figures::dispatched(schema, level, came.elapsed());
                Ok(Admitted { _seat: seat, marks })
            }
            Err(why) => {
                figures::rejected(schema, level, why.as_str());
                let mut response = too_many(turn.level.level.retry_after());
                marks.put(response.headers_mut());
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
        cache.map_or(1, |cache| cache.len().div_ceil(OBJECTS_A_SEAT)).clamp(1, WIDTH_MAX)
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
        upkeep::run(&registry, &client, shutdown).await;
    }
}

/// 429, in the form upstream gives it.
fn too_many(seconds: u64) -> Response {
    let text = "Too many requests, please try again later.\n";
    let mut response = exchange::text(StatusCode::TOO_MANY_REQUESTS, text);
    response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
    response
}
