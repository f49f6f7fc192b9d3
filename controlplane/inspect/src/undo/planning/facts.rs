//! The results of API reads, and the planner's view of them.
//!
//! The view answers a read that has not been performed with an empty result, and records it. That
//! plan is discarded, but one pass discovers many reads, which can then run in parallel.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde::Deserialize as _;
use serde_json::Value;

use crate::history_api::{Change, Filter};
use crate::resources::{Resource, Target};
use crate::session::{ApiError, code_of, with_query};
use crate::{limits, objects, trash};

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Read {
    /// An object or a list, at a time or now.
    Get(String, Option<Timestamp>),
    /// The metadata of a collection's objects.
    Metadata(String),
    /// Whether an object does not exist.
    Absence(String),
    /// Changes, up to a limit.
    Changes(Filter, usize),
    /// A listing of the trash, made after the write at this revision.
    Trash(String, i64),
    /// A dry run of a creation or an update.
    DryRun { creates: bool, path: String, body: String },
}

#[derive(Default)]
pub(crate) struct Answer {
    pub(crate) value: Value,
    /// Oldest first.
    pub(crate) changes: Vec<Change>,
    /// Whether older changes were left out.
    pub(crate) has_more: bool,
}

pub(crate) type Facts = BTreeMap<Read, Result<Answer, ApiError>>;
pub(crate) type Reads = BTreeSet<Read>;

static NOTHING: Answer = Answer { value: Value::Null, changes: Vec::new(), has_more: false };

/// Computes something from the facts, or returns the reads that it lacks.
pub(crate) fn evaluate<T>(facts: &Facts, compute: impl Fn(View<'_>) -> T) -> Result<T, Reads> {
    let unread = RefCell::default();
    let result = compute(View { facts, unread: &unread, time: None });
    let unread: Reads = unread.into_inner();
    if unread.is_empty() { Ok(result) } else { Err(unread) }
}

#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    facts: &'a Facts,
    unread: &'a RefCell<Reads>,
    time: Option<Timestamp>,
}

impl<'a> View<'a> {
    fn answer(self, read: Read) -> Result<&'a Answer, ApiError> {
        let Some(known) = self.facts.get(&read) else {
            self.unread.borrow_mut().insert(read);
            return Ok(&NOTHING);
        };
        known.as_ref().map_err(ApiError::clone)
    }

    /// Aborts the pass if reads are outstanding, so that later reads are ordered after them.
    pub(super) fn barrier(self) -> anyhow::Result<()> {
        anyhow::ensure!(self.unread.borrow().is_empty(), "more must be read");
        Ok(())
    }

    pub(super) fn has_read(self, path: &str) -> bool {
        self.facts.contains_key(&Read::Get(path.into(), self.time))
    }

    pub(super) fn at(self, time: Timestamp) -> Self {
        Self { time: Some(time), ..self }
    }

    pub(super) fn get(self, path: &str) -> anyhow::Result<Value> {
        Ok(self.answer(Read::Get(path.into(), self.time))?.value.clone())
    }

    pub(super) fn find(self, path: &str) -> anyhow::Result<Option<Value>> {
        match self.get(path) {
            Err(error) if code_of(&error) == Some(404) => Ok(None),
            found => Ok(Some(found?).filter(|it| !it.is_null())),
        }
    }

    pub(super) fn is_missing(self, path: &str) -> bool {
        self.answer(Read::Absence(path.into())).is_ok_and(|it| it.value == true)
    }

    pub(super) fn list(self, path: &str) -> anyhow::Result<&'a [Value]> {
        Ok(self.answer(Read::Get(path.into(), self.time))?.value.list("items"))
    }

    /// The objects in a namespace, with the version and kind that a list leaves out.
    pub(super) fn objects(
        self,
        of: &Resource,
        namespace: &str,
    ) -> anyhow::Result<Vec<(Target, Value)>> {
        let whole = |mut it: Value| {
            (it["apiVersion"], it["kind"]) =
                (of.api_version.clone().into(), of.kind.clone().into());
            (of.locate(&it), it)
        };
        Ok(self.list(&of.target(namespace, "").path())?.iter().cloned().map(whole).collect())
    }

    pub(super) fn metadata(self, path: &str) -> anyhow::Result<&'a [Value]> {
        Ok(self.answer(Read::Metadata(path.into()))?.value.as_array().map_or(&[], Vec::as_slice))
    }

    pub(super) fn history(self, filter: Filter) -> anyhow::Result<&'a Answer> {
        Ok(self.answer(Read::Changes(filter, limits::CHANGES_READ))?)
    }

    /// The newest change that matches the predicate.
    pub(super) fn last(
        self,
        filter: Filter,
        holds: impl Fn(&Change) -> bool,
    ) -> anyhow::Result<Option<&'a Change>> {
        let mut count = limits::CHANGES_PAGE;
        loop {
            let answer = self.answer(Read::Changes(filter.clone(), count))?;
            let found = answer.changes.iter().rfind(|it| holds(it));
            if found.is_some() || !answer.has_more || count == limits::CHANGES_READ {
                return Ok(found);
            }
            count = limits::CHANGES_READ.min(count * 10);
        }
    }

    /// Like `last`, for one object and without status updates.
    pub(super) fn last_of(
        self,
        target: &Target,
        holds: impl Fn(&Change) -> bool,
    ) -> anyhow::Result<Option<&'a Change>> {
        self.last(Filter::of(target).omitting("status"), holds)
    }

    /// Until when the budget has cost a namespace changes; for an empty name, any namespace.
    pub(super) fn trimmed_until(self, namespace: &str) -> anyhow::Result<Option<Timestamp>> {
        let path = with_query("/history/changes", &[("namespace", namespace), ("limit", "1")]);
        Ok(objects::time(&self.get(&path)?["trimmed"]))
    }

    /// A server without the trash API counts as having it disabled.
    pub(super) fn trash(
        self,
        selection: &[(&str, &str)],
        after: i64,
    ) -> anyhow::Result<trash::Contents> {
        match self.answer(Read::Trash(with_query(trash::PATH, selection), after)) {
            Ok(Answer { value: Value::Null, .. }) | Err(ApiError { code: 403 | 404, .. }) => {
                Ok(trash::Contents::default())
            }
            answer => Ok(trash::Contents::deserialize(&answer?.value)?),
        }
    }

    /// The validation error of a dry-run update, for example for an immutable field.
    pub(super) fn invalid_update(self, target: &Target, object: &Value) -> Option<ApiError> {
        let read = Read::DryRun { creates: false, path: target.path(), body: object.to_string() };
        self.answer(read).err().filter(|it| it.code == 422)
    }

    /// The error of a dry-run create, other than `AlreadyExists`.
    pub(super) fn refused_creation(self, target: &Target, object: &Value) -> Option<ApiError> {
        let read =
            Read::DryRun { creates: true, path: target.collection(), body: object.to_string() };
        self.answer(read).err().filter(|it| it.code != 409)
    }
}
