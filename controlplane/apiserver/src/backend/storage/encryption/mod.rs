//! Encryption at rest, with kube-apiserver's configuration file and value prefixes, so that both
//! can read the same store.
//!
//! A resource's first provider writes, and all can read. An object from another provider is stale:
//! its next update rewrites it even if nothing changes.

pub(super) mod cipher;
mod file;
mod kms;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use kijabi_common::tasks::Shutdown;
use kijabi_kinds::catalogue::KINDS;
use parking_lot::RwLock;

use self::cipher::Cipher;
use self::file::Configuration;
use self::kms::Plugin;
use super::StoreError;
use crate::base::configuration::{self, BadConfiguration};

/// The prefix of every encrypted value.
pub(super) const PREFIX: &[u8] = b"k8s:enc:";
const ROOT: &str = "/registry/";
/// How often the file is checked for changes.
const RELOAD_PERIOD: Duration = Duration::from_secs(10);

/// The configuration of a server's encryption.
#[derive(Debug)]
pub struct Encryption {
    path: PathBuf,
    rules: RwLock<Arc<Vec<Rule>>>,
}

/// The providers of a set of resources.
#[derive(Debug)]
struct Rule {
    resources: Vec<String>,
    providers: Vec<Provider>,
}

/// A key with its prefix in the store.
#[derive(Debug)]
struct Provider {
    /// Empty for objects that are not encrypted.
    prefix: Vec<u8>,
    key: ProviderKey,
}

#[derive(Debug)]
enum ProviderKey {
    Identity,
    Local(Cipher),
    Plugin(Arc<Plugin>),
}

/// A decrypted value.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Opened {
    pub(super) value: Bytes,
    /// Whether a write would now use another provider or key.
    pub(super) is_stale: bool,
}

/// The group and plural of each built-in resource, by storage prefix.
static BUILT_IN_RESOURCES: LazyLock<HashMap<&'static str, (&'static str, &'static str)>> =
    LazyLock::new(|| {
        let stored = KINDS.iter().filter(|kind| !kind.storage_prefix.is_empty());
        let stored = stored.filter(|kind| kind.is_storage_form());
        stored.map(|kind| (kind.storage_prefix, (kind.group, kind.plural))).collect()
    });

/// The storage prefix of the object at `key`, and what follows it, if there is an object.
pub(crate) fn split_key(key: &str) -> Option<(&str, &str)> {
    let rest = key.strip_prefix(ROOT)?;
    let (first, after) = rest.split_once('/')?;
    let (second, place) = after.split_once('/').unwrap_or((after, ""));
    let both = &rest[..first.len() + 1 + second.len()];
    if !BUILT_IN_RESOURCES.contains_key(both) && BUILT_IN_RESOURCES.contains_key(first) {
        return Some((first, after));
    }
    (BUILT_IN_RESOURCES.contains_key(both) || first.contains('.')).then_some((both, place))
}

/// Group and plural of the object at `key`, if there is an object.
fn resource_of(key: &str) -> Option<(&str, &str)> {
    let (prefix, _) = split_key(key)?;
    BUILT_IN_RESOURCES.get(prefix).copied().or_else(|| prefix.split_once('/'))
}

impl Encryption {
    /// Reads the configuration.
    pub fn read(path: &Path) -> Result<Arc<Self>, BadConfiguration> {
        let rules = RwLock::new(Arc::new(rules(path)?));
        Ok(Arc::new(Self { path: path.to_owned(), rules }))
    }

    /// Reloads the file. An invalid one changes nothing.
    pub async fn reload(&self) -> Result<(), String> {
        let rules = rules(&self.path).map_err(|error| error.to_string())?;
        if !wait_for_plugins(&rules).await {
            return Err("a KMS plugin is silent".into());
        }
        *self.rules.write() = Arc::new(rules);
        Ok(())
    }

