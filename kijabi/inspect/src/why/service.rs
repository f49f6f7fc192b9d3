//! Diagnoses a Service that has no endpoints or no external address.

use std::collections::BTreeMap;

use kijabi_common::ip::Family;
use kijabi_model::look::Look as _;
use kijabi_model::selector::LabelSelector;
use kijabi_model::well_known::SERVICE_LABEL;
use serde_json::Value;

use super::{
    Answer, Excuse, Facts, Reason, Verdict, all_of, is_recent, pod, policy, warnings, workload,
    written,
};
use crate::objects::{self, Health, meta};
use crate::resources::{Catalog, Target};
use crate::session::{api_path, core_path};

/// Diagnoses one Service port, which an Ingress or a webhook references by number or name.
pub(super) fn behind(
    facts: &Facts,
    catalog: &Catalog,
    [namespace, name]: [&str; 2],
    port: &Value,
) -> Answer {
    let examine = || {
        let target = catalog.named("services")?.target(namespace, name);
        let Some(mut service) = facts.find(&target.path())? else {
            let others = facts.list(&target.collection(), &[]).unwrap_or_default();
            let names: Vec<&str> = others.iter().map(|it| meta(it, "name")).collect();
            let names = if names.is_empty() { "none".to_owned() } else { objects::some_of(&names) };
            return Ok(Answer::waiting(
                "does not exist",
                vec![Reason::new(format!("Services in namespace {namespace}: {names}"))],
            ));
        };
        if service["spec"]["type"] == "ExternalName" {
            return Ok(explain(facts, catalog, &target, &service));
        }
        let ports = service["spec"].list("ports");
        let Some(own) = ports.iter().find(|it| it["port"] == *port || it["name"] == *port).cloned()
        else {
            let all = ports
                .iter()
                .map(|it| format!("{} {}", it["port"], it.text("name")).trim().to_owned());
            let all = Reason::new(format!("its ports: {}", all.collect::<Vec<_>>().join(", ")));
            return Ok(Answer::waiting(format!("has no port {port}"), vec![all]));
        };
        // Its other ports and its external address do not matter here.
        (service["spec"]["ports"], service["spec"]["type"]) =
            (vec![own.clone()].into(), "ClusterIP".into());
        let mut answer = explain(facts, catalog, &target, &service);
        answer.excuse = answer.excuse.filter(|it| *it == Excuse::Passing);
        if answer.is_healthy()
            && !facts
                .pods_of(&target, &service)?
                .iter()
                .flat_map(|it| probes(it, &own))
                .any(|probe| probe["scheme"] == "HTTP")
        {
            answer.not_examined(&format!(
                "whether the pods speak plain HTTP on port {}: no readiness probe tries that",
                own["targetPort"]
            ));
        }
        anyhow::Ok(answer)
    };
    let mut answer = examine().unwrap_or_else(|it| Answer::unknown(&it.to_string(), Vec::new()));
    answer.need("services", namespace, name);
    answer.blaming(namespace, &format!("service/{name}"))
}

/// The readiness probes that connect to a Service port's target port.
fn probes<'a>(pod: &'a Value, port: &Value) -> impl Iterator<Item = &'a Value> + use<'a> {
    let number = policy::number_of(pod, &port["targetPort"]).filter(|_| port["protocol"] == "TCP");
    let all = objects::containers(pod)
        .flat_map(|it| ["httpGet", "tcpSocket", "grpc"].map(|way| &it["readinessProbe"][way]));
    all.filter(|it| it.has("port")).filter(move |it| {
        number.is_some() && !it.has("host") && policy::number_of(pod, &it["port"]) == number
    })
}

pub(super) fn explain(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    service: &Value,
) -> Answer {
    let spec = &service["spec"];
    if spec.text("type") == "ExternalName" {
        let mut answer = Answer::fine(format!("is an alias of {}", spec.text("externalName")));
        answer.not_examined("whether that name resolves");
        return answer;
    }
    let found = if spec.size("selector") == 0 {
        manual(facts, target, spec)
    } else {
        selected(facts, catalog, target, service)
    };
    let mut answer = found.unwrap_or_else(|error| Answer::unknown(&error.to_string(), Vec::new()));
    let addresses = service["status"]["loadBalancer"].list("ingress");
    if spec.text("type") == "LoadBalancer" && addresses.is_empty() {
        let may_wait = !answer.is_unhealthy() || answer.excuse.is_some();
        answer.excuse =
            (may_wait && is_recent(facts, written(service, false))).then_some(Excuse::Passing);
        answer.verdict = Verdict::Unhealthy;
        answer.summary.push_str("; it has no external address");
        let unmet = service["status"].list("conditions").iter();
        let unmet = unmet.filter(|it| it.text("status") != "True").map(objects::reason);
        let warnings = warnings(facts, service).into_iter().map(|reason| reason.text);
        let text = "no load balancer controller has given it an address";
        answer.reasons.push(Reason::with(text, unmet.chain(warnings)));
    }
    answer
}

