//! Copies ingress-nginx's settings to the built-in controller's class, so that it can take over the
//! Ingresses later. ingress-nginx itself keeps running.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Context as _;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::IngressClass;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kijabi_common::terminal::say;
use kijabi_ingress::{CLASS, HSTS};
use kijabi_lifecycle::machine::api::until;
use kijabi_model::well_known::ingress::{
    FORCE_SSL_REDIRECT, FORWARDED_HEADERS_FROM, PROXY_PROTOCOL_FROM, SHARE_WITH, SSL_REDIRECT,
};
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

use crate::process::postpone;

const LABEL: &str = "app.kubernetes.io/name=ingress-nginx";
/// Marks the class, so that a second run does not undo the administrator's changes.
const TAKEN_FROM: &str = "kijabi.io/settings-from";

#[derive(Debug, Default)]
struct Translation {
    annotations: BTreeMap<&'static str, String>,
    warnings: Vec<String>,
}

/// A failure is only a warning, because ingress-nginx still serves its Ingresses.
pub(crate) async fn take_ingress_settings(client: &Client, data: &Path) {
    if let Err(error) = take(client, data).await {
        postpone("ingress-nginx's settings are not taken over", &format!("{error:#}"));
    }
}

async fn take(client: &Client, data: &Path) -> anyhow::Result<()> {
    let mut found = config_maps(client).await.context("cannot look for ingress-nginx")?;
    let Some((namespace, name)) = found.pop_first() else {
        return Ok(());
    };
    if !found.is_empty() {
        say(format_args!(
            "[takeover] WARNING: ingress-nginx is installed more than once, so the IngressClass {CLASS} gets none of its settings"
        ));
        return Ok(());
    }
    let classes = Api::<IngressClass>::all(client.clone());
    let class = until("the IngressClass", data, async || Ok(classes.get(CLASS).await?)).await?;
    if class.annotations().contains_key(TAKEN_FROM) {
        return Ok(());
    }
    let config = Api::<ConfigMap>::namespaced(client.clone(), &namespace).get_opt(&name).await?;
    let Translation { mut annotations, warnings } =
        translate(config.and_then(|it| it.data).unwrap_or_default());
    // Only what a new class has by default is turned off; other values are the administrator's.
    annotations.retain(|key, value| value == "false" || !class.annotations().contains_key(*key));
    let taken: Vec<_> = annotations.iter().map(|(key, value)| format!("{key}={value}")).collect();
    annotations.insert(TAKEN_FROM, format!("{namespace}/{name}"));
    let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
    classes.patch(CLASS, &PatchParams::default(), &patch).await?;
    say(format_args!(
        "[takeover] the IngressClass {CLASS} has ingress-nginx's settings: {}",
        taken.join(" ")
    ));
    for warning in warnings {
        say(format_args!("[takeover] WARNING: {warning}"));
    }
    Ok(())
}

/// The namespace and name of each controller's ConfigMap. Any tenant can use ingress-nginx's labels,
/// so the search starts from the bindings, which only an administrator can create.
async fn config_maps(client: &Client) -> kube::Result<BTreeSet<(String, String)>> {
    let (labelled, mut found) = (ListParams::default().labels(LABEL), BTreeSet::new());
    let bindings = Api::<ClusterRoleBinding>::all(client.clone()).list(&labelled).await?;
    let subjects = bindings.into_iter().flat_map(|it| it.subjects.unwrap_or_default());
    for own in subjects.filter_map(|it| it.namespace).collect::<BTreeSet<_>>() {
        let deployments = Api::<Deployment>::namespaced(client.clone(), &own);
        let deployments = deployments.list(&labelled).await?.into_iter();
        let sets = Api::<DaemonSet>::namespaced(client.clone(), &own).list(&labelled).await?;
        let pods = deployments.filter_map(|it| it.spec.template.spec);
        let pods = pods.chain(sets.into_iter().filter_map(|it| it.spec.template.spec));
        let arguments =
            pods.flat_map(|it| it.containers).flat_map(|it| it.args.unwrap_or_default());
        found.extend(arguments.filter_map(|argument| {
            let (namespace, name) = argument.strip_prefix("--configmap=")?.split_once('/')?;
            Some((namespace.replace("$(POD_NAMESPACE)", &own), name.to_owned()))
        }));
    }
    Ok(found)
}

