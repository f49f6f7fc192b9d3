//! Serves the model as the API, the history and the trash. The model moves on between requests.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use kube::client::Body;
use parking_lot::Mutex;
use rand::RngExt as _;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::model::{Author, CLAIM, DEFINITION, Entry, Model, Step, contains};
use crate::objects::{is_terminating, meta};
use crate::session::Session;

/// Kind, group, and whether it is namespaced.
pub(super) const KINDS: [(&str, &str, bool); 10] = [
    ("Store", "example.com", true),
    ("Deployment", "apps", true),
    ("ConfigMap", "", true),
    ("Secret", "", true),
    ("Service", "", true),
    (CLAIM, "", true),
    ("Pod", "", true),
    ("PersistentVolume", "", false),
    ("Namespace", "", false),
    (DEFINITION, "apiextensions.k8s.io", false),
];
/// The longest that the model stands still.
const TICK: Duration = Duration::from_millis(400);

type Query = HashMap<String, String>;
type Reply = Result<Value, u16>;

pub(super) struct Server {
    pub(super) model: Model,
    /// The probability that the model moves on before a request.
    pub(super) pace: f64,
    /// The reply to the last of these is lost, and so is every later request.
    pub(super) writes_left: usize,
    pub(super) last_request: Instant,
}

fn plural(kind: &str) -> String {
    kind.to_lowercase() + "s"
}

pub(super) fn session(server: Arc<Mutex<Server>>) -> Session {
    let service = tower::service_fn(move |request: http::Request<Body>| {
        let server = server.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = serde_json::from_slice(&body.collect_bytes().await?).unwrap_or_default();
            let reply = server.lock().serve(&head, body).ok_or("cut off")?;
            let response = http::Response::builder().status(*reply.as_ref().err().unwrap_or(&200));
            let body = reply.unwrap_or_else(
                |code| json!({"message": (code == 403).then_some("is terminating")}),
            );
            Ok::<_, tower::BoxError>(response.body(Body::from(body.to_string().into_bytes()))?)
        }
    });
    let client = kube::Client::new(service, "shop");
    Session {
        client,
        server: "model".into(),
        context: "test".into(),
        namespace: "shop".into(),
        at: None,
    }
}

impl Server {
    fn serve(&mut self, head: &http::request::Parts, body: Value) -> Option<Reply> {
        self.writes_left.checked_sub(1)?;
        let idle = std::mem::replace(&mut self.last_request, Instant::now()).elapsed();
        let model = &mut self.model;
        model.now += idle;
        for _ in
            0..idle.as_millis() / TICK.as_millis() + u128::from(model.chance.random_bool(self.pace))
        {
            model.go_on();
            model.react();
        }
        let query: Query = form_urlencoded::parse(head.uri.query().unwrap_or("").as_bytes())
            .into_owned()
            .collect();
        let path: Vec<_> = head.uri.path().split('/').skip(1).collect();
        let reply = match path[..] {
            [root @ ("api" | "apis")] => Ok(model.discovery(root == "api")),
            ["history"] => Ok(json!({"begins": Timestamp::UNIX_EPOCH, "now": model.now})),
            ["history", "changes"] => Ok(model.changes(&query)),
            ["history", "trash"] => Ok(model.trash(&query)),
            ["history", "at", time, ..] => {
                let time: Timestamp = time.parse().unwrap();
                let past = model.log.iter().filter(|it| it.time <= time);
                let past: BTreeMap<_, _> =
                    past.map(|it| (meta(it.object(), "name"), &it.after)).collect();
                read(past.into_values(), &path[3..])
            }
            _ if head.method == "GET" => read(model.objects.values(), &path),
            _ => model.admit(head.method.as_str(), locate(&path).1, &query, body).map(|step| {
                if !query.contains_key("dryRun") {
                    model.apply(Author::Undo, step);
                    self.writes_left -= 1;
                }
                Value::Null
            }),
        };
        (self.writes_left > 0).then_some(reply)
    }
}

/// The plural and the name in a path.
fn locate<'a>(path: &[&'a str]) -> (&'a str, &'a str) {
    let rest = &path[if path[0] == "api" { 2 } else { 3 }..];
    let rest = if rest.len() > 2 { &rest[2..] } else { rest };
    (rest[0], rest.get(1).unwrap_or(&""))
}

fn read<'a>(all: impl Iterator<Item = &'a Value>, path: &[&str]) -> Reply {
    let (resource, name) = locate(path);
    let mut all = all.filter(|it| plural(it.text("kind")) == resource);
    if name.is_empty() {
        return Ok(json!({"items": all.collect::<Vec<_>>()}));
    }
    all.find(|it| meta(it, "name") == name).cloned().ok_or(404)
}

