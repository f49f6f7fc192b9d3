//! Failures that Kijabi's API servers, ingress and DNS have counted. The server shows each only to
//! those who may read its source.

use std::collections::{BTreeMap, HashSet};

use jiff::Timestamp;
use kijabi_model::look::Look as _;
use serde_json::Value;

use super::dependencies::{Mentions, hosts, service_in};
use super::{Facts, MINUTE, REPEATS, Reason, Report, Severity, how_often, ready_since};
use crate::objects::{self, meta};
use crate::resources::{Catalog, Target};
use crate::session::core_path;
use crate::why::{ingress::routes, written};

const OF_PODS: &str = "failed API requests and DNS lookups";
const SHOWN_MAX: usize = 3;
const NXDOMAIN: i64 = 3;

/// The sum of one kind of failure over all pods and API servers.
struct FailureCount<'a> {
    latest: &'a Value,
    count: i64,
    successes: i64,
    time: Option<Timestamp>,
    age: i64,
}

impl FailureCount<'_> {
    fn often(&self) -> String {
        how_often(self.count, self.age)
    }

    /// A fault if it is ongoing. Clients back off for up to a minute between attempts.
    fn severity(&self) -> Severity {
        Severity::Fault.when(
            self.count >= REPEATS && self.age < MINUTE * 3 / 2,
            Severity::Hint.when(self.age < 5 * MINUTE, Severity::Note),
        )
    }
}

fn seen<'a>(
    facts: &'a Facts,
    source: &'static str,
    report: &mut Report,
    wanted: impl Fn(&Value) -> bool,
) -> Vec<FailureCount<'a>> {
    let list = if facts.is_past { None } else { facts.get("/history/failures").ok() };
    let Some(list) = report.read(source, list.ok_or(())) else { return Vec::new() };
    if list.int("unreached") > 0 {
        report.sources.insert("what other API servers saw", false);
    }
    let mut groups = BTreeMap::<_, Vec<&Value>>::new();
    for item in list.list("items").iter().filter(|it| wanted(it)) {
        groups.entry((item.text("source"), item.text("key"))).or_default().push(item);
    }
    let sum = |group: Vec<&'a Value>| {
        let latest = *group.iter().max_by_key(|it| it.int("last"))?;
        let [count, successes] = ["count", "successes"]
            .map(|field| group.iter().map(|it| it.int(field)).fold(0, i64::saturating_add));
        let time = Timestamp::from_millisecond(latest.int("last")).ok();
        Some(FailureCount { latest, count, successes, time, age: facts.age(time) })
    };
    let mut all: Vec<_> = groups.into_values().filter_map(sum).collect();
    all.sort_by_key(|it| (it.severity(), -it.count));
    all
}

