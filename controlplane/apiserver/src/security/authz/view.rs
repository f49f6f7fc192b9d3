//! The RBAC authorizer's index from users and groups to bindings and rules.
//!
//! A bootstrap role or binding applies in its built-in form until the store has delivered it, so
//! that components are authorized while a new cluster is being set up.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use parking_lot::RwLock;
use serde_json::Value;
use tokio::sync::watch;

use super::defaults::{self, GROUP};
use super::rule::{Rule, RuleQuery};
use crate::backend::cache::View;
use crate::base::limits::CACHE_FRESH_WAIT;
use crate::base::request::RequestInfo;
use crate::base::status::ApiError;
use crate::base::user::{SERVICE_ACCOUNT_PREFIX, User};

/// The kinds that the view is made of.
pub(crate) const KINDS: [&str; 4] =
    ["clusterroles", "roles", "clusterrolebindings", "rolebindings"];
/// The kubelets' role, which the node authorizer applies.
const NODE_ROLE: &str = "system:node";

/// `<namespace>/<name>`, or `<name>` for a cluster-scoped object.
type ObjectKey = Box<str>;

/// All roles and bindings.
#[derive(Debug)]
pub(crate) struct Policy {
    state: RwLock<State>,
    /// The number of caches that have not synced yet.
    awaited: watch::Sender<usize>,
    node_rules: Vec<Rule>,
}

#[derive(Debug, Default)]
struct State {
    roles: HashMap<ObjectKey, Role>,
    bindings: HashMap<ObjectKey, Binding>,
    users: HashMap<Box<str>, Grants>,
    groups: HashMap<Box<str>, Grants>,
    filled: BTreeSet<&'static str>,
}

/// A subject's bindings by namespace. ClusterRoleBindings are under the empty one.
type Grants = BTreeMap<Box<str>, BTreeSet<ObjectKey>>;

#[derive(Debug)]
struct Role {
    rules: Arc<[Rule]>,
    /// Whether this is the built-in default, not yet replaced by a stored object.
    is_built_in: bool,
}

#[derive(Debug)]
struct Binding {
    role: ObjectKey,
    subjects: Vec<Subject>,
    is_built_in: bool,
}

#[derive(Debug)]
struct Subject {
    is_group: bool,
    /// The name of the user or group; service accounts are users.
    name: Box<str>,
    /// The subject as messages name it.
    shown: Box<str>,
}

impl Policy {
    /// The bootstrap policy, until `awaited` kinds have been read from the store.
    pub(crate) fn new(awaited: usize) -> Arc<Self> {
        Self::of(defaults::objects(), awaited)
    }

    /// Like `new`, without the built-in objects that a bare server never creates. They would stay
    /// in force unseen.
    pub(crate) fn bare(awaited: usize) -> Arc<Self> {
        let mut objects = defaults::objects();
        objects.retain(|object| !defaults::is_extra(object));
        Self::of(objects, awaited)
    }

    fn of(objects: Vec<Value>, awaited: usize) -> Arc<Self> {
        let mut state = State::default();
        let mut node_rules = Vec::new();
        for object in objects {
            let key = key_of(&object);
            if object["roleRef"].is_object() {
                state.bind(key, Binding::of(&object, true));
            } else {
                if &*key == NODE_ROLE {
                    node_rules = Rule::all_of(&object);
                }
                state.roles.insert(key, Role::of(&object, true));
            }
        }
        Arc::new(Self {
            state: RwLock::new(state),
            awaited: watch::Sender::new(awaited),
            node_rules,
        })
    }

    /// The view through which one resource's cache updates this index.
    pub(crate) fn view_of(self: &Arc<Self>, plural: &'static str) -> Arc<dyn View> {
        Arc::new(ResourceView { policy: self.clone(), plural })
    }

