//! Diagnoses a PersistentVolumeClaim that is unbound or stuck terminating.

use kijabi_model::look::Look as _;
use kijabi_model::pod_resources::amount;
use kijabi_model::selector::LabelSelector;
use serde_json::Value;

use super::{
    Diagnosis, Exemption, Facts, Reason, is_recent, reported, terminating, warnings, written,
};
use crate::objects::{self, meta};
use crate::session::{api_path, core_path};

const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

pub(super) fn explain(facts: &Facts, claim: &Value) -> Diagnosis {
    let volume = claim["spec"].text("volumeName");
    if objects::is_terminating(claim) {
        let mut diagnosis = terminating(facts, claim);
        let users = users(facts, claim).filter(|users| !users.is_empty());
        let text =
            |users: Vec<String>| format!("it is used by {}", objects::abbreviated_list(&users));
        diagnosis.reasons.extend(users.map(text).map(Reason::new));
        return diagnosis;
    }
    match claim["status"].text("phase") {
        "Bound" => bound(facts, claim),
        "Lost" => {
            Diagnosis::unhealthy("is lost", vec![Reason::new(format!("volume {volume} is gone"))])
        }
        _ => {
            let (reason, exemption) = pending(facts, claim).unzip();
            let warnings = warnings(facts, claim);
            let exemption = exemption.flatten().filter(|_| warnings.is_empty());
            Diagnosis {
                exemption,
                ..Diagnosis::unhealthy("is not bound", reason.into_iter().chain(warnings).collect())
            }
        }
    }
}

fn bound(facts: &Facts, claim: &Value) -> Diagnosis {
    let summary = format!("is bound to volume {}", claim["spec"].text("volumeName"));
    let sizes = [&claim["spec"]["resources"]["requests"], &claim["status"]["capacity"]];
    let [wanted, has] = sizes.map(|it| amount(&it["storage"]).map(|it| it.units()));
    if wanted <= has {
        return Diagnosis::healthy(summary);
    }
    let conditions = claim["status"].list("conditions").iter().filter(|it| it["type"] != "Unused");
    let mut reasons: Vec<_> = conditions.map(reported).collect();
    reasons.extend(warnings(facts, claim));
    if reasons.is_empty() {
        reasons.push(Reason::new("no resizer of its storage driver has taken up the request"));
    }
    let [wanted, has] = sizes.map(|it| it.text("storage"));
    let exemption = is_recent(facts, written(claim, false)).then_some(Exemption::Transient);
    Diagnosis {
        exemption,
        ..Diagnosis::unhealthy(
            format!("{summary}, but has not grown from {has} to {wanted}"),
            reasons,
        )
    }
}

pub(super) fn volume(volume: &Value) -> Diagnosis {
    let holder = &volume["spec"]["claimRef"];
    let claim = format!("claim {}/{}", holder.text("namespace"), holder.text("name"));
    match volume["status"].text("phase") {
        "Bound" => Diagnosis::healthy(format!("is bound to {claim}")),
        "Failed" => Diagnosis::unhealthy(
            "has failed",
            vec![Reason::new(objects::reason(&volume["status"]))],
        ),
        "Released" => {
            let policy = volume["spec"].text("persistentVolumeReclaimPolicy");
            let text = format!(
                "{claim} is gone, and no other gets it while spec.claimRef names that; its policy is {policy}"
            );
            Diagnosis::unhealthy("is released", vec![Reason::new(text)]).intended()
        }
        _ => Diagnosis::healthy("is available"),
    }
}

/// The pods that mount the claim; none if they cannot be listed.
fn users(facts: &Facts, claim: &Value) -> Option<Vec<String>> {
    let pods = facts.list(&core_path(meta(claim, "namespace"), "pods", ""), &[]).ok()?;
    let name = meta(claim, "name").to_owned();
    let users = pods.iter().filter(|pod| objects::claims_of(pod).contains(&name));
    Some(users.map(|pod| format!("pod/{}", meta(pod, "name"))).collect())
}

