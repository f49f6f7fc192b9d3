//! Node settings: the subset of `KubeletConfiguration` (kubelet.config.k8s.io/v1beta1) that the
//! agent implements. Other fields are ignored with a warning, so a kubelet's file can be reused.
// Differs from Kubernetes: `podPidsLimit` defaults to a quarter of the machine's tasks instead of
// no limit, and `staticPodPath` to `manifests` in the agent's data directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kijabi_common::spelling;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::Error;
use crate::limits::{BACKOFF_MAX, LOG_BYTES_MAX, LOG_FILES_MAX};
use crate::quantity::{milli, units};

/// Eviction signals and their default hard thresholds.
const SIGNALS: [(&str, &str); 4] = [
    ("memory.available", "100Mi"),
    ("nodefs.available", "5%"),
    ("nodefs.inodesFree", "5%"),
    ("pid.available", "5%"),
];
const PRESSURE_TRANSITION: Duration = Duration::from_secs(300);

/// The settings. `Default` has no thresholds and no limits; [`Settings::load`] fills them in.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Settings {
    /// Maximum number of pods.
    pub(crate) max_pods: Option<u32>,
    /// Maximum number of processes and threads per pod; negative for no limit.
    pub(crate) pod_pids_limit: Option<i64>,
    /// Directory of static pod manifests.
    pub(crate) static_pod_path: Option<PathBuf>,
    /// Sysctls that pods may set besides the safe ones; a trailing `*` matches any suffix.
    pub(crate) allowed_unsafe_sysctls: Vec<String>,
    /// Whether containers without a seccomp profile get `RuntimeDefault`.
    pub(crate) seccomp_default: bool,
    /// Whether an OOM kill on cgroup v2 takes one process instead of the whole container.
    #[serde(rename = "singleProcessOOMKill")]
    pub(crate) single_process_oom_kill: bool,
    /// Resources withheld from pods for the operating system.
    pub(crate) system_reserved: BTreeMap<String, Quantity>,
    /// Resources withheld from pods for Kijabi and the container runtime.
    pub(crate) kube_reserved: BTreeMap<String, Quantity>,
    /// Hard eviction thresholds by signal, each a quantity or a percentage.
    pub(crate) eviction_hard: BTreeMap<String, String>,
    /// How long a pressure is reported after the shortage was last seen.
    #[serde(with = "go_duration")]
    pub(crate) eviction_pressure_transition_period: Duration,
    /// When unused images are removed.
    #[serde(flatten)]
    pub(crate) image_gc: ImageGc,
    /// Which images on the node need a pod's own login.
    #[serde(flatten)]
    pub(crate) image_verification: crate::image::access::Verification,
    /// How long a machine shutdown is delayed for pods to terminate; zero disables the feature.
    #[serde(with = "go_duration")]
    pub(crate) shutdown_grace_period: Duration,
    /// The part of that period that is reserved for critical pods.
    #[serde(with = "go_duration")]
    pub(crate) shutdown_grace_period_critical_pods: Duration,
    /// Tuning of the restart back-off (KEP-5593).
    pub(crate) crash_loop_back_off: CrashLoopBackOff,
    /// The resolver file of pods and of the cluster DNS. If empty, pods inherit nothing.
    pub(crate) resolv_conf: Option<PathBuf>,
    container_log_max_size: Option<Quantity>,
    container_log_max_files: Option<u16>,
    #[serde(flatten)]
    pub(crate) memory_qos: crate::cgroups::memory_qos::MemoryQos,
    #[serde(flatten, skip_serializing)]
    ignored: BTreeMap<String, Value>,
}

/// Image garbage collection, with the kubelet's defaults.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct ImageGc {
    /// The disk usage in percent from which images are removed; 100 turns that off.
    #[serde(rename = "imageGCHighThresholdPercent")]
    pub(crate) high_percent: u64,
    /// The disk usage in percent at which their removal stops.
    #[serde(rename = "imageGCLowThresholdPercent")]
    pub(crate) low_percent: u64,
    /// How long an image is kept at least after it was last used or first seen.
    #[serde(rename = "imageMinimumGCAge", with = "go_duration")]
    pub(crate) minimum_age: Duration,
}

impl Default for ImageGc {
    fn default() -> Self {
        Self { high_percent: 85, low_percent: 80, minimum_age: Duration::from_secs(120) }
    }
}

/// The `crashLoopBackOff` section.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct CrashLoopBackOff {
    /// The longest wait before a container is restarted, from 1 to 300 seconds.
    #[serde(with = "go_duration")]
    pub(crate) max_container_restart_period: Duration,
}

