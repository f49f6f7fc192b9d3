//! Checks the Services that a pod mentions in its command, environment or error logs.

use std::collections::BTreeMap;

use kijabi_model::look::Look as _;
use kijabi_model::selector::LabelSelector;
use serde_json::Value;

use super::{Diagnosis, Facts, Report, Severity};
use crate::objects::{self, meta};
use crate::resources::Catalog;
use crate::session::core_path;
use crate::why::service;

const SERVICES_MAX: usize = 8;

/// Texts that may name hosts, in lower case.
#[derive(Default)]
pub(super) struct Mentions {
    /// Commands, arguments and the values of variables.
    pub(super) settings: String,
    pub(super) errors: String,
}

impl Mentions {
    pub(super) fn add(&mut self, pod: &Value, errors: Vec<&str>) {
        let values = pod["spec"].list("containers").iter().flat_map(|it| {
            it.list("command")
                .iter()
                .chain(it.list("args"))
                .chain(it.list("env").iter().map(|it| &it["value"]))
        });
        self.settings.extend(values.filter_map(Value::as_str).map(|it| it.to_lowercase() + "\n"));
        self.errors.extend(errors.iter().map(|it| it.to_lowercase() + "\n"));
    }
}

/// Each word that could be a host, with its port.
pub(super) fn hosts(text: &str) -> impl Iterator<Item = (&str, Option<u16>)> {
    let words = text.split(|it: char| !it.is_ascii_alphanumeric() && !".-:".contains(it));
    words.filter(|it| it.starts_with(char::is_alphanumeric)).filter_map(|word| {
        let mut parts = word.split(':');
        Some((parts.next()?.trim_end_matches('.'), parts.next().and_then(|it| it.parse().ok())))
    })
}

/// Namespace and name in `NAME.NAMESPACE.svc…`.
pub(super) fn service_in(host: &str) -> Option<[&str; 2]> {
    let mut labels = host
        .strip_suffix(".svc")
        .or_else(|| Some(host.split_once(".svc.")?.0))?
        .rsplit('.')
        .filter(|it| !it.is_empty());
    Some([labels.next()?, labels.next()?])
}

pub(super) fn check(
    facts: &Facts,
    catalog: &Catalog,
    pod: &Value,
    mentions: &Mentions,
    report: &mut Report,
) {
    let (namespace, mut named) =
        (meta(pod, "namespace"), BTreeMap::<_, (Option<u16>, bool)>::new());
    let near = facts.select(&core_path(namespace, "services", ""), &[]).unwrap_or_default();
    for (text, is_error) in [(&mentions.settings, false), (&mentions.errors, true)] {
        for (host, port) in hosts(text) {
            let short = host.split_once('.').filter(|it| it.1 == namespace).map_or(host, |it| it.0);
            let local =
                near.iter().find(|it| meta(it, "name") == short || it["spec"]["clusterIP"] == host);
            // A bare word may mean anything.
            let local =
                local.filter(|_| is_error || port.is_some() || text.contains(&format!("//{host}")));
            if let Some(service) =
                service_in(host).or(local.map(|it| [namespace, meta(it, "name")]))
            {
                let entry = named.entry(service).or_default();
                *entry = (port.or(entry.0), is_error);
            }
        }
    }
    for ([place, name], (port, is_error)) in named.into_iter().take(SERVICES_MAX) {
        let Ok(target) = catalog.named("services").map(|it| it.target(place, name)) else { return };
        let Some(found) = report.read("the Services that it names", facts.find(&target.path()))
        else {
            continue;
        };
        let is_own = |spec: &Value| {
            place == namespace
                && spec.has("selector")
                && LabelSelector::from_labels(spec.get("selector")).matches_object(pod)
        };
        let part = match &found {
            Some(it) if is_own(&it["spec"]) || objects::is_terminating(it) => continue,
            Some(it) if port.is_none() || it["spec"]["clusterIP"] == "None" => {
                service::explain(facts, catalog, &target, it)
                    .or_root_cause(place, &target.to_string())
            }
            _ => service::explain_port(facts, catalog, [place, name], &port.into()),
        };
        let severity = match (is_error, part.health() == objects::Health::Bad) {
            (true, true) => Severity::Fault,
            (false, false) if mentions.errors.is_empty() => continue,
            (false, false) => Severity::Note,
            _ => Severity::Hint,
        };
        let (mut holder, source) =
            (Diagnosis::default(), if is_error { "errors" } else { "settings" });
        holder.mention(&format!("its {source} name {}, which", target.in_full()), part);
        for mut reason in holder.reasons {
            reason.causes.retain(|_| severity == Severity::Fault);
            report.add(severity, reason);
        }
    }
}
