//! The messages and outcomes of the Baseline and Restricted levels.

use kijabi_kinds::catalogue;
use serde_json::json;

use super::policy::Version;
use super::*;
use crate::backend::objects::fixture::Fixture;
use crate::base::user::User;

fn said(level: Level, minor: u32, pod: &Value) -> String {
    let standard = LevelVersion { level, version: Version(minor) };
    forbidden_detail(&violations(standard, &pod["metadata"], &pod["spec"]))
}

/// A container `c` with this security context.
fn container(context: Value) -> Value {
    json!({"spec": {"containers": [{"name": "c", "securityContext": context}]}})
}

#[test]
fn what_the_baseline_forbids() {
    let of_pod = |spec: Value| json!({"spec": spec});
    for (pod, text) in [
        (container(json!({})), ""),
        (
            container(json!({"privileged": true})),
            r#"privileged (container "c" must not set securityContext.privileged=true)"#,
        ),
        (
            container(json!({"capabilities": {"add": ["CHOWN", "SYS_ADMIN", "NET_RAW"]}})),
            r#"non-default capabilities (container "c" must not include "NET_RAW", "SYS_ADMIN" in securityContext.capabilities.add)"#,
        ),
        (
            of_pod(json!({"hostNetwork": true, "hostPID": true})),
            "host namespaces (hostNetwork=true, hostPID=true)",
        ),
        (
            of_pod(
                json!({"volumes": [{"name": "a", "hostPath": {}}, {"name": "b", "hostPath": {}}]}),
            ),
            r#"hostPath volumes (volumes "a", "b")"#,
        ),
        (
            of_pod(
                json!({"containers": [{"name": "c", "ports": [{"hostPort": 80}, {"hostPort": 0}]}]}),
            ),
            r#"hostPort (container "c" uses hostPort 80)"#,
        ),
        (
            of_pod(
                json!({"containers": [{"name": "c", "livenessProbe": {"httpGet": {"host": "h"}}}]}),
            ),
            r#"probe or lifecycle host (container "c" uses probe or lifecycle host "h")"#,
        ),
        (
            container(json!({"procMount": "Unmasked"})),
            r#"procMount (container "c" must not set securityContext.procMount to "Unmasked")"#,
        ),
        (
            of_pod(json!({"securityContext": {"seLinuxOptions": {"type": "spc_t", "user": "u"}}})),
            r#"seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type "spc_t"; user may not be set)"#,
        ),
        (
            of_pod(json!({"securityContext": {"seccompProfile": {"type": "Unconfined"}},
                "containers": [{"name": "c", "securityContext": {"seccompProfile": {"type": "Unconfined"}}}]})),
            r#"seccompProfile (pod and container "c" must not set securityContext.seccompProfile.type to "Unconfined")"#,
        ),
        (
            of_pod(
                json!({"securityContext": {"sysctls": [{"name": "kernel.msgmax"}, {"name": "net.ipv4.tcp_rmem"}]}}),
            ),
            "forbidden sysctls (kernel.msgmax)",
        ),
        (
            json!({"metadata": {"annotations": {"container.apparmor.security.beta.kubernetes.io/c": "unconfined"}},
                "spec": {}}),
            r#"forbidden AppArmor profile (annotation must not set AppArmor profile type to "container.apparmor.security.beta.kubernetes.io/c="unconfined"")"#,
        ),
        (
            of_pod(json!({"securityContext": {"windowsOptions": {"hostProcess": true}}})),
            "hostProcess (pod must not set securityContext.windowsOptions.hostProcess=true)",
        ),
    ] {
        assert_eq!(said(Level::Baseline, 36, &pod), text, "{pod}");
    }
}

