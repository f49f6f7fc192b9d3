//! Tests the table entries that Services produce, and the size of incremental updates.

use std::net::SocketAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kijabi_client::Key;
use kijabi_common::ip::Family;
use serde_json::{Value, json};

use super::LocalDns;
use super::base::BaseChains;
use super::dns::handover;
use super::endpoints::Topology;
use super::plan::{NodeContext, Rules, dns_standbys, rules};
use super::table::{Table, TableDiff};
use crate::nft::{TableId, ruleset_after};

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

fn context() -> NodeContext {
    let topology = Topology { node: "here".into(), family: Family::V4, zone: None };
    NodeContext { topology, cluster: Some("172.16.0.0/16".parse().unwrap()) }
}

fn planned(more: Value, endpoints: &[(u8, &str)]) -> Rules {
    rules(&service("web", "10.96.0.7", more), [&slice(endpoints)], &context())
}

fn base() -> BaseChains {
    BaseChains {
        is_only_for_dns: false,
        table: TableId::new(Family::V4, "t"),
        bridge: "kj1".into(),
        tunnel: "kjt1".into(),
        cluster: Some("172.16.0.0/16".parse().unwrap()),
        own: Some("172.16.0.0/24".parse().unwrap()),
        bridge_is_filtered: true,
        dns: Some(LocalDns {
            service: [10, 96, 0, 10].into(),
            port: 5353,
            address: None,
            standby: Some([172, 16, 0, 0].into()),
        }),
    }
}

/// The transaction that adds a service to an empty table, without what all its lines have in common.
fn shown(rules: Rules) -> Vec<String> {
    let mut table = Table::default();
    let commands = apply(&mut table, vec![(Key::new("a", "web"), rules)]);
    commands.lines().map(|line| line.replace("add element ip t ", "")).collect()
}

/// Changes these services, and returns the transaction.
fn apply(table: &mut Table, services: Vec<(Key, Rules)>) -> String {
    let change = change(table, services);
    table.commands(&base().table, &change)
}

fn change(table: &mut Table, services: Vec<(Key, Rules)>) -> TableDiff {
    let mut change = TableDiff::default();
    for (key, rules) in services {
        table.set(&key, rules, &mut change);
    }
    change
}

/// A service of this name with these endpoints, and where it stands.
fn named(name: &str, address: &str, endpoints: &[(u8, &str)]) -> (Key, Rules) {
    let service = service(name, address, json!({}));
    (Key::new("a", name), rules(&service, [&slice(endpoints)], &context()))
}

fn gone(name: &str) -> (Key, Rules) {
    (Key::new("a", name), Rules::default())
}

/// The fields of a service that uses every feature.
fn everything() -> Value {
    json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local",
        "healthCheckNodePort": 30999, "externalIPs": ["192.0.2.9"], "sessionAffinity": "ClientIP",
        "ports": [{"port": 80, "nodePort": 30080}],
        "loadBalancerSourceRanges": ["198.51.100.0/24", "0.0.0.0/0", "203.0.113.1/32"],
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.8"}]}}})
}

