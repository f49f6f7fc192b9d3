//! Builds a container's environment: `env`, `envFrom`, Service variables and `$(VAR)` expansion.
//!
//! `$(VAR)` sees only earlier variables, unknown references stay literal, and `$$` escapes a
//! dollar.
// Differs from Kubernetes: the size of an environment and of a command line is bounded.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    ConfigMap, Container as ApiContainer, EnvVarSource, Pod, Secret, Service,
};
use kijabi_common::ip::host_port;

use super::PodError;
use crate::downward::{self, DownwardContext};
use crate::limits::ENV_BYTES_MAX;
pub(crate) use crate::pod_spec::references;

/// The reason for anything wrong with a container's configuration.
const CONFIG_ERROR: &str = "CreateContainerConfigError";

/// What variables may refer to.
#[derive(Clone, Debug, Default)]
pub(crate) struct Objects {
    /// ConfigMaps by name; none: does not exist.
    pub(crate) config_maps: BTreeMap<String, Option<ConfigMap>>,
    /// Secrets by name; none: does not exist.
    pub(crate) secrets: BTreeMap<String, Option<Secret>>,
    /// The values that `fileKeyRef` sources gave, by variable name.
    pub(crate) from_files: BTreeMap<String, String>,
    /// Services whose variables are set.
    pub(crate) services: Vec<Arc<Service>>,
}

/// A later definition of a name replaces an earlier one.
pub(crate) fn build(
    pod: &Pod,
    wanted: &ApiContainer,
    downward_context: &DownwardContext,
    objects: &Objects,
) -> Result<Vec<(String, String)>, PodError> {
    let mut env = Variables::default();
    for (name, value) in service_variables(&objects.services) {
        env.set(name, value.as_bytes())?;
    }
    for from in wanted.env_from.iter().flatten() {
        let prefix = from.prefix.clone().unwrap_or_default();
        if let Some(reference) = &from.config_map_ref {
            let optional = reference.optional.unwrap_or_default();
            if let Some(map) = config_map(objects, &reference.name, optional)? {
                for (key, value) in map.data.iter().flatten() {
                    env.set(format!("{prefix}{key}"), value.as_bytes())?;
                }
            }
        }
        if let Some(reference) = &from.secret_ref {
            let optional = reference.optional.unwrap_or_default();
            if let Some(secret) = secret(objects, &reference.name, optional)? {
                for (key, value) in secret.data.iter().flatten() {
                    env.set(format!("{prefix}{key}"), &value.0)?;
                }
            }
        }
    }
    for variable in wanted.env.iter().flatten() {
        let value = match &variable.value_from {
            Some(source) if source.file_key_ref.is_some() => {
                objects.from_files.get(&variable.name).cloned().map(String::into_bytes)
            }
            Some(source) => from_source(pod, wanted, downward_context, objects, source)?,
            None => {
                let text = variable.value.as_deref().unwrap_or_default();
                // A copy of the budget: the value is counted when it is set.
                let expanded = env.budget.clone().expand(text, |name| env.get(name));
                Some(expanded.map_err(too_large)?.into_bytes())
            }
        };
        if let Some(value) = value {
            env.set(variable.name.clone(), &value)?;
        }
    }
    Ok(env.list)
}

/// A value as a container sees it on a kubelet's node. The runtime writes the environment as JSON, and
/// Go's encoder puts one U+FFFD for each byte that is not UTF-8. Doing that here also suits the runtimes
/// whose interface takes only text.
pub(super) fn as_text(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    text
}

/// The bytes that may still be produced. References let a few lines stand for gigabytes.
#[derive(Clone)]
pub(super) struct Budget {
    limit: usize,
    used: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(ENV_BYTES_MAX)
    }
}