#[test]
fn what_the_restricted_level_asks_for() {
    assert_eq!(
        said(
            Level::Restricted,
            u32::MAX,
            &json!({"spec": {"containers": [{"name": "c"}],
            "volumes": [{"name": "v", "nfs": {}}]}})
        ),
        r#"allowPrivilegeEscalation != false (container "c" must set securityContext.allowPrivilegeEscalation=false), unrestricted capabilities (container "c" must set securityContext.capabilities.drop=["ALL"]), restricted volume types (volume "v" uses restricted volume type "nfs"), runAsNonRoot != true (pod or container "c" must set securityContext.runAsNonRoot=true), seccompProfile (pod or container "c" must set securityContext.seccompProfile.type to "RuntimeDefault" or "Localhost")"#
    );
    let good = json!({"allowPrivilegeEscalation": false, "runAsNonRoot": true,
        "capabilities": {"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]},
        "seccompProfile": {"type": "RuntimeDefault"}});
    assert_eq!(said(Level::Restricted, 36, &container(good.clone())), "");
    let mut root = good;
    root["runAsUser"] = 0.into();
    let text = r#"runAsUser=0 (container "c" must not set runAsUser=0)"#;
    assert_eq!(said(Level::Restricted, 36, &container(root.clone())), text);
    assert_eq!(said(Level::Restricted, 22, &container(root.clone())), "", "not yet a rule then");
    let mut own_users = container(root);
    own_users["spec"]["hostUsers"] = false.into();
    assert_eq!(said(Level::Restricted, 36, &own_users), "");
    assert_eq!(said(Level::Restricted, 34, &own_users), text);
}

struct Namespace {
    plugin: PodSecurity,
    labels: Value,
}

impl Namespace {
    fn new(labels: &[(&str, &str)], pods: Vec<Value>) -> Self {
        let label = |(name, value): &(&str, &str)| {
            (format!("pod-security.kubernetes.io/{name}"), json!(value))
        };
        let labels: serde_json::Map<String, Value> = labels.iter().map(label).collect();
        let labels = Value::from(labels);
        let namespace = json!({"kind": "namespaces", "metadata": {"name": "g", "labels": labels}});
        let objects = pods.into_iter().chain([namespace]).collect();
        let plugin = PodSecurity::new(Arc::default(), Arc::new(Fixture::new(objects)));
        Self { plugin, labels }
    }

    /// The refusal, if it is one, and the warnings.
    async fn ask(
        &self,
        (group, plural): (&str, &str),
        old: Option<&Value>,
        object: Value,
    ) -> (Option<String>, Vec<String>) {
        let user = User::default();
        let operation = if old.is_some() { Operation::Update } else { Operation::Create };
        let kind = catalogue::lookup(group, "v1", plural).unwrap();
        let (namespace, name) = if plural == "namespaces" { ("", "g") } else { ("g", "x") };
        let attributes =
            Attributes { namespace, name, old, ..Attributes::new(&user, operation, kind) };
        let outcome = self.plugin.validate(&attributes, Some(&object)).await;
        (outcome.err().map(|error| error.to_string()), attributes.notes.take())
    }
}

#[tokio::test]
async fn violating_pods_are_rejected_and_workloads_get_warnings() {
    let namespace = Namespace::new(&[("enforce", "baseline"), ("warn", "restricted")], Vec::new());
    let pod = json!({"spec": {"containers": [{"name": "c", "image": "i"}], "hostIPC": true}});
    let text = "violate PodSecurity \"baseline:latest\": host namespaces (hostIPC=true)";
    let refused = format!("pods \"x\" is forbidden: {}", text.replace("violate", "violates"));
    assert_eq!(namespace.ask(("", "pods"), None, pod.clone()).await, (Some(refused), Vec::new()));
    let set = json!({"spec": {"template": pod}});
    let (refused, warnings) = namespace.ask(("apps", "deployments"), None, set).await;
    let start =
        "would violate PodSecurity \"restricted:latest\": host namespaces (hostIPC=true), allow";
    assert!(refused.is_none() && warnings[0].starts_with(start), "{refused:?} {warnings:?}");
    assert_eq!(namespace.ask(("", "pods"), Some(&pod), pod.clone()).await, (None, Vec::new()));
}

#[tokio::test]
async fn a_stricter_enforce_level_warns_about_existing_pods() {
    let pod = |name: &str, spec: Value| json!({"kind": "pods", "metadata": {"namespace": "g", "name": name}, "spec": spec});
    let pods = vec![
        pod("b", json!({"hostNetwork": true})),
        pod("a", json!({"hostNetwork": true})),
        pod("c", json!({"hostNetwork": true})),
        pod("d", json!({})),
    ];
    let namespace = Namespace::new(&[("enforce", "baseline")], pods);
    let strict = json!({"metadata": {"name": "g", "labels": namespace.labels}});
    let open = json!({"metadata": {"name": "g"}});
    assert_eq!(
        namespace.ask(("", "namespaces"), Some(&open), strict.clone()).await,
        (
            None,
            vec![
                "existing pods in namespace \"g\" violate the new PodSecurity enforce level \
                 \"baseline:latest\""
                    .to_owned(),
                "a (and 2 other pods): host namespaces".to_owned(),
            ]
        )
    );
    assert_eq!(namespace.ask(("", "namespaces"), Some(&strict), open).await, (None, Vec::new()));
    let wrong = json!({"metadata": {"labels": {"pod-security.kubernetes.io/warn": "x"}}});
    let (refused, _) = namespace.ask(("", "namespaces"), None, wrong).await;
    let start = "Namespace \"g\" is invalid: metadata.labels[pod-security.kubernetes.io/warn]: ";
    assert!(refused.unwrap().starts_with(start));
}