#[test]
fn a_service_leads_to_its_endpoints_or_refuses() {
    assert_eq!(
        shown(planned(json!({}), &[(2, "here"), (3, "there")])),
        [
            "cluster-ips { 10.96.0.7 comment \"a/web\" }",
            "endpoints { 0:4000 comment \"a/web\" : 172.16.0.2 . 8080, \
                         0:4001 comment \"a/web\" : 172.16.0.3 . 8080 }",
            "hairpins { 172.16.0.2 . 172.16.0.2 }",
            "services { 10.96.0.7 . tcp . 80 : 0:4000 }",
            "sizes { 0:4000 . 2 }",
            "slots { 0:4000 . 0 : 0:4000, 0:4000 . 1 : 0:4001 }",
        ]
    );
    let none = [
        "cluster-ips { 10.96.0.7 comment \"a/web\" }",
        "services-refused { 10.96.0.7 . tcp . 80 }",
    ];
    assert_eq!(shown(planned(json!({}), &[])), none);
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
    let mut table = Table::default();
    let web = |endpoints| vec![(Key::new("a", "web"), planned(balancer.clone(), endpoints))];
    let there = apply(&mut table, web(&[(3, "there")]));
    for line in [
        "external { 192.0.2.8 . tcp . 80 : 0:4000, 192.0.2.9 . tcp . 80 : 0:4000 }",
        "external-dropped { 192.0.2.8 . tcp . 80, 192.0.2.9 . tcp . 80 }",
        "node-ports { tcp . 30080 : 0:4000 }",
        "node-ports-dropped { tcp . 30080 }",
        "guarded { 192.0.2.8 . tcp . 80 }",
        "allowed-sources { 192.0.2.8 . tcp . 80 . 198.51.100.0 . 198.51.100.255 }",
    ] {
        assert!(there.contains(line), "{line}: {there}");
    }
    assert_eq!(table.health(30999), Some((Key::new("a", "web"), 0)));

    let here = apply(&mut table, web(&[(2, "here"), (3, "there")]));
    for line in [
        "delete element ip t node-ports-dropped { tcp . 30080 }",
        "add element ip t node-ports-local { tcp . 30080 : 0:8000 }",
        "0:8000 comment \"a/web\" : 172.16.0.2 . 8080 }",
        "0:8000 . 1 }",
    ] {
        assert!(here.contains(line), "{line}: {here}");
    }
    assert_eq!(table.health(30999), Some((Key::new("a", "web"), 1)));

    let inside = planned(json!({"internalTrafficPolicy": "Local"}), &[(3, "there")]);
    assert_eq!(shown(inside)[1], "services-dropped { 10.96.0.7 . tcp . 80 }");
}

#[test]
fn a_health_check_port_passes_from_one_service_to_another() {
    let mut table = Table::default();
    let with_port = |name| (Key::new("a", name), planned(everything(), &[(2, "here")]));
    change(&mut table, vec![with_port("old")]);
    let moved = change(&mut table, vec![with_port("new"), gone("old")]);
    assert_eq!(moved.health_ports, [30999].into());
    assert_eq!(table.health(30999), Some((Key::new("a", "new"), 1)));
    assert_eq!(change(&mut table, vec![gone("new")]).health_ports, [30999].into());
    assert_eq!(table.health(30999), None);
}

#[test]
#[ignore = "needs nft"]
fn the_longest_names_fit_into_comments() {
    let mut long = service(&"n".repeat(63), "10.96.0.7", json!({}));
    long.metadata.namespace = Some("s".repeat(63));
    let mut table = Table::default();
    change(&mut table, vec![(Key::of(&long), rules(&long, [&slice(&[(2, "here")])], &context()))]);
    assert!(ruleset_after(&[table.whole(&base())]).contains(&Key::of(&long).to_string()));
}

#[test]
fn udp_flows_are_keyed_by_frontend() {
    let ports = json!({"ports": [{"port": 53, "protocol": "UDP", "nodePort": 30053}]});
    let mut slice = slice(&[(2, "here")]);
    slice.ports.as_mut().unwrap()[0].protocol = Some("UDP".into());
    let rules = rules(&service("web", "10.96.0.7", ports), [&slice], &context());
    let endpoint: SocketAddr = "172.16.0.2:8080".parse().unwrap();
    let frontend = (Some([10, 96, 0, 7].into()), 53);
    assert_eq!(
        rules.flows,
        [((None, 30053), [endpoint].into()), (frontend, [endpoint].into())].into()
    );
}

#[test]
fn only_what_changed_is_written() {
    let mut table = Table::default();
    let web = |endpoints: &[(u8, &str)]| named("web", "10.96.0.7", endpoints);
    let other = || named("other", "10.96.0.8", &[(3, "there")]);
    let many: Vec<_> = (1..=200).map(|last| (last, "there")).collect();
    apply(&mut table, vec![web(&many), other()]);
    assert_eq!(
        apply(&mut table, vec![web(&many[1..]), other()]),
        "delete element ip t endpoints { 0:4000 }\n\
         delete element ip t slots { 0:4000 . 0, 0:4000 . 199 }\n\
         add element ip t slots { 0:4000 . 0 : 0:40c7 }\n"
    );
    assert_eq!(apply(&mut table, vec![named("new", "10.96.0.9", &many), gone("new")]), "");
}