fn manual(facts: &Facts, target: &Target, spec: &Value) -> anyhow::Result<Answer> {
    let path = api_path("discovery.k8s.io/v1", &target.namespace, "endpointslices", "");
    let label = format!("{SERVICE_LABEL}={}", target.name);
    let slices = facts.list(&path, &[("labelSelector", &label)])?;
    let endpoints = slices.iter().flat_map(|slice| slice.list("endpoints"));
    let count = endpoints.filter(|it| it["conditions"]["ready"] != false).count();
    if count == 0 {
        let text = "it has no selector, and no EndpointSlice names a ready address for it";
        return Ok(Answer::waiting("has no endpoints", vec![Reason::new(text)]).intended());
    }
    let mut answer = Answer::fine(format!("has ready endpoints: {count}"));
    for port in spec.list("ports") {
        let (name, mut offered) =
            (port.text("name"), slices.iter().flat_map(|it| it.list("ports")));
        if spec["clusterIP"] != "None" && !offered.any(|it| it.text("name") == name) {
            answer.fault(Reason::new(format!(
                "port {} is named {name:?}, and no port of its endpoints has that name",
                port["port"]
            )));
        }
    }
    // API servers keep their own endpoints, by leases.
    if (&*target.namespace, &*target.name) != ("default", "kubernetes") {
        answer.not_examined("whether those addresses answer");
    }
    Ok(answer)
}

/// No pod matches: its workloads have none, or the selector is wrong.
fn unselected(
    facts: &Facts,
    catalog: &Catalog,
    namespace: &str,
    service: &Value,
) -> anyhow::Result<Answer> {
    let spec = &service["spec"];
    let selector = LabelSelector::from_labels(spec.get("selector"));
    let text = format!("its selector {selector} matches no running pod in {namespace}");
    let mut answer = Answer::waiting("has no endpoints", vec![Reason::new(text)]);
    for resource in ["deployments.apps", "statefulsets.apps", "daemonsets.apps", "jobs.batch"] {
        for (owner, object) in all_of(facts, catalog, resource, namespace).unwrap_or_default() {
            if selector.matches_object(objects::pod_template(&object)) {
                let part = workload::explain(facts, &owner, &object)
                    .blaming(namespace, &owner.to_string());
                answer.excuse = part.excuse.or(Some(Excuse::Intended));
                answer.need(resource, namespace, &owner.name);
                answer.mention(&owner.to_string(), Answer { verdict: Verdict::Unhealthy, ..part });
            }
        }
    }
    if answer.excuse.is_none() {
        if namespace == "kube-system" && spec["selector"]["k8s-app"] == "kube-dns" {
            return Ok(Answer::unknown(
                "it has no pods, and the nodes may answer for it",
                Vec::new(),
            )
            .intended());
        }
        let pods = facts.list(&core_path(namespace, "pods", ""), &[])?;
        answer.reasons[0].details = near(spec, &pods);
        // An operator keeps a Service for each role, also for one that no pod has, such as replica.
        let owner = |it: &Value| objects::controller(it).map(objects::referred);
        if owner(service).is_some()
            && pods
                .iter()
                .any(|it| owner(it) == owner(service) && objects::state_of(it).1 == Health::Good)
        {
            answer.excuse = Some(Excuse::Intended);
        }
    }
    Ok(answer)
}

/// A Service's address leads only to pods with an address of its family.
fn check_families(spec: &Value, pods: &[Value], answer: &mut Answer) {
    let addresses = pods.iter().flat_map(|pod| pod["status"].list("podIPs"));
    let had: Vec<_> = addresses.map(|it| Family::of_text(it.text("ip")).name()).collect();
    for family in spec.list("ipFamilies").iter().filter_map(Value::as_str) {
        if !had.is_empty() && !had.contains(&family) {
            answer.fault(Reason::new(format!(
                "it has the family {family}, and none of its pods has an {family} address"
            )));
        }
    }
}

