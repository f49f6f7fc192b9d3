//! Builds a HelmChart's Job and its supporting objects.
//!
//! Arguments, variables and mounts follow the interface of k3s' klipper-helm image.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kijabi_model::well_known::CONTROL_PLANE;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use crate::api::{items, text};
use crate::definitions::TRUST_RELEASE;

const IMAGE: &str = "rancher/klipper-helm:v0.13.3-build20260727";
const RBAC: &str = "rbac.authorization.k8s.io";
/// Labels the objects created for a HelmChart.
pub(super) const CHART_LABEL: &str = "helmcharts.helm.cattle.io/chart";
/// On an administrator's chart that an earlier release has installed with the role `edit`.
const EDIT_SUFFICED: &str = "kijabi.io/edit-sufficed";
/// On a Job: a digest of all that it depends on.
pub(super) const HASH: &str = "kijabi.io/inputs";
/// The fields that name Secrets for repositories.
pub(super) const LOGINS: [&str; 2] = ["authSecret", "dockerRegistrySecret"];
/// The length left for a Job's name after `helm-install-`.
const ID_MAX: usize = 50;
const VARIABLES: &str = "/spec/template/spec/containers/0/env";
const SERVER_SIDE: &str = "SERVER_SIDE";
/// Marks chart URLs that the k3s server itself served.
pub(crate) const OWN_SERVER: &str = "%{KUBERNETES_API}%/static/";

#[derive(Clone, Copy)]
pub(super) struct Chart<'a> {
    pub(super) object: &'a Value,
    /// The spec of its HelmChartConfig, or null.
    pub(super) config: &'a Value,
    /// Whether it is an administrator's in another namespace, whose Job runs in kube-system.
    pub(super) is_elevated: bool,
}

/// The host settings that a Job inherits.
pub(super) struct HostSettings {
    pub(super) api_port: u16,
    pub(super) proxy_variables: Vec<(&'static str, String)>,
}

impl Chart<'_> {
    pub(super) fn name(&self) -> &str {
        text(&self.object["metadata"]["name"])
    }

    pub(super) fn namespace(&self) -> &str {
        text(&self.object["metadata"]["namespace"])
    }

    pub(super) fn is_deleted(&self) -> bool {
        !self.object["metadata"]["deletionTimestamp"].is_null()
    }

    /// Outside kube-system, anyone who can run pods could escalate through the Job's service account.
    pub(super) fn is_privileged(&self) -> bool {
        self.job_namespace() == "kube-system"
    }

    pub(super) fn job_namespace(&self) -> &str {
        if self.is_elevated { "kube-system" } else { self.namespace() }
    }

    /// The name suffix of the objects created for this chart.
    fn id(&self) -> String {
        if !self.is_elevated {
            return self.name().to_owned();
        }
        let full = format!("{}.{}", self.namespace(), self.name());
        // Only a shortened one has the full length, so no other chart can be named like it.
        if full.len() < ID_MAX {
            full
        } else {
            format!("{full:.30}{}", base16ct::lower::encode_string(&Sha256::digest(&full)[..10]))
        }
    }

    /// Whether others in its namespace could change what helm installs.
    pub(super) fn reads_its_namespace(&self) -> bool {
        [self.spec(), self.config].iter().any(|it| !items(&it["valuesSecrets"]).is_empty())
            || self.spec()["repoCAConfigMap"].is_object()
    }

    pub(super) fn trusts_release(&self) -> bool {
        self.object["metadata"]["annotations"][TRUST_RELEASE] == "true"
    }

    /// Whether it keeps the role `edit`, under which tenants could write its records.
    pub(super) fn stays_limited(&self) -> bool {
        self.object["metadata"]["annotations"][EDIT_SUFFICED].is_string() && !self.trusts_release()
    }

    /// The copy, without data, that an elevated Job gets of one of the [`LOGINS`].
    pub(super) fn login_copy(&self, field: &str) -> Value {
        self.skeleton("v1", "Secret", &format!("chart-{}", field.to_lowercase()))
    }

