//! Diagnoses a Service that has no endpoints or no external address.

use std::collections::BTreeMap;

use kijabi_common::ip::Family;
use kijabi_model::look::Look as _;
use kijabi_model::selector::LabelSelector;
use kijabi_model::well_known::SERVICE_LABEL;
use serde_json::Value;

use super::{
    Diagnosis, Exemption, Facts, Reason, Verdict, all_of, is_recent, pod, policy, warnings,
    workload, written,
};
use crate::objects::{self, Health, meta};
use crate::resources::{Catalog, Target};
use crate::session::{api_path, core_path};

/// Diagnoses one Service port, which an Ingress or a webhook references by number or name.
pub(super) fn explain_port(
    facts: &Facts,
    catalog: &Catalog,
    [namespace, name]: [&str; 2],
    port: &Value,
) -> Diagnosis {
    let examine = || {
        let target = catalog.named("services")?.target(namespace, name);
        let Some(mut service) = facts.find(&target.path())? else {
            let others = facts.list(&target.collection(), &[]).unwrap_or_default();
            let names: Vec<&str> = others.iter().map(|it| meta(it, "name")).collect();
            let names = if names.is_empty() {
                "none".to_owned()
            } else {
                objects::abbreviated_list(&names)
            };
            return Ok(Diagnosis::unhealthy(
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
            return Ok(Diagnosis::unhealthy(format!("has no port {port}"), vec![all]));
        };
        // Its other ports and its external address do not matter here.
        (service["spec"]["ports"], service["spec"]["type"]) =
            (vec![own.clone()].into(), "ClusterIP".into());
        let mut diagnosis = explain(facts, catalog, &target, &service);
        diagnosis.exemption = diagnosis.exemption.filter(|it| *it == Exemption::Transient);
        if diagnosis.is_healthy()
            && !facts
                .pods_of(&target, &service)?
                .iter()
                .flat_map(|it| probes(it, &own))
                .any(|probe| probe["scheme"] == "HTTP")
        {
            diagnosis.not_examined(&format!(
                "whether the pods speak plain HTTP on port {}: no readiness probe tries that",
                own["targetPort"]
            ));
        }
        anyhow::Ok(diagnosis)
    };
    let mut diagnosis =
        examine().unwrap_or_else(|it| Diagnosis::unknown(&it.to_string(), Vec::new()));
    diagnosis.need("services", namespace, name);
    diagnosis.or_root_cause(namespace, &format!("service/{name}"))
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
) -> Diagnosis {
    let spec = &service["spec"];
    if spec.text("type") == "ExternalName" {
        let mut diagnosis =
            Diagnosis::healthy(format!("is an alias of {}", spec.text("externalName")));
        diagnosis.not_examined("whether that name resolves");
        return diagnosis;
    }
    let found = if spec.size("selector") == 0 {
        manual(facts, target, spec)
    } else {
        selected(facts, catalog, target, service)
    };
    let mut diagnosis =
        found.unwrap_or_else(|error| Diagnosis::unknown(&error.to_string(), Vec::new()));
    let addresses = service["status"]["loadBalancer"].list("ingress");
    if spec.text("type") == "LoadBalancer" && addresses.is_empty() {
        let may_wait = !diagnosis.is_unhealthy() || diagnosis.exemption.is_some();
        diagnosis.exemption =
            (may_wait && is_recent(facts, written(service, false))).then_some(Exemption::Transient);
        diagnosis.verdict = Verdict::Unhealthy;
        diagnosis.summary.push_str("; it has no external address");
        let unmet = service["status"].list("conditions").iter();
        let unmet = unmet.filter(|it| it.text("status") != "True").map(objects::reason);
        let warnings = warnings(facts, service).into_iter().map(|reason| reason.text);
        let text = "no load balancer controller has given it an address";
        diagnosis.reasons.push(Reason::with(text, unmet.chain(warnings)));
    }
    diagnosis
}

fn manual(facts: &Facts, target: &Target, spec: &Value) -> anyhow::Result<Diagnosis> {
    let path = api_path("discovery.k8s.io/v1", &target.namespace, "endpointslices", "");
    let label = format!("{SERVICE_LABEL}={}", target.name);
    let slices = facts.list(&path, &[("labelSelector", &label)])?;
    let endpoints = slices.iter().flat_map(|slice| slice.list("endpoints"));
    let count = endpoints.filter(|it| it["conditions"]["ready"] != false).count();
    if count == 0 {
        let text = "it has no selector, and no EndpointSlice names a ready address for it";
        return Ok(Diagnosis::unhealthy("has no endpoints", vec![Reason::new(text)]).intended());
    }
    let mut diagnosis = Diagnosis::healthy(format!("has ready endpoints: {count}"));
    for port in spec.list("ports") {
        let (name, mut offered) =
            (port.text("name"), slices.iter().flat_map(|it| it.list("ports")));
        if spec["clusterIP"] != "None" && !offered.any(|it| it.text("name") == name) {
            diagnosis.fault(Reason::new(format!(
                "port {} is named {name:?}, and no port of its endpoints has that name",
                port["port"]
            )));
        }
    }
    // API servers keep their own endpoints, by leases.
    if (&*target.namespace, &*target.name) != ("default", "kubernetes") {
        diagnosis.not_examined("whether those addresses answer");
    }
    Ok(diagnosis)
}

/// No pod matches: its workloads have none, or the selector is wrong.
fn unselected(
    facts: &Facts,
    catalog: &Catalog,
    namespace: &str,
    service: &Value,
) -> anyhow::Result<Diagnosis> {
    let spec = &service["spec"];
    let selector = LabelSelector::from_labels(spec.get("selector"));
    let text = format!("its selector {selector} matches no running pod in {namespace}");
    let mut diagnosis = Diagnosis::unhealthy("has no endpoints", vec![Reason::new(text)]);
    for resource in ["deployments.apps", "statefulsets.apps", "daemonsets.apps", "jobs.batch"] {
        for (owner, object) in all_of(facts, catalog, resource, namespace).unwrap_or_default() {
            if selector.matches_object(objects::pod_template(&object)) {
                let part = workload::explain(facts, &owner, &object)
                    .or_root_cause(namespace, &owner.to_string());
                diagnosis.exemption = part.exemption.or(Some(Exemption::Intended));
                diagnosis.need(resource, namespace, &owner.name);
                diagnosis
                    .mention(&owner.to_string(), Diagnosis { verdict: Verdict::Unhealthy, ..part });
            }
        }
    }
    if diagnosis.exemption.is_none() {
        if namespace == "kube-system" && spec["selector"]["k8s-app"] == "kube-dns" {
            return Ok(Diagnosis::unknown(
                "it has no pods, and the nodes may answer for it",
                Vec::new(),
            )
            .intended());
        }
        let pods = facts.list(&core_path(namespace, "pods", ""), &[])?;
        diagnosis.reasons[0].details = near(spec, &pods);
        // An operator keeps a Service for each role, also for one that no pod has, such as replica.
        let owner = |it: &Value| objects::controller(it).map(objects::referred);
        if owner(service).is_some()
            && pods
                .iter()
                .any(|it| owner(it) == owner(service) && objects::state_of(it).1 == Health::Good)
        {
            diagnosis.exemption = Some(Exemption::Intended);
        }
    }
    Ok(diagnosis)
}

/// A Service's address leads only to pods with an address of its family.
fn check_families(spec: &Value, pods: &[Value], diagnosis: &mut Diagnosis) {
    let addresses = pods.iter().flat_map(|pod| pod["status"].list("podIPs"));
    let had: Vec<_> = addresses.map(|it| Family::of_text(it.text("ip")).name()).collect();
    for family in spec.list("ipFamilies").iter().filter_map(Value::as_str) {
        if !had.is_empty() && !had.contains(&family) {
            diagnosis.fault(Reason::new(format!(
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
) -> anyhow::Result<Diagnosis> {
    let spec = &service["spec"];
    let mut pods = facts.pods_of(target, service)?;
    pods.retain(|pod| !matches!(pod["status"].text("phase"), "Succeeded" | "Failed"));
    if pods.is_empty() {
        return unselected(facts, catalog, &target.namespace, service);
    }
    let ready = pods.iter().filter(|pod| pod::state(facts, pod).1 == Health::Good).count();
    let mut diagnosis = Diagnosis::healthy(format!("has {ready} of {} pods ready", pods.len()));
    if ready < pods.len()
        && spec.flag("publishNotReadyAddresses")
        && pods.iter().any(|pod| pod["status"].has("podIP"))
    {
        diagnosis.not_examined(
            "the pods that are not ready, to which it leads too (publishNotReadyAddresses)",
        );
    } else if ready == 0 {
        (diagnosis.verdict, diagnosis.exemption) = (Verdict::Unhealthy, Some(Exemption::Transient));
    }
    pod::of_many(facts, &pods, &mut diagnosis);
    check_families(spec, &pods, &mut diagnosis);
    for port in spec.list("ports") {
        let has_it = |pod: &Value| declares(pod, port) || probes(pod, port).next().is_some();
        if !facts.is_brief && !pods.iter().any(has_it) {
            diagnosis.reasons.extend(better_selector(facts, &target.namespace, port));
        }
        check_port(port, &pods, &mut diagnosis);
    }
    policy::examine(facts, service, &pods, &mut diagnosis);
    for field in ["externalTrafficPolicy", "internalTrafficPolicy"]
        .into_iter()
        .filter(|it| spec[it] == "Local")
    {
        diagnosis.reasons.push(Reason::new(format!(
            "{field} is Local: nodes without one of its pods drop that traffic"
        )));
    }
    Ok(diagnosis)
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
    let (wanted, some) = (&port["targetPort"], objects::abbreviated_list(&names));
    let text =
        format!("its selector may be wrong: it leaves out the pods with port {wanted}: {some}");
    (!names.is_empty()).then(|| Reason::new(text))
}

fn check_port(port: &Value, pods: &[Value], diagnosis: &mut Diagnosis) {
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
            return diagnosis
                .fault(Reason { details: vec!["so it has no endpoints".into()], ..reason });
        }
        let owners = pods.iter().filter_map(pod::workload_of).take(1);
        let details = owners
            .map(|(kind, name)| {
                format!("or is its selector wrong? It picks the pods of {kind} {name}")
            })
            .collect();
        diagnosis.reasons.extend(hint.map(|_| Reason { details, ..reason }));
    } else if !lacking.is_empty() && !wanted.is_string() {
        diagnosis.reasons.push(Reason::new(format!(
            "{text} {} does not declare: is the selector too wide?",
            objects::abbreviated_list(&lacking)
        )));
    }
    if !diagnosis.is_unhealthy() && !pods.iter().all(|pod| probes(pod, port).next().is_some()) {
        diagnosis.not_examined(&format!("whether the pods listen on port {wanted}, and not only on 127.0.0.1: no readiness probe tries it"));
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
    nearest
        .map(|((_, has), names)| format!("with {has}: {}", objects::abbreviated_list(names)))
        .collect()
}