fn selected(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    service: &Value,
) -> anyhow::Result<Answer> {
    let spec = &service["spec"];
    let mut pods = facts.pods_of(target, service)?;
    pods.retain(|pod| !matches!(pod["status"].text("phase"), "Succeeded" | "Failed"));
    if pods.is_empty() {
        return unselected(facts, catalog, &target.namespace, service);
    }
    let ready = pods.iter().filter(|pod| pod::state(facts, pod).1 == Health::Good).count();
    let mut answer = Answer::fine(format!("has {ready} of {} pods ready", pods.len()));
    if ready < pods.len()
        && spec.flag("publishNotReadyAddresses")
        && pods.iter().any(|pod| pod["status"].has("podIP"))
    {
        answer.not_examined(
            "the pods that are not ready, to which it leads too (publishNotReadyAddresses)",
        );
    } else if ready == 0 {
        (answer.verdict, answer.excuse) = (Verdict::Unhealthy, Some(Excuse::Passing));
    }
    pod::of_many(facts, &pods, &mut answer);
    check_families(spec, &pods, &mut answer);
    for port in spec.list("ports") {
        let has_it = |pod: &Value| declares(pod, port) || probes(pod, port).next().is_some();
        if !facts.is_brief && !pods.iter().any(has_it) {
            answer.reasons.extend(better_selector(facts, &target.namespace, port));
        }
        check_port(port, &pods, &mut answer);
    }
    policy::examine(facts, service, &pods, &mut answer);
    for field in ["externalTrafficPolicy", "internalTrafficPolicy"]
        .into_iter()
        .filter(|it| spec[it] == "Local")
    {
        answer.reasons.push(Reason::new(format!(
            "{field} is Local: nodes without one of its pods drop that traffic"
        )));
    }
    Ok(answer)
}

fn declared(pod: &Value) -> impl Iterator<Item = &Value> {
    objects::containers(pod).flat_map(|it| it.list("ports"))
}

fn declares(pod: &Value, port: &Value) -> bool {
    declared(pod).any(|it| {
        [&it["name"], &it["containerPort"]].contains(&&port["targetPort"])
            && it["protocol"] == port["protocol"]
    })
}

/// The pods that have a port which the selected ones lack.
fn better_selector(facts: &Facts, namespace: &str, port: &Value) -> Option<Reason> {
    let all = facts.list(&core_path(namespace, "pods", ""), &[]).ok()?;
    let names: Vec<_> =
        all.iter().filter(|it| declares(it, port)).map(|it| meta(it, "name")).collect();
    let (wanted, some) = (&port["targetPort"], objects::some_of(&names));
    let text =
        format!("its selector may be wrong: it leaves out the pods with port {wanted}: {some}");
    (!names.is_empty()).then(|| Reason::new(text))
}

fn check_port(port: &Value, pods: &[Value], answer: &mut Answer) {
    let wanted = &port["targetPort"];
    let field = if wanted.is_string() { "name" } else { "containerPort" };
    let lacking: Vec<&str> =
        pods.iter().filter(|it| !declares(it, port)).map(|it| meta(it, "name")).collect();
    let text = format!("port {} goes to target port {wanted}, which", port["port"]);
    if lacking.len() == pods.len() {
        let same = pods.iter().flat_map(declared).find(|it| it[field] == *wanted);
        let other = pods
            .iter()
            .flat_map(declared)
            .find(|it| it.has(field))
            .map(|it| format!("; is {} meant?", it[field]));
        let hint = same
            .map(|it| format!(" for {}, but for {}", port.text("protocol"), it.text("protocol")))
            .or(other);
        let reason =
            Reason::new(format!("{text} no pod declares{}", hint.as_deref().unwrap_or_default()));
        if wanted.is_string() {
            return answer
                .fault(Reason { details: vec!["so it has no endpoints".into()], ..reason });
        }
        let owners = pods.iter().filter_map(pod::workload_of).take(1);
        let details = owners
            .map(|(kind, name)| {
                format!("or is its selector wrong? It picks the pods of {kind} {name}")
            })
            .collect();
        answer.reasons.extend(hint.map(|_| Reason { details, ..reason }));
    } else if !lacking.is_empty() && !wanted.is_string() {
        answer.reasons.push(Reason::new(format!(
            "{text} {} does not declare: is the selector too wide?",
            objects::some_of(&lacking)
        )));
    }
    if !answer.is_unhealthy() && !pods.iter().all(|pod| probes(pod, port).next().is_some()) {
        answer.not_examined(&format!("whether the pods listen on port {wanted}, and not only on 127.0.0.1: no readiness probe tries it"));
    }
}

/// The pods that come closest to the selector, with what they have instead.
fn near(spec: &Value, pods: &[Value]) -> Vec<String> {
    let wanted = spec.entries("selector");
    let mut groups: BTreeMap<(usize, String), Vec<&str>> = BTreeMap::new();
    for pod in pods {
        let labels = &pod["metadata"]["labels"];
        let differing = wanted.iter().filter(|(key, value)| labels[key] != **value);
        let instead = differing.map(|(key, _)| match labels[key].as_str() {
            Some(value) => format!("{key}={value}"),
            None => format!("no label {key}"),
        });
        let instead: Vec<String> = instead.collect();
        if !instead.is_empty() && wanted.iter().any(|(key, _)| labels.has(key)) {
            groups.entry((instead.len(), instead.join(", "))).or_default().push(meta(pod, "name"));
        }
    }
    let nearest = groups.iter().take(3);
    nearest.map(|((_, has), names)| format!("with {has}: {}", objects::some_of(names))).collect()
}