impl Default for CrashLoopBackOff {
    fn default() -> Self {
        Self { max_container_restart_period: BACKOFF_MAX }
    }
}

impl Settings {
    /// Reads `file`, or else the optional `config.yaml` in `data`. Fields that it lacks come from
    /// `base`, or have their defaults.
    pub fn load(
        base: &Map<String, Value>,
        file: Option<&Path>,
        data: &Path,
    ) -> Result<Self, Error> {
        let path = file.map_or_else(|| data.join("config.yaml"), Path::to_owned);
        let text = if file.is_some() || path.exists() {
            kijabi_common::config_text::read(&path).map_err(Error::file(&path))?
        } else {
            "{}".to_owned()
        };
        let mut settings = Self::parse_over(base, &text)
            .map_err(|reason| Error::config(format!("{}: {reason}", path.display())))?;
        for field in settings.ignored.keys().filter(|it| *it != "apiVersion" && *it != "kind") {
            tracing::warn!(file = %path.display(), field, "ignoring an unsupported setting{}", Self::hint(field));
        }
        if let Some(file) =
            settings.resolv_conf.take_if(|it| !it.as_os_str().is_empty() && !it.exists())
        {
            tracing::warn!(file = %file.display(), "resolvConf does not exist; using /etc/resolv.conf");
        }
        settings.static_pod_path.get_or_insert_with(|| data.join("manifests"));
        let quarter = super::machine::tasks_max().map_or(-1, |max| max as i64 / 4);
        settings.pod_pids_limit.get_or_insert(quarter);
        Ok(settings)
    }

    /// Checks fields of a `KubeletConfiguration`, and returns those that would be ignored.
    pub fn check(fields: &Map<String, Value>) -> Result<Vec<String>, String> {
        Ok(Self::parse_over(fields, "{}")?.ignored.into_keys().collect())
    }

    /// What to append to a message about an ignored field that may be misspelt.
    pub fn hint(field: &str) -> String {
        if let Some((_, signal)) = field.split_once('[') {
            return spelling::hint(signal.trim_end_matches(']'), SIGNALS.map(|it| it.0));
        }
        let known = json!(Self::default());
        spelling::hint(field, known.as_object().into_iter().flat_map(Map::keys).map(String::as_str))
    }

    #[cfg(test)]
    pub(super) fn parse(yaml: &str) -> Result<Self, String> {
        Self::parse_over(&Map::new(), yaml)
    }

    fn parse_over(base: &Map<String, Value>, yaml: &str) -> Result<Self, String> {
        let mut value: Value = serde_saphyr::from_str(yaml).map_err(|error| error.to_string())?;
        if let Some(fields) = value.as_object_mut() {
            for (name, given) in base {
                fields.entry(name).or_insert_with(|| given.clone());
            }
        }
        let mut settings: Self = Self::deserialize(&value).map_err(|error| {
            let mut fields = value.as_object().into_iter().flatten();
            let named = fields.find_map(|(name, given)| {
                Some(format!("{name}: {}", Self::deserialize(&json!({name: given})).err()?))
            });
            named.unwrap_or_else(|| error.to_string())
        })?;
        let mut given = std::mem::take(&mut settings.eviction_hard);
        for (signal, default) in SIGNALS {
            let text = given.remove(signal).unwrap_or_else(|| default.to_owned());
            if threshold(&text, 0).is_none() {
                return Err(format!("evictionHard: invalid threshold {text:?} for {signal}"));
            }
            settings.eviction_hard.insert(signal.to_owned(), text);
        }
        let unknown = given.into_keys().map(|signal| format!("evictionHard[{signal}]"));
        settings.ignored.extend(unknown.map(|field| (field, Value::Null)));
        for (name, amount) in settings.system_reserved.iter().chain(&settings.kube_reserved) {
            if milli(amount).is_none_or(|amount| amount < 0) {
                return Err(format!("invalid reservation {:?} for {name}", amount.0));
            }
        }
        let period = settings.crash_loop_back_off.max_container_restart_period;
        if !(Duration::from_secs(1)..=BACKOFF_MAX).contains(&period) {
            return Err("maxContainerRestartPeriod must be between 1s and 300s".to_owned());
        }
        let ImageGc { high_percent, low_percent, minimum_age } = &mut settings.image_gc;
        if *high_percent > 100 || low_percent >= high_percent {
            let rule = "imageGCLowThresholdPercent < imageGCHighThresholdPercent <= 100";
            return Err(format!("{low_percent} and {high_percent} do not satisfy {rule}"));
        }
        // The files that kubeadm writes have `0s` for every duration that is left at its default.
        if minimum_age.is_zero() {
            *minimum_age = ImageGc::default().minimum_age;
        }
        if settings.eviction_pressure_transition_period.is_zero() {
            settings.eviction_pressure_transition_period = PRESSURE_TRANSITION;
        }
        if settings.shutdown_grace_period_critical_pods > settings.shutdown_grace_period {
            return Err("shutdownGracePeriodCriticalPods exceeds shutdownGracePeriod".to_owned());
        }
        if settings
            .container_log_max_size
            .as_ref()
            .is_some_and(|it| units(it).is_none_or(|bytes| bytes == 0))
        {
            return Err("containerLogMaxSize must be a quantity such as 10Mi".to_owned());
        }
        settings.memory_qos.check()?;
        if settings.log_files_max() < 2 {
            return Err("containerLogMaxFiles must be 2 or more".to_owned());
        }
        Ok(settings)
    }

