//! Finds the kubeconfig as kubectl does, and reduces it to the one context in use.

use std::env;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use kube::config::{Kubeconfig, KubeconfigError};
use serde_json::{Map, Value};
use serde_saphyr::options::DuplicateKeyPolicy;

use crate::cli::Connection;
use crate::suggested;

/// The kubeconfig with one context, one cluster and at most one user; `--namespace` is in the context.
/// From now on, suggested commands name that context.
pub(crate) fn load(flags: &Connection) -> anyhow::Result<Kubeconfig> {
    let mut config = Kubeconfig::default();
    let mut paths = Vec::new();
    for file in files(flags)? {
        // Paths are relative to the file's directory, and must stay valid in a copy elsewhere.
        let absolute = std::path::absolute(&file)?;
        let text = kijabi_common::config_text::read(&file).map_err(anyhow::Error::from);
        let read = text.and_then(|text| Ok(parse(&text, absolute.parent())?));
        let read = read.with_context(|| format!("cannot use {}", file.display()))?;
        config = config.merge(read)?;
        paths.push(absolute);
    }
    let name = flags.context.clone().or(config.current_context.take());
    let name = name.context("the kubeconfig has no current context; name one with --context")?;
    config.contexts.retain(|named| named.name == name);
    let context = config.contexts.first_mut().and_then(|named| named.context.as_mut());
    let context = context.with_context(|| format!("the kubeconfig has no context {name:?}"))?;
    context.namespace = flags.namespace.clone().or(context.namespace.take());
    context.namespace.take_if(|namespace| namespace.is_empty());
    config.clusters.retain(|named| named.name == context.cluster);
    config.auth_infos.retain(|named| Some(&named.name) == context.user.as_ref());
    suggested::use_cluster(&paths, &name);
    config.current_context = Some(name);
    Ok(config)
}

/// Reads a kubeconfig as leniently as kubectl does. Relative paths start at `directory`.
pub fn parse(text: &str, directory: Option<&Path>) -> Result<Kubeconfig, KubeconfigError> {
    let strict = Kubeconfig::from_yaml(text);
    let tree = match &strict {
        Ok(config) => serde_json::to_value(config).ok(),
        Err(_) => {
            let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
            serde_saphyr::from_str_with_options(text, options).ok()
        }
    };
    let Some(mut tree) = tree else { return strict };
    for kind in ["cluster", "user", "context"] {
        let entries =
            tree.get_mut(format!("{kind}s")).and_then(Value::as_array_mut).into_iter().flatten();
        for fields in entries.filter_map(|it| it.get_mut(kind)?.as_object_mut()) {
            normalize(fields, directory.unwrap_or(Path::new("")));
            if kind == "context" {
                fields.entry("cluster").or_insert("".into());
            }
        }
    }
    serde_json::from_value(tree).or(strict)
}

/// Go treats an empty string as unset, and skips line breaks in base64.
fn normalize(fields: &mut Map<String, Value>, directory: &Path) {
    fields.retain(|_, value| value != "" && !value.is_null());
    for (name, value) in fields {
        match (name.as_str(), value) {
            ("exec", Value::Object(exec)) => normalize(exec, directory),
            ("command", Value::String(program)) if !program.contains('/') => {}
            (
                "certificate-authority"
                | "client-certificate"
                | "client-key"
                | "tokenFile"
                | "command",
                Value::String(path),
            ) => *path = directory.join(&path).display().to_string(),
            (name, Value::String(data)) if name.ends_with("-data") => {
                data.retain(|it| !it.is_ascii_whitespace());
            }
            _ => {}
        }
    }
}

fn files(flags: &Connection) -> anyhow::Result<Vec<PathBuf>> {
    if let Some(file) = &flags.kubeconfig {
        return Ok(vec![file.clone()]);
    }
    if let Some(list) = env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        let found: Vec<_> = env::split_paths(&list).filter(|file| file.exists()).collect();
        ensure!(!found.is_empty(), "KUBECONFIG names no file that exists: {}", list.display());
        return Ok(found);
    }
    let data = env::var_os("KIJABI_DATA").unwrap_or_else(|| "/var/lib/kijabi".into());
    let usual = [
        env::home_dir().map(|home| home.join(".kube/config")),
        Some(Path::new(&data).join("admin.conf")),
        Some("/etc/kubernetes/admin.conf".into()),
    ];
    let found = usual.into_iter().flatten().find(|file| file.exists());
    Ok(vec![found.context("found no kubeconfig: set KUBECONFIG or use --kubeconfig")?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forms_that_kubectl_reads_are_read() {
        let usual = "clusters: [{name: a, cluster: {certificate-authority: '', certificate-authority-data: \"YQ\\n==\"}}]\n\
            users: [{name: a, user: {tokenFile: '', token: t, client-key: key}}]\n";
        for more in ["", "kind: Config\nkind: Config", "contexts: [{name: b, context: {user: a}}]"]
        {
            let config = parse(&format!("{usual}{more}"), Some(Path::new("/home"))).unwrap();
            let config = serde_json::to_value(config).unwrap();
            assert_eq!(
                config["clusters"][0]["cluster"],
                serde_json::json!({"certificate-authority-data": "YQ=="})
            );
            assert_eq!(
                config["users"][0]["user"],
                serde_json::json!({"token": "t", "client-key": "/home/key"})
            );
        }
    }
}
