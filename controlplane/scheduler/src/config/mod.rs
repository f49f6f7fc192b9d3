//! `KubeSchedulerConfiguration` (`kubescheduler.config.k8s.io/v1`): parsing, defaults, validation.
//!
//! Differs from Kubernetes: settings that tune kube-scheduler's process (`parallelism`, profiling,
//! client rate limits, lease timings) are accepted and have no effect.

mod extender;
mod profile;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Map, Value};

pub(crate) use self::extender::ExtenderSpec;
use self::profile::ProfileSpec;
use crate::profile::Profile;
use crate::profile::{DEFAULT_NAME, require};
use crate::queue::Backoff;

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const WITHOUT_EFFECT: [&str; 4] =
    ["parallelism", "enableProfiling", "enableContentionProfiling", "delayCacheUntilActive"];

/// A validated scheduler configuration. The default is kube-scheduler's.
#[derive(Clone, Debug)]
pub struct Config {
    /// `clientConnection.kubeconfig`.
    pub kubeconfig: Option<PathBuf>,
    pub(crate) election: LeaderElection,
    pub(crate) backoff: Backoff,
    /// By scheduler name.
    pub(crate) profiles: BTreeMap<String, Arc<Profile>>,
    pub(crate) extenders: Vec<ExtenderSpec>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct LeaderElection {
    pub(crate) leader_elect: bool,
    pub(crate) resource_namespace: String,
    pub(crate) resource_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct File {
    api_version: String,
    kind: String,
    client_connection: ClientConnection,
    leader_election: LeaderElection,
    percentage_of_nodes_to_score: usize,
    pod_initial_backoff_seconds: Option<u32>,
    pod_max_backoff_seconds: Option<u32>,
    profiles: Vec<ProfileSpec>,
    extenders: Vec<ExtenderSpec>,
}

#[derive(Default, Deserialize)]
struct ClientConnection {
    kubeconfig: Option<PathBuf>,
}

impl Default for LeaderElection {
    fn default() -> Self {
        Self {
            leader_elect: true,
            resource_namespace: "kube-system".to_owned(),
            resource_name: "kube-scheduler".to_owned(),
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            kubeconfig: None,
            election: LeaderElection::default(),
            backoff: Backoff::default(),
            profiles: [(DEFAULT_NAME.to_owned(), Profile::standard())].into(),
            extenders: Vec::new(),
        }
    }
}

impl Config {
    /// Parses YAML or JSON.
    ///
    /// # Errors
    /// One line that names the unknown field, unknown plugin or invalid value.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut fields = serde_saphyr::from_str::<Option<Map<String, Value>>>(text)
            .map(Option::unwrap_or_default)
            .map_err(|error| error.to_string().lines().next().unwrap_or_default().to_owned())?;
        fields.retain(|name, value| !value.is_null() && !WITHOUT_EFFECT.contains(&name.as_str()));
        let mut file: File = crate::profile::decode(&fields.into())?;
        if file.api_version != API_VERSION || file.kind != "KubeSchedulerConfiguration" {
            return Err(format!("expected kind KubeSchedulerConfiguration of {API_VERSION}"));
        }
        let seconds = |given: Option<u32>, default| {
            given.map_or(default, |given| Duration::from_secs(given.into()))
        };
        let backoff = Backoff {
            initial: seconds(file.pod_initial_backoff_seconds, Backoff::default().initial),
            max: seconds(file.pod_max_backoff_seconds, Backoff::default().max),
        };
        require(!backoff.initial.is_zero(), "podInitialBackoffSeconds: must be greater than 0")?;
        require(
            backoff.max >= backoff.initial,
            "podMaxBackoffSeconds: must not be less than podInitialBackoffSeconds",
        )?;
        extender::validate(&file.extenders)?;
        if file.profiles.is_empty() {
            file.profiles.push(ProfileSpec::default());
        }
        if let [only] = file.profiles.as_mut_slice() {
            only.scheduler_name.get_or_insert_with(|| DEFAULT_NAME.to_owned());
        }
        let mut profiles = BTreeMap::new();
        for (at, spec) in file.profiles.into_iter().enumerate() {
            let compiled = spec.compile(file.percentage_of_nodes_to_score);
            let mut profile = compiled.map_err(|why| format!("profiles[{at}].{why}"))?;
            profile
                .args
                .ignored_resources
                .extend(file.extenders.iter().flat_map(ExtenderSpec::ignored_resources));
            if let Some(twin) = profiles.insert(profile.name.clone(), Arc::new(profile)) {
                return Err(format!(
                    "profiles[{at}].schedulerName: Duplicate value: {:?}",
                    twin.name
                ));
            }
        }
        Ok(Self {
            kubeconfig: file
                .client_connection
                .kubeconfig
                .filter(|path| !path.as_os_str().is_empty()),
            election: file.leader_election,
            backoff,
            profiles,
            extenders: file.extenders,
        })
    }
}
