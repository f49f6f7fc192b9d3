//! Which admission plugins run, and their `AdmissionConfiguration` file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kijabi_model::quota::LimitedResource;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::manifests::{Directory, ManifestSink};
use super::{Plugin, Policies, optional, pod_security, privileged, resource_quota, webhook};
use crate::backend::outbound::Credentials;
use crate::base::configuration::{self, BadConfiguration, bad};

/// Plugins of Kubernetes that would change nothing here.
const IDLE: [&str; 5] = [
    "AlwaysAdmit",
    "JobValidation",
    "NamespaceExists",
    "PodGroupProtection",
    "PodGroupWorkloadExists",
];
/// Its optional plugins that do not exist here. They may be disabled, but not enabled.
const ABSENT: [&str; 9] = [
    "AlwaysDeny",
    "EventRateLimit",
    "ExtendedResourceToleration",
    "ImagePolicyWebhook",
    "LimitPodHardAntiAffinityTopology",
    "NamespaceAutoProvision",
    "OwnerReferencesPermissionEnforcement",
    "PodNodeSelector",
    "PodTolerationRestriction",
];
const GROUP: &str = "apiserver.config.k8s.io";

/// The admission flags of kube-apiserver.
#[derive(Clone, Debug, Default)]
pub struct AdmissionConfig {
    /// An `AdmissionConfiguration` for PodSecurity, ResourceQuota and the two webhook plugins.
    pub config_file: Option<PathBuf>,
    /// Plugins to run besides the default ones.
    pub enable: Vec<String>,
    /// Default plugins not to run.
    pub disable: Vec<String>,
    /// Whether only the plugins in `enable` run, as with `--admission-control`.
    pub is_exclusive: bool,
    /// Whether privileged containers are invalid, as with `--allow-privileged=false`.
    pub forbids_privileged: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    plugins: Vec<Section>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Section {
    name: String,
    path: Option<PathBuf>,
    configuration: Option<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct QuotaSection {
    #[serde(default)]
    limited_resources: Vec<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct WebhookSection {
    #[serde(default)]
    kube_config_file: String,
    #[serde(default)]
    static_manifests_dir: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct PolicySection {
    #[serde(default)]
    static_manifests_dir: String,
}

impl AdmissionConfig {
    /// Whether this is an optional plugin of Kubernetes that cannot be enabled here.
    pub fn is_absent(plugin: &str) -> bool {
        ABSENT.contains(&plugin)
    }

    /// Reads the file. As in Kubernetes, the sections of plugins that do not run are ignored.
    pub(crate) fn policies(&self) -> Result<Policies, BadConfiguration> {
        let mut policies = Policies::default();
        let Some(path) = &self.config_file else { return Ok(policies) };
        let file: File = configuration::read(path, GROUP, &["v1"], "AdmissionConfiguration")?;
        for section in file.plugins {
            match section.name.as_str() {
                "PodSecurity" => policies.security = section.pod_security(path)?,
                "ResourceQuota" => policies.quotas = section.quotas(path)?,
                "MutatingAdmissionWebhook" => {
                    policies.mutating_webhooks =
                        section.webhooks(path, &mut policies.directories)?;
                }
                "ValidatingAdmissionWebhook" => {
                    policies.validating_webhooks =
                        section.webhooks(path, &mut policies.directories)?;
                }
                "MutatingAdmissionPolicy" => policies
                    .directories
                    .extend(section.policies(path, policies.mutating_files.clone())?),
                "ValidatingAdmissionPolicy" => policies
                    .directories
                    .extend(section.policies(path, policies.validating_files.clone())?),
                plugin => {
                    tracing::warn!(plugin, "ignoring a section of the admission configuration");
                }
            }
        }
        Ok(policies)
    }

    /// Applies `enable` and `disable` to the default plugins. The error is an unknown name.
    pub(super) fn select(
        &self,
        mut defaults: Vec<Box<dyn Plugin>>,
    ) -> Result<Vec<Box<dyn Plugin>>, String> {
        // The checks after ResourceQuota belong to storage in Kubernetes, so they cannot be
        // disabled.
        let last = defaults.iter().position(|plugin| plugin.name() == "ResourceQuota");
        let mandatory = defaults.split_off(last.map_or(0, |last| last + 1));
        let mut plugins = optional::plugins();
        let is_known = |name: &str| {
            IDLE.contains(&name) || plugins.iter().chain(&defaults).any(|one| one.name() == name)
        };
        let disabled = self.disable.iter().filter(|name| !ABSENT.contains(&name.as_str()));
        if let Some(name) = self.enable.iter().chain(disabled).find(|name| !is_known(name)) {
            return Err(name.clone());
        }
        let is_enabled = |name: &str| self.enable.iter().any(|one| one == name);
        plugins.retain(|plugin| is_enabled(plugin.name()));
        defaults.retain(|plugin| !self.is_exclusive || is_enabled(plugin.name()));
        plugins.extend(defaults);
        plugins.retain(|plugin| self.disable.iter().all(|name| name != plugin.name()));
        if self.forbids_privileged {
            plugins.insert(0, Box::new(privileged::Unprivileged));
        }
        plugins.extend(mandatory);
        Ok(plugins)
    }
}

impl Section {
    /// The embedded configuration, or that at `path`, which is relative to `file`.
    fn read<T: DeserializeOwned>(
        &self,
        file: &Path,
        group: &str,
        kind: &str,
    ) -> Result<T, BadConfiguration> {
        let versions = &["v1", "v1beta1"];
        match (&self.configuration, &self.path) {
            (Some(embedded), _) => {
                configuration::parse(embedded.to_string().as_bytes(), group, versions, kind)
                    .map_err(|why| bad(file, &format!("{}: {why}", self.name)))
            }
            (None, Some(path)) => {
                configuration::read(&file.with_file_name(path), group, versions, kind)
            }
            (None, None) => Err(bad(file, &format!("{} has no configuration", self.name))),
        }
    }

    fn pod_security(&self, file: &Path) -> Result<Arc<pod_security::Policies>, BadConfiguration> {
        let group = "pod-security.admission.config.k8s.io";
        let settings = self.read(file, group, "PodSecurityConfiguration")?;
        pod_security::Policies::new(settings).map(Arc::new).map_err(|why| bad(file, &why))
    }

    fn quotas(&self, file: &Path) -> Result<Arc<resource_quota::Quotas>, BadConfiguration> {
        let section: QuotaSection = self.read(file, GROUP, "ResourceQuotaConfiguration")?;
        let limited: Option<_> =
            section.limited_resources.iter().map(LimitedResource::of).collect();
        let limited =
            limited.ok_or_else(|| bad(file, &"limitedResources: resource is required"))?;
        Ok(Arc::new(resource_quota::Quotas::new(limited)))
    }

    fn webhooks(
        &self,
        file: &Path,
        directories: &mut Vec<Arc<Directory>>,
    ) -> Result<Arc<webhook::Configurations>, BadConfiguration> {
        let section: WebhookSection = self.read(file, GROUP, "WebhookAdmissionConfiguration")?;
        let credentials = match &*section.kube_config_file {
            "" => Credentials::default(),
            path => Credentials::read(Path::new(path))?,
        };
        let hooks = Arc::new(webhook::Configurations::new(credentials));
        directories.extend(self.directory(section.static_manifests_dir, hooks.clone())?);
        Ok(hooks)
    }

    fn policies(
        &self,
        file: &Path,
        target: Arc<dyn ManifestSink>,
    ) -> Result<Option<Arc<Directory>>, BadConfiguration> {
        if self.configuration.is_none() && self.path.is_none() {
            return Ok(None);
        }
        let section: PolicySection =
            self.read(file, GROUP, &format!("{}Configuration", self.name))?;
        self.directory(section.static_manifests_dir, target)
    }

    fn directory(
        &self,
        path: String,
        target: Arc<dyn ManifestSink>,
    ) -> Result<Option<Arc<Directory>>, BadConfiguration> {
        (!path.is_empty()).then(|| Directory::open(path.into(), &self.name, target)).transpose()
    }
}
