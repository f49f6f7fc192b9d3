//! Services, what becomes of them in the table, and what one change costs.

use std::net::SocketAddrV4;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_client::Key;
use serde_json::{Value, json};

use super::endpoints::Place;
use super::frame::Frame;
use super::plan::{Around, Rules, rules};
use super::table::{Leftovers, Table, TableDiff};
use crate::nft::ruleset_after;

fn service(name: &str, address: &str, more: Value) -> Service {
    let mut spec = json!({"clusterIP": address, "type": "ClusterIP",
        "ports": [{"port": 80, "targetPort": 8080, "protocol": "TCP"}]});
    for (key, value) in more.as_object().unwrap() {
        spec[key] = value.clone();
    }
    let status = spec.as_object_mut().unwrap().remove("status");
    let service =
        json!({"metadata": {"name": name, "namespace": "a"}, "spec": spec, "status": status});
    serde_json::from_value(service).unwrap()
}

/// Endpoints by the last byte of their address, each with its node.
fn slice(endpoints: &[(u8, &str)]) -> EndpointSlice {
    let endpoints: Vec<Value> = endpoints
        .iter()
        .map(|(last, node)| json!({"addresses": [format!("172.16.0.{last}")], "nodeName": node}))
        .collect();
    let ports = json!([{"name": "", "port": 8080, "protocol": "TCP"}]);
    let slice = json!({"addressType": "IPv4", "endpoints": endpoints, "ports": ports});
    serde_json::from_value(slice).unwrap()
}

fn around() -> Around {
    let place = Place { node: "here".into(), zone: None };
    Around { place, cluster: Some("172.16.0.0/16".parse().unwrap()) }
}

fn planned(more: Value, endpoints: &[(u8, &str)]) -> Rules {
    rules(&service("web", "10.96.0.7", more), [&slice(endpoints)], &around())
}

fn frame() -> Frame {
    Frame {
        table: "t".into(),
        bridge: "kj1".into(),
        tunnel: "kjt1".into(),
        cluster: Some("172.16.0.0/16".parse().unwrap()),
        own: Some("172.16.0.0/24".parse().unwrap()),
        bridge_is_filtered: true,
        names: Some(([10, 96, 0, 10].into(), 5353)),
        dns_address: None,
    }
}

/// The elements and chains as short lines.
fn shown(rules: &Rules) -> Vec<String> {
    let elements = rules.elements.iter().flat_map(|((shared, key), entry)| {
        shared.elements(entry).into_iter().map(move |(set, value)| format!("{set} {key}{value}"))
    });
    let chains = rules.chains.iter().map(|(name, chain)| format!("{name}: {}", chain.join("; ")));
    elements.chain(chains).collect()
}

#[test]
fn a_service_leads_to_its_endpoints_or_refuses() {
    assert_eq!(
        shown(&planned(json!({}), &[(2, "here"), (3, "there")])),
        [
            "services-1 10.96.0.7 . tcp . 80 : 172.16.0.2 . 8080",
            "services-2 10.96.0.7 . tcp . 80 : 172.16.0.3 . 8080",
            "cluster-ips 10.96.0.7 comment \"a/web\"",
            "hairpins 172.16.0.2 . 172.16.0.2",
        ]
    );
    let none = ["services-refused 10.96.0.7 . tcp . 80", "cluster-ips 10.96.0.7 comment \"a/web\""];
    assert_eq!(shown(&planned(json!({}), &[])), none);
    for nothing in [
        json!({"clusterIP": "None"}),
        json!({"type": "ExternalName", "clusterIP": null, "externalName": "example.org"}),
        json!({"clusterIP": "fd00::1"}),
    ] {
        assert_eq!(planned(nothing, &[(2, "here")]), Rules::default());
    }
}