    /// Reloads the file whenever it changes, until `shutdown`. An invalid one changes nothing.
    pub(crate) async fn follow(self: Arc<Self>, shutdown: Shutdown) {
        let mut known = std::fs::read(&self.path).ok();
        loop {
            tokio::select! {
                () = tokio::time::sleep(RELOAD_PERIOD) => {}
                () = shutdown.wait() => return,
            }
            let now = std::fs::read(&self.path).ok();
            if now == known {
                continue;
            }
            known = now;
            match rules(&self.path) {
                Ok(rules) => {
                    if !wait_for_plugins(&rules).await {
                        tracing::error!(
                            "a KMS plugin does not answer; keeping the previous encryption configuration"
                        );
                        // Retry in the next period.
                        known = None;
                        continue;
                    }
                    *self.rules.write() = Arc::new(rules);
                    tracing::info!("reloaded the encryption configuration");
                }
                Err(error) => {
                    tracing::error!(%error, "cannot reload the encryption configuration; keeping the previous one");
                }
            }
        }
    }

    /// Encrypts the value of `key`, if its resource is configured for that.
    pub(super) fn seal(&self, key: &[u8], value: Vec<u8>) -> Result<Vec<u8>, StoreError> {
        let rules = self.rules.read().clone();
        let provider = rule(&rules, key).and_then(|rule| rule.providers.first());
        let Some(Provider { prefix, key: own }) = provider else { return Ok(value) };
        let sealed = match own {
            ProviderKey::Identity => return Ok(value),
            ProviderKey::Local(cipher) => cipher.seal(key, &value),
            ProviderKey::Plugin(plugin) => plugin.seal(key, &value).map_err(StoreError::Other)?,
        };
        Ok([&prefix[..], &sealed].concat())
    }

    /// Whether a value at `key` is encrypted when it is written.
    pub(super) fn seals(&self, key: &[u8]) -> bool {
        let rules = self.rules.read();
        let provider = rule(&rules, key).and_then(|rule| rule.providers.first());
        provider.is_some_and(|provider| !matches!(provider.key, ProviderKey::Identity))
    }

    /// Fetches the KMS seeds that these key-value pairs need.
    pub(super) async fn fetch_seeds(&self, values: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        loop {
            let rules = self.rules.read().clone();
            fetch_seeds(&rules, &values).await?;
            // The plugins of a configuration that was loaded meanwhile know no seeds.
            if Arc::ptr_eq(&rules, &self.rules.read()) {
                return Ok(());
            }
        }
    }

    /// Whether the object that is stored as `value` can be decrypted. True for a key of no object.
    pub async fn can_read(&self, key: &Bytes, value: &Bytes) -> bool {
        if std::str::from_utf8(key).ok().and_then(resource_of).is_none() {
            return true;
        }
        // With AES-CBC, a wrong key can yield a valid padding.
        let is_object = |text: &[u8]| text.starts_with(b"{") || text.starts_with(b"k8s\0");
        self.fetch_seeds(vec![(key.clone(), value.clone())]).await.is_ok()
            && self
                .open(key, value)
                .is_some_and(|it| !value.starts_with(PREFIX) || is_object(&it.value))
    }

    pub(crate) fn has_plugins(&self) -> bool {
        plugins(&self.rules.read()).next().is_some()
    }

    /// An error that names the first KMS plugin that is not healthy.
    pub(crate) fn check_plugins(&self) -> Result<(), String> {
        plugins(&self.rules.read()).enumerate().try_for_each(|(index, plugin)| {
            plugin.health().map_err(|why| format!("kms-provider-{index}: {why}"))
        })
    }