/// One signal for each source: a missing role refuses many requests.
fn requests(all: &[FailureCount<'_>], strongest: Severity, report: &mut Report) {
    for (source, what) in [
        ("authorization", "authorization refused"),
        ("admission", "admission refused"),
        ("unserved", "no API served"),
    ] {
        let mut own = all.iter().filter(|it| it.latest["source"] == source);
        let Some(first) = own.next() else { continue };
        let request = &first.latest["request"];
        let severity = match (source, request.text("verb")) {
            // That is how programs look for optional APIs.
            ("unserved", _) if first.count < REPEATS => Severity::Note,
            ("unserved", "get" | "delete") => Severity::Note,
            ("unserved", _) => first.severity().max(Severity::Hint),
            _ => first.severity(),
        };
        let text = format!(
            "{what} service account {} {}: {}",
            request.text("account"),
            first.often(),
            first.latest.text("message")
        );
        report.add(
            severity.max(strongest),
            Reason::with(
                text,
                own.map(|it| format!("{}: {}", it.often(), it.latest.text("message"))),
            ),
        );
    }
}

pub(super) fn account(facts: &Facts, target: &Target, report: &mut Report) {
    let all = seen(facts, "failed API requests", report, |it| {
        it["namespace"] == target.namespace && it["request"]["account"] == target.name
    });
    requests(&all, Severity::Fault, report);
}

/// Refused requests for a custom resource may be those of its controller.
pub(super) fn controller(facts: &Facts, target: &Target, report: &mut Report) {
    let all = seen(facts, "failed API requests", report, |it| {
        let request = &it["request"];
        it["source"] != "unserved"
            && request["group"] == target.resource.group
            && request["resource"] == target.resource.plural
            && ["", &target.namespace].contains(&request.text("namespace"))
            && ["", &target.name].contains(&request.text("name"))
    });
    requests(&all, Severity::Hint, report);
}

pub(super) fn pods(facts: &Facts, live: &[&Value], mentions: &Mentions, report: &mut Report) {
    let (namespace, account) =
        (meta(live[0], "namespace"), live[0]["spec"].text("serviceAccountName"));
    let uids: HashSet<_> = live.iter().map(|it| meta(it, "uid")).collect();
    let own = seen(facts, OF_PODS, report, |it| {
        it["resource"] == "pods" && uids.contains(it.text("uid"))
    });
    requests(&own, Severity::Fault, report);
    let lookups = own.iter().filter(|it| it.latest["source"] == "dns");
    let mut lookups: Vec<_> = lookups.map(|it| lookup(facts, namespace, it, mentions)).collect();
    lookups.sort_by_key(|it| it.0);
    lookups.into_iter().take(SHOWN_MAX).for_each(|(severity, reason)| report.add(severity, reason));
    // A token that is bound to no pod may be anybody's.
    let shared = seen(facts, OF_PODS, report, |it| {
        it["resource"] == "serviceaccounts" && it["namespace"] == namespace && it["name"] == account
    });
    requests(&shared, Severity::Hint.when(account != "default", Severity::Note), report);
    // The server leaves them out for those who may not read logs.
    if own.is_empty() && report.sources.get("logs") == Some(&false) {
        report.sources.insert(OF_PODS, false);
    }
}

/// Programs also look up update servers and cloud metadata, so only a configured name is a fault.
fn lookup(
    facts: &Facts,
    namespace: &str,
    seen: &FailureCount<'_>,
    mentions: &Mentions,
) -> (Severity, Reason) {
    let (name, is_absent) = (seen.latest.text("key"), seen.latest.int("code") == NXDOMAIN);
    let [is_set, is_logged] =
        [&mentions.settings, &mentions.errors].map(|text| hosts(text).any(|it| it.0 == name));
    let services = facts
        .select("/api/v1/services", &[])
        .or_else(|_| facts.select(&core_path(namespace, "services", ""), &[]));
    let (mut services, is_local) =
        (services.unwrap_or_default(), service_in(name).is_some() || name.matches('.').count() < 2);
    services
        .retain(|it| is_local && name.split('.').take(2).any(|label| label == meta(it, "name")));
    let is_internal =
        service_in(name).is_some() || !services.is_empty() || is_logged && !name.contains('.');
    let strongest = match (is_internal, is_set, is_logged) {
        _ if seen.count < REPEATS && !is_logged
            || services.iter().any(|it| written(it, false) > seen.time) =>
        {
            Severity::Note
        }
        // Members of a set look for peers that may not exist yet.
        (_, _, false) if services.iter().any(|it| it["spec"]["clusterIP"] == "None") => {
            Severity::Hint
        }
        (true, ..) | (_, true, true) => Severity::Fault,
        (_, true, _) | (.., true) => Severity::Hint,
        _ => Severity::Hint.when(!name.contains('.'), Severity::Note),
    };
    let why = if is_absent {
        "no such name"
    } else {
        "not a name of the cluster, and the upstream servers failed"
    };
    let details = services.iter().take(SHOWN_MAX).map(|it| {
        if let Some(why) = unlisted_pod(facts, name, it) {
            return why;
        }
        let kind =
            if it["spec"]["clusterIP"] == "None" { "headless" } else { it["spec"].text("type") };
        format!(
            "there is a Service {} ({kind}) in namespace {}",
            meta(it, "name"),
            meta(it, "namespace")
        )
    });
    (
        seen.severity().max(strongest),
        Reason::with(format!("its DNS lookup of {name} failed {}: {why}", seen.often()), details),
    )
}

/// Why `POD.SERVICE` is not among a Service's names.
fn unlisted_pod(facts: &Facts, host: &str, service: &Value) -> Option<String> {
    let own = meta(service, "name");
    let (name, _) = host.split_once('.').filter(|it| it.1.split('.').next() == Some(own))?;
    match facts.get(&core_path(meta(service, "namespace"), "pods", name)) {
        Err(error) => (error.code == Some(404)).then(|| format!("service/{own} has no pod {name}")),
        Ok(pod) if pod["spec"]["subdomain"] != own => {
            Some(format!("the subdomain (serviceName) of pod/{name} is not {own}"))
        }
        Ok(pod) => (!super::is_ready(pod) && !service["spec"].flag("publishNotReadyAddresses"))
            .then(|| {
                format!(
                    "pod/{name} has no name until it is ready: service/{own} lacks \
                     publishNotReadyAddresses"
                )
            }),
    }
}

/// Since when a Service and its longest-serving pod have been as they are. Older failures may be over.
fn unchanged_since(
    facts: &Facts,
    catalog: &Catalog,
    namespace: &str,
    name: &str,
) -> Option<Timestamp> {
    let target =
        catalog.named("services").ok().filter(|_| !name.is_empty())?.target(namespace, name);
    let service = facts.find(&target.path()).ok()??;
    let pods = facts.selected_by(&target, &service).unwrap_or_default().into_iter();
    written(&service, false)
        .max(pods.filter(|it| !objects::is_terminating(it)).filter_map(ready_since).min())
}

/// Ingress failures for all routes, or for those to these Services.
pub(super) fn ingress(
    facts: &Facts,
    catalog: &Catalog,
    ingress: &Value,
    services: Option<&[String]>,
    report: &mut Report,
) {
    for it in seen(facts, "failed requests at Kijabi's ingress", report, |it| {
        it["uid"] == meta(ingress, "uid")
    }) {
        let (route, code, message) =
            (it.latest.text("key"), it.latest.int("code"), it.latest.text("message"));
        let path = routes(ingress)
            .find(|(host, path)| route.strip_prefix(host) == Some(path.text("path")));
        let service =
            path.map_or(&ingress["spec"]["defaultBackend"], |it| &it.1["backend"])["service"]
                .text("name");
        if services.is_some_and(|all| all.iter().all(|it| it != service)) {
            continue;
        }
        let since = written(ingress, false).max(unchanged_since(
            facts,
            catalog,
            meta(ingress, "namespace"),
            service,
        ));
        let (is_failing, recurs) = (!it.latest.flag("recovered"), it.count >= REPEATS);
        let severity = match code {
            // The status tells whether it has endpoints now.
            503 if !message.is_empty() && !message.contains("ExternalName") => Severity::Note,
            _ if it.time < since || it.count < it.successes / 20 && !is_failing => Severity::Note,
            500.. if is_failing && it.count > it.successes && (recurs || !message.is_empty()) => {
                Severity::Outage
            }
            300..400 if is_failing && recurs && it.count > it.successes => Severity::Outage,
            413 => Severity::Hint,
            500.. => Severity::Hint.when(
                recurs && it.age < 5 * MINUTE || is_failing && it.count >= it.successes / 20,
                Severity::Note,
            ),
            _ => Severity::Hint.when(it.successes == 0, Severity::Note),
        };
        let why = match (message, code) {
            ("", 300..400) => format!(
                "service/{service} redirects to the same URL: does it expect HTTPS \
                 (backend-protocol)?"
            ),
            ("", 404) => {
                format!("service/{service} answers so: does it serve that path, or need a rewrite?")
            }
            ("", 400) => {
                format!("service/{service} answers so: does it expect HTTPS, or another host?")
            }
            ("", _) => format!("service/{service} answers so"),
            _ => message.to_owned(),
        };
        let text = format!("requests for {route} got {code} ({}): {why}", it.often());
        report.add(
            severity,
            Reason::with(
                text,
                (it.successes > 0).then(|| format!("{} succeeded meanwhile", it.successes)),
            ),
        );
    }
}

pub(super) fn webhooks(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    configuration: &Value,
    report: &mut Report,
) {
    for it in seen(facts, "failed webhook calls", report, |it| {
        target.is(it.text("resource")) && it["name"] == target.name
    }) {
        let Some(hook) =
            configuration.list("webhooks").iter().find(|hook| hook["name"] == it.latest["key"])
        else {
            continue;
        };
        let (name, service, message) =
            (hook.text("name"), &hook["clientConfig"]["service"], it.latest.text("message"));
        let since = written(configuration, false).max(unchanged_since(
            facts,
            catalog,
            service.text("namespace"),
            service.text("name"),
        ));
        let (severity, effect) = match hook.text("failurePolicy") {
            _ if it.latest.flag("recovered") => (Severity::Note, "it has answered since"),
            _ if it.time < since || message.contains("no endpoints") => {
                (Severity::Note, "it has not been called since")
            }
            _ if it.age > 5 * MINUTE => (Severity::Hint, "it has not been called since"),
            "Ignore" => (Severity::Fault, "those writes passed without it (failurePolicy Ignore)"),
            _ => (Severity::Outage, "those writes were refused"),
        };
        report.add(
            severity,
            Reason::with(
                format!("calls of webhook {name} failed {}: {message}", it.often()),
                [effect.to_owned()],
            ),
        );
    }
}
