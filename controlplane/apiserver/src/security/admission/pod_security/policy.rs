//! Parses the `pod-security.kubernetes.io` labels of namespaces. Without a `warn` label, a stricter
//! `enforce` level also warns.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use kijabi_model::field::FieldError;
use parking_lot::RwLock;
use serde::Deserialize;
use serde_json::Value;

use crate::backend::cache::View;

const PREFIX: &str = "pod-security.kubernetes.io/";

/// Ordered by strictness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    #[default]
    Privileged,
    Baseline,
    Restricted,
}

/// A minor version of Kubernetes. `latest` is greater than all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version(pub(super) u32);

impl Version {
    pub(super) const LATEST: Self = Self(u32::MAX);
}

/// A level as it was at a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LevelVersion {
    pub(super) level: Level,
    pub(super) version: Version,
}

/// The level of each mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Policy {
    pub(super) enforce: LevelVersion,
    pub(super) audit: LevelVersion,
    pub(super) warn: LevelVersion,
}

impl Default for LevelVersion {
    fn default() -> Self {
        Self { level: Level::Privileged, version: Version::LATEST }
    }
}

impl fmt::Display for LevelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.level {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        })?;
        match self.version {
            Version::LATEST => f.write_str(":latest"),
            Version(minor) => write!(f, ":v1.{minor}"),
        }
    }
}

fn level(text: &str) -> Result<Level, &'static str> {
    match text {
        "privileged" => Ok(Level::Privileged),
        "baseline" => Ok(Level::Baseline),
        "restricted" => Ok(Level::Restricted),
        _ => Err("must be one of privileged, baseline, restricted"),
    }
}

fn version(text: &str) -> Result<Version, &'static str> {
    const WRONG: &str = r#"must be "latest" or "v1.x""#;
    if text == "latest" {
        return Ok(Version::LATEST);
    }
    let minor = text.strip_prefix("v1.").ok_or(WRONG)?;
    let plain = minor == "0" || !minor.starts_with('0');
    let digits = !minor.is_empty() && minor.bytes().all(|byte| byte.is_ascii_digit());
    if !(plain && digits) {
        return Err(WRONG);
    }
    // A number that overflows is a future version.
    Ok(Version(minor.parse().unwrap_or(u32::MAX - 1).min(u32::MAX - 1)))
}

impl Policy {
    /// Parses a namespace's labels and returns their errors. An invalid `enforce` level counts as
    /// Restricted.
    fn of(namespace: &Value, defaults: Self) -> (Self, Vec<FieldError>) {
        let labels = &namespace["metadata"]["labels"];
        let mut errors = Vec::new();
        let mut policy = defaults;
        let mut read = |mode: &str, standard: &mut LevelVersion, unreadable: Level| {
            let mut refuse = |label: &str, value: &str, why: &str| {
                let path = format!("metadata.labels[{PREFIX}{label}]");
                errors.push(FieldError::invalid(path, &value.into(), why));
            };
            let said = labels[format!("{PREFIX}{mode}")].as_str();
            let outcome = said.map(level);
            if let (Some(text), Some(outcome)) = (said, outcome) {
                standard.level = outcome.unwrap_or(unreadable);
                if let Err(why) = outcome {
                    refuse(mode, text, why);
                }
            }
            let label = format!("{mode}-version");
            let since = labels[format!("{PREFIX}{label}")].as_str();
            if let Some(text) = since {
                let outcome = version(text);
                standard.version = outcome.unwrap_or(Version::LATEST);
                if let Err(why) = outcome {
                    refuse(&label, text, why);
                }
            }
            (outcome, since.is_some())
        };
        let (enforces, _) = read("enforce", &mut policy.enforce, Level::Restricted);
        read("audit", &mut policy.audit, Level::Privileged);
        let (warns, has_version) = read("warn", &mut policy.warn, Level::Privileged);
        if warns.is_none() && matches!(enforces, Some(Ok(level)) if level > policy.warn.level) {
            policy.warn.level = policy.enforce.level;
            if !has_version {
                policy.warn.version = policy.enforce.version;
            }
        }
        (policy, errors)
    }

    /// Whether no mode restricts anything.
    pub(super) fn is_privileged(&self) -> bool {
        [self.enforce, self.audit, self.warn].iter().all(|one| one.level == Level::Privileged)
    }
}

