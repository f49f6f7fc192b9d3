//! CONTENT: what is stored and answered is what a user sent, after defaults. ACCEPT: a valid write
//! is refused only for a reason.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

use crate::api::{Answer, Verb};
use crate::object::{Object, STAMP};
use crate::rules::ensure;
use crate::state::Change;

/// An annotation that differs in each write, and so shows which revision the write became.
pub(crate) const MARK: &str = "example.com/write";
/// How far the ground truth may be behind an answer.
const LAG_MAX: Duration = Duration::from_secs(2);

/// The file explains the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Expectations {
    defaults: BTreeMap<String, Vec<Value>>,
    assigned: Vec<String>,
    dropped: Vec<String>,
    managed: Vec<String>,
    envelope: Vec<String>,
    refusals: Vec<(u16, String)>,
}

static EXPECTED: LazyLock<Expectations> = LazyLock::new(|| {
    serde_saphyr::from_str(include_str!("../expected.yaml")).expect("valid expectations")
});

pub(crate) struct Write {
    pub(crate) verb: Verb,
    /// The stored object that the user saw, or else the new one.
    pub(crate) target: Arc<Object>,
    /// The store's revision by then.
    pub(crate) seen: i64,
    pub(crate) sent: Value,
    pub(crate) answer: Answer,
    pub(crate) answered: Duration,
    /// Whether a server or webhook was failing.
    pub(crate) is_disturbed: bool,
}

/// Applies a merge patch (RFC 7386).
pub(crate) fn merged(mut object: Value, patch: &Value) -> Value {
    let Some(fields) = patch.as_object() else { return patch.clone() };
    let mut all = object.as_object_mut().map(std::mem::take).unwrap_or_default();
    for (name, value) in fields {
        let old = all.remove(name).unwrap_or_default();
        all.extend((!value.is_null()).then(|| (name.clone(), merged(old, value))));
    }
    all.into()
}

/// Takes a field's JSON pointer, its expected value and its actual one.
type Excuse<'a> = dyn Fn(&str, &Value, &Value) -> bool + 'a;

/// The first field that differs without an excuse. Empty lists and maps count as absent.
fn difference(path: &str, wanted: &Value, got: &Value, excuse: &Excuse<'_>) -> Option<String> {
    if wanted == got || excuse(path, wanted, got) {
        return None;
    }
    let both = [wanted, got];
    if both.iter().all(|it| it.is_object() || it.is_null()) {
        let names = both.iter().filter_map(|it| it.as_object()).flat_map(|it| it.keys());
        names.collect::<BTreeSet<_>>().into_iter().find_map(|name| {
            let path = format!("{path}/{}", name.replace('/', "~1"));
            difference(&path, &wanted[name], &got[name], excuse)
        })
    } else if both.iter().all(|it| it.is_array() || it.is_null()) {
        let length = both.iter().filter_map(|it| it.as_array()).map(Vec::len).max()?;
        (0..length)
            .find_map(|at| difference(&format!("{path}/{at}"), &wanted[at], &got[at], excuse))
    } else {
        Some(format!("{path} is {got} instead of {wanted}"))
    }
}

pub(crate) fn check_served(stored: &Object, served: &Value) {
    let excuse = |path: &str, _: &Value, _: &Value| EXPECTED.envelope.iter().any(|it| it == path);
    let wrong = difference("", &stored.json, served, &excuse);
    let (wrong, revision) = (wrong.unwrap_or_default(), stored.revision);
    ensure!(wrong.is_empty(), "CONTENT", "as {stored} of revision {revision} is served, {wrong}");
}

impl Write {
    pub(crate) fn check(&self, history: &[Change]) {
        let Self { verb, target, .. } = self;
        let later = &history[history.partition_point(|it| it.revision <= self.seen)..];
        let changes: Vec<_> = later.iter().filter(|it| it.object().has_place_of(target)).collect();
        let mark = &self.sent["metadata"]["annotations"][MARK];
        let own = changes.iter().find(|it| it.object()["metadata"]["annotations"][MARK] == *mark);
        if let Some(change) = own {
            self.check_stored(change);
        }
        let has_rival = changes.first().is_some_and(|it| it.at < self.answered + LAG_MAX);
        match (&self.answer, own) {
            (Ok(served), Some(change)) => check_served(change.object(), served),
            // The write that removes the last finalizer is stored as a deletion.
            (Ok(served), None) => ensure!(
                served["metadata"]["deletionTimestamp"].is_string() && !changes.is_empty(),
                "CONTENT",
                "{verb:?} of {target} is accepted, but not stored"
            ),
            (Err((code, why)), _) => {
                let is_explained = match code {
                    0 | 404 | 409 | 429 | 500.. if self.is_disturbed => true,
                    // It has met an object that the user had not seen.
                    422 if *verb == Verb::Apply
                        && target.revision == 0
                        && (has_rival || self.is_disturbed)
                        && why.contains("Forbidden") =>
                    {
                        true
                    }
                    _ if own.is_some() => false,
                    404 if has_rival => true,
                    // A Node's heartbeats are not in the history.
                    409 if *verb == Verb::Replace && (has_rival || target.kind == "Node") => true,
                    409 if *verb == Verb::Create && (has_rival || target.revision > 0) => true,
                    _ => EXPECTED.refusals.iter().any(|it| it.0 == *code && why.contains(&it.1)),
                };
                ensure!(is_explained, "ACCEPT", "{verb:?} of {target} gets {code}: {why}");
            }
        }
    }

    fn check_stored(&self, change: &Change) {
        let (verb, stored) = (self.verb, change.object());
        let old = change.old.as_ref().map_or(&Value::Null, |it| &it.json);
        let base = if verb == Verb::Patch { old.clone() } else { Value::Null };
        let excuse = |path: &str, wanted: &Value, got: &Value| {
            let name = path.rsplit('/').next().unwrap_or_default().replace("~1", "/");
            let is_added = || {
                EXPECTED.assigned.contains(&name)
                    || EXPECTED.defaults.get(&name).is_some_and(|all| all.contains(got))
                    || verb == Verb::Apply && old.pointer(path) == Some(got)
            };
            name == STAMP
                || EXPECTED.managed.iter().any(|it| it == path)
                || wanted.is_null() && is_added()
                || got.is_null()
                    && stored["spec"]["type"] == "ClusterIP"
                    && EXPECTED.dropped.contains(&name)
        };
        let wrong = difference("", &merged(base, &self.sent), &stored.json, &excuse);
        let (wrong, revision) = (wrong.unwrap_or_default(), change.revision);
        ensure!(wrong.is_empty(), "CONTENT", "after {verb:?} of {stored} at {revision}, {wrong}");
    }
}