impl Budget {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, used: 0 }
    }

    /// The error completes a sentence about what was counted.
    pub(super) fn take(&mut self, bytes: usize) -> Result<(), String> {
        self.used = self.used.saturating_add(bytes);
        if self.used > self.limit {
            return Err(format!("larger than {} bytes", self.limit));
        }
        Ok(())
    }

    /// Like [`expand`], but a value that does not fit is not copied.
    fn expand<'a>(
        &mut self,
        text: &str,
        mut lookup: impl FnMut(&str) -> Option<&'a str>,
    ) -> Result<String, String> {
        let expanded = expand(text, |name| {
            lookup(name).filter(|value| self.take(value.len()).is_ok()).map(str::to_owned)
        });
        self.take(text.len()).map(|()| expanded)
    }
}

fn too_large(mut why: String) -> PodError {
    why.insert_str(0, "the container's environment is ");
    PodError::new(CONFIG_ERROR, why)
}

/// Names and values in the order they were first set.
#[derive(Default)]
struct Variables {
    list: Vec<(String, String)>,
    positions: BTreeMap<String, usize>,
    budget: Budget,
}

impl Variables {
    fn set(&mut self, name: String, value: &[u8]) -> Result<(), PodError> {
        let value = as_text(value);
        // What Linux counts: the `=`, a NUL and a pointer.
        self.budget.take(name.len() + value.len() + 10).map_err(too_large)?;
        if let Some(position) = self.positions.get(&name) {
            self.list[*position].1 = value;
        } else {
            self.positions.insert(name.clone(), self.list.len());
            self.list.push((name, value));
        }
        Ok(())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.positions.get(name).map(|position| self.list[*position].1.as_str())
    }
}

fn from_source(
    pod: &Pod,
    wanted: &ApiContainer,
    downward_context: &DownwardContext,
    objects: &Objects,
    source: &EnvVarSource,
) -> Result<Option<Vec<u8>>, PodError> {
    let text = |text: String| Some(text.into_bytes());
    let bad = |message: String| PodError::new(CONFIG_ERROR, message);
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    if let Some(reference) = &source.field_ref {
        return downward::field(pod, downward_context, &reference.field_path)
            .map(text)
            .map_err(bad);
    }
    if let Some(selector) = &source.resource_field_ref {
        return downward::resource(pod, downward_context, selector, Some(wanted))
            .map(text)
            .map_err(bad);
    }
    if let Some(reference) = &source.config_map_key_ref {
        let optional = reference.optional.unwrap_or_default();
        let Some(map) = config_map(objects, &reference.name, optional)? else { return Ok(None) };
        let value = map.data.as_ref().and_then(|data| data.get(&reference.key));
        return match value {
            None if !optional => Err(bad(format!(
                "couldn't find key {} in ConfigMap {namespace}/{}",
                reference.key, reference.name
            ))),
            value => Ok(value.cloned().and_then(text)),
        };
    }
    if let Some(reference) = &source.secret_key_ref {
        let optional = reference.optional.unwrap_or_default();
        let Some(secret) = secret(objects, &reference.name, optional)? else { return Ok(None) };
        let value = secret.data.as_ref().and_then(|data| data.get(&reference.key));
        return match value {
            None if !optional => Err(bad(format!(
                "couldn't find key {} in Secret {namespace}/{}",
                reference.key, reference.name
            ))),
            value => Ok(value.map(|bytes| bytes.0.clone())),
        };
    }
    Err(bad("this kind of env valueFrom is not supported by this node".to_owned()))
}

fn config_map<'a>(
    objects: &'a Objects,
    name: &str,
    optional: bool,
) -> Result<Option<&'a ConfigMap>, PodError> {
    match objects.config_maps.get(name).and_then(Option::as_ref) {
        None if !optional => {
            Err(PodError::new(CONFIG_ERROR, format!("configmap {name:?} not found")))
        }
        found => Ok(found),
    }
}

fn secret<'a>(
    objects: &'a Objects,
    name: &str,
    optional: bool,
) -> Result<Option<&'a Secret>, PodError> {
    match objects.secrets.get(name).and_then(Option::as_ref) {
        None if !optional => Err(PodError::new(CONFIG_ERROR, format!("secret {name:?} not found"))),
        found => Ok(found),
    }
}

