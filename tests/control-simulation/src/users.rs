//! Users who create, edit, delete and re-create the objects of `themes.yaml`.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::api::{Api, Verb};
use crate::cluster::Cluster;
use crate::content::{MARK, Write, merged};
use crate::link::{Effect, Trouble};
use crate::machine::{Role, name_of, now};
use crate::object::Object;
use crate::rules::ensure;
use crate::webhooks;

/// The finalizer that users set, and remove at the end.
const HOLD: &str = "example.com/hold";
/// How many objects a runner creates, and the pause after each.
const RUNS: (u32, Duration) = (50, Duration::from_millis(100));

/// The file explains the fields.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Theme {
    pub(crate) name: String,
    pub(crate) resources: Vec<String>,
    #[serde(default)]
    pub(crate) fixtures: Vec<Value>,
    #[serde(default)]
    permanent: bool,
    policy: Option<String>,
    runner: Option<Value>,
    actions: Vec<Action>,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields, untagged)]
enum Action {
    Manage {
        manage: Value,
        names: Option<u32>,
        #[serde(default)]
        edits: Vec<Value>,
        #[serde(default)]
        owners: Vec<String>,
    },
    Edit {
        edit: String,
        edits: Vec<Value>,
    },
    Delete {
        delete: Vec<String>,
    },
    Evict {
        evict: usize,
    },
}

pub(crate) fn themes() -> Vec<Theme> {
    serde_saphyr::from_str(include_str!("../themes.yaml")).expect("valid themes")
}

/// The user of one theme.
pub(crate) struct User {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) api: Api,
    pub(crate) theme: Theme,
    pub(crate) random: StdRng,
    pub(crate) writes: Vec<Write>,
}

impl User {
    /// Acts until `end`, and returns how often.
    pub(crate) async fn run(&mut self, end: Duration) -> usize {
        let mut count = 0;
        while now() < end {
            let most = [20, 1_000, 5_000][self.random.random_range(0..3)];
            sleep(Duration::from_millis(self.random.random_range(0..most))).await;
            self.create_fixtures().await;
            let action = if self.random.random_ratio(1, 300) && !self.theme.permanent {
                Action::Delete { delete: vec!["Namespace".to_owned()] }
            } else {
                self.theme.actions.choose(&mut self.random).expect("a theme has actions").clone()
            };
            self.act(action).await;
            count += 1;
        }
        count
    }

    /// PROGRESS: a quota makes room while a runner keeps replacing an object.
    pub(crate) async fn play_runner(&mut self) {
        let Some(template) = self.theme.runner.clone() else { return };
        self.create_fixtures().await;
        sleep(Duration::from_secs(3)).await;
        for index in 0..RUNS.0 {
            let object = Object::new(self.fill(&template, index), 0);
            self.cluster.troubles.lock().push(Trouble {
                role: Role::Manager,
                resource: format!("{}s", object.kind.to_lowercase()),
                effect: Effect::SlowList,
                until: now() + 2 * RUNS.1,
            });
            let refusal = self.api.write(Verb::Create, &object, &object.json).await.err();
            ensure!(refusal.is_none(), "PROGRESS", "the runner's {object} gets {refusal:?}");
            sleep(RUNS.1).await;
            self.cluster.world.lock().rules.owners.user_deletes(&object);
            self.api.attempt("DELETE", &object.path(), &Value::Null).await;
        }
    }