    /// The size at which a container's log is rotated. As in the kubelet, a negative one means never.
    pub(crate) fn log_bytes_max(&self) -> u64 {
        let given = self.container_log_max_size.as_ref().and_then(units);
        given.map_or(LOG_BYTES_MAX, |bytes| bytes.try_into().unwrap_or(u64::MAX))
    }

    /// How many log files a container has, the current one included.
    pub(crate) fn log_files_max(&self) -> usize {
        self.container_log_max_files.map_or(LOG_FILES_MAX, usize::from)
    }

    /// How much of `capacity` must stay available before `signal` triggers evictions.
    pub(crate) fn threshold(&self, signal: &str, capacity: u64) -> u64 {
        self.eviction_hard.get(signal).and_then(|text| threshold(text, capacity)).unwrap_or(0)
    }

    /// The reserved amount of a resource: millicores for `cpu`, otherwise bytes.
    pub(crate) fn reserved(&self, resource: &str) -> u64 {
        let parse = if resource == "cpu" { milli } else { units };
        let both = [&self.system_reserved, &self.kube_reserved];
        both.iter().filter_map(|it| parse(it.get(resource)?)).sum::<i64>() as u64
    }
}

fn threshold(text: &str, capacity: u64) -> Option<u64> {
    let Some(percent) = text.strip_suffix('%') else {
        return u64::try_from(units(&Quantity(text.to_owned()))?).ok();
    };
    let percent = percent.parse::<f64>().ok().filter(|it| (0.0..=100.0).contains(it))?;
    // As in the kubelet, 100% disables a signal.
    Some(if percent < 100.0 { (capacity as f64 * percent / 100.0).ceil() as u64 } else { 0 })
}

/// Durations in Go's notation, such as `1m30s`.
mod go_duration {
    use std::time::Duration;

    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(value: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&kijabi_duration::format(*value))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        kijabi_duration::parse(&String::deserialize(from)?).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kubelet_configuration_is_read_and_completed() {
        let settings = Settings::parse(
            "{cgroupDriver: systemd, shutdownGracePeriod: 1m30s, kubeReserved: {cpu: 100m},
              systemReserved: {cpu: '1'}, evictionHard: {nodefs.available: 10%},
              imageGCHighThresholdPercent: 90, imageMinimumGCAge: 0s}",
        )
        .unwrap();
        assert_eq!(settings.shutdown_grace_period, Duration::from_secs(90));
        assert_eq!(settings.reserved("cpu"), 1_100);
        assert_eq!(settings.threshold("nodefs.available", 1_000), 100);
        assert_eq!(settings.threshold("memory.available", 0), 100 << 20);
        let ImageGc { high_percent, low_percent, minimum_age } = settings.image_gc;
        assert_eq!((high_percent, low_percent, minimum_age.as_secs()), (90, 80, 120));
        assert_eq!(settings.ignored.keys().collect::<Vec<_>>(), ["cgroupDriver"]);
    }

    #[test]
    fn invalid_values_are_rejected() {
        for yaml in [
            "evictionHard: {pid.available: 120%}",
            "kubeReserved: {memory: lots}",
            "imageGCHighThresholdPercent: 101",
            "imageGCHighThresholdPercent: 70",
            "containerLogMaxFiles: 1",
            "containerLogMaxSize: big",
            "shutdownGracePeriod: -1s",
            "shutdownGracePeriodCriticalPods: 1s",
        ] {
            assert!(Settings::parse(yaml).is_err(), "{yaml}");
        }
    }
}
