//! Parsed webhook configurations. Webhooks are ordered by configuration name, then as listed.
//!
//! An invalid webhook is kept, so that its failure policy applies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use kijabi_kinds::custom::conversion::REVIEW_VERSIONS;
use kijabi_kinds::policy::Conditions;
use kijabi_model::selector::SelectorError;
use parking_lot::RwLock;
use serde_json::Value;

use crate::backend::cache::View;
use crate::backend::outbound::{Credentials, Destination, OutboundError};
use crate::security::admission::manifests::ManifestSink;
use crate::security::admission::matching::Matching;

/// The default of `timeoutSeconds`.
const TIMEOUT_SECONDS: u64 = 10;

/// One webhook.
#[derive(Debug)]
pub(super) struct Hook {
    /// The name of its configuration.
    pub(super) configuration: String,
    pub(super) name: String,
    /// Unique among all webhooks of a kind.
    pub(super) id: String,
    /// An error if a selector cannot be read.
    pub(super) matching: Result<Matching, SelectorError>,
    /// `failurePolicy: Ignore`.
    pub(super) fails_open: bool,
    /// Whether `sideEffects` permits dry runs.
    pub(super) supports_dry_run: bool,
    /// `reinvocationPolicy: IfNeeded`.
    pub(super) needs_reinvocation: bool,
    pub(super) conditions: Conditions,
    pub(super) timeout: Duration,
    /// The first of `admissionReviewVersions` that this server supports.
    pub(super) review_version: Option<&'static str>,
    pub(super) destination: Result<Destination, OutboundError>,
    /// Whether its last call was answered.
    pub(super) has_answered: AtomicBool,
}

impl Hook {
    fn new(configuration: &str, index: usize, source: &Value, credentials: &Credentials) -> Self {
        let text = |field: &str| source[field].as_str().unwrap_or_default();
        let versions = source["admissionReviewVersions"].as_array().into_iter().flatten();
        let mut known =
            versions.filter_map(|one| REVIEW_VERSIONS.into_iter().find(|known| one == known));
        let seconds = source["timeoutSeconds"].as_u64().unwrap_or(TIMEOUT_SECONDS);
        Self {
            configuration: configuration.to_owned(),
            name: text("name").to_owned(),
            id: format!("{configuration}/{}/{index}", text("name")),
            matching: Matching::new(source, "rules"),
            fails_open: text("failurePolicy") == "Ignore",
            supports_dry_run: matches!(text("sideEffects"), "None" | "NoneOnDryRun"),
            needs_reinvocation: text("reinvocationPolicy") == "IfNeeded",
            conditions: Conditions::new(source, false),
            timeout: Duration::from_secs(seconds),
            review_version: known.next(),
            has_answered: AtomicBool::new(false),
            destination: Destination::new(&source["clientConfig"])
                .map(|destination| destination.authenticated(credentials)),
        }
    }
}

/// All webhooks of one kind of configuration.
#[derive(Debug, Default)]
pub(crate) struct Configurations {
    state: RwLock<State>,
    credentials: Credentials,
}

#[derive(Debug, Default)]
struct State {
    by_name: BTreeMap<String, Vec<Arc<Hook>>>,
    all: Arc<[Arc<Hook>]>,
    is_filled: bool,
    /// Webhooks from static manifests, which come first.
    from_files: Arc<[Arc<Hook>]>,
}

impl State {
    fn put(&mut self, name: &str, object: Option<&Value>, credentials: &Credentials) {
        let Some(object) = object else {
            self.by_name.remove(name);
            return;
        };
        let hooks = object["webhooks"].as_array().into_iter().flatten().enumerate();
        let hooks =
            hooks.map(|(index, one)| Arc::new(Hook::new(name, index, one, credentials))).collect();
        self.by_name.insert(name.to_owned(), hooks);
    }

    fn list(&mut self) {
        self.all = self.from_files.iter().chain(self.by_name.values().flatten()).cloned().collect();
    }
}

impl Configurations {
    pub(crate) fn new(credentials: Credentials) -> Self {
        Self { state: RwLock::default(), credentials }
    }

    /// The webhooks in order; `None` before they have been read from the store.
    pub(super) fn hooks(&self) -> Option<Arc<[Arc<Hook>]>> {
        let state = self.state.read();
        state.is_filled.then(|| state.all.clone())
    }

    pub(super) fn hooks_of_files(&self) -> Arc<[Arc<Hook>]> {
        self.state.read().from_files.clone()
    }
}

impl View for Configurations {
    fn replace(&self, objects: &[(&str, Value)]) {
        let mut state = State { is_filled: true, ..State::default() };
        for (name, object) in objects {
            state.put(name, Some(object), &self.credentials);
        }
        let mut held = self.state.write();
        state.from_files = held.from_files.clone();
        state.list();
        *held = state;
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        let mut state = self.state.write();
        state.put(place, object, &self.credentials);
        state.list();
    }
}

impl ManifestSink for Configurations {
    fn load(&self, objects: &[Value]) {
        let mut files = State::default();
        for object in objects {
            files.put(
                crate::base::system_fields::meta(object, "name"),
                Some(object),
                &self.credentials,
            );
        }
        files.list();
        let mut state = self.state.write();
        state.from_files = files.all;
        state.list();
    }
}