    /// Ends whatever would keep the cluster from coming to rest.
    pub(crate) async fn tidy(&mut self) {
        self.create_fixtures().await;
        let patch_for = |it: &Arc<Object>| {
            let patch = if it.has_finalizer(HOLD) {
                let mut finalizers = it["metadata"]["finalizers"].as_array()?.clone();
                finalizers.retain(|it| it != HOLD);
                json!({"metadata": {"resourceVersion": it.revision.to_string(), "finalizers": finalizers}})
            } else if it.kind == "CronJob" && it["spec"]["suspend"] != true {
                json!({"spec": {"suspend": true}})
            } else if it.kind == "Node" && it["spec"]["unschedulable"] == true {
                json!({"spec": {"unschedulable": null, "taints": null}})
            } else {
                return None;
            };
            Some((it.path(), patch))
        };
        let due: Vec<_> = self
            .cluster
            .world
            .lock()
            .objects
            .all()
            .filter(|it| it.namespace == self.theme.name || it.kind == "Node")
            .filter_map(patch_for)
            .collect();
        for (path, patch) in due {
            self.api.attempt("PATCH", &path, &patch).await;
        }
    }

    async fn act(&mut self, action: Action) -> Option<()> {
        match action {
            Action::Manage { manage, names, edits, owners } => {
                let index = self.random.random_range(0..names.unwrap_or(1));
                let mut object = Object::new(self.fill(&manage, index), 0);
                if self.stored(&object).is_some() {
                    if !edits.is_empty() && self.random.random_ratio(3, 5) {
                        return self.edit(&object, &edits).await;
                    }
                    self.delete(&object).await;
                    self.random.random::<bool>().then_some(())?;
                }
                object.json["metadata"]["ownerReferences"] =
                    owners.iter().filter_map(|kind| self.reference(kind)).collect();
                self.create(&object).await;
                if self.random.random_ratio(1, 8) {
                    sleep(Duration::from_millis(self.random.random_range(0..30))).await;
                    self.delete(&object).await;
                }
            }
            Action::Edit { edit, edits } => {
                let object = self.pick(&edit)?;
                self.edit(&object, &edits).await;
            }
            Action::Delete { delete } => {
                let kind = delete.choose(&mut self.random)?;
                let object = self.pick(kind)?;
                if matches!(kind.as_str(), "Namespace" | "CustomResourceDefinition") {
                    self.create_meanwhile();
                }
                self.delete(&object).await;
            }
            Action::Evict { evict } => {
                let pods: Vec<_> = (0..evict).filter_map(|_| self.pick("Pod")).collect();
                let evictions = pods.iter().map(async |pod| {
                    let body = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}});
                    self.api.attempt("POST", &format!("{}/eviction", pod.path()), &body).await;
                });
                futures::future::join_all(evictions).await;
            }
        }
        Some(())
    }

    /// Sends creates that race with the next request.
    fn create_meanwhile(&mut self) {
        for action in self.theme.actions.clone().iter().take(2) {
            if let Action::Manage { manage, names: Some(names), .. } = action {
                let (object, api) = (Object::new(self.fill(manage, *names), 0), self.api.clone());
                kijabi_common::tasks::spawn("user", async move {
                    api.attempt("POST", &object.collection(), &object.json).await;
                });
            }
        }
    }

    fn fill(&mut self, template: &Value, index: u32) -> Value {
        let drawn = self.random.random_range(0..3).to_string();
        let text =
            template.to_string().replace("$NS", &self.theme.name).replace("$I", &index.to_string());
        let text =
            text.replace("\"$WEBHOOK\"", &webhooks::client_config(&self.cluster).to_string());
        serde_json::from_str(&text.replace("\"$R\"", &drawn).replace("$R", &drawn)).expect("JSON")
    }

    fn stored(&self, object: &Object) -> Option<Arc<Object>> {
        let world = self.cluster.world.lock();
        world.objects.get(&object.kind, &object.namespace, &object.name).cloned()
    }

    /// A Node, or an object that is in the theme's namespace or has that in its name.
    fn pick(&mut self, kind: &str) -> Option<Arc<Object>> {
        let (world, own) = (self.cluster.world.lock(), &self.theme.name);
        let all = world
            .objects
            .of(kind)
            .filter(|it| kind == "Node" || it.namespace == *own || it.name.contains(own));
        // A late watch is most likely to lack the newest.
        if self.random.random::<bool>() {
            return all.max_by_key(|it| it.revision).cloned();
        }
        all.choose(&mut self.random).cloned()
    }

    /// Some references have the right uid with a wrong name.
    fn reference(&mut self, kind: &str) -> Option<Value> {
        let owner = self.pick(kind)?;
        let name = if self.random.random_ratio(1, 6) { "mistyped" } else { &owner.name };
        Some(
            json!({"apiVersion": owner["apiVersion"], "kind": kind, "name": name, "uid": owner.uid,
            "blockOwnerDeletion": self.random.random::<bool>()}),
        )
    }

    async fn create_fixtures(&mut self) {
        let namespace =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "$NS"}});
        for template in std::iter::once(namespace).chain(self.theme.fixtures.clone()) {
            let object = Object::new(self.fill(&template, 0), 0);
            if self.stored(&object).is_none() {
                self.create(&object).await;
            }
        }
        // An agent registers its Node only when it starts.
        for machine in self.cluster.machines(Role::Node) {
            let name = format!("{}-0", name_of(machine));
            if self.cluster.world.lock().objects.get("Node", "", &name).is_none()
                && self.random.random_ratio(1, 3)
            {
                self.cluster.kill(machine);
                self.cluster.launch(machine);
            }
        }
    }

    async fn create(&mut self, object: &Object) {
        // As an update, an apply could change immutable fields.
        let applies = self.random.random_ratio(1, 3) && self.stored(object).is_none();
        self.write(if applies { Verb::Apply } else { Verb::Create }, object, object.json.clone())
            .await;
    }

    /// `object` is a stored one or a manifest.
    async fn edit(&mut self, object: &Object, edits: &[Value]) -> Option<()> {
        let edit = edits.choose(&mut self.random)?;
        let (patch, stored) = (self.fill(edit, 0), self.stored(object)?);
        let sets_finalizers = patch["metadata"].get("finalizers").is_some();
        if sets_finalizers {
            self.cluster.world.lock().rules.owners.user_sets_finalizers(object);
        }
        // An apply cannot remove what others have set.
        let removes = sets_finalizers || merged(Value::Null, &patch) != patch;
        match self.random.random_range(0..3) {
            0 if object.uid.is_empty() && !removes => {
                self.write(Verb::Apply, object, merged(object.json.clone(), &patch)).await;
            }
            1 => {
                let mut whole = merged(stored.json.clone(), &patch);
                whole["metadata"]["resourceVersion"] = stored.revision.to_string().into();
                self.write(Verb::Replace, &stored, whole).await;
            }
            _ => self.write(Verb::Patch, object, patch).await,
        }
        Some(())
    }

    async fn write(&mut self, verb: Verb, object: &Object, mut sent: Value) {
        let mark = format!("{} {} <\"é\\\n\u{2028}𝄞>", self.theme.name, self.writes.len());
        sent["metadata"]["annotations"][MARK] = mark.into();
        let (began, seen) = (now(), self.cluster.world.lock().revision);
        let target =
            self.stored(object).unwrap_or_else(|| Arc::new(Object::new(object.json.clone(), 0)));
        let answer = self.api.write(verb, object, &sent).await;
        let is_disturbed = self.cluster.world.lock().rules.limits.was_slow_after(began)
            || began < *self.cluster.webhooks_fail_until.lock()
                && answer.as_ref().is_err_and(|it| it.1.contains("webhook"));
        self.writes.push(Write { verb, target, seen, sent, answer, answered: now(), is_disturbed });
    }

    async fn delete(&mut self, object: &Object) {
        let policy = match self.random.random_range(0..5) {
            0 if !object.namespace.is_empty() => "Foreground",
            1 if !object.namespace.is_empty() => "Orphan",
            _ => "Background",
        };
        let policy = self.theme.policy.as_deref().unwrap_or(policy);
        self.cluster.world.lock().rules.owners.user_deletes(object);
        self.api.attempt("DELETE", &object.path(), &json!({"propagationPolicy": policy})).await;
    }
}