/// Chains, sets and jumps are what makes each later transaction slower.
#[test]
fn services_add_only_elements() {
    let mut table = Table::default();
    for count in (0..=40).chain([255, 0]) {
        let endpoints: Vec<_> = (0..count).map(|last| (last, "here")).collect();
        let web = (Key::new("a", "web"), planned(everything(), &endpoints));
        for line in apply(&mut table, vec![web]).lines() {
            assert!(line.contains(" element ") && !line.contains("goto"), "{line}");
        }
    }
}

#[test]
#[ignore = "needs nft"]
fn the_kernel_takes_every_transaction_and_keeps_nothing_of_a_removed_service() {
    let sticky = |seconds: u32, endpoints| {
        let mut fields = everything();
        fields["sessionAffinityConfig"] = json!({"clientIP": {"timeoutSeconds": seconds}});
        (Key::new("a", "web"), planned(fields, endpoints))
    };
    let many: Vec<(u8, &str)> = (1..=40).map(|last| (last, "there")).collect();
    let mut table = Table::default();
    // Without the element that expires by itself.
    let at_rest = |transactions: &[String]| {
        ruleset_after(&[transactions, &[handover(&base().table)]].concat())
    };
    let empty = at_rest(&[table.whole(&base())]);
    let other = |endpoints| named("other", "10.96.0.8", endpoints);
    change(&mut table, vec![sticky(60, &[(2, "here"), (3, "there")]), other(&many)]);
    let mut transactions = vec![table.whole(&base()), table.whole(&base())];
    let standbys = dns_standbys([10, 96, 0, 10].into(), &[[172, 16, 1, 0].into()]);
    for step in [
        vec![sticky(61, &[(3, "there")]), named("new", "10.96.0.9", &[(5, "here")])],
        vec![gone("web"), other(&[]), (Key::new("a", "dns"), standbys)],
        vec![sticky(62, &[(2, "here")]), gone("new"), other(&many[7..9])],
    ] {
        transactions.push(apply(&mut table, step));
    }
    let listed = ruleset_after(&transactions);
    assert!(listed.contains("offset 62 @timeouts") && !listed.contains("offset 61"), "{listed}");
    // An administrator may save the listing and load it again.
    assert!(ruleset_after(&[listed]).contains("a/web"));
    transactions.push(apply(&mut table, vec![gone("web"), gone("other"), gone("dns")]));
    assert_eq!(at_rest(&transactions), empty);
}

#[test]
fn an_address_that_two_claim_passes_to_the_second() {
    let with = |name: &str, address: &str| {
        let service = service(name, address, json!({"externalIPs": ["192.0.2.9"]}));
        (Key::new("a", name), rules(&service, [&slice(&[(2, "there")])], &context()))
    };
    let mut table = Table::default();
    let both = apply(&mut table, vec![with("two", "10.96.0.2"), with("one", "10.96.0.1")]);
    assert!(
        both.contains("10.96.0.1 . tcp . 80 : 0:8000, 10.96.0.2 . tcp . 80 : 0:4000"),
        "{both}"
    );
    assert!(both.contains("external { 192.0.2.9 . tcp . 80 : 0:8000 }"), "{both}");
    let passes = apply(&mut table, vec![gone("one")]);
    assert!(passes.contains("delete element ip t external { 192.0.2.9 . tcp . 80 }"), "{passes}");
    assert!(passes.ends_with("add element ip t external { 192.0.2.9 . tcp . 80 : 0:4000 }\n"));
}

