//! Detects ConfigMaps, Secrets and service accounts that were changed or deleted after a container
//! started.

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::{Facts, RECENT_SECONDS, Reason, Report, Severity, pod};
use crate::objects::{self, meta};
use crate::resources::Target;
use crate::session::{core_path, prefix_at};
use crate::{limits, suggested, times};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Consumption {
    Environment,
    SubPath,
    Volume,
}

/// How a container reads a ConfigMap or a Secret.
struct Use<'a> {
    kind: &'static str,
    name: &'a str,
    /// None for all keys.
    key: Option<&'a str>,
    way: Consumption,
    is_optional: bool,
}

fn uses<'a>(pod: &'a Value, container: &'a Value) -> Vec<Use<'a>> {
    let mut all = Vec::new();
    let mut add = |holder: &'a Value, [secret, map]: [&str; 2], way, path: Option<&'a str>| {
        for (kind, source) in [("Secret", &holder[secret]), ("ConfigMap", &holder[map])] {
            let Some(name) = source["name"].as_str().or(source["secretName"].as_str()) else {
                continue;
            };
            let item = source.list("items").iter().find(|it| it["path"].as_str() == path);
            let key =
                item.unwrap_or(source)["key"].as_str().or(path.filter(|_| !source.has("items")));
            all.push(Use { kind, name, key, way, is_optional: source.flag("optional") });
        }
    };
    for source in container.list("envFrom") {
        add(source, ["secretRef", "configMapRef"], Consumption::Environment, None);
    }
    for variable in container.list("env") {
        add(
            &variable["valueFrom"],
            ["secretKeyRef", "configMapKeyRef"],
            Consumption::Environment,
            None,
        );
    }
    for mount in container.list("volumeMounts") {
        let Some(volume) =
            pod["spec"].list("volumes").iter().find(|it| it["name"] == mount["name"])
        else {
            continue;
        };
        let path = mount["subPath"].as_str().filter(|it| !it.is_empty());
        let way = if path.is_some() || mount.has("subPathExpr") {
            Consumption::SubPath
        } else {
            Consumption::Volume
        };
        add(volume, ["secret", "configMap"], way, path);
        for source in volume["projected"].list("sources") {
            add(source, ["secret", "configMap"], way, None);
        }
    }
    all.retain(|it| it.name != "kube-root-ca.crt");
    all
}

/// Whether a container reads a `changed` key only when it starts: as a variable, or by `subPath`.
pub(crate) fn reads_once(
    pod: &Value,
    container: &Value,
    source: &Target,
    changed: impl Fn(&str) -> bool,
) -> bool {
    let mut all = uses(pod, container).into_iter().filter(|it| it.kind == source.resource.kind);
    all.any(|it| {
        it.name == source.name && it.way != Consumption::Volume && it.key.is_none_or(&changed)
    })
}

/// The pods that have an older state of this ConfigMap or Secret.
pub(super) fn readers(facts: &Facts, target: &Target, report: &mut Report) {
    let pods = report.read("pods", facts.select(&core_path(&target.namespace, "pods", ""), &[]));
    let reads = |it: &&Value| {
        !objects::is_terminating(it) && pod::needs(it).iter().any(|it| it.1 == target.name)
    };
    for pod in pods.into_iter().flatten().filter(reads).take(limits::DETAILS) {
        check(facts, pod, Some(target), report);
    }
}

pub(super) fn check(facts: &Facts, pod: &Value, only: Option<&Target>, report: &mut Report) {
    for status in objects::container_statuses(&pod["status"]) {
        let Some(container) = objects::containers(pod).find(|it| it["name"] == status["name"])
        else {
            continue;
        };
        let state = status["state"]
            .get("running")
            .or(status["state"].get("terminated").filter(|it| it["exitCode"] == 0));
        let Some(started) = state.and_then(|it| objects::time(&it["startedAt"])) else { continue };
        let reader = Reader {
            facts,
            pod,
            name: container.text("name"),
            started,
            has_ended: !status["state"].has("running"),
        };
        let all = uses(pod, container).into_iter().filter(|it| {
            only.is_none_or(|only| only.name == it.name && only.resource.kind == it.kind)
        });
        all.take(limits::DEPENDENCIES).for_each(|used| reader.check(&used, report));
    }
    let account = pod["spec"].text("serviceAccountName");
    if only.is_some() || ["", "default"].contains(&account) {
        return;
    }
    let created = |it: &Value| objects::time(&it["metadata"]["creationTimestamp"]);
    match facts.metadata(&core_path(meta(pod, "namespace"), "serviceaccounts", account)) {
        Ok(None) => report.add(
            Severity::Fault,
            Reason::new(format!(
                "ServiceAccount {account} does not exist, so its pods' tokens are refused"
            )),
        ),
        // Tokens are renewed within an hour.
        Ok(Some(it))
            if created(it) > created(pod) && facts.age(created(it)) < 4 * RECENT_SECONDS =>
        {
            report.add(
                Severity::Hint,
                Reason::with(
                    format!(
                        "ServiceAccount {account} was created again, so older tokens are refused"
                    ),
                    restart(pod),
                ),
            );
        }
        _ => {}
    }
}