/// Takes from `config` what the class can express, and reports the rest.
fn translate(mut config: BTreeMap<String, String>) -> Translation {
    let mut result = Translation::default();
    // ingress-nginx merges the paths of all namespaces.
    result.annotations.insert(SHARE_WITH, "*".to_owned());
    for (key, default, annotation) in
        [("ssl-redirect", true, SSL_REDIRECT), ("force-ssl-redirect", false, FORCE_SSL_REDIRECT)]
    {
        let is_on = take_switch(&mut config, key).unwrap_or(default);
        if is_on || default {
            result.annotations.insert(annotation, is_on.to_string());
        }
    }
    // The built-in header always includes subdomains, and browsers remember it for a year.
    if ["hsts", "hsts-include-subdomains"]
        .map(|it| take_switch(&mut config, it))
        .contains(&Some(false))
    {
        result.annotations.insert(HSTS, "false".to_owned());
    }
    // With the PROXY protocol, ingress-nginx takes no address from headers. A proxy that sets
    // another header may pass on its client's X-Forwarded-For unchanged.
    config.retain(|key, it| {
        key != "forwarded-for-header" || !it.eq_ignore_ascii_case("x-forwarded-for")
    });
    let annotation = if take_switch(&mut config, "use-proxy-protocol") == Some(true) {
        Some(PROXY_PROTOCOL_FROM)
    } else if config.contains_key("forwarded-for-header") {
        None
    } else {
        (take_switch(&mut config, "use-forwarded-headers") == Some(true))
            .then_some(FORWARDED_HEADERS_FROM)
    };
    if let Some(annotation) = annotation {
        // ingress-nginx trusts everyone by default, but clients can reach the built-in one directly.
        let is_bounded = |list: &String| list.split(',').all(|it| !it.trim().ends_with("/0"));
        match config.remove("proxy-real-ip-cidr").filter(is_bounded) {
            Some(list) => drop(result.annotations.insert(annotation, list)),
            None => result.warnings.push(format!(
                "ingress-nginx takes any client for a proxy; before the built-in ingress replaces it, name yours: \
                 kubectl annotate ingressclass {CLASS} {annotation}=CIDR"
            )),
        }
    }
    if !config.is_empty() {
        let keys = config.into_keys().collect::<Vec<_>>().join(", ");
        result.warnings.push(format!(
            "the built-in ingress does not get these settings of ingress-nginx: {keys}"
        ));
    }
    result
}

/// Removes a key whose value is one that Go's `strconv.ParseBool` accepts.
fn take_switch(config: &mut BTreeMap<String, String>, key: &str) -> Option<bool> {
    let is_on = match config.get(key)?.as_str() {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => true,
        "0" | "f" | "F" | "false" | "False" | "FALSE" => false,
        _ => return None,
    };
    config.remove(key);
    Some(is_on)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_taken_over_without_trusting_more_clients() {
        for (config, taken, warned) in [
            ("", "ssl-redirect=true", ""),
            ("hsts=false", "hsts=false ssl-redirect=true", ""),
            ("hsts=true hsts-include-subdomains=false", "hsts=false ssl-redirect=true", ""),
            (
                "ssl-redirect=false force-ssl-redirect=True",
                "force-ssl-redirect=true ssl-redirect=false",
                "",
            ),
            (
                "ssl-redirect=no global-auth-url=x",
                "ssl-redirect=true",
                ": global-auth-url, ssl-redirect",
            ),
            (
                "use-forwarded-headers=true proxy-real-ip-cidr=10.0.0.0/8,::1 forwarded-for-header=X-Forwarded-For",
                "forwarded-headers-from=10.0.0.0/8,::1 ssl-redirect=true",
                "",
            ),
            (
                "use-proxy-protocol=true use-forwarded-headers=true proxy-real-ip-cidr=10.0.0.1",
                "proxy-protocol-from=10.0.0.1 ssl-redirect=true",
                ": use-forwarded-headers",
            ),
            ("use-proxy-protocol=true", "ssl-redirect=true", "proxy-protocol-from=CIDR"),
            (
                "use-forwarded-headers=1 proxy-real-ip-cidr=::1,0.0.0.0/0",
                "ssl-redirect=true",
                "headers-from=CIDR",
            ),
            (
                "use-forwarded-headers=true forwarded-for-header=X-Real-IP proxy-real-ip-cidr=::1",
                "ssl-redirect=true",
                ": forwarded-for-header, proxy-real-ip-cidr, use-forwarded-headers",
            ),
        ] {
            let pairs = config.split(' ').filter_map(|it| it.split_once('='));
            let Translation { mut annotations, warnings } =
                translate(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect());
            assert_eq!(annotations.remove(SHARE_WITH).as_deref(), Some("*"));
            let shown: Vec<_> = annotations.iter().map(|(key, it)| format!("{key}={it}")).collect();
            assert_eq!(shown.join(" ").replace("kijabi.io/", ""), taken, "{config}");
            assert_eq!(warnings.len(), usize::from(!warned.is_empty()), "{config}: {warnings:?}");
            assert!(warnings.concat().ends_with(warned), "{config}: {warnings:?}");
        }
    }
}
