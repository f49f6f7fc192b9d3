//! API discovery, and resolution of kubectl-style resource and object names.

use std::fmt;

use anyhow::{Context as _, bail, ensure};
use kijabi_model::look::Look as _;
use serde_json::Value;

use crate::cli::Subject;
use crate::session::{Session, api_path};
use crate::suggested;

pub(crate) const CLAIMS: &str = "persistentvolumeclaims";
pub(crate) const VOLUMES: &str = "persistentvolumes";
pub(crate) const DEFINITIONS: &str = "customresourcedefinitions.apiextensions.k8s.io";
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

#[derive(Clone, Debug)]
pub(crate) struct Resource {
    pub(crate) group: String,
    pub(crate) api_version: String,
    pub(crate) plural: String,
    pub(crate) kind: String,
    pub(crate) namespaced: bool,
    /// Whether its objects can be listed, watched and created, unlike reviews and metrics.
    pub(crate) is_stored: bool,
    /// In lower case: plural, singular, kind and short names.
    names: Vec<String>,
    /// Whether its kind alone may mean another resource.
    is_ambiguous: bool,
}

impl Resource {
    /// The resource of a CustomResourceDefinition, in its storage version.
    pub(crate) fn defined_by(definition: &Value) -> Self {
        let spec = &definition["spec"];
        let (group, plural) = (spec.text("group"), spec["names"].text("plural"));
        let stored = spec.list("versions").iter().find(|it| it.flag("storage"));
        Self {
            group: group.to_owned(),
            api_version: format!("{group}/{}", stored.map_or("", |it| it.text("name"))),
            plural: plural.to_owned(),
            kind: spec["names"].text("kind").to_owned(),
            namespaced: spec.text("scope") == "Namespaced",
            is_stored: true,
            names: vec![plural.to_owned()],
            is_ambiguous: false,
        }
    }

    /// The group resource, such as `deployments.apps`.
    pub(crate) fn id(&self) -> String {
        format!("{}.{}", self.plural, self.group).trim_end_matches('.').to_owned()
    }

    /// Whether its group is not one of Kubernetes' own.
    pub(crate) fn is_custom(&self) -> bool {
        self.group.contains('.')
            && (!self.group.ends_with(".k8s.io") || self.group.starts_with("gateway."))
    }

    /// Whether `word` matches as NAME, NAME.GROUP or NAME.VERSION.GROUP. A prefix of the group
    /// suffices.
    fn matches_name(&self, word: &str) -> bool {
        let (name, rest) = word.split_once('.').unwrap_or((word, ""));
        let version = self.api_version.rsplit('/').next().unwrap_or_default();
        let is_group = |full: &str| format!("{full}.").starts_with(&format!("{rest}."));
        self.names.iter().any(|own| own == name)
            && (rest.is_empty()
                || is_group(&self.group)
                || is_group(&format!("{version}.{}", self.group)))
    }

    pub(crate) fn locate(&self, object: &Value) -> Target {
        self.target(object["metadata"].text("namespace"), object["metadata"].text("name"))
    }

