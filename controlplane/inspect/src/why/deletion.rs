//! Diagnoses an object that is stuck terminating.

use kijabi_model::look::Look as _;
use serde_json::{Value, json};

use super::{Diagnosis, Exemption, Facts, Reason, all_of, claim, is_recent, pod, webhook};
use crate::limits;
use crate::objects::{self, meta};
use crate::resources::{CLAIMS, Catalog, Target, VOLUMES};
use crate::suggested;

/// The diagnosis from the object alone.
pub(super) fn terminating(facts: &Facts, object: &Value) -> Diagnosis {
    let meaning = |name: &str| match name {
        "foregroundDeletion" => ": its dependents must go first",
        _ if objects::foreign_finalizers(object).contains(&name) => {
            ": its controller must remove it"
        }
        _ => "",
    };
    let finalizers = object["metadata"].list("finalizers").iter().filter_map(Value::as_str);
    let mut reasons: Vec<_> = finalizers
        .map(|it| Reason::new(format!("finalizer {it} is still set{}", meaning(it))))
        .collect();
    let conditions = object["status"].list("conditions").iter();
    let remaining =
        conditions.filter(|it| it.text("type").starts_with("Namespace") && it["status"] == "True");
    reasons.extend(remaining.map(|it| Reason::new(it.text("message"))));
    let is_young = is_recent(facts, objects::time(&object["metadata"]["deletionTimestamp"]));
    Diagnosis {
        exemption: is_young.then_some(Exemption::Transient),
        ..Diagnosis::unhealthy("is being deleted", reasons)
    }
}

pub(super) fn explain(
    facts: &Facts,
    catalog: &Catalog,
    target: &Target,
    object: &Value,
) -> Diagnosis {
    let mut diagnosis =
        if target.is(CLAIMS) { claim::explain(facts, object) } else { terminating(facts, object) };
    if diagnosis.exemption.is_some() && facts.is_brief {
        return diagnosis;
    }
    if !target.is("secrets") {
        let text = "if this is a mistake, save the volumes that may go with it before you delete pods or remove finalizers";
        let how =
            format!("set them to Retain; with a history: {}", suggested::undo(target.arguments()));
        diagnosis.reasons.push(Reason::with(text, [how]));
    }
    if target.is(VOLUMES) && object["status"]["phase"] == "Bound" {
        let claim = &object["spec"]["claimRef"];
        diagnosis.reasons.push(Reason::new(format!(
            "claim {}/{} is still bound to it",
            claim.text("namespace"),
            claim.text("name")
        )));
    }
    if target.is("namespaces") {
        for (api, object) in all_of(facts, catalog, webhook::API_SERVICES, "").unwrap_or_default() {
            let part =
                webhook::api_service(facts, catalog, &object).or_root_cause("", &api.to_string());
            if part.is_unhealthy() {
                diagnosis.mention(&format!("its contents cannot be listed, because {api}"), part);
            }
        }
    }
    let mut pods = facts.pods_of(target, object).unwrap_or_default();
    let mut held = Vec::new();
    for all in catalog.collections_in(target) {
        let items = facts.list_metadata(&all.path()).unwrap_or_default().iter();
        held.extend(items.map(|it| (all.resource.locate(it), it.clone())));
    }
    if let Some((pod, _)) = held.iter().find(|it| it.0.is("pods")) {
        pods = facts.list(&pod.collection(), &[]).unwrap_or_default();
    }
    pods.retain(objects::is_terminating);
    pod::of_many(facts, &pods, &mut diagnosis);
    held.retain(|it| !it.0.is("pods"));
    held.push((target.clone(), object.clone()));
    let is_stuck = diagnosis.exemption.is_none();
    for (target, object) in held
        .iter()
        .filter(|it| !objects::foreign_finalizers(&it.1).is_empty())
        .take(limits::DETAILS)
    {
        let reason = release(&target.to_string(), &target.resource.id(), object);
        diagnosis
            .reasons
            .extend(reason.map(|it| if is_stuck { it.root(&target.namespace) } else { it }));
    }
    diagnosis
}

/// Advice for removing only the first third-party finalizer.
pub(super) fn release(label: &str, resource: &str, object: &Value) -> Option<Reason> {
    let name = *objects::foreign_finalizers(object).first()?;
    let index = object["metadata"].list("finalizers").iter().position(|it| it == name)?;
    let path = format!("/metadata/finalizers/{index}");
    let patch =
        json!([{"op": "test", "path": path, "value": name}, {"op": "remove", "path": path}]);
    let namespace = Some(meta(object, "namespace")).filter(|it| !it.is_empty());
    let scope = namespace.map(|it| format!(" -n {it}")).unwrap_or_default();
    let subject = crate::terminal::quoted(&format!("{resource}/{}", meta(object, "name")));
    let text = format!(
        "{label} waits for finalizer {name}. If its controller is gone for good, skip the clean-up"
    );
    Some(
        Reason::new(text).advising(suggested::patch(
            format!("{subject}{scope} --type=json"),
            &patch.to_string(),
        )),
    )
}