fn restart(pod: &Value) -> Option<String> {
    let (kind, name) = pod::workload_of(pod)
        .filter(|it| ["Deployment", "StatefulSet", "DaemonSet"].contains(&it.0))?;
    let workload = crate::terminal::quoted(&format!("{}/{name}", kind.to_lowercase()));
    let arguments = format!("rollout restart {workload} -n {}", meta(pod, "namespace"));
    Some(format!("to start new pods: {}", suggested::kubectl(arguments)))
}

/// When the data may last have changed, and by which field manager.
fn last_write<'a>(object: &'a Value, key: Option<&str>) -> Option<(Timestamp, &'a str)> {
    let owns = |entry: &&Value| {
        let mut maps = ["f:data", "f:binaryData", "f:stringData"]
            .into_iter()
            .filter_map(|it| entry["fieldsV1"].get(it));
        maps.any(|map| key.is_none_or(|key| map.has(&format!("f:{key}"))))
    };
    let writes = object["metadata"]
        .list("managedFields")
        .iter()
        .filter(owns)
        .map(|it| (&it["time"], it.text("manager")));
    writes
        .chain([(&object["metadata"]["creationTimestamp"], "")])
        .filter_map(|(time, manager)| Some((objects::time(time)?, manager)))
        .max()
}

fn content<'a>(map: &'a Value, key: Option<&str>) -> [&'a Value; 2] {
    ["data", "binaryData"].map(|it| key.map_or(&map[it], |key| &map[it][key]))
}

struct Reader<'a> {
    facts: &'a Facts,
    pod: &'a Value,
    name: &'a str,
    started: Timestamp,
    has_ended: bool,
}

impl Reader<'_> {
    fn check(&self, used: &Use<'_>, report: &mut Report) {
        let (Self { facts, name: container, .. }, Use { kind, name, key, .. }) = (self, used);
        let (is_map, namespace) = (*kind == "ConfigMap", meta(self.pod, "namespace"));
        let path = core_path(namespace, if is_map { "configmaps" } else { "secrets" }, name);
        let Some(found) = report
            .read(if is_map { "ConfigMaps" } else { "the age of Secrets" }, facts.metadata(&path))
        else {
            return;
        };
        let Some(object) = found else {
            let cause = format!("{kind} {name} does not exist");
            return if used.is_optional {
                report.add(Severity::Note, Reason::new(format!("the optional {cause}")));
            } else {
                report.add(
                    Severity::Fault,
                    Reason::new(format!("{cause}, so no new pod can start")).root_as(
                        namespace,
                        cause.clone(),
                        cause,
                    ),
                );
            };
        };
        if let Some(key) = key.filter(|_| is_map)
            && facts.get(&path).is_ok_and(|it| content(it, Some(key)) == [&Value::Null; 2])
        {
            let text =
                format!("ConfigMap {name} has no key {key}, which container {container} asks for");
            return report
                .add(Severity::Hint.when(!used.is_optional, Severity::Note), Reason::new(text));
        }
        let Some((time, manager)) = last_write(object, *key).filter(|it| it.0 > self.started)
        else {
            return;
        };
        // Start times have whole seconds only.
        let then = prefix_at(times::shifted(self.started, 999)) + &path;
        let sides = if is_map { facts.get(&then).ok().zip(facts.get(&path).ok()) } else { None };
        if sides.is_some_and(|(then, now)| content(then, *key) == content(now, *key)) {
            return;
        }
        let certain = Severity::Fault.when(sides.is_some(), Severity::Hint);
        let (severity, why) = match used.way {
            _ if self.has_ended => (Severity::Hint, "it runs only when the pod starts"),
            Consumption::Environment => {
                (certain, "environment variables are read only at the start")
            }
            Consumption::SubPath => (certain, "a subPath mount is never updated"),
            Consumption::Volume => (
                self.file_severity(time, is_map, manager),
                "the files are updated, but the program may not reload them",
            ),
        };
        let text = format!("{kind} {name} is newer than container {container}: {why}");
        let times = format!(
            "it was written at {time}; the container started at {} in pod/{}",
            self.started,
            meta(self.pod, "name")
        );
        report.add(
            severity,
            Reason::with(
                text,
                [times].into_iter().chain(restart(self.pod).filter(|_| severity != Severity::Note)),
            ),
        );
    }

    /// Many programs reload their files, above all certificates that a controller renews.
    fn file_severity(&self, written: Timestamp, is_map: bool, manager: &str) -> Severity {
        let is_edit = is_map || manager.starts_with("kubectl") || manager == "helm";
        let log = self.facts.log(self.pod, self.name, false).unwrap_or_default();
        let has_reloaded =
            log.iter().any(|it| it.0 >= written && it.1.to_lowercase().contains("load"));
        Severity::Hint.when(
            is_edit && !has_reloaded && self.facts.age(Some(written)) < 4 * RECENT_SECONDS,
            Severity::Note,
        )
    }
}
