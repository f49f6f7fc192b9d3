//! The configuration file, `EncryptionConfiguration` of apiserver.config.k8s.io/v1.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use super::cipher::{Cipher, CipherKind};
use super::kms::Plugin;
use super::{Provider, ProviderKey, Rule};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Configuration {
    #[serde(default)]
    resources: Vec<Resources>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Resources {
    #[serde(default)]
    resources: Vec<String>,
    #[serde(default)]
    providers: Vec<Providers>,
}

/// Exactly one field must be set.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Providers {
    aescbc: Option<Keys>,
    aesgcm: Option<Keys>,
    secretbox: Option<Keys>,
    identity: Option<Identity>,
    kms: Option<Kms>,
}

/// A KMS plugin.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Kms {
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    endpoint: String,
    timeout: Option<String>,
    cachesize: Option<i64>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Identity {}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    #[serde(default)]
    keys: Vec<Key>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Key {
    #[serde(default)]
    name: String,
    #[serde(default)]
    secret: String,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Key").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Configuration {
    /// Validates the file, with Kubernetes' error messages.
    pub(super) fn rules(self) -> Result<Vec<Rule>, String> {
        if self.resources.is_empty() {
            return Err("resources: Required value: at least one resources is required".into());
        }
        let (each, mut plugins) = (self.resources.into_iter().enumerate(), BTreeSet::new());
        each.map(|(index, one)| one.rule(&format!("resources[{index}]"), &mut plugins)).collect()
    }
}

impl Resources {
    /// `plugins` collects the KMS names, which must be unique.
    fn rule(self, path: &str, plugins: &mut BTreeSet<String>) -> Result<Rule, String> {
        for (field, is_empty) in
            [("resources", self.resources.is_empty()), ("providers", self.providers.is_empty())]
        {
            if is_empty {
                let field = format!("{path}.{field}");
                return Err(format!("{field}: Required value: at least one {field} is required"));
            }
        }
        for (index, resource) in self.resources.iter().enumerate() {
            let why = if resource.bytes().any(|letter| letter.is_ascii_uppercase()) {
                "resource name should not contain capital letters"
            } else if resource == "*" {
                "use '*.' to encrypt all the resources from core API group or *.* to encrypt all \
                 resources"
            } else {
                continue;
            };
            return Err(format!("{path}.resources[{index}]: Invalid value: {resource:?}: {why}"));
        }
        let mut providers = Vec::new();
        for (index, one) in self.providers.into_iter().enumerate() {
            providers.extend(one.providers(&format!("{path}.providers[{index}]"), plugins)?);
        }
        Ok(Rule { resources: self.resources, providers })
    }
}

impl Providers {
    fn providers(
        self,
        path: &str,
        plugins: &mut BTreeSet<String>,
    ) -> Result<Vec<Provider>, String> {
        let keys = [
            (self.aescbc, "aescbc", CipherKind::Cbc, &[16, 24, 32][..]),
            (self.aesgcm, "aesgcm", CipherKind::Gcm, &[16, 24, 32]),
            (self.secretbox, "secretbox", CipherKind::Box, &[32]),
        ];
        let given = keys
            .into_iter()
            .filter_map(|(keys, name, kind, lengths)| Some((keys?, name, kind, lengths)));
        let mut given: Vec<_> = given.collect();
        let others = [self.identity.is_some(), self.kms.is_some()];
        let count = given.len() + others.into_iter().filter(|given| *given).count();
        if count != 1 {
            let why = match count {
                0 => {
                    "provider does not contain any of the expected providers: KMS, AESGCM, AESCBC, \
                      Secretbox, Identity"
                }
                _ => {
                    "more than one provider specified in a single element, should split into \
                     different list elements"
                }
            };
            return Err(format!("{path}: Invalid value: {why}"));
        }
        if let Some(kms) = self.kms {
            return Ok(vec![kms.provider(&format!("{path}.kms"), plugins)?]);
        }
        let Some((keys, name, kind, lengths)) = given.pop() else {
            return Ok(vec![Provider { prefix: Vec::new(), key: ProviderKey::Identity }]);
        };
        let path = format!("{path}.{name}.keys");
        if keys.keys.is_empty() {
            return Err(format!("{path}: Required value: at least one keys is required"));
        }
        let each = keys.keys.iter().enumerate().map(|(index, key)| {
            let secret = key.bytes(&format!("{path}[{index}]"), lengths)?;
            let prefix = format!("k8s:enc:{name}:v1:{}:", key.name).into_bytes();
            Ok(Provider { prefix, key: ProviderKey::Local(Cipher::new(kind, &secret)) })
        });
        each.collect()
    }
}