    fn login(&self, field: &str) -> Option<Value> {
        let name = self.spec()[field]["name"].as_str()?;
        Some(if self.is_elevated {
            self.login_copy(field)["metadata"]["name"].take()
        } else {
            name.into()
        })
    }

    fn spec(&self) -> &Value {
        &self.object["spec"]
    }

    /// Why it cannot be installed, if it cannot.
    pub(super) fn validation_error(&self) -> Option<&'static str> {
        let (chart, has_content) =
            (text(&self.spec()["chart"]), !text(&self.spec()["chartContent"]).is_empty());
        let timeout = text(&self.spec()["timeout"]);
        if !matches!(text(&self.spec()["helmVersion"]), "" | "v3") {
            Some("helmVersion can only be v3")
        } else if chart.is_empty() && !has_content {
            Some("it has neither chart nor chartContent")
        } else if chart.contains(OWN_SERVER) && !has_content {
            Some("the API server has no /static: put the archive into chartContent, as base64")
        } else if self.is_elevated && self.reads_its_namespace() {
            Some(
                "its Job has cluster-admin, so it takes no valuesSecrets or repoCAConfigMap from a namespace other than kube-system. \
                 If the role edit is enough, add the annotation kijabi.io/cluster-admin: \"false\"",
            )
        } else if !timeout.is_empty() && kijabi_duration::parse(timeout).is_err() {
            Some("timeout is not a duration, such as 5m")
        } else {
            None
        }
    }

    /// Whether an object was made for this chart, here or by k3s.
    pub(super) fn owns(&self, object: &Value) -> bool {
        let metadata = &object["metadata"];
        let owner = |part: &str| {
            text(&metadata["annotations"][format!("objectset.rio.cattle.io/owner-{part}")])
        };
        metadata["labels"][CHART_LABEL] == self.id()
            || (owner("gvk").ends_with("Kind=HelmChart") && owner("name") == self.id())
    }

    /// A skeleton object for this chart. It has no owner reference, because the uninstall Job needs
    /// it during a foreground deletion.
    pub(super) fn skeleton(&self, api_version: &str, kind: &str, prefix: &str) -> Value {
        let name = format!("{prefix}-{}", self.id());
        let metadata = json!({"namespace": self.job_namespace(), "name": name, "labels": {CHART_LABEL: self.id()}});
        json!({"apiVersion": api_version, "kind": kind, "metadata": metadata})
    }

    pub(super) fn account(&self) -> Value {
        self.skeleton("v1", "ServiceAccount", "helm")
    }

    pub(super) fn binding(&self, is_cluster_wide: bool) -> Value {
        let (kind, role) = if is_cluster_wide {
            ("ClusterRoleBinding", "cluster-admin")
        } else {
            ("RoleBinding", "edit")
        };
        let mut binding =
            self.skeleton(&format!("{RBAC}/v1"), kind, &format!("helm-{}", self.job_namespace()));
        if is_cluster_wide {
            binding["metadata"]["namespace"] = "".into();
        }
        let account = format!("helm-{}", self.id());
        binding["roleRef"] = json!({"apiGroup": RBAC, "kind": "ClusterRole", "name": role});
        binding["subjects"] =
            json!([{"kind": "ServiceAccount", "namespace": self.job_namespace(), "name": account}]);
        binding
    }

    /// The Secret with the values, and the ConfigMap with `chartContent`.
    pub(super) fn inputs(&self) -> [Value; 2] {
        let mut values = self.skeleton("v1", "Secret", "chart-values");
        values["type"] = "helmcharts.helm.cattle.io/values".into();
        values["data"] =
            self.files().into_iter().map(|(name, it)| (name, STANDARD.encode(it))).collect();
        let mut content = self.skeleton("v1", "ConfigMap", "chart-content");
        if !text(&self.spec()["chartContent"]).is_empty() {
            content["data"] =
                json!({format!("{}.tgz.base64", self.name()): self.spec()["chartContent"]});
        }
        [values, content]
    }

    /// helm gets the files of values in the order of their names, and the last one wins.
    fn files(&self) -> Vec<(String, String)> {
        let mut all = Vec::new();
        for (layer, spec) in [self.spec(), self.config].into_iter().enumerate() {
            let tree =
                spec["values"].as_object().map_or("{}".to_owned(), |it| json!(it).to_string());
            all.push((
                format!("values-{layer}-0000.yaml"),
                text(&spec["valuesContent"]).to_owned(),
            ));
            all.push((format!("values-{layer}-0001.yaml"), tree));
        }
        all.push(("ca-file.pem".to_owned(), text(&self.spec()["repoCA"]).to_owned()));
        all.retain(|(_, content)| !content.is_empty());
        all
    }

    /// The Secrets of values whose changes cause an upgrade.
    pub(super) fn followed_secrets(&self) -> Vec<&str> {
        let all = [self.spec(), self.config].into_iter().flat_map(|it| items(&it["valuesSecrets"]));
        all.filter(|it| it["ignoreUpdates"] != true).filter_map(|it| it["name"].as_str()).collect()
    }

    /// A Job without its spec; `action` is `install` or `delete`.
    pub(super) fn job_named(&self, action: &str) -> Value {
        self.skeleton("batch/v1", "Job", &format!("helm-{action}"))
    }

    /// `secrets` is the data of [`Self::followed_secrets`].
    pub(super) fn job(&self, host: &HostSettings, secrets: &[Value]) -> Value {
        let (spec, or) =
            (
                self.spec(),
                |given: &Value, usual: Value| {
                    if given.is_null() || given == "" { usual } else { given.clone() }
                },
            );
        let (volumes, mounts): (Vec<_>, Vec<_>) = self
            .volumes()
            .into_iter()
            .enumerate()
            .map(|(index, (path, mut volume))| {
                volume["name"] = format!("v{index}").into();
                let mount = json!({"name": volume["name"], "mountPath": path});
                (volume, mount)
            })
            .unzip();
        let confined = json!({
            "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"]},
        });
        let non_root = json!({"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}});
        let mut pod = json!({
            "restartPolicy": "OnFailure", "serviceAccountName": self.account()["metadata"]["name"],
            "securityContext": or(&spec["podSecurityContext"], non_root), "volumes": volumes,
            "nodeSelector": {"kubernetes.io/os": "linux"},
            "containers": [{
                "name": "helm", "image": or(&text(&spec["jobImage"]).trim().into(), IMAGE.into()),
                "imagePullPolicy": "IfNotPresent", "volumeMounts": mounts,
                "args": self.arguments(), "env": self.variables(host),
                "securityContext": or(&spec["securityContext"], confined),
            }],
        });
        if self.is_privileged() {
            pod["priorityClassName"] = "system-cluster-critical".into();
        }
        if spec["bootstrap"] == true {
            // The label's value differs between k3s and kubeadm.
            let term = json!({"matchExpressions": [{"key": CONTROL_PLANE, "operator": "Exists"}]});
            pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
                json!({"nodeSelectorTerms": [term]});
            pod["hostNetwork"] = true.into();
            pod["tolerations"] = json!([
                {"operator": "Exists", "effect": "NoSchedule"},
                {"operator": "Exists", "key": "CriticalAddonsOnly"},
                {"operator": "Exists", "key": "node-role.kubernetes.io/etcd"},
            ]);
        }
        let mut job = self.job_named(if self.is_deleted() { "delete" } else { "install" });
        // Hash only user input, so that a Kijabi upgrade or a leader change does not upgrade the
        // release.
        let inputs = json!([self.object["metadata"]["uid"], spec, self.config, secrets]);
        job["metadata"]["annotations"][HASH] =
            base16ct::lower::encode_string(&Sha256::digest(inputs.to_string())).into();
        job["spec"] = json!({
            "backoffLimit": or(&spec["backOffLimit"], 1_000.into()),
            "template": {"metadata": {"labels": job["metadata"]["labels"]}, "spec": pod},
        });
        job
    }

    /// The volumes by mount path.
    fn volumes(&self) -> Vec<(String, Value)> {
        let (spec, home) = (self.spec(), |name: &str| format!("/home/klipper-helm/{name}"));
        let scratch = [home(".helm"), home(".cache"), home(".config"), "/tmp".to_owned()];
        let mut all =
            Vec::from(scratch.map(|path| (path, json!({"emptyDir": {"medium": "Memory"}}))));
        // The Secrets may be gone before the chart.
        if self.is_deleted() {
            return all;
        }
        let [values, content] = self.inputs().map(|mut it| it["metadata"]["name"].take());
        let own: Vec<_> =
            self.files().iter().map(|(name, _)| json!({"key": name, "path": name})).collect();
        let mut sources = vec![json!({"secret": {"name": values, "items": own}})];
        for (layer, spec) in [spec, self.config].into_iter().enumerate() {
            let keys = items(&spec["valuesSecrets"])
                .iter()
                .flat_map(|it| items(&it["keys"]).iter().map(move |key| (it, key)));
            sources.extend(keys.zip(2..).map(|((secret, key), number)| {
                let files =
                    json!([{"key": key, "path": format!("values-{layer}-{number:04}.yaml")}]);
                let is_optional = secret["ignoreUpdates"] == true;
                json!({"secret": {"name": secret["name"], "optional": is_optional, "items": files}})
            }));
        }
        all.push(("/config".to_owned(), json!({"projected": {"sources": sources}})));
        if !text(&spec["chartContent"]).is_empty() {
            all.push(("/chart".to_owned(), json!({"configMap": {"name": content}})));
        }
        if let Some(name) = self.login(LOGINS[0]) {
            all.push(("/auth".to_owned(), json!({"secret": {"secretName": name}})));
        }
        if let Some(name) = self.login(LOGINS[1]) {
            let files = json!([{"key": ".dockerconfigjson", "path": "config.json"}]);
            all.push((home(".docker"), json!({"secret": {"secretName": name, "items": files}})));
        }
        if let Some(name) = spec["repoCAConfigMap"]["name"].as_str() {
            all.push(("/ca-files".to_owned(), json!({"configMap": {"name": name}})));
        }
        all
    }

    pub(super) fn target_namespace(&self) -> &str {
        self.spec()["targetNamespace"]
            .as_str()
            .filter(|it| !it.is_empty())
            .unwrap_or(self.namespace())
    }

    /// Where helm keeps its records of the release.
    pub(super) fn driver(&self) -> &str {
        self.spec()["driver"].as_str().unwrap_or("secret")
    }

    fn arguments(&self) -> Vec<String> {
        if self.is_deleted() {
            return vec!["delete".to_owned()];
        }
        let (spec, mut all) =
            (self.spec(), vec!["install", "--namespace", self.target_namespace()]);
        all.extend((spec["createNamespace"] == true).then_some("--create-namespace"));
        all.extend((spec["takeOwnership"] == true).then_some("--take-ownership"));
        if !text(&spec["version"]).is_empty() {
            all.extend(["--version", text(&spec["version"])]);
        }
        let set = spec["set"]
            .as_object()
            .into_iter()
            .flat_map(Map::iter)
            .flat_map(|(key, value)| setting(key, value));
        // The kubelet would expand `$(NAME)` and `$$`.
        all.into_iter().map(str::to_owned).chain(set).map(|it| it.replace('$', "$$")).collect()
    }

    fn variables(&self, host: &HostSettings) -> Vec<Value> {
        let (spec, port) = (self.spec(), host.api_port.to_string());
        let switch = |field: &str| if spec[field] == true { "true" } else { "false" };
        // The repository is added under the release's name.
        let chart = match text(&spec["repo"]) {
            "" => text(&spec["chart"]).to_owned(),
            _ => format!("{}/{}", self.name(), text(&spec["chart"])),
        };
        let overridden = |field: &str| self.config.get(field).unwrap_or(&spec[field]);
        let server_side = overridden("serverSide").as_str().unwrap_or("auto");
        // helm refuses to force conflicts without server-side apply.
        let forces = overridden("forceConflicts") == true && server_side != "false";
        let mut all = vec![
            ("NAME", self.name()),
            ("CHART", &chart),
            ("REPO", text(&spec["repo"])),
            ("VERSION", text(&spec["version"])),
            ("HELM_VERSION", text(&spec["helmVersion"])),
            ("TIMEOUT", text(&spec["timeout"])),
            ("CHART_NAMESPACE", self.namespace()),
            ("TARGET_NAMESPACE", self.target_namespace()),
            ("HELM_DRIVER", self.driver()),
            (SERVER_SIDE, server_side),
            ("FORCE_CONFLICTS", if forces { "true" } else { "false" }),
            ("AUTH_PASS_CREDENTIALS", switch("authPassCredentials")),
            ("INSECURE_SKIP_TLS_VERIFY", switch("insecureSkipTLSVerify")),
            ("PLAIN_HTTP", switch("plainHTTP")),
        ];
        if spec["bootstrap"] == true {
            all.extend([
                ("KUBERNETES_SERVICE_HOST", "127.0.0.1"),
                ("KUBERNETES_SERVICE_PORT", &port),
                ("BOOTSTRAP", "true"),
            ]);
        }
        // A proxy's URL may have a password.
        if self.is_privileged() {
            all.extend(host.proxy_variables.iter().map(|(name, value)| (*name, value.as_str())));
        }
        all.into_iter().map(|(name, value)| json!({"name": name, "value": value})).collect()
    }
}