#[test]
fn connections_from_outside_stay_on_the_node_if_they_must() {
    let balancer = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local",
        "healthCheckNodePort": 30999, "externalIPs": ["192.0.2.9"],
        "ports": [{"port": 80, "nodePort": 30080}],
        "loadBalancerSourceRanges": ["198.51.100.0/24"],
        "status": {"loadBalancer": {"ingress": [
            {"ip": "192.0.2.8"}, {"ip": "192.0.2.7", "ipMode": "Proxy"}, {"hostname": "x"}]}}});
    let there = planned(balancer.clone(), &[(3, "there")]);
    assert_eq!(there.health, Some((30999, 0)));
    assert_eq!(
        shown(&there),
        [
            "services-1 10.96.0.7 . tcp . 80 : 172.16.0.3 . 8080",
            "external 192.0.2.8 . tcp . 80 : goto from-outside/a/web/tcp/80",
            "external-dropped 192.0.2.8 . tcp . 80",
            "external 192.0.2.9 . tcp . 80 : goto from-outside/a/web/tcp/80",
            "external-dropped 192.0.2.9 . tcp . 80",
            "node-ports tcp . 30080 : goto from-outside/a/web/tcp/80",
            "node-ports-dropped tcp . 30080",
            "guarded 192.0.2.8 . tcp . 80 : goto guard/a/web/tcp/80",
            "cluster-ips 10.96.0.7 comment \"a/web\"",
            "any/a/web/tcp/80: meta l4proto tcp dnat to 172.16.0.3:8080",
            "from-outside/a/web/tcp/80: ip saddr 172.16.0.0/16 goto any/a/web/tcp/80; \
             fib saddr type local goto any/a/web/tcp/80",
            "guard/a/web/tcp/80: ip saddr 198.51.100.0/24 return; drop",
        ]
    );
    let here = planned(balancer, &[(2, "here"), (3, "there")]);
    assert_eq!(here.health, Some((30999, 1)));
    assert!(
        here.chains["from-outside/a/web/tcp/80"].contains(&"goto near/a/web/tcp/80".to_owned())
    );
    assert_eq!(here.chains["near/a/web/tcp/80"], ["meta l4proto tcp dnat to 172.16.0.2:8080"]);

    let inside = planned(json!({"internalTrafficPolicy": "Local"}), &[(3, "there")]);
    assert_eq!(shown(&inside)[0], "services-dropped 10.96.0.7 . tcp . 80");
}

#[test]
fn a_client_stays_with_its_endpoint() {
    let affinity = json!({"sessionAffinity": "ClientIP",
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 60}}});
    let rules = planned(affinity, &[(2, "here"), (3, "there")]);
    let of = |last: u8| format!("a/web/tcp/80/172.16.0.{last}/8080");
    assert_eq!(rules.clients.len(), 2);
    assert_eq!(rules.clients[&format!("clients-60/{}", of(2))], 60);
    assert_eq!(
        rules.chains["any/a/web/tcp/80"],
        [
            format!("ip saddr @clients-60/{0} goto to-60/{0}", of(2)),
            format!("ip saddr @clients-60/{0} goto to-60/{0}", of(3)),
            format!("numgen random mod 2 0 goto to-60/{}", of(2)),
            format!("goto to-60/{}", of(3)),
        ]
    );
}

#[test]
fn many_endpoints_and_long_names_are_shortened() {
    let many: Vec<(u8, &str)> = (1..=200).map(|last| (last, "there")).collect();
    let rules = planned(json!({}), &many);
    let chain = &rules.chains["any/a/web/tcp/80"];
    assert_eq!(chain.len(), 1);
    assert!(chain[0].contains("mod 200 map { 0 : 172.16.0.1 . 8080, "), "{}", chain[0]);

    let mut long = service(&"n".repeat(63), "10.96.0.7", json!({"sessionAffinity": "ClientIP"}));
    long.metadata.namespace = Some("s".repeat(63));
    let rules = super::plan::rules(&long, [&slice(&[(2, "here")])], &around());
    let mut table = Table::default();
    change(&mut table, vec![(Key::of(&long), Some(rules))]);
    assert!(ruleset_after(&[table.whole(&frame())]).contains(&Key::of(&long).to_string()));
}