fn pending(facts: &Facts, claim: &Value) -> Option<(Reason, Option<Exemption>)> {
    let passing = is_recent(facts, written(claim, false)).then_some(Exemption::Transient);
    if let Some(name) = claim["spec"]["volumeName"].as_str().filter(|name| !name.is_empty()) {
        let volume = facts.find(&core_path("", "persistentvolumes", name)).ok()?;
        let trouble = volume.map_or("does not exist".to_owned(), |volume| mismatch(claim, &volume));
        return Some((Reason::new(format!("it asks for volume {name}, which {trouble}")), passing));
    }
    let name = claim["spec"].text("storageClassName");
    if name.is_empty() {
        let text = "it has no StorageClass, so it needs a fitting volume that has none either";
        return Some((Reason::with(text, volumes(facts, claim)), None));
    }
    let classes = facts.list(&api_path("storage.k8s.io/v1", "", "storageclasses", ""), &[]);
    let classes = classes.ok()?;
    let Some(class) = classes.iter().find(|class| meta(class, "name") == name) else {
        let names: Vec<&str> = classes.iter().map(|class| meta(class, "name")).collect();
        let others = (!names.is_empty()).then(|| format!("there are: {}", names.join(", ")));
        let details = others.into_iter().chain(volumes(facts, claim));
        return Some((
            Reason::with(format!("StorageClass {name} does not exist"), details).root(""),
            None,
        ));
    };
    let has_node = claim["metadata"]["annotations"].has("volume.kubernetes.io/selected-node");
    let is_late = class.text("volumeBindingMode") == "WaitForFirstConsumer" && !has_node;
    let users = if is_late { users(facts, claim) } else { None };
    let late = format!("StorageClass {name} binds it when a pod that uses it gets a node");
    let exemption = if is_late { Some(Exemption::Intended) } else { passing };
    let reason = match (class.text("provisioner"), users) {
        (_, Some(users)) if users.is_empty() => Reason::new(format!("{late}, and no pod uses it")),
        (NO_PROVISIONER, _) => {
            let text = format!("StorageClass {name} makes no volumes, so one must exist that fits");
            Reason::with(text, volumes(facts, claim))
        }
        (_, Some(users)) => Reason::new(format!("{late}: {}", objects::abbreviated_list(&users))),
        (_, None) if is_late => Reason::new(late),
        (provisioner, None) => {
            Reason::new(format!("it waits for provisioner {provisioner} of StorageClass {name}"))
        }
    };
    Some((reason, exemption))
}

/// What keeps each volume of the claim's class from being bound to it.
fn volumes(facts: &Facts, claim: &Value) -> Vec<String> {
    let all = facts.list(&core_path("", "persistentvolumes", ""), &[]).unwrap_or_default();
    let class = claim["spec"].text("storageClassName");
    let own = all.iter().filter(|it| {
        it["spec"].text("storageClassName") == class || it["status"]["phase"] == "Available"
    });
    own.map(|volume| format!("volume {} {}", meta(volume, "name"), mismatch(claim, volume)))
        .collect()
}

fn mismatch(claim: &Value, volume: &Value) -> String {
    let (wanted, offered) = (&claim["spec"], &volume["spec"]);
    let (holder, modes) = (&offered["claimRef"], offered.list("accessModes"));
    let is_own = ["namespace", "name"].iter().all(|key| holder.text(key) == meta(claim, key));
    let bytes = |list: &Value| amount(&list["storage"]).map(|amount| amount.units());
    let selector = wanted.get("selector").and_then(|it| LabelSelector::from_object(Some(it)).ok());
    if is_own && holder.has("uid") && holder.text("uid") != meta(claim, "uid") {
        "is kept for an earlier claim of this name: remove its spec.claimRef.uid".to_owned()
    } else if !holder.is_null() && !is_own {
        format!("belongs to claim {}/{}", holder.text("namespace"), holder.text("name"))
    } else if bytes(&offered["capacity"]) < bytes(&wanted["resources"]["requests"]) {
        format!("has only {}", offered["capacity"].text("storage"))
    } else if let Some(mode) = wanted.list("accessModes").iter().find(|it| !modes.contains(it)) {
        format!("lacks access mode {}", mode.as_str().unwrap_or_default())
    } else if let Some(field) =
        ["storageClassName", "volumeMode"].iter().find(|it| offered.text(it) != wanted.text(it))
    {
        format!("has {field} {:?}", offered.text(field))
    } else if selector.is_some_and(|selector| !selector.matches_object(volume)) {
        "does not match the claim's selector".to_owned()
    } else {
        "fits, but is not bound yet".to_owned()
    }
}