/// A `PodSecurityConfiguration`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    defaults: BTreeMap<String, String>,
    exemptions: Exemptions,
}

/// Requests that are not checked.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct Exemptions {
    pub(super) usernames: BTreeSet<String>,
    pub(super) namespaces: BTreeSet<String>,
    pub(super) runtime_classes: BTreeSet<String>,
}

/// The policies of all namespaces.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    by_namespace: RwLock<HashMap<Box<str>, Policy>>,
    defaults: Policy,
    pub(super) exemptions: Exemptions,
}

impl Policies {
    pub(crate) fn new(settings: Settings) -> Result<Self, String> {
        let mut defaults = Policy::default();
        for (key, text) in settings.defaults.iter().filter(|(_, text)| !text.is_empty()) {
            let mode = key.strip_suffix("-version");
            let standard = match mode.unwrap_or(key) {
                "enforce" => &mut defaults.enforce,
                "audit" => &mut defaults.audit,
                "warn" => &mut defaults.warn,
                _ => return Err(format!("unknown field \"defaults.{key}\"")),
            };
            let invalid = |why: &str| format!("defaults.{key}: Invalid value: {text:?}: {why}");
            match mode {
                Some(_) => standard.version = version(text).map_err(invalid)?,
                None => standard.level = level(text).map_err(invalid)?,
            }
        }
        Ok(Self { by_namespace: RwLock::default(), defaults, exemptions: settings.exemptions })
    }

    /// Applies a namespace's labels to the defaults, and returns their errors.
    pub(super) fn evaluate(&self, namespace: &Value) -> (Policy, Vec<FieldError>) {
        Policy::of(namespace, self.defaults)
    }

    /// The policy of a namespace, if the namespace is known.
    pub(super) fn of(&self, namespace: &str) -> Option<Policy> {
        self.by_namespace.read().get(namespace).copied()
    }
}

impl View for Policies {
    fn replace(&self, objects: &[(&str, Value)]) {
        self.by_namespace.write().clear();
        for (name, object) in objects {
            self.change(name, Some(object));
        }
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        match object.map(|object| self.evaluate(object).0) {
            Some(policy) => drop(self.by_namespace.write().insert(place.into(), policy)),
            None => drop(self.by_namespace.write().remove(place)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn of(labels: &[(&str, &str)]) -> (String, Vec<String>) {
        let labels: serde_json::Map<String, Value> =
            labels.iter().map(|(name, value)| (format!("{PREFIX}{name}"), json!(value))).collect();
        let (policy, errors) =
            Policy::of(&json!({"metadata": {"labels": labels}}), Policy::default());
        let Policy { enforce, audit, warn } = policy;
        (format!("{enforce} {audit} {warn}"), errors.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn what_labels_mean() {
        let latest = "privileged:latest";
        for (labels, policy) in [
            (&[][..], format!("{latest} {latest} {latest}")),
            (&[("enforce", "baseline")], format!("baseline:latest {latest} baseline:latest")),
            (
                &[
                    ("enforce", "restricted"),
                    ("enforce-version", "v1.30"),
                    ("warn-version", "v1.31"),
                ],
                format!("restricted:v1.30 {latest} restricted:v1.31"),
            ),
            (
                &[("enforce", "baseline"), ("warn", "privileged"), ("audit", "restricted")],
                format!("baseline:latest restricted:latest {latest}"),
            ),
        ] {
            assert_eq!(of(labels), (policy, Vec::new()), "{labels:?}");
        }
        let (policy, errors) =
            of(&[("enforce", "strict"), ("audit", "x"), ("warn-version", "1.30")]);
        assert_eq!(policy, format!("restricted:latest {latest} {latest}"));
        assert_eq!(
            errors,
            [
                r#"metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: "strict": must be one of privileged, baseline, restricted"#,
                r#"metadata.labels[pod-security.kubernetes.io/audit]: Invalid value: "x": must be one of privileged, baseline, restricted"#,
                r#"metadata.labels[pod-security.kubernetes.io/warn-version]: Invalid value: "1.30": must be "latest" or "v1.x""#,
            ]
        );
    }
}