#[test]
fn udp_flows_are_known_by_their_fronts() {
    let ports = json!({"ports": [{"port": 53, "protocol": "UDP", "nodePort": 30053}]});
    let mut slice = slice(&[(2, "here")]);
    slice.ports.as_mut().unwrap()[0].protocol = Some("UDP".into());
    let rules = rules(&service("web", "10.96.0.7", ports), [&slice], &around());
    let endpoint: SocketAddrV4 = "172.16.0.2:8080".parse().unwrap();
    let front = (Some([10, 96, 0, 7].into()), 53);
    assert_eq!(
        rules.flows,
        [((None, 30053), [endpoint].into()), (front, [endpoint].into())].into()
    );
}

/// A service of this name with these endpoints, and where it stands.
fn named(name: &str, address: &str, endpoints: &[(u8, &str)]) -> (Key, Option<Rules>) {
    let service = service(name, address, json!({}));
    (Key::new("a", name), Some(rules(&service, [&slice(endpoints)], &around())))
}

fn change(table: &mut Table, services: Vec<(Key, Option<Rules>)>) -> TableDiff {
    let mut change = TableDiff::default();
    for (key, rules) in services {
        table.set(&key, rules, &mut change);
    }
    change
}

#[test]
fn only_what_changed_is_written() {
    let mut table = Table::default();
    let web = |endpoints| named("web", "10.96.0.7", endpoints);
    let other = || named("other", "10.96.0.8", &[(3, "there")]);
    let first = change(&mut table, vec![web(&[(2, "here")]), other()]);
    let of_both = table.commands(&frame(), &first);
    assert!(of_both.contains("add element ip t hairpins { 172.16.0.2 . 172.16.0.2 }"), "{of_both}");

    let moved = change(&mut table, vec![web(&[(4, "there")]), other()]);
    assert_eq!(
        table.commands(&frame(), &moved),
        "delete element ip t hairpins { 172.16.0.2 . 172.16.0.2 }\n\
         delete element ip t services-1 { 10.96.0.7 . tcp . 80 }\n\
         add element ip t services-1 { 10.96.0.7 . tcp . 80 : 172.16.0.4 . 8080 }\n"
    );

    let ended = change(&mut table, vec![web(&[]), (Key::new("a", "other"), None)]);
    assert_eq!(
        table.commands(&frame(), &ended),
        "delete element ip t cluster-ips { 10.96.0.8 }\n\
         delete element ip t services-1 { 10.96.0.7 . tcp . 80, 10.96.0.8 . tcp . 80 }\n\
         add element ip t services-refused { 10.96.0.7 . tcp . 80 }\n"
    );
}

/// Chains, sets and jumps are what makes each later transaction slower.
#[test]
fn ordinary_services_add_only_data() {
    let mut table = Table::default();
    let exposed = json!({"externalIPs": ["192.0.2.9"], "ports": [{"port": 80, "nodePort": 30080}]});
    for count in 0..=32 {
        let endpoints: Vec<_> = (0..count).map(|last| (last, "here")).collect();
        let rules = planned(exposed.clone(), &endpoints);
        let change = change(&mut table, vec![(Key::new("a", "web"), Some(rules))]);
        for line in table.commands(&frame(), &change).lines() {
            assert!(line.contains(" element ") && !line.contains("goto"), "{line}");
        }
    }
}

