//! Finds the kubeconfig as kubectl does, and reduces it to the one context in use.

use std::env;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use kube::config::Kubeconfig;

use crate::cli::Connection;

/// The kubeconfig with one context, one cluster and at most one user; `--namespace` is in the context.
pub(crate) fn load(flags: &Connection) -> anyhow::Result<Kubeconfig> {
    let mut config = Kubeconfig::default();
    for file in files(flags)? {
        // Paths in the file are taken from its directory, and must hold in a copy elsewhere.
        let read = Kubeconfig::read_from(std::path::absolute(&file)?);
        let read = read.with_context(|| format!("cannot use {}", file.display()))?;
        config = config.merge(read)?;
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
    config.current_context = Some(name);
    Ok(config)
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