impl Model {
    fn discovery(&self, is_core: bool) -> Value {
        let is_defined = self.objects.values().any(|it| it["kind"] == DEFINITION);
        let kinds =
            KINDS.iter().filter(|it| it.1.is_empty() == is_core && (is_defined || it.0 != "Store"));
        let groups = kinds.map(|(kind, group, is_namespaced)| {
            let resource = json!({
                "resource": plural(kind), "responseKind": {"kind": kind},
                "scope": is_namespaced.then_some("Namespaced"), "verbs": ["list", "watch", "create"],
            });
            json!({"metadata": {"name": group}, "versions": [{"version": "v1", "resources": [resource]}]})
        });
        json!({"kind": "APIGroupDiscoveryList", "items": groups.collect::<Value>()})
    }

    fn admit(&self, method: &str, name: &str, query: &Query, mut body: Value) -> Result<Step, u16> {
        let mut managers = Vec::new();
        if method == "POST" {
            let containers =
                self.objects.values().filter(|it| contains(it, &body) && !is_terminating(it));
            if containers.count()
                < usize::from(body["metadata"].has("namespace"))
                    + usize::from(body["kind"] == "Store")
            {
                return Err(403);
            } else if self.objects.contains_key(meta(&body, "name")) {
                return Err(409);
            }
        } else {
            let old = self.objects.get(name).ok_or(404_u16)?;
            let expected = &body[if method == "PUT" { "metadata" } else { "preconditions" }];
            if ["uid", "resourceVersion"]
                .iter()
                .any(|it| expected.has(it) && expected[it] != old["metadata"][it])
            {
                return Err(409);
            } else if method == "DELETE" {
                return Ok(Step::Delete(name.into(), None));
            } else if body["spec"]["selector"] != old["spec"]["selector"] {
                return Err(422);
            }
            managers = old["metadata"].list("managedFields").to_vec();
        }
        if !body["metadata"].has("managedFields") {
            managers.push(json!({"manager": query["fieldManager"]}));
            body["metadata"]["managedFields"] = managers.into();
        }
        Ok(Step::Put(body))
    }

    fn changes(&self, query: &Query) -> Value {
        let [since, until] =
            ["since", "until"].map(|it| query.get(it).map(|it| it.parse::<Timestamp>().unwrap()));
        let omits = |what| query.get("omit").is_some_and(|it| it.contains(what));
        let item = |(revision, entry): (usize, &Arc<Entry>)| {
            let Entry { time, author, verb, before, after } = &**entry;
            let (kind, group, _) = KINDS.iter().find(|it| entry.object()["kind"] == it.0)?;
            let resource = format!("{}.{group}", plural(kind));
            let action = ["", "accident", "undo"][*author as usize];
            let [namespace, name] = ["namespace", "name"].map(|it| meta(entry.object(), it));
            let fields = [
                ("resource", resource.trim_end_matches('.')),
                ("namespace", namespace),
                ("name", name),
                ("action", action),
            ];
            if fields.iter().any(|(key, own)| query.get(*key).is_some_and(|it| it != own))
                || since > Some(*time)
                || until.is_some_and(|it| it < *time)
                || omits("programs") && *author != Author::Person
                || omits("automatic") && *author == Author::Cluster
                || omits("edits") && *verb != "delete" && !after.is_null()
            {
                return None;
            }
            let operation = match (before, after) {
                (Value::Null, _) => "created",
                (_, Value::Null) => "deleted",
                _ => "updated",
            };
            let has_objects = query.contains_key("objects") && *kind != "Secret";
            Some(json!({
                "resource": fields[0].1, "namespace": namespace, "name": name, "time": time,
                "resourceVersion": revision.to_string(), "operation": operation, "verb": verb,
                "action": action, "actor": action, "automatic": *author == Author::Cluster,
                "before": has_objects.then_some(before), "after": has_objects.then_some(after),
            }))
        };
        Value::from_iter([(
            "items",
            self.log.iter().enumerate().rev().filter_map(item).collect::<Value>(),
        )])
    }

    fn trash(&self, query: &Query) -> Value {
        if let Some(id) = query.get("id") {
            return self.log[id.parse::<usize>().unwrap()].after.clone();
        }
        let kept = self
            .log
            .iter()
            .filter(|it| it.before["kind"] == "Secret" && query["resource"] == "secrets");
        let items = kept.map(|it| {
            let id = meta(&it.before, "resourceVersion");
            let owners: Vec<_> =
                super::model::owners(&it.before).iter().map(|it| &it["uid"]).collect();
            json!({
                "id": id, "revision": id.parse::<i64>().unwrap(), "owners": owners,
                "resource": "secrets", "namespace": "shop", "name": meta(&it.before, "name"),
                "time": it.time, "expires": it.time, "overwritten": it.verb != "delete",
                "bytes": 0, "claim": "", "node": "",
            })
        });
        json!({"retentionSeconds": 86_400, "items": items.collect::<Value>()})
    }
}