    /// Waits for the caches to sync, because an administrator may have removed built-in
    /// permissions.
    pub(super) async fn wait_filled(&self) -> Result<(), ApiError> {
        if *self.awaited.borrow() == 0 {
            return Ok(());
        }
        let mut awaited = self.awaited.subscribe();
        let filled = awaited.wait_for(|count| *count == 0);
        match tokio::time::timeout(CACHE_FRESH_WAIT, filled).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ApiError::too_many_requests("storage is (re)initializing", 1)),
        }
    }

    /// Whether a role allows the request. The error names missing roles, and may be empty.
    pub(super) fn allows(&self, user: &User, attributes: &RuleQuery<'_>) -> Result<(), String> {
        let state = self.state.read();
        match state.find(user, attributes) {
            Ok(_) => Ok(()),
            Err(missing) if missing.is_empty() => Err(String::new()),
            Err(missing) => Err(format!("RBAC: {}", aggregate(&missing))),
        }
    }

    /// The binding by which `user` may do this.
    pub(super) fn reason(&self, user: &User, verb: &str, info: &RequestInfo) -> Option<String> {
        let state = self.state.read();
        let key = state.find(user, &RuleQuery::new(verb, info)).ok()?;
        let binding = state.bindings.get(key)?;
        let subject = binding.subjects.iter().find(|subject| subject.is(user))?;
        let (kind, name) = match key.split_once('/') {
            Some((namespace, name)) => ("RoleBinding", format!("{name}/{namespace}")),
            None => ("ClusterRoleBinding", key.to_string()),
        };
        let (role_kind, role) = kind_and_name(&binding.role);
        let to = &subject.shown;
        Some(format!("RBAC: allowed by {kind} {name:?} of {role_kind} {role:?} to {to}"))
    }

    /// The user's rules in a namespace, and errors for bound roles that do not exist.
    pub(crate) fn rules_of(&self, user: &User, namespace: &str) -> (Vec<Rule>, Vec<String>) {
        let state = self.state.read();
        let keys: BTreeSet<&ObjectKey> = state.granted(user, namespace).collect();
        // ClusterRoleBindings first.
        let (local, wide): (Vec<_>, Vec<_>) = keys.into_iter().partition(|p| p.contains('/'));
        let (mut rules, mut missing) = (Vec::new(), BTreeSet::new());
        for binding in wide.into_iter().chain(local).filter_map(|p| state.bindings.get(p)) {
            match state.roles.get(&binding.role) {
                Some(role) => rules.extend(role.rules.iter().cloned()),
                None => drop(missing.insert(not_found(&binding.role))),
            }
        }
        (rules, missing.into_iter().collect())
    }

    /// The rules of a role.
    pub(crate) fn role(&self, key: &str) -> Option<Arc<[Rule]>> {
        self.state.read().roles.get(key).map(|role| role.rules.clone())
    }

    /// Whether the built-in `system:node` role allows this.
    pub(super) fn allows_nodes(&self, attributes: &RuleQuery<'_>) -> bool {
        self.node_rules.iter().any(|rule| rule.allows(attributes))
    }
}

fn key_of(object: &Value) -> ObjectKey {
    let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
    match (text("namespace"), text("name")) {
        ("", name) => name.into(),
        (namespace, name) => format!("{namespace}/{name}").into(),
    }
}

fn kind_and_name(role: &str) -> (&'static str, &str) {
    role.split_once('/').map_or(("ClusterRole", role), |(_, name)| ("Role", name))
}

fn not_found(role: &str) -> String {
    let (kind, name) = kind_and_name(role);
    format!("{}.{GROUP} {name:?} not found", kind.to_lowercase())
}

/// Joins errors as Kubernetes' `Aggregate` does.
pub(crate) fn aggregate<'a>(errors: impl IntoIterator<Item = &'a String>) -> String {
    let all: Vec<&str> = errors.into_iter().map(String::as_str).collect();
    match all.as_slice() {
        [one] => (*one).to_owned(),
        all => format!("[{}]", all.join(", ")),
    }
}

impl State {
    /// The user's bindings in a namespace, possibly with duplicates.
    fn granted<'a>(
        &'a self,
        user: &'a User,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a ObjectKey> + 'a {
        let own = self.users.get(user.name.as_str());
        let of_groups = user.groups.iter().filter_map(|group| self.groups.get(group.as_str()));
        own.into_iter().chain(of_groups).flat_map(move |grants| {
            let here = if namespace.is_empty() { None } else { grants.get(namespace) };
            grants.get("").into_iter().chain(here).flatten()
        })
    }