#[test]
fn nobody_takes_over_another_services_own_address() {
    let udp = json!([{"port": 53, "protocol": "UDP"}, {"port": 80, "protocol": "TCP"}]);
    let of = |name: &str, address: &str, more: Value| {
        let mut slice = slice(&[(2, "there")]);
        let ports = json!([{"name": "", "port": 53, "protocol": "UDP"}, {"name": "", "port": 80, "protocol": "TCP"}]);
        slice.ports = serde_json::from_value(ports).unwrap();
        let rules = rules(&service(name, address, more), [&slice], &context());
        (Key::new("a", name), rules)
    };
    let taker = json!({"externalIPs": ["10.96.0.1", "192.0.2.9"], "ports": udp});
    let mut table = Table::default();
    let own = of("web", "10.96.0.1", json!({"ports": udp}));
    let first = change(&mut table, vec![own, of("a-taker", "10.96.0.7", taker)]);
    let frontends: Vec<_> =
        first.flows.keys().map(|(address, _)| address.unwrap().to_string()).collect();
    assert_eq!(frontends, ["10.96.0.1", "10.96.0.7", "192.0.2.9"]);
    assert_eq!(table.flows().len(), 3);
    let whole = table.whole(&base());
    assert!(whole.contains("services { 10.96.0.1 . tcp . 80 : "), "{whole}");
    // The kernel asks for own addresses first, and goes no further for those.
    let at = |text: &str| whole.find(text).unwrap_or_else(|| panic!("{text}: {whole}"));
    assert!(at("jump to-services") < at("ip daddr @cluster-ips return"));
    assert!(at("ip daddr @cluster-ips return") < at("jump to-external\n"));
    assert!(at("ip daddr @cluster-ips goto refuse") < at("jump close-external"));
}

#[test]
#[ignore = "needs nft"]
fn each_family_has_its_own_addresses_and_the_kernel_takes_them() {
    let mut fields = everything();
    fields["clusterIPs"] = json!(["10.96.0.7", "FD00:96:0::7"]);
    fields["externalIPs"] = json!(["192.0.2.9", "2001:db8::9"]);
    fields["loadBalancerSourceRanges"] = json!(["198.51.100.0/24", "2001:db8:1::/48"]);
    fields["status"]["loadBalancer"]["ingress"] =
        json!([{"ip": "192.0.2.8"}, {"ip": "2001:db8::8"}]);
    let (service, ipv4) = (service("web", "10.96.0.7", fields), slice(&[(2, "here")]));
    let mut ipv6 = EndpointSlice { address_type: "IPv6".into(), ..ipv4.clone() };
    ipv6.endpoints.as_mut().unwrap()[0].addresses = vec!["fd00:16::2".into()];
    let listed = |context: &NodeContext, base: &BaseChains| {
        let mut table = Table::default();
        change(&mut table, vec![(Key::of(&service), rules(&service, [&ipv4, &ipv6], context))]);
        ruleset_after(&[ruleset_after(&[table.whole(base)])])
    };
    let four = listed(&context(), &base());
    assert!(four.contains("172.16.0.2 . 8080") && !four.contains("fd00") && !four.contains("db8"));
    let (cluster, own) = ("fd00:16::/56".parse().ok(), "fd00:16::/64".parse().ok());
    let context =
        NodeContext { topology: Topology { family: Family::V6, ..context().topology }, cluster };
    for (address, standby) in [(None, "fd00:16::".parse().ok()), ("fd00::1".parse().ok(), None)] {
        let dns =
            Some(LocalDns { service: "fd00:96::a".parse().unwrap(), port: 5353, address, standby });
        let table = TableId::new(Family::V6, "t");
        let six = listed(&context, &BaseChains { table, cluster, own, dns, ..base() });
        for part in
            ["fd00:96::7 . tcp . 80", "fd00:16::2 . 8080", "2001:db8::9 . tcp", ". 2001:db8:1:: ."]
        {
            assert!(six.contains(part), "{part}: {six}");
        }
        assert!(!six.contains("192.0.2") && !six.contains("172.16"), "{six}");
    }
}

#[test]
fn labels_hide_what_they_hide_from_kube_proxy() {
    const HEADLESS: &str = "service.kubernetes.io/headless";
    const PROXY_NAME: &str = "service.kubernetes.io/service-proxy-name";
    let forwarded = planned(json!({}), &[(1, "here")]);
    let refused = planned(json!({}), &[]);
    assert_ne!(forwarded, refused);
    for (on_service, on_slice, wanted) in [
        ("other", HEADLESS, &refused),
        (PROXY_NAME, "other", &Rules::default()),
        (HEADLESS, PROXY_NAME, &forwarded),
    ] {
        let mut service = service("web", "10.96.0.7", json!({}));
        service.metadata.labels = Some([(on_service.to_owned(), String::new())].into());
        let mut slice = slice(&[(1, "here")]);
        slice.metadata.labels = Some([(on_slice.to_owned(), "false".to_owned())].into());
        assert_eq!(&rules(&service, [&slice], &context()), wanted, "{on_service} {on_slice}");
    }
}
