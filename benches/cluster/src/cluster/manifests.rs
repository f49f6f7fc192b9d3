//! The objects of the applications load, each with its path in the API.

use serde_json::{Value, json};

use super::RUN_LABEL;

pub(super) const REPLICAS: u32 = 5;

pub(super) struct Application<'a> {
    pub(super) run: &'a str,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) image: &'a str,
    pub(super) on_hollow_nodes: bool,
}

/// Completes `object`, which may have metadata, and returns it with its path.
pub(super) fn object(
    version: &str,
    kind: &str,
    namespace: Option<&str>,
    name: &str,
    mut object: Value,
) -> (String, Value) {
    object["apiVersion"] = version.into();
    object["kind"] = kind.into();
    object["metadata"]["name"] = name.into();
    let root = if version.contains('/') { "apis" } else { "api" };
    let scope = namespace.map(|it| format!("/namespaces/{it}")).unwrap_or_default();
    let plural = kind.to_lowercase() + if kind.ends_with('s') { "es" } else { "s" };
    (format!("/{root}/{version}{scope}/{plural}/{name}"), object)
}

pub(super) fn group(run: &str) -> String {
    format!("{run}.kijabi.test")
}

/// A CRD with defaults, a keyed list and CEL rules, including a transition rule.
pub(super) fn definition(run: &str) -> (String, Value) {
    let seconds = |default: u32| json!({"type": "integer", "minimum": 1, "default": default});
    let endpoint = json!({
        "type": "object",
        "required": ["port"],
        "properties": {
            "port": {"type": "string", "maxLength": 15},
            "path": {"type": "string", "maxLength": 255, "default": "/metrics"},
            "interval": seconds(30),
            "timeout": seconds(10),
        },
        "x-kubernetes-validations": [
            {"rule": "self.timeout <= self.interval"},
            {"rule": "self.path.matches('^/[a-z0-9/]*$')"},
        ],
    });
    let spec = json!({
        "type": "object",
        "required": ["service", "endpoints"],
        "properties": {
            "service": {"type": "string", "maxLength": 63,
                "x-kubernetes-validations": [{"rule": "self == oldSelf"}]},
            "endpoints": {"type": "array", "maxItems": 16, "items": endpoint,
                "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["port"]},
        },
        "x-kubernetes-validations": [{"rule": "self.endpoints.exists(it, it.port == 'metrics')"}],
    });
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    let body = json!({
        "metadata": {"labels": {RUN_LABEL: run}},
        "spec": {
            "group": group(run),
            "scope": "Namespaced",
            "names": {"kind": "Monitor", "plural": "monitors"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });
    let name = format!("monitors.{}", group(run));
    object("apiextensions.k8s.io/v1", "CustomResourceDefinition", None, &name, body)
}

/// A namespace with a quota that every pod is charged to, and default limits.
pub(super) fn namespace(run: &str, name: &str) -> [(String, Value); 3] {
    let labels = json!({RUN_LABEL: run, "pod-security.kubernetes.io/enforce": "baseline"});
    let hard = json!({"pods": "200", "requests.cpu": "100", "limits.memory": "200Gi",
        "services": "50", "secrets": "50", "configmaps": "50"});
    let limits = json!([{"type": "Container", "default": {"memory": "128Mi"},
        "defaultRequest": {"cpu": "5m", "memory": "8Mi"}}]);
    [
        object("v1", "Namespace", None, name, json!({"metadata": {"labels": labels}})),
        object("v1", "ResourceQuota", Some(name), "bench", json!({"spec": {"hard": hard}})),
        object("v1", "LimitRange", Some(name), "bench", json!({"spec": {"limits": limits}})),
    ]
}

impl Application<'_> {
    /// In the order in which Helm installs them.
    pub(super) fn objects(&self, version: u32) -> [(String, Value); 7] {
        let one = |api: &str, kind: &str, mut body: Value| {
            body["metadata"] = json!({"labels": self.labels(version)});
            object(api, kind, Some(&self.namespace), &self.name, body)
        };
        let selector = json!({"matchLabels": self.selector()});
        let settings: Vec<_> = (0..40).map(|it| format!("setting-{it}: value-{version}")).collect();
        let ports = json!([{"name": "http", "port": 80, "targetPort": "http"},
            {"name": "metrics", "port": 9090, "targetPort": "metrics"}]);
        let deployment = json!({"replicas": REPLICAS, "selector": selector, "template": {
            "metadata": {"labels": self.labels(version), "annotations": {
                "checksum/config": format!("{version:064x}"), "prometheus.io/scrape": "true"}},
            "spec": self.pod(),
        }});
        let monitor = json!({"service": self.name, "endpoints": [
            {"port": "metrics", "interval": 15 * version}, {"port": "http", "path": "/stats"}]});
        [
            one(
                "policy/v1",
                "PodDisruptionBudget",
                json!({"spec": {"maxUnavailable": 1, "selector": selector}}),
            ),
            one("v1", "ServiceAccount", json!({})),
            one("v1", "Secret", json!({"data": {"password": "bm90IGEgc2VjcmV0"}})),
            one("v1", "ConfigMap", json!({"data": {"settings.yaml": settings.join("\n")}})),
            one("v1", "Service", json!({"spec": {"selector": self.selector(), "ports": ports}})),
            one("apps/v1", "Deployment", json!({"spec": deployment})),
            one(&format!("{}/v1", group(self.run)), "Monitor", json!({"spec": monitor})),
        ]
    }

    fn selector(&self) -> Value {
        json!({"app.kubernetes.io/name": "application", "app.kubernetes.io/instance": self.name})
    }

    fn labels(&self, version: u32) -> Value {
        let mut labels = self.selector();
        labels["app.kubernetes.io/version"] = format!("{version}.0.0").into();
        labels["app.kubernetes.io/component"] = "server".into();
        labels["app.kubernetes.io/managed-by"] = "bench".into();
        labels[RUN_LABEL] = self.run.into();
        labels
    }

    fn pod(&self) -> Value {
        let selector = json!({"matchLabels": self.selector()});
        let security = json!({"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"]}});
        let probe = |path: &str| json!({"httpGet": {"path": path, "port": "http"}});
        let mounts = json!([{"name": "settings", "mountPath": "/etc/application"},
            {"name": "secret", "mountPath": "/run/application", "readOnly": true},
            {"name": "scratch", "mountPath": "/tmp"}]);
        let plain = (0..12).map(|it| json!({"name": format!("OPTION_{it}"), "value": "enabled"}));
        let env = plain.chain([
            json!({"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}),
            json!({"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": self.name, "key": "password"}}}),
        ]);
        json!({
            "serviceAccountName": self.name,
            "securityContext": {"runAsNonRoot": true, "runAsUser": 1001, "fsGroup": 1001,
                "seccompProfile": {"type": "RuntimeDefault"}},
            "containers": [
                {"name": "server", "image": self.image, "env": env.collect::<Vec<_>>(),
                    "ports": [{"name": "http", "containerPort": 8080}],
                    "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": "256Mi"}},
                    "readinessProbe": self.on_hollow_nodes.then(|| probe("/ready")),
                    "livenessProbe": self.on_hollow_nodes.then(|| probe("/alive")),
                    "securityContext": security, "volumeMounts": mounts},
                {"name": "exporter", "image": self.image, "securityContext": security,
                    "ports": [{"name": "metrics", "containerPort": 9090}]},
            ],
            "volumes": [{"name": "settings", "configMap": {"name": self.name}},
                {"name": "secret", "secret": {"secretName": self.name}},
                {"name": "scratch", "emptyDir": {}}],
            "affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 1, "podAffinityTerm":
                    {"labelSelector": selector, "topologyKey": "kubernetes.io/hostname"}}]}},
            "topologySpreadConstraints": [{"maxSkew": 1, "labelSelector": selector,
                "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway"}],
            "nodeSelector": self.on_hollow_nodes.then(|| json!({RUN_LABEL: self.run})),
            "tolerations": [{"key": RUN_LABEL, "value": self.run}],
        })
    }
}