#[test]
fn the_kernel_takes_every_transaction() {
    let all = json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local",
        "healthCheckNodePort": 30999, "externalIPs": ["192.0.2.9"], "sessionAffinity": "ClientIP",
        "ports": [{"port": 80, "nodePort": 30080}], "loadBalancerSourceRanges": ["198.51.100.0/24"],
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.8"}]}}});
    let many: Vec<(u8, &str)> = (1..=40).map(|last| (last, "there")).collect();
    let sticky = |endpoints| (Key::new("a", "web"), Some(planned(all.clone(), endpoints)));
    let mut table = Table::default();
    change(
        &mut table,
        vec![sticky(&[(2, "here"), (3, "there")]), named("other", "10.96.0.8", &many)],
    );
    let mut transactions = vec![table.whole(&frame()), table.whole(&frame())];
    let mut leftovers = Leftovers::default();
    for step in [
        vec![sticky(&[(3, "there")]), named("new", "10.96.0.9", &[(5, "here")])],
        vec![(Key::new("a", "web"), None), named("other", "10.96.0.8", &[])],
        vec![sticky(&[(2, "here")]), (Key::new("a", "new"), None)],
    ] {
        let change = change(&mut table, step);
        transactions.push(table.commands(&frame(), &change));
        leftovers.follow(&change);
    }
    transactions.push(leftovers.commands("t"));
    let out = ruleset_after(&transactions);
    assert!(
        out.contains("tcp . 30080 : goto from-outside/a/web/tcp/80")
            && !out.contains("a/new")
            && !out.contains("any/a/other"),
        "{out}"
    );
}

#[test]
fn an_address_that_two_claim_passes_to_the_second() {
    let with = |name: &str, address: &str, endpoints: &[(u8, &str)]| {
        let service = service(name, address, json!({"externalIPs": ["192.0.2.9"]}));
        rules(&service, [&slice(endpoints)], &around())
    };
    let mut table = Table::default();
    let (one, two) = (Key::new("a", "one"), Key::new("a", "two"));
    let mut change = TableDiff::default();
    table.set(&two, Some(with("two", "10.96.0.2", &[(3, "there"), (4, "there")])), &mut change);
    table.set(&one, Some(with("one", "10.96.0.1", &[(2, "there")])), &mut change);
    let whole = table.whole(&frame());
    assert!(whole.contains("192.0.2.9 . tcp . 80 : 172.16.0.2 . 8080"), "{whole}");
    assert_eq!(whole.matches("192.0.2.9").count(), 1, "the endpoints of both are mixed");
    let mut change = TableDiff::default();
    table.set(&one, None, &mut change);
    let commands = table.commands(&frame(), &change);
    assert!(
        commands.contains("delete element ip t external-1 { 192.0.2.9 . tcp . 80 }"),
        "{commands}"
    );
    let passes = "add element ip t external-2 { 192.0.2.9 . tcp . 80 : 172.16.0.4 . 8080 }";
    assert!(commands.trim_end().ends_with(passes), "{commands}");
}

#[test]
fn nobody_takes_over_another_services_own_address() {
    let udp = json!([{"port": 53, "protocol": "UDP"}, {"port": 80, "protocol": "TCP"}]);
    let of = |name: &str, address: &str, more: Value| {
        let mut slice = slice(&[(2, "there")]);
        let ports = json!([{"name": "", "port": 53, "protocol": "UDP"}, {"name": "", "port": 80, "protocol": "TCP"}]);
        slice.ports = serde_json::from_value(ports).unwrap();
        let rules = rules(&service(name, address, more), [&slice], &around());
        (Key::new("a", name), Some(rules))
    };
    let taker = json!({"externalIPs": ["10.96.0.1", "192.0.2.9"], "ports": udp});
    let mut table = Table::default();
    let own = of("web", "10.96.0.1", json!({"ports": udp}));
    let first = change(&mut table, vec![own, of("a-taker", "10.96.0.7", taker)]);
    let fronts: Vec<_> =
        first.flows.keys().map(|(address, _)| address.unwrap().to_string()).collect();
    assert_eq!(fronts, ["10.96.0.1", "10.96.0.7", "192.0.2.9"]);
    assert_eq!(table.flows().len(), 3);
    let whole = table.whole(&frame());
    assert!(whole.contains("services-1 { 10.96.0.1 . tcp . 80 : "), "{whole}");
    // The kernel asks for own addresses first, and goes no further for those.
    let at = |text: &str| whole.find(text).unwrap_or_else(|| panic!("{text}: {whole}"));
    assert!(at("jump to-services") < at("ip daddr @cluster-ips return"));
    assert!(at("ip daddr @cluster-ips return") < at("jump to-external"));
    assert!(at("ip daddr @cluster-ips goto refuse") < at("jump close-external"));
}