    /// Decrypts the value of `key`. `None` if no provider can.
    pub(super) fn open(&self, key: &[u8], value: &Bytes) -> Option<Opened> {
        let is_encrypted = value.starts_with(PREFIX);
        let rules = self.rules.read().clone();
        let Some(rule) = rule(&rules, key) else {
            return (!is_encrypted).then(|| Opened { value: value.clone(), is_stale: false });
        };
        for (place, provider) in rule.providers.iter().enumerate() {
            let is_stale = place > 0;
            let of_plain = matches!(provider.key, ProviderKey::Identity);
            if of_plain == is_encrypted || !value.starts_with(&provider.prefix) {
                continue;
            }
            let inner = value.slice(provider.prefix.len()..);
            let opened = match &provider.key {
                ProviderKey::Identity => Some((inner, false)),
                ProviderKey::Local(cipher) => {
                    cipher.open(key, &inner).map(|value| (value.into(), false))
                }
                ProviderKey::Plugin(plugin) => {
                    plugin.open(key, &inner).map(|(value, is_stale)| (value.into(), is_stale))
                }
            };
            // Keys may have the same name.
            if let Some((value, was_stale)) = opened {
                return Some(Opened { value, is_stale: is_stale || was_stale });
            }
        }
        None
    }
}

fn plugins(rules: &[Rule]) -> impl Iterator<Item = &Plugin> {
    rules.iter().flat_map(|rule| &rule.providers).filter_map(|provider| match &provider.key {
        ProviderKey::Plugin(plugin) => Some(&**plugin),
        ProviderKey::Identity | ProviderKey::Local(_) => None,
    })
}

async fn fetch_seeds(rules: &[Rule], values: &[(Bytes, Bytes)]) -> Result<(), StoreError> {
    for (key, value) in values {
        let Some(found) = rule(rules, key) else { continue };
        for provider in &found.providers {
            if let ProviderKey::Plugin(plugin) = &provider.key
                && value.starts_with(&provider.prefix)
            {
                let fetched = plugin.fetch_seeds(value.slice(provider.prefix.len()..)).await;
                fetched.map_err(StoreError::Unavailable)?;
            }
        }
    }
    Ok(())
}

/// Waits for each plugin's first seed, so that writes do not fail after a reload. Returns false on
/// a timeout.
async fn wait_for_plugins(rules: &[Rule]) -> bool {
    for provider in rules.iter().flat_map(|rule| &rule.providers) {
        if let ProviderKey::Plugin(plugin) = &provider.key
            && tokio::time::timeout(RELOAD_PERIOD, plugin.ready()).await.is_err()
        {
            return false;
        }
    }
    true
}

fn rules(path: &Path) -> Result<Vec<Rule>, BadConfiguration> {
    let group = "apiserver.config.k8s.io";
    let found: Configuration =
        configuration::read(path, group, &["v1"], "EncryptionConfiguration")?;
    found.rules().map_err(|why| configuration::bad(path, &why))
}