impl Kms {
    // Differs from Kubernetes: only KMS v2 is supported. There, v1 is available behind a feature
    // gate.
    fn provider(self, path: &str, plugins: &mut BTreeSet<String>) -> Result<Provider, String> {
        let refuse = |field: &str, value: &str, why: &str| {
            Err(format!("{path}.{field}: Invalid value: {value:?}: {why}"))
        };
        let Self { api_version, name, endpoint, timeout, cachesize } = self;
        if name.is_empty() {
            let why = "name is a mandatory field for a provider";
            return Err(format!("{path}.name: Required value: {why}"));
        }
        if api_version != "v2" {
            let why = "KMSv1 is deprecated and will only receive security updates going forward. \
                       Use KMSv2 instead.";
            return refuse("apiVersion", &api_version, why);
        }
        if name.contains(':') {
            let why = format!("invalid KMS provider name {name}, must not contain ':'");
            return refuse("name", &name, &why);
        }
        if !plugins.insert(name.clone()) {
            let why = format!("duplicate KMS provider name {name}, names must be unique");
            return refuse("name", &name, &why);
        }
        let timeout = timeout.unwrap_or_else(|| "3s".into());
        let parsed = kijabi_duration::parse(&timeout).ok();
        let Some(parsed) = parsed.filter(|time| !time.is_zero()) else {
            return refuse("timeout", &timeout, "timeout should be a positive value");
        };
        if endpoint.is_empty() {
            return refuse("endpoint", "", "endpoint is a mandatory field for a kms");
        }
        if !endpoint.starts_with("unix://") {
            let scheme = endpoint.split_once("://").map_or("", |(scheme, _)| scheme);
            let why =
                format!("unsupported scheme {scheme:?} for KMS provider, only unix is supported");
            return refuse("endpoint", &endpoint, &why);
        }
        if let Some(size) = cachesize {
            return refuse("cachesize", &size.to_string(), "cachesize is not supported in v2");
        }
        let plugin = Plugin::start(&name, &endpoint, parsed);
        let plugin = plugin.map_err(|why| format!("{path}.endpoint: Invalid value: {why}"))?;
        let prefix = format!("k8s:enc:kms:v2:{name}:").into_bytes();
        Ok(Provider { prefix, key: ProviderKey::Plugin(plugin) })
    }
}

impl Key {
    fn bytes(&self, path: &str, lengths: &[usize]) -> Result<Vec<u8>, String> {
        for (field, value) in [("name", &self.name), ("secret", &self.secret)] {
            if value.is_empty() {
                let why = format!("{field} is a mandatory field for a key");
                return Err(format!("{path}.{field}: Required value: {why}"));
            }
        }
        let refuse = |why: &str| format!("{path}.secret: Invalid value: \"REDACTED\": {why}");
        let bytes = STANDARD.decode(&self.secret);
        let bytes = bytes.map_err(|_| refuse("secrets must be base64 encoded"))?;
        if !lengths.contains(&bytes.len()) {
            let lengths: Vec<String> = lengths.iter().map(ToString::to_string).collect();
            return Err(refuse(&format!(
                "secret is not of the expected length, got {}, expected one of [{}]",
                bytes.len(),
                lengths.join(" ")
            )));
        }
        Ok(bytes)
    }
}
