//! Compiled admission policies and bindings, ordered by name. One that fails to compile is kept, so
//! that its failure policy applies.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use kijabi_kinds::policy::{MutatingPolicy, ValidatingPolicy};
use kijabi_model::selector::SelectorError;
use parking_lot::RwLock;
use serde_json::Value;

use crate::backend::cache::View;
use crate::base::status::ApiError;
use crate::security::admission::manifests::ManifestSink;
use crate::security::admission::matching::{Form, Matching, Question};

/// Compiled from a stored object's spec.
pub(crate) trait Compiled: Debug + Send + Sync + Sized {
    fn new(name: &str, spec: &Value) -> Self;
}

/// All objects of a kind, compiled.
#[derive(Debug)]
pub(crate) struct CompiledSet<T>(RwLock<State<T>>);

#[derive(Debug)]
struct State<T> {
    by_name: BTreeMap<String, Arc<T>>,
    all: Arc<[Arc<T>]>,
    is_filled: bool,
}

impl<T> Default for CompiledSet<T> {
    fn default() -> Self {
        Self(RwLock::new(State::new(false)))
    }
}

impl<T> State<T> {
    fn new(is_filled: bool) -> Self {
        Self { by_name: BTreeMap::new(), all: Arc::new([]), is_filled }
    }
}

impl<T: Compiled> State<T> {
    fn put(&mut self, name: &str, object: Option<&Value>) {
        match object {
            Some(object) => {
                self.by_name.insert(name.to_owned(), Arc::new(T::new(name, &object["spec"])));
            }
            None => {
                self.by_name.remove(name);
            }
        }
    }

    fn list(&mut self) {
        self.all = self.by_name.values().cloned().collect();
    }
}

impl<T> CompiledSet<T> {
    /// `None` until the cache has synced.
    pub(super) fn all(&self) -> Option<Arc<[Arc<T>]>> {
        let state = self.0.read();
        state.is_filled.then(|| state.all.clone())
    }
}

impl<T: Compiled> View for CompiledSet<T> {
    fn replace(&self, objects: &[(&str, Value)]) {
        let mut state = State::new(true);
        for (name, object) in objects {
            state.put(name, Some(object));
        }
        state.list();
        *self.0.write() = state;
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        let mut state = self.0.write();
        state.put(place, object);
        state.list();
    }
}

/// The requests that a policy or binding applies to.
#[derive(Debug)]
pub(super) struct MatchResources {
    wanted: Matching,
    excluded: Matching,
    /// Without rules, all resources match.
    has_rules: bool,
}

impl MatchResources {
    fn new(source: &Value) -> Result<Self, SelectorError> {
        let read = |rules: &str| Matching::new(source, rules);
        let has_rules = source["resourceRules"].as_array().is_some_and(|all| !all.is_empty());
        Ok(Self {
            wanted: read("resourceRules")?,
            excluded: read("excludeResourceRules")?,
            has_rules,
        })
    }

    /// The version in which the request matches, if it does.
    pub(super) async fn form(
        &self,
        question: &Question<'_>,
        object: &Value,
    ) -> Result<Option<Form>, ApiError> {
        if self.excluded.form(question).is_some() {
            return Ok(None);
        }
        let form = if self.has_rules { self.wanted.form(question) } else { Some(Form::Own) };
        let Some(form) = form else { return Ok(None) };
        Ok(self.wanted.selects(question, object).await?.then_some(form))
    }
}

/// Group, version and kind of the objects that a policy has as parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ParamKind {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) kind: String,
}

impl ParamKind {
    /// Parses `paramKind`.
    pub(super) fn new(source: &Value) -> Option<Self> {
        let (version, kind) = (source["apiVersion"].as_str()?, source["kind"].as_str()?);
        let (group, version) = version.split_once('/').unwrap_or(("", version));
        Some(Self { group: group.into(), version: version.into(), kind: kind.into() })
    }
}

/// The expressions of a policy.
pub(crate) trait Program: Debug + Send + Sync {
    fn compile(spec: &Value) -> Self;
}

impl Program for ValidatingPolicy {
    fn compile(spec: &Value) -> Self {
        Self::new(spec)
    }
}

impl Program for MutatingPolicy {
    fn compile(spec: &Value) -> Self {
        Self::new(spec)
    }
}

#[derive(Debug)]
pub(crate) struct Policy<P> {
    pub(super) name: String,
    pub(super) match_resources: Result<MatchResources, SelectorError>,
    pub(super) params: Option<ParamKind>,
    pub(super) fails_open: bool,
    /// `reinvocationPolicy: IfNeeded`.
    pub(super) needs_reinvocation: bool,
    pub(super) program: P,
}

impl<P: Program> Compiled for Policy<P> {
    fn new(name: &str, spec: &Value) -> Self {
        Self {
            name: name.to_owned(),
            match_resources: MatchResources::new(&spec["matchConstraints"]),
            params: ParamKind::new(&spec["paramKind"]),
            fails_open: spec["failurePolicy"] == "Ignore",
            needs_reinvocation: spec["reinvocationPolicy"] == "IfNeeded",
            program: P::compile(spec),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Binding {
    pub(super) name: String,
    pub(super) policy: String,
    /// `None` matches everything that the policy does.
    pub(super) match_resources: Result<Option<MatchResources>, SelectorError>,
    /// `paramRef`, or null.
    pub(super) params: Value,
    /// `validationActions`: `Deny`, `Warn` or `Audit`.
    pub(super) actions: Vec<String>,
}

impl Compiled for Binding {
    fn new(name: &str, spec: &Value) -> Self {
        let resources = &spec["matchResources"];
        let actions = spec["validationActions"].as_array().into_iter().flatten();
        Self {
            name: name.to_owned(),
            policy: spec["policyName"].as_str().unwrap_or_default().to_owned(),
            match_resources: (!resources.is_null())
                .then(|| MatchResources::new(resources))
                .transpose(),
            params: spec["paramRef"].clone(),
            actions: actions.filter_map(|one| one.as_str().map(str::to_owned)).collect(),
        }
    }
}

/// Policies and the bindings that may name them.
pub(super) type Bound<P> = (Arc<[Arc<Policy<P>>]>, Arc<[Arc<Binding>]>);

/// The policies and bindings of a directory of manifests, which change together.
#[derive(Debug)]
pub(crate) struct FromFiles<P>(RwLock<Bound<P>>);

impl<P> Default for FromFiles<P> {
    fn default() -> Self {
        Self(RwLock::default())
    }
}

impl<P> FromFiles<P> {
    pub(super) fn all(&self) -> Bound<P> {
        self.0.read().clone()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.read().1.is_empty()
    }
}

impl<P: Program> ManifestSink for FromFiles<P> {
    fn load(&self, objects: &[Value]) {
        fn compiled<T: Compiled>(object: &Value) -> Arc<T> {
            Arc::new(T::new(crate::base::system_fields::meta(object, "name"), &object["spec"]))
        }
        let (bindings, policies): (Vec<_>, Vec<_>) =
            objects.iter().partition(|it| it["spec"]["policyName"].is_string());
        let bound = (
            policies.into_iter().map(compiled).collect(),
            bindings.into_iter().map(compiled).collect(),
        );
        *self.0.write() = bound;
    }
}
