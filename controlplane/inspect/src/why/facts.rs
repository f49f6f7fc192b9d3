//! The cluster state that the diagnostic rules read.
//!
//! A rule that asks for data not yet fetched gets an error, and its query is recorded. `gather`
//! fetches it and runs the rule again, so rules never do I/O or read the clock.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::snapshot::Snapshot;
use crate::objects::{self, meta};
use crate::resources::Target;
use crate::session::{core_path, with_query};

/// A read, by its path.
#[derive(Clone, Debug, Hash, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Query {
    Json(String),
    Metadata(String),
    MetadataList(String),
    Log(String),
    /// Why the scheduler filters out each node for the pod at this path.
    Refusals(String),
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct ReadError {
    /// The HTTP status, if the server answered.
    pub(super) code: Option<u16>,
    pub(super) message: String,
}

#[derive(Default)]
pub(crate) struct Facts {
    pub(super) now: Timestamp,
    pub(super) is_past: bool,
    /// Whether many objects or moments are examined, so that rules leave out what is costly.
    pub(super) is_brief: bool,
    /// Whether an undo has just removed the cause of earlier crashes.
    pub(super) is_recovering: bool,
    /// The namespace that is examined; empty for the cluster.
    pub(super) scope: String,
    pub(super) snapshot: Arc<Snapshot>,
    pub(super) known: HashMap<Query, Result<Value, ReadError>>,
    pub(super) wanted: RefCell<BTreeSet<Query>>,
}

impl Facts {
    pub(super) fn ask(&self, query: Query) -> Result<&Value, ReadError> {
        if let Some(known) = self.known.get(&query) {
            return known.as_ref().map_err(ReadError::clone);
        }
        self.wanted.borrow_mut().insert(query);
        Err(ReadError { code: None, message: "it takes too many requests".into() })
    }

    /// Seconds since `time`.
    pub(super) fn age(&self, time: Option<Timestamp>) -> i64 {
        time.map_or(i64::MAX, |time| self.now.duration_since(time).as_secs())
    }

    pub(super) fn get(&self, path: &str) -> Result<&Value, ReadError> {
        self.ask(Query::Json(path.into()))
    }

    /// The object, or none if it does not exist.
    pub(super) fn find(&self, path: &str) -> Result<Option<Value>, ReadError> {
        match self.snapshot.find(path) {
            Some(known) => Ok(known.first().cloned()),
            None => Ok(existing(self.get(path))?.cloned()),
        }
    }

    /// Like `find`, but only the metadata.
    pub(super) fn metadata(&self, path: &str) -> Result<Option<&Value>, ReadError> {
        existing(self.ask(Query::Metadata(path.into())))
    }

    pub(super) fn is_missing(&self, path: &str) -> bool {
        matches!(self.metadata(path), Ok(None))
    }

    pub(super) fn select(
        &self,
        path: &str,
        parameters: &[(&str, &str)],
    ) -> anyhow::Result<Vec<&Value>> {
        match self.snapshot.list(path, parameters) {
            Some(known) => Ok(known),
            None => Ok(self.get(&with_query(path, parameters))?.list("items").iter().collect()),
        }
    }

    /// Like `select`, but returns copies.
    pub(super) fn list(
        &self,
        path: &str,
        parameters: &[(&str, &str)],
    ) -> anyhow::Result<Vec<Value>> {
        Ok(self.select(path, parameters)?.into_iter().cloned().collect())
    }

    pub(super) fn list_metadata(&self, path: &str) -> Result<&[Value], ReadError> {
        Ok(self.ask(Query::MetadataList(path.into()))?.list("items"))
    }

    /// An object's events, oldest first; none if the user may not list them.
    pub(crate) fn events(&self, object: &Value) -> Vec<Value> {
        let path = core_path(meta(object, "namespace"), "events", "");
        let selector = format!("involvedObject.uid={}", meta(object, "uid"));
        let mut events = self.list(&path, &[("fieldSelector", &selector)]).unwrap_or_default();
        events.sort_by_cached_key(objects::event_time);
        events
    }

    /// The pods that a workload or a Service selects.
    pub(super) fn selected_by(
        &self,
        target: &Target,
        object: &Value,
    ) -> anyhow::Result<Vec<&Value>> {
        let Some(labels) = objects::pod_selector(target, object) else { return Ok(Vec::new()) };
        self.select(&core_path(&target.namespace, "pods", ""), &[("labelSelector", &labels)])
    }

    /// Copies of the pods that a workload or Service selects, or that use a claim.
    pub(crate) fn pods_of(&self, target: &Target, object: &Value) -> anyhow::Result<Vec<Value>> {
        if target.is(crate::resources::CLAIMS) {
            let all = self.select(&core_path(&target.namespace, "pods", ""), &[])?.into_iter();
            return Ok(all
                .filter(|pod| objects::claims_of(pod).contains(&target.name))
                .cloned()
                .collect());
        }
        Ok(self.selected_by(target, object)?.into_iter().cloned().collect())
    }

    /// The full pod. A snapshot keeps only the fields that determine health.
    pub(super) fn whole<'a>(&'a self, pod: &'a Value) -> Option<&'a Value> {
        if pod["spec"].has("restartPolicy") { Some(pod) } else { self.get(&pod_path(pod)).ok() }
    }

    /// The last lines of a container's log, each with its time.
    pub(super) fn log(
        &self,
        pod: &Value,
        container: &str,
        previous: bool,
    ) -> Result<Vec<(Timestamp, &str)>, ReadError> {
        let parameters = [
            ("container", container),
            ("previous", if previous { "true" } else { "" }),
            ("timestamps", "true"),
            ("tailLines", &crate::limits::LOG_EXAMINED.0.to_string()),
            ("limitBytes", &crate::limits::LOG_EXAMINED.1.to_string()),
        ];
        let log = self.ask(Query::Log(with_query(&(pod_path(pod) + "/log"), &parameters)))?;
        let lines = log.as_str().unwrap_or_default().lines().filter_map(|it| it.split_once(' '));
        Ok(lines.filter_map(|(time, line)| Some((time.parse().ok()?, line))).collect())
    }
}

pub(super) fn pod_path(pod: &Value) -> String {
    core_path(meta(pod, "namespace"), "pods", meta(pod, "name"))
}

fn existing(found: Result<&Value, ReadError>) -> Result<Option<&Value>, ReadError> {
    match found {
        Err(ReadError { code: Some(404), .. }) => Ok(None),
        found => found.map(Some),
    }
}
