//! Checks the pod CIDRs, cluster IPs and node ports of deleted objects against current allocations.

use kijabi_model::look::Look as _;
use serde_json::Value;

use super::facts::View;
use super::plan::{Plan, Write};
use crate::objects::{self, meta};
use crate::resources::Target;
use crate::session::{code_of, core_path};
use crate::suggested;
use crate::yaml_lines::remove;

fn creates(write: &Write, resource: &str) -> bool {
    write.current.is_none() && write.target.is(resource)
}

pub(super) fn existing<'a>(view: View<'a>, plan: &Plan, id: &str) -> anyhow::Result<&'a [Value]> {
    let is_needed = plan.writes.iter().any(|it| creates(it, id));
    match if is_needed { view.list(&core_path("", id, "")) } else { Ok(&[][..]) } {
        // The API server rejects a duplicate address or port, but not a duplicate pod CIDR.
        Err(error) if id == "services" && code_of(&error) == Some(403) => Ok(&[]),
        all => all.map_err(|error| error.context(format!("cannot check what other {id} use"))),
    }
}

/// Objects that need new values come last, so that they get none of the others' old ones.
pub(crate) fn resolve(plan: &mut Plan, nodes: &[Value], services: &[Value]) {
    let mut last = Vec::new();
    for mut write in std::mem::take(&mut plan.writes) {
        let (target, name) = (&write.target, &write.target.name);
        if creates(&write, "nodes")
            && let Some((range, other)) = objects::cidr_conflict(&write.earlier, nodes)
        {
            plan.unresolved(format!(
                "{target} gets a new pod range and is cordoned, because node/{other} uses {range} now. \
                 Restart its agent, then run: {}",
 suggested::kubectl(format!("uncordon {name}"))
            ));
            remove(&mut write.earlier, "/spec", &["podCIDR", "podCIDRs"]);
            write.earlier["spec"]["unschedulable"] = true.into();
            last.push(write);
        } else if creates(&write, "services")
            && let taken @ [_, ..] = &taken(plan, &write.earlier, services)[..]
        {
            plan.leave(format!("{target} cannot get back {}", taken.join(", ")));
            last.push(write);
        } else {
            plan.writes.push(write);
        }
    }
    plan.writes.extend(last);
}

fn allocated(service: &Value) -> Vec<String> {
    let spec = &service["spec"];
    let addresses =
        spec.list("clusterIPs").iter().filter_map(Value::as_str).filter(|it| *it != "None");
    let ports = spec.list("ports").iter().filter_map(|it| it.int_opt("nodePort"));
    let ports =
        ports.chain(spec.int_opt("healthCheckNodePort")).map(|it| format!("node port {it}"));
    addresses.map(|it| format!("address {it}")).chain(ports).collect()
}

/// Whether `old` has the name, an address or a node port that a write needs.
pub(crate) fn conflicts_with((target, old): &(Target, Value), write: &Write) -> bool {
    target.name == write.target.name && target.path() == write.target.path()
        || target.is("services")
            && allocated(old).iter().any(|it| allocated(&write.earlier).contains(it))
}

fn taken(plan: &mut Plan, service: &Value, others: &[Value]) -> Vec<String> {
    let (own, mut taken) = (allocated(service), Vec::new());
    for other in others {
        let (namespace, name) = (meta(other, "namespace"), meta(other, "name"));
        let stays = plan.removals.iter().all(|it| meta(&it.1, "uid") != meta(other, "uid"));
        for shared in allocated(other).iter().filter(|it| stays && own.contains(it)) {
            plan.is_unsettled |= objects::is_terminating(other);
            taken.push(format!("{shared} (now of {namespace}/{name})"));
        }
    }
    taken
}

/// What to try if a Service is refused, the smallest change first, each with its result.
pub(crate) fn fallbacks(service: &Value) -> [(Value, &'static str); 3] {
    let without_address = |mut service: Value| {
        if service["spec"].text("clusterIP") != "None" {
            remove(&mut service, "/spec", &["clusterIP", "clusterIPs"]);
        }
        service
    };
    let mut portless = service.clone();
    remove(&mut portless, "/spec", &["healthCheckNodePort"]);
    for index in 0..service["spec"].list("ports").len() {
        remove(&mut portless, &format!("/spec/ports/{index}"), &["nodePort"]);
    }
    [
        (without_address(service.clone()), "created with a new address: the old one is taken"),
        (portless.clone(), "created with new node ports: the old ones are taken"),
        (
            without_address(portless),
            "created with a new address and node ports: the old ones are taken",
        ),
    ]
}