/// Of a Docker configuration only the passwords are copied: other fields name programs for helm to run.
pub(super) fn login_data(mut data: Value) -> Value {
    if let Some(file) = data.get_mut(".dockerconfigjson") {
        let bytes = STANDARD.decode(text(file)).unwrap_or_default();
        let config: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        *file = STANDARD.encode(json!({"auths": config["auths"]}).to_string()).into();
    }
    data
}

/// The policy depends on the state of the release, so it is added when the Job is created.
pub(super) fn with_failure_policy(mut job: Value, policy: &str) -> Value {
    if let Some(Value::Array(all)) = job.pointer_mut(VARIABLES) {
        all.push(json!({"name": "FAILURE_POLICY", "value": policy}));
    }
    job
}

/// Whether an older Kijabi made this Job, and it would reinstall a release that fails.
pub(super) fn is_outdated(job: &Value) -> bool {
    let is_safe = |it: &Value| {
        it["name"] == SERVER_SIDE
            || (it["name"] == "FAILURE_POLICY" && matches!(text(&it["value"]), "abort" | "retry"))
    };
    !job.pointer(VARIABLES).into_iter().flat_map(items).any(is_safe)
}

/// One entry of `set` as Helm arguments. Strings stay strings, except for booleans and null.
fn setting(key: &str, value: &Value) -> [String; 2] {
    let Some(given) = value.as_str() else { return ["--set".to_owned(), format!("{key}={value}")] };
    let is_typed = ["true", "false", "null"].iter().any(|it| given.eq_ignore_ascii_case(it));
    let (mut pair, mut is_escaped) = (format!("{key}="), false);
    for letter in given.chars() {
        if letter == ',' && !is_escaped {
            pair.push('\\');
        }
        pair.push(letter);
        is_escaped = letter == '\\' && !is_escaped;
    }
    [if is_typed { "--set" } else { "--set-string" }.to_owned(), pair]
}
