//! Scans an imported store, before it is served, for encrypted objects and unsupported resources.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::ensure;
use kijabi_kinds::catalogue::KINDS;

pub(super) const ROOT: &str = "/registry/";
pub(super) const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions/";
/// The prefix of values that kube-apiserver has encrypted.
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// Keys that are internal to kube-apiserver, or that it recreates at each start.
const OWN: [&str; 9] = [
    "apiservices.apiregistration.k8s.io",
    "controllerrevisions",
    "flowschemas",
    "ipaddresses",
    "masterleases",
    "peerserverleases",
    "prioritylevelconfigurations",
    "ranges",
    "servicecidrs",
];

/// The objects by resource.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Survey {
    served: usize,
    unserved: BTreeMap<String, usize>,
    encrypted: Vec<String>,
}

impl Survey {
    /// Scans the store in this directory.
    pub(super) fn of(store: &Path) -> anyhow::Result<Self> {
        let keys = kijabi_server::backup::keys(store, |value| value.starts_with(ENCRYPTED))?;
        let keys = keys.iter().filter_map(|(key, encrypted)| {
            Some((std::str::from_utf8(key).ok()?.strip_prefix(ROOT)?, *encrypted))
        });
        Ok(Self::from_keys(&keys.collect()))
    }

    /// `keys` are those below `/registry/`, with whether they are encrypted.
    fn from_keys(keys: &BTreeMap<&str, bool>) -> Self {
        let defined: BTreeSet<&str> =
            keys.keys().filter_map(|key| key.strip_prefix(DEFINITIONS)).collect();
        let mut survey = Self { served: 0, unserved: BTreeMap::new(), encrypted: Vec::new() };
        for (key, encrypted) in keys {
            if *encrypted {
                survey.encrypted.push((*key).to_owned());
            }
            let resource = resource_of(key);
            let is_kind = |prefix: &str| {
                let below = key.strip_prefix(prefix);
                !prefix.is_empty() && below.is_some_and(|below| below.starts_with('/'))
            };
            if defined.contains(resource.as_str())
                || KINDS.iter().any(|it| is_kind(it.storage_prefix))
            {
                survey.served += 1;
            } else if !OWN.contains(&resource.as_str()) {
                *survey.unserved.entry(resource).or_default() += 1;
            }
        }
        survey
    }

    /// Fails if something is encrypted.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.encrypted.is_empty(),
            "{} objects are encrypted, such as {}, and the old cluster's settings name no file with \
             their keys (docs/guides/migrate.md, \"Encrypted Secrets\")",
            self.encrypted.len(),
            self.encrypted[0]
        );
        Ok(())
    }

    pub(super) fn objects(&self) -> usize {
        self.served + self.unserved.values().sum::<usize>()
    }

    /// Resources that this version does not serve, with how many there are of each.
    pub(super) fn unserved(&self) -> Option<String> {
        let shown = self.unserved.iter().map(|(resource, count)| format!("{count} {resource}"));
        let shown: Vec<_> = shown.collect();
        (!shown.is_empty()).then(|| shown.join(", "))
    }
}

/// The resource of a key, with its group if the key has one.
fn resource_of(key: &str) -> String {
    let mut parts = key.split('/');
    match (parts.next().unwrap_or_default(), parts.next()) {
        (group, Some(resource)) if group.contains('.') => format!("{resource}.{group}"),
        (resource, _) => resource.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unserved_and_encrypted_resources_are_reported() {
        let keys = [
            ("apiextensions.k8s.io/customresourcedefinitions/apples.example.org", false),
            ("apiregistration.k8s.io/apiservices/v1.apps", false),
            ("configmaps/default/a", false),
            ("example.org/apples/default/red", false),
            ("example.org/pears/default/green", false),
            ("ranges/serviceips", false),
            ("secrets/default/plain", false),
            ("services/specs/default/kubernetes", false),
            ("unheardof/default/b", false),
            ("unheardof/default/c", false),
        ];
        let mut survey = Survey::from_keys(&keys.into());
        assert_eq!((survey.served, survey.objects()), (6, 9));
        assert_eq!(survey.unserved().unwrap(), "1 pears.example.org, 2 unheardof");
        survey.check().unwrap();
        survey.encrypted.push("secrets/default/s".into());
        let error = survey.check().unwrap_err().to_string();
        assert!(
            error.starts_with("1 objects are encrypted, such as secrets/default/s,"),
            "{error}"
        );
    }
}