    /// One of its objects or, with an empty name, all of them.
    pub(crate) fn target(&self, namespace: &str, name: &str) -> Target {
        let namespace = if self.namespaced { namespace } else { "" };
        Target { resource: self.clone(), namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

/// An object or a collection.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) resource: Resource,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl Target {
    pub(crate) fn path(&self) -> String {
        api_path(&self.resource.api_version, &self.namespace, &self.resource.plural, &self.name)
    }

    pub(crate) fn collection(&self) -> String {
        api_path(&self.resource.api_version, &self.namespace, &self.resource.plural, "")
    }

    pub(crate) fn is(&self, id: &str) -> bool {
        self.resource.id() == id
    }

    /// Matches `Change::key`.
    pub(crate) fn key(&self) -> [String; 3] {
        [self.resource.id(), self.namespace.clone(), self.name.clone()]
    }

    /// The object's namespace, or its name if it is a Namespace.
    pub(crate) fn scope(&self) -> &str {
        if self.is("namespaces") { &self.name } else { &self.namespace }
    }

    /// As the arguments of a command.
    pub(crate) fn arguments(&self) -> String {
        let exact =
            self.resource.is_ambiguous.then(|| format!("{}/{}", self.resource.id(), self.name));
        let object = crate::terminal::quoted(&exact.unwrap_or_else(|| self.to_string()));
        match self.namespace.as_str() {
            "" => object,
            namespace => format!("{object} -n {namespace}"),
        }
    }

    /// The command that restores the object to `time`.
    pub(crate) fn command_for(&self, time: jiff::Timestamp) -> String {
        suggested::undo(format!("{} --to '{}'", self.arguments(), crate::times::show(time)))
    }

    /// For messages.
    pub(crate) fn in_full(&self) -> String {
        match self.namespace.as_str() {
            "" => self.to_string(),
            namespace => format!("{self} in namespace {namespace}"),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.resource.kind.to_lowercase(), self.name)
    }
}

/// All resources in every version, in the server's order of preference.
#[derive(Default)]
pub(crate) struct Catalog(Vec<Resource>);

impl Catalog {
    pub(crate) async fn discover(session: &Session) -> anyhow::Result<Self> {
        let (core, others) =
            tokio::join!(session.bytes("/api", AGGREGATED), session.bytes("/apis", AGGREGATED));
        let mut all = Vec::new();
        for body in [core?, others?] {
            let list: Value = serde_json::from_slice(&body).unwrap_or_default();
            ensure!(
                list.text("kind") == "APIGroupDiscoveryList",
                "{} is not an API server of Kubernetes 1.30 or later",
                session.server
            );
            for group in list.list("items") {
                for version in group.list("versions") {
                    let group = group["metadata"].text("name");
                    let entries = version.list("resources").iter();
                    all.extend(entries.map(|it| resource(group, version.text("version"), it)));
                }
            }
        }
        for index in 0..all.len() {
            let (group, kind) = (&all[index].group, all[index].kind.to_lowercase());
            let is_rival = |it: &Resource| it.group != *group && it.names.contains(&kind);
            all[index].is_ambiguous = group.contains('.') && all.iter().any(is_rival);
        }
        Ok(Self(all))
    }

    pub(crate) fn add(&mut self, resource: Resource) {
        self.0.push(resource);
    }

    pub(crate) fn named(&self, word: &str) -> anyhow::Result<&Resource> {
        let lower = word.to_lowercase();
        let found = self.0.iter().find(|resource| resource.matches_name(&lower));
        found.with_context(|| format!("the server doesn't have a resource type {word:?}"))
    }

    /// What an owner reference points at.
    pub(crate) fn owner(&self, namespace: &str, reference: &Value) -> Option<Target> {
        let group = reference.text("apiVersion").split_once('/').map_or("", |(group, _)| group);
        let is_it = |it: &&Resource| it.group == group && it.kind == reference.text("kind");
        Some(self.0.iter().find(is_it)?.target(namespace, reference.text("name")))
    }

    /// The same object in another version of its API.
    pub(crate) fn in_version(&self, target: &Target, api_version: &str) -> anyhow::Result<Target> {
        let is_it = |it: &&Resource| it.api_version == api_version && target.is(&it.id());
        let found = self.0.iter().find(is_it);
        let found =
            found.with_context(|| format!("{api_version:?} is no longer served: use --to"))?;
        Ok(found.target(&target.namespace, &target.name))
    }

    /// The stored namespaced resources, in one version each.
    pub(crate) fn in_namespaces(&self) -> Vec<&Resource> {
        self.stored().into_iter().filter(|it| it.namespaced).collect()
    }

    /// The collections that belong to a namespace or a CRD, except events.
    pub(crate) fn collections_in(&self, target: &Target) -> Vec<Target> {
        let (resources, namespace) = match target.resource.id().as_str() {
            "namespaces" => (self.in_namespaces(), target.name.as_str()),
            DEFINITIONS => (self.named(&target.name).into_iter().collect(), ""),
            _ => return Vec::new(),
        };
        resources
            .into_iter()
            .filter(|it| it.kind != "Event")
            .map(|it| it.target(namespace, ""))
            .collect()
    }

    /// The stored resources, in one version each.
    pub(crate) fn stored(&self) -> Vec<&Resource> {
        let mut seen = std::collections::BTreeSet::new();
        self.0.iter().filter(|it| it.is_stored && seen.insert(it.id())).collect()
    }

    /// Reads `TYPE/NAME` or `TYPE NAME`.
    pub(crate) fn object(&self, namespace: &str, words: &[String]) -> anyhow::Result<Target> {
        let target = self.target(namespace, words);
        let target = target.context("name an object as TYPE/NAME, such as pod/web")?;
        ensure!(!target.name.is_empty(), "name one object, such as {target}NAME");
        Ok(target)
    }

    /// Reads `TYPE`, `TYPE/NAME` or `TYPE NAME`.
    pub(crate) fn target(&self, namespace: &str, words: &[String]) -> anyhow::Result<Target> {
        let (word, name) = match words {
            [one] if !one.ends_with('/') => one.split_once('/').unwrap_or((one, "")),
            [word, name] if !word.contains('/') && !name.is_empty() => (&**word, &**name),
            _ => bail!("expected TYPE/NAME or TYPE NAME, not {:?}", words.join(" ")),
        };
        ensure!(!name.contains('/') && name != "." && name != "..", "{name:?} is not a name");
        Ok(self.named(word)?.target(namespace, name))
    }
}

fn resource(group: &str, version: &str, entry: &Value) -> Resource {
    let (plural, kind) = (entry.text("resource"), entry["responseKind"].text("kind"));
    let short = entry.list("shortNames").iter().filter_map(Value::as_str);
    let names = [plural, entry.text("singularResource"), kind].into_iter().chain(short);
    let can = |verb: &str| entry.list("verbs").iter().any(|own| own == verb);
    Resource {
        group: group.to_owned(),
        api_version: format!("{group}/{version}").trim_start_matches('/').to_owned(),
        plural: plural.to_owned(),
        kind: kind.to_owned(),
        is_ambiguous: false,
        namespaced: entry.text("scope") == "Namespaced",
        is_stored: can("list") && can("watch") && can("create"),
        names: names.filter(|name| !name.is_empty()).map(str::to_lowercase).collect(),
    }
}

/// Connects, and finds the one object that a command is about.
pub(crate) async fn open(subject: &Subject) -> anyhow::Result<(Session, Catalog, Target)> {
    let session = Session::open(&subject.connection).await?;
    let catalog = Catalog::discover(&session).await?;
    let target = catalog.object(&session.namespace, &subject.words)?;
    Ok((session, catalog, target))
}