/// The first rule for the object at `key`.
fn rule<'a>(rules: &'a [Rule], key: &[u8]) -> Option<&'a Rule> {
    let (group, plural) = resource_of(std::str::from_utf8(key).ok()?)?;
    rules.iter().find(|rule| {
        rule.resources.iter().any(|one| match one.split_once('.') {
            None => group.is_empty() && one == plural,
            Some(("*", "*")) => true,
            Some(("*", of)) => of == group,
            Some((resource, of)) => resource == plural && of == group,
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &[u8] = b"/registry/secrets/g/s";

    fn encryption(text: &str) -> Result<Encryption, String> {
        let text = format!(
            "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n{text}"
        );
        let group = "apiserver.config.k8s.io";
        let kind = "EncryptionConfiguration";
        let found: Configuration = configuration::parse(text.as_bytes(), group, &["v1"], kind)?;
        Ok(Encryption { path: PathBuf::new(), rules: RwLock::new(Arc::new(found.rules()?)) })
    }

    fn of_secrets(providers: &str) -> Encryption {
        encryption(&format!("resources: [{{resources: [secrets], providers: [{providers}]}}]"))
            .unwrap()
    }

    const CBC: &str = "{aescbc: {keys: [{name: k1, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}";
    const GCM: &str = "{aesgcm: {keys: [{name: k2, secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3}]}}";
    const BOX: &str = "{secretbox: {keys: [{name: k3, \
        secret: MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=}]}}";
    const PLAIN: &str = "{identity: {}}";

    #[test]
    fn keys_can_be_changed_one_after_the_other() {
        let value = Bytes::from_static(b"k8s\0object");
        for (own, kind) in [(CBC, "aescbc:v1:k1"), (GCM, "aesgcm:v1:k2"), (BOX, "secretbox:v1:k3")]
        {
            let first = of_secrets(&format!("{own}, {PLAIN}"));
            let stored = Bytes::from(first.seal(KEY, value.to_vec()).unwrap());
            assert!(stored.starts_with(format!("k8s:enc:{kind}:").as_bytes()), "{stored:?}");
            let opened = |encryption: &Encryption| encryption.open(KEY, &stored);
            let fresh = Opened { value: value.clone(), is_stale: false };
            assert_eq!(opened(&first), Some(fresh));
            let later = of_secrets(&format!("{PLAIN}, {own}"));
            assert_eq!(opened(&later), Some(Opened { value: value.clone(), is_stale: true }));
            assert_eq!(opened(&of_secrets(PLAIN)), None);
            // What was there before encryption.
            assert!(first.open(KEY, &value).unwrap().is_stale);
            // Others are left as they are.
            assert_eq!(first.seal(b"/registry/pods/g/p", value.to_vec()).unwrap(), value);
        }
        let gcm = of_secrets(GCM);
        let stored = Bytes::from(gcm.seal(KEY, value.to_vec()).unwrap());
        assert_eq!(gcm.open(b"/registry/secrets/g/other", &stored), None, "it was moved");
    }

    #[test]
    fn resources_are_found_by_their_keys() {
        for (key, wanted) in [
            ("/registry/secrets/g/s", Some(("", "secrets"))),
            ("/registry/services/specs/g/s", Some(("", "services"))),
            ("/registry/deployments/g/d", Some(("apps", "deployments"))),
            ("/registry/example.com/boats/g/b", Some(("example.com", "boats"))),
            ("/registry/health", None),
            ("compact_rev_key", None),
        ] {
            assert_eq!(resource_of(key), wanted, "{key}");
        }
        let all = encryption(&format!(
            "resources: [{{resources: [events], providers: [{PLAIN}]}}, \
             {{resources: ['*.apps', boats.example.com], providers: [{CBC}]}}]"
        ))
        .unwrap();
        let is_sealed = |key: &[u8]| all.seal(key, vec![1]).unwrap().starts_with(PREFIX);
        assert!(
            is_sealed(b"/registry/deployments/g/d")
                && is_sealed(b"/registry/example.com/boats/g/b")
        );
        assert!(
            !is_sealed(b"/registry/events/g/e") && !is_sealed(b"/registry/example.com/cars/g/c")
        );
    }

    #[test]
    fn wrong_configurations_say_why() {
        let one = |providers: &str| {
            encryption(&format!("resources: [{{resources: [secrets], providers: [{providers}]}}]"))
                .unwrap_err()
        };
        for (providers, why) in [
            ("", "resources[0].providers: Required value"),
            ("{}", "resources[0].providers[0]: Invalid value"),
            ("{identity: {}, aescbc: {keys: []}}", "more than one provider"),
            ("{aescbc: {keys: []}}", "at least one keys is required"),
            ("{aescbc: {keys: [{name: a, secret: YQ==}]}}", "got 1, expected one of [16 24 32]"),
            ("{aescbc: {keys: [{name: a, secret: '?'}]}}", "secrets must be base64 encoded"),
            ("{rot13: {}}", "unknown field"),
        ] {
            let error = one(providers);
            assert!(error.contains(why), "{providers}: {error}");
        }
    }
}
