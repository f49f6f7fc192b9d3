//! Tests of address assignment and the choice of announcer.

use serde_json::{Value, json};

use super::*;

fn of<T: serde::de::DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).unwrap())
}

fn pool(name: &str, addresses: &str, more: Value) -> Arc<IpAddressPool> {
    let mut spec = json!({"addresses": [addresses]});
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    of(json!({"metadata": {"name": name}, "spec": spec}))
}

fn service(name: &str, annotations: Value, spec: Value, ip: Option<&str>) -> Arc<Service> {
    let mut full = json!({"type": "LoadBalancer"});
    full.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    let ingress: Vec<Value> = ip.iter().map(|ip| json!({"ip": ip})).collect();
    of(json!({"metadata": {"namespace": "a", "name": name, "annotations": annotations},
        "spec": full, "status": {"loadBalancer": {"ingress": ingress}}}))
}

fn node(name: &str, ready: &str) -> Arc<Node> {
    let conditions = json!([{"type": "Ready", "status": ready}]);
    of(
        json!({"metadata": {"name": name, "labels": {"name": name}}, "status": {"conditions": conditions}}),
    )
}

fn view(services: Vec<Arc<Service>>) -> View {
    View {
        services,
        pools: vec![
            pool("b", "192.0.2.1-192.0.2.2", json!({})),
            pool("a-manual", "192.0.2.9/32", json!({"autoAssign": false})),
        ],
        advertisements: vec![of(json!({"spec": {"ipAddressPools": ["b"]}}))],
        nodes: vec![node("n1", "False"), node("n2", "True")],
        slices: BTreeMap::new(),
    }
}

/// Address, pool and node, or the problem, of each service.
fn assignments(view: &View) -> Vec<String> {
    let assignments = plan(view).into_iter().map(|(service, assignment)| {
        let name = service.metadata.name.clone().unwrap();
        let text = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        match assignment.addresses.first() {
            Some(address) => {
                format!("{name} {address} {} {}", text(assignment.pool), text(assignment.node))
            }
            None => format!("{name}: {}", text(assignment.problem)),
        }
    });
    assignments.collect()
}

#[test]
fn each_service_gets_an_address_that_nobody_has() {
    let none = || json!({});
    let ours = json!({FROM_POOL: "b"});
    let services = vec![
        service("new", none(), none(), None),
        service("old", ours.clone(), none(), Some("192.0.2.1")),
        service("late", none(), none(), None),
        service("manual", json!({WANTED_POOL: "a-manual"}), none(), None),
        service("asks", none(), json!({"loadBalancerIP": "192.0.2.1"}), None),
        service("wrong", json!({WANTED_IPS: "198.51.100.1"}), none(), None),
        service("nowhere", json!({WANTED_POOL: "x"}), none(), None),
        service("others", none(), json!({"loadBalancerClass": "cloud/x"}), None),
        service("cloud", none(), none(), Some("203.0.113.1")),
        service("inside", none(), json!({"type": "ClusterIP"}), None),
    ];
    assert_eq!(
        assignments(&view(services)),
        [
            "new 192.0.2.2 b n2",
            "old 192.0.2.1 b n2",
            "late: no available IPs",
            "manual 192.0.2.9 a-manual -",
            "asks: can't change sharing key for \"192.0.2.1\", address also in use",
            "wrong: [\"198.51.100.1\"] is not allowed in config",
            "nowhere: unknown pool \"x\"",
        ]
    );
    // Its pool is gone.
    let moved = service("moved", ours, json!({}), Some("198.51.100.1"));
    assert_eq!(assignments(&view(vec![moved])), ["moved 192.0.2.1 b n2"]);
}

#[test]
fn the_node_stays_while_it_can_answer() {
    let services = |by: &str| vec![service("web", json!({ANNOUNCED_BY: by}), json!({}), None)];
    let mut view = view(services("n3"));
    view.nodes = vec![node("n1", "True"), node("n2", "True"), node("n3", "True")];
    assert_eq!(assignments(&view), ["web 192.0.2.1 b n3"]);
    view.nodes[2] = node("n3", "False");
    let next = assignments(&view);
    assert!(next == ["web 192.0.2.1 b n1"] || next == ["web 192.0.2.1 b n2"], "{next:?}");
    let selector = json!({"matchLabels": {"name": "n1"}});
    view.advertisements = vec![of(json!({"spec": {"nodeSelectors": [selector]}}))];
    assert_eq!(assignments(&view), ["web 192.0.2.1 b n1"]);
    view.advertisements.clear();
    assert_eq!(assignments(&view), ["web 192.0.2.1 b -"]);
}

#[test]
fn a_node_without_endpoints_does_not_answer_for_local_traffic() {
    let local = json!({"externalTrafficPolicy": "Local"});
    let mut view = view(vec![service("web", json!({}), local, None)]);
    view.nodes = vec![node("n1", "True"), node("n2", "True")];
    assert_eq!(assignments(&view), ["web 192.0.2.1 b -"]);
    for name in ["n1", "n2"] {
        let endpoints = json!([{"addresses": ["172.16.0.2"], "nodeName": name}]);
        let slice = of(json!({"addressType": "IPv4", "endpoints": endpoints}));
        view.slices = BTreeMap::from([(Key::new("a", "web"), vec![slice])]);
        assert_eq!(assignments(&view), [format!("web 192.0.2.1 b {name}")]);
    }
}