/// Replaces `$(NAME)` by what `lookup` gives; `$$` is a dollar; anything else stays.
pub fn expand(text: &str, mut lookup: impl FnMut(&str) -> Option<String>) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    // The text after the last `)` has no reference and is not searched for one again and again.
    let tail = text.len() - text.rfind(')').unwrap_or(0);
    while let Some(at) = rest.find('$') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(after) = rest.strip_prefix('$') {
            out.push('$');
            rest = after;
        } else if let Some((name, after)) =
            rest.strip_prefix('(').filter(|_| rest.len() > tail).and_then(|it| it.split_once(')'))
        {
            match lookup(name) {
                Some(value) => out.push_str(&value),
                None => out.extend(["$(", name, ")"]),
            }
            rest = after;
        } else {
            out.push('$');
        }
    }
    out + rest
}

/// Values by name.
pub(super) type Lookup<'a> = BTreeMap<&'a str, &'a str>;

pub(super) fn lookup(env: &[(String, String)]) -> Lookup<'_> {
    env.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

/// Expands the words of a command or its arguments.
pub(super) fn expand_words(words: &[String], env: &Lookup<'_>) -> Result<Vec<String>, String> {
    let mut budget = Budget::default();
    let words = words.iter().map(|word| budget.expand(word, |name| env.get(name).copied()));
    words.collect::<Result<_, _>>().map_err(|why| format!("the command line is {why}"))
}

/// Expands a `subPathExpr`, in which an unset or empty variable is an error.
pub(super) fn expand_strictly(text: &str, env: &Lookup<'_>) -> Result<String, String> {
    let mut missing = BTreeSet::new();
    // Linux's PATH_MAX, beside the references themselves.
    let expanded = Budget::new(text.len() + 4_096).expand(text, |name| {
        let found = env.get(name).copied().filter(|value| !value.is_empty());
        if found.is_none() {
            missing.insert(name.to_owned());
        }
        found
    });
    let expanded = expanded.map_err(|why| format!("the expanded subPathExpr is {why}"))?;
    if missing.is_empty() {
        return Ok(expanded);
    }
    Err(format!("missing value for {}", Vec::from_iter(missing).join(", ")))
}

/// The Service variables, in Kubernetes' and Docker links' formats.
fn service_variables(services: &[Arc<Service>]) -> Vec<(String, String)> {
    let mut list = Vec::new();
    for service in services {
        let Some(spec) = &service.spec else { continue };
        let Some(ip) = spec.cluster_ip.as_deref().filter(|ip| !matches!(*ip, "" | "None")) else {
            continue;
        };
        let ports = spec.ports.as_deref().unwrap_or_default();
        let Some(first) = ports.first() else { continue };
        let upper = |text: &str| text.to_uppercase().replace('-', "_");
        let name = upper(service.metadata.name.as_deref().unwrap_or_default());
        let mut set = |key: String, value: String| list.push((format!("{name}_{key}"), value));
        set("SERVICE_HOST".to_owned(), ip.to_owned());
        set("SERVICE_PORT".to_owned(), first.port.to_string());
        for port in ports {
            if let Some(port_name) = port.name.as_deref().filter(|it| !it.is_empty()) {
                set(format!("SERVICE_PORT_{}", upper(port_name)), port.port.to_string());
            }
        }
        for (index, port) in ports.iter().enumerate() {
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            let url = format!("{}://{}", protocol.to_lowercase(), host_port(ip, port.port));
            if index == 0 {
                set("PORT".to_owned(), url.clone());
            }
            let base = format!("PORT_{}_{protocol}", port.port);
            set(base.clone(), url);
            set(format!("{base}_PROTO"), protocol.to_lowercase());
            set(format!("{base}_PORT"), port.port.to_string());
            set(format!("{base}_ADDR"), ip.to_owned());
        }
    }
    list
}

#[cfg(test)]
#[path = "env_tests.rs"]
mod tests;