    /// A binding that allows the request, or errors for the bound roles that do not exist.
    fn find<'a>(
        &'a self,
        user: &'a User,
        attributes: &RuleQuery<'a>,
    ) -> Result<&'a ObjectKey, BTreeSet<String>> {
        let mut missing = BTreeSet::new();
        for key in self.granted(user, attributes.namespace()) {
            let Some(binding) = self.bindings.get(key) else { continue };
            match self.roles.get(&binding.role) {
                Some(role) if role.rules.iter().any(|rule| rule.allows(attributes)) => {
                    return Ok(key);
                }
                Some(_) => {}
                None => drop(missing.insert(not_found(&binding.role))),
            }
        }
        Err(missing)
    }

    fn grants_of(&mut self, subject: &Subject) -> &mut HashMap<Box<str>, Grants> {
        if subject.is_group { &mut self.groups } else { &mut self.users }
    }

    fn bind(&mut self, key: ObjectKey, binding: Binding) {
        self.unbind(&key);
        let namespace = key.split_once('/').map_or("", |(namespace, _)| namespace);
        for subject in &binding.subjects {
            let grants = self.grants_of(subject).entry(subject.name.clone()).or_default();
            grants.entry(namespace.into()).or_default().insert(key.clone());
        }
        self.bindings.insert(key, binding);
    }

    fn unbind(&mut self, key: &str) {
        let Some(binding) = self.bindings.remove(key) else { return };
        let namespace = key.split_once('/').map_or("", |(namespace, _)| namespace);
        for subject in &binding.subjects {
            let all = self.grants_of(subject);
            let Some(grants) = all.get_mut(&subject.name) else { continue };
            if let Some(keys) = grants.get_mut(namespace) {
                keys.remove(key);
                if keys.is_empty() {
                    grants.remove(namespace);
                }
            }
            if grants.is_empty() {
                all.remove(&subject.name);
            }
        }
    }

    fn change(&mut self, plural: &str, key: &str, object: Option<&Value>) {
        match object {
            Some(object) if plural.ends_with("bindings") => {
                self.bind(key.into(), Binding::of(object, false));
            }
            Some(object) => drop(self.roles.insert(key.into(), Role::of(object, false))),
            None if plural.ends_with("bindings") => self.unbind(key),
            None => drop(self.roles.remove(key)),
        }
    }

    /// Removes a resource's stored objects, keeping the built-in defaults.
    fn clear(&mut self, plural: &str) {
        let is_local = matches!(plural, "roles" | "rolebindings");
        if plural.ends_with("bindings") {
            let shown = self
                .bindings
                .iter()
                .filter(|(key, binding)| key.contains('/') == is_local && !binding.is_built_in);
            for key in shown.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
                self.unbind(&key);
            }
        } else {
            self.roles.retain(|key, role| key.contains('/') != is_local || role.is_built_in);
        }
    }
}

impl Role {
    fn of(object: &Value, is_built_in: bool) -> Self {
        Self { rules: Rule::all_of(object).into(), is_built_in }
    }
}

impl Binding {
    fn of(object: &Value, is_built_in: bool) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let namespace = text(&object["metadata"]["namespace"]);
        let role = text(&object["roleRef"]["name"]);
        let is_local = object["roleRef"]["kind"] == "Role";
        let role = if is_local { format!("{namespace}/{role}") } else { role };
        let subjects = object["subjects"].as_array().into_iter().flatten();
        let subjects = subjects.filter_map(|subject| Subject::of(subject, &namespace)).collect();
        Self { role: role.into(), subjects, is_built_in }
    }
}

impl Subject {
    /// Parses a subject of a binding in `namespace`. `None` if it cannot match any user.
    fn of(subject: &Value, namespace: &str) -> Option<Self> {
        let text = |field: &str| subject[field].as_str().unwrap_or_default();
        let (kind, name) = (text("kind"), text("name"));
        let shown = format!("{kind} {name:?}").into();
        match kind {
            "User" | "Group" => Some(Self { is_group: kind == "Group", name: name.into(), shown }),
            "ServiceAccount" => {
                let own = text("namespace");
                let namespace = if own.is_empty() { namespace } else { own };
                let shown = format!("{kind} {:?}", format!("{name}/{namespace}")).into();
                let user = format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{name}").into();
                (!namespace.is_empty()).then_some(Self { is_group: false, name: user, shown })
            }
            _ => None,
        }
    }

    fn is(&self, user: &User) -> bool {
        if self.is_group { user.is_in(&self.name) } else { user.name == *self.name }
    }
}

/// The part of the view that one cache keeps.
#[derive(Debug)]
struct ResourceView {
    policy: Arc<Policy>,
    plural: &'static str,
}

impl View for ResourceView {
    fn replace(&self, objects: &[(&str, Value)]) {
        let mut state = self.policy.state.write();
        state.clear(self.plural);
        for (key, object) in objects {
            state.change(self.plural, key, Some(object));
        }
        if state.filled.insert(self.plural) {
            self.policy.awaited.send_modify(|count| *count = count.saturating_sub(1));
        }
    }

    fn change(&self, key: &str, object: Option<&Value>) {
        self.policy.state.write().change(self.plural, key, object);
    }
}

#[cfg(test)]
mod tests {
    use http::Method;
    use serde_json::json;

    use super::*;

    fn allows(policy: &Policy, user: &str, path: &str) -> Result<(), String> {
        let info = RequestInfo::parse(&Method::GET, path, None).unwrap();
        let user = User { name: user.into(), ..User::default() };
        policy.allows(&user, &RuleQuery::new(info.verb, &info))
    }

    fn binding(namespace: &str, kind: &str, role: &str, subject: Value) -> Value {
        json!({"metadata": {"namespace": namespace, "name": "b"}, "subjects": [subject],
            "roleRef": {"kind": kind, "name": role}})
    }

    #[test]
    fn a_binding_holds_where_it_is_and_as_long_as_it_is_there() {
        let policy = Policy::new(0);
        let (roles, bindings) = (policy.view_of("clusterroles"), policy.view_of("rolebindings"));
        let alice = binding("g", "ClusterRole", "r", json!({"kind": "User", "name": "alice"}));
        bindings.change("g/b", Some(&alice));
        let pods = "/api/v1/namespaces/g/pods";
        let missing = r#"RBAC: clusterrole.rbac.authorization.k8s.io "r" not found"#;
        assert_eq!(allows(&policy, "alice", pods), Err(missing.into()));
        let rules = json!([{"verbs": ["list"], "apiGroups": [""], "resources": ["pods"]}]);
        roles.change("r", Some(&json!({"metadata": {"name": "r"}, "rules": rules})));
        assert_eq!(allows(&policy, "alice", pods), Ok(()));
        for refused in ["/api/v1/namespaces/h/pods", "/api/v1/pods"] {
            assert_eq!(allows(&policy, "alice", refused), Err(String::new()), "{refused}");
        }
        let account = json!({"kind": "ServiceAccount", "name": "a"});
        bindings.replace(&[("g/b", binding("g", "ClusterRole", "r", account))]);
        assert_eq!(allows(&policy, "alice", pods), Err(String::new()));
        assert_eq!(allows(&policy, "system:serviceaccount:g:a", pods), Ok(()));
        bindings.change("g/b", None);
        assert_eq!(allows(&policy, "system:serviceaccount:g:a", pods), Err(String::new()));
    }

    #[test]
    fn the_store_has_the_last_word_on_the_bootstrap_policy() {
        let policy = Policy::new(1);
        let (scheduler, nodes) = ("system:kube-scheduler", "/api/v1/nodes");
        let roles = policy.view_of("clusterroles");
        // A new cluster: nothing is there yet.
        roles.replace(&[]);
        assert_eq!(allows(&policy, scheduler, nodes), Ok(()));
        assert_eq!(*policy.awaited.borrow(), 0);
        let none = json!({"metadata": {"name": scheduler}, "rules": []});
        roles.replace(&[(scheduler, none)]);
        assert_eq!(allows(&policy, scheduler, nodes), Err(String::new()));
        roles.replace(&[]);
        assert!(allows(&policy, scheduler, nodes).is_err());
    }
}
