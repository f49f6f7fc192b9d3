//! Tests the rules that policies produce, and that the kernel accepts them.

use std::collections::BTreeSet;
use std::sync::Arc;

use kijabi_common::ip::Family;
use serde_json::{Value, json};

use super::plan::{Inputs, Rules, plan};
use super::pod_view::{Member, PodView};
use super::table::{Leftovers, change, whole};
use crate::nft::TableId;

fn table() -> TableId {
    TableId::new(Family::V4, "t")
}

/// A pod by its last byte; those below 100 are on this node.
fn pod(namespace: &str, last: u8, app: &str, port: u16) -> Member {
    let node = if last < 100 { "here" } else { "there" };
    let pod = json!({"metadata": {"namespace": namespace, "labels": {"app": app}},
        "spec": {"nodeName": node, "containers": [{"name": "c", "ports": [
            {"name": "http", "containerPort": port}, {"containerPort": 9}]}]},
        "status": {"phase": "Running", "podIP": format!("172.16.0.{last}")}});
    serde_json::from_value::<PodView>(pod).unwrap().member("here", Family::V4).unwrap()
}

fn inputs(policies: &[Value]) -> Inputs {
    let policy = |spec: &Value| {
        let policy = json!({"metadata": {"namespace": "a", "name": "p"}, "spec": spec});
        Arc::new(serde_json::from_value(policy).unwrap())
    };
    let namespace = |name: &str| {
        let labels = json!({"kubernetes.io/metadata.name": name});
        let namespace = json!({"metadata": {"name": name, "labels": labels}});
        Arc::new(serde_json::from_value(namespace).unwrap())
    };
    Inputs {
        family: Family::V4,
        policies: policies.iter().map(policy).collect(),
        dns: None,
        ingress: [].into(),
        namespaces: ["a", "b", "kube-system"].map(namespace).to_vec(),
        pods: vec![
            pod("a", 2, "web", 80),
            pod("a", 3, "db", 5432),
            pod("a", 102, "web", 8080),
            pod("b", 103, "web", 80),
            pod("b", 104, "db", 80),
        ],
    }
}

/// The chain of the pod with this last byte; sets are written out.
fn chain(rules: &Rules, direction: &str, last: u8) -> Vec<String> {
    let Some(chain) = rules.chains.get(&format!("{direction}/172.16.0.{last}")) else {
        return vec![];
    };
    let written_out = |rule: &String| {
        let mut rule = rule.clone();
        for (name, (_, elements)) in &rules.sets {
            let all: Vec<&str> = elements.iter().map(String::as_str).collect();
            rule = rule.replace(&format!("@{name}"), &format!("{{{}}}", all.join(", ")));
        }
        for (name, body) in rules.chains.iter().filter(|(name, _)| name.starts_with("rules/")) {
            rule = rule.replace(name.as_str(), &format!("[{}]", body.join("; ")));
        }
        rule.replace("172.16.0", "")
    };
    chain.iter().map(written_out).collect()
}

#[test]
fn only_selected_pods_are_isolated_and_only_in_the_ways_that_are_named() {
    let deny = json!({"podSelector": {"matchLabels": {"app": "web"}}, "policyTypes": ["Ingress"]});
    let rules = plan(&inputs(&[deny]));
    assert_eq!(chain(&rules, "to-pods", 2), ["ip saddr .2 accept", "drop"]);
    assert_eq!(rules.pods.len(), 1, "{rules:?}");
    assert_eq!(plan(&inputs(&[])), Rules::default());
}

#[test]
fn what_each_rule_allows() {
    let web = json!({"podSelector": {"matchLabels": {"app": "web"}}});
    let all_of_b =
        json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "b"}}});
    let both = json!({"podSelector": web["podSelector"], "namespaceSelector": {}});
    let block = json!({"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}});
    let six = json!({"ipBlock": {"cidr": "fd00::/8"}});
    let (http, range) =
        (json!({"port": "http"}), json!({"port": 80, "endPort": 90, "protocol": "UDP"}));
    for (rule, ingress, egress) in [
        (json!({}), "accept", "accept"),
        (json!({"peers": [web]}), "ip saddr {.102, .2} accept", "ip daddr {.102, .2} accept"),
        (
            json!({"peers": [all_of_b]}),
            "ip saddr {.103, .104} accept",
            "ip daddr {.103, .104} accept",
        ),
        (
            json!({"peers": [both]}),
            "ip saddr {.102, .103, .2} accept",
            "ip daddr {.102, .103, .2} accept",
        ),
        (
            json!({"peers": [web], "ports": [range]}),
            "ip saddr {.102, .2} meta l4proto udp th dport 80-90 accept",
            "ip daddr {.102, .2} meta l4proto udp th dport 80-90 accept",
        ),
        (
            json!({"peers": [block], "ports": [{"protocol": "SCTP"}]}),
            "ip saddr 10.0.0.0/8 jump [ip saddr 10.1.0.0/16 return; meta l4proto sctp accept]",
            "ip daddr 10.0.0.0/8 jump [ip daddr 10.1.0.0/16 return; meta l4proto sctp accept]",
        ),
        // A named port is resolved on the destination pod.
        (
            json!({"ports": [http]}),
            "meta l4proto tcp th dport 5432 accept",
            "ip daddr . meta l4proto . th dport {.102 . tcp . 8080, .103 . tcp . 80, .104 . tcp . 80, \
             .2 . tcp . 80, .3 . tcp . 5432} accept",
        ),
        (json!({"peers": [six]}), "", ""),
        (
            json!({"ports": [{"port": "nobody"}]}),
            "",
            "ip daddr . meta l4proto . th dport {} accept",
        ),
    ] {
        let of = |peers: &str| {
            let mut one = json!({"ports": rule.get("ports")});
            one[peers] = rule.get("peers").cloned().unwrap_or_default();
            one
        };
        let spec = json!({"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [of("from")],
            "egress": [of("to")], "policyTypes": ["Ingress", "Egress"]});
        let rules = plan(&inputs(&[spec]));
        for (direction, own, wanted) in
            [("to-pods", "saddr", ingress), ("from-pods", "daddr", egress)]
        {
            let first = format!("ip {own} .3 accept");
            let mut all = vec![first.as_str(), wanted, "drop"];
            all.retain(|rule| !rule.is_empty());
            assert_eq!(chain(&rules, direction, 3), all, "{rule}");
        }
    }
}

#[test]
fn a_pod_that_joins_a_set_costs_one_element() {
    let spec = json!({"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"],
        "ingress": [{"from": [{"podSelector": {}}]}]});
    let mut inputs = inputs(&[spec]);
    let old = plan(&inputs);
    inputs.pods.push(pod("a", 110, "more", 1));
    let new = plan(&inputs);
    let set = new.sets.keys().next().unwrap();
    let added = format!("add element ip t {set} {{ 172.16.0.110 }}\n");
    assert_eq!(change(&table(), &old, &new), added);
    assert_eq!(change(&table(), &new, &new), "");
}

#[test]
fn rules_written_for_coredns_open_the_built_in_dns() {
    let system = json!({"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}});
    let app = |name: &str| json!({"matchLabels": {"k8s-app": name}});
    let internet = json!({"cidr": "0.0.0.0/0", "except": ["10.0.0.0/8", "172.16.0.0/12"]});
    for (rule, expected) in [
        (json!({"ports": [{"protocol": "UDP", "port": 53}]}), "udp"),
        (json!({"ports": [{"port": "dns-tcp"}]}), "tcp"),
        (json!({"ports": [{"port": 1, "endPort": 100}]}), "tcp"),
        (json!({"ports": [{"port": 443}, {"port": "dns"}]}), ""),
        (json!({"to": [{"namespaceSelector": system}]}), "udp tcp"),
        (json!({"to": [{"namespaceSelector": {}, "podSelector": app("kube-dns")}]}), "udp tcp"),
        (json!({"to": [{"namespaceSelector": system, "podSelector": app("other")}]}), ""),
        (json!({"to": [{"podSelector": {}}]}), ""),
        (json!({"to": [{"ipBlock": {"cidr": "10.96.0.10/32"}}]}), "udp tcp"),
        (json!({"to": [{"ipBlock": {"cidr": "172.16.0.0/16"}}]}), "udp tcp"),
        (json!({"to": [{"ipBlock": internet}]}), ""),
    ] {
        let mut inputs = inputs(&[json!({"policyTypes": ["Egress"], "egress": [rule]})]);
        inputs.dns = Some([10, 96, 0, 10].into());
        let chain = chain(&plan(&inputs), "from-pods", 2);
        let for_dns = chain.iter().filter(|it| it.contains("ct original ip daddr 10.96.0.10"));
        let mut protocols: Vec<_> = for_dns.filter_map(|it| it.split(' ').nth(2)).collect();
        protocols.dedup();
        assert_eq!(protocols.join(" "), expected, "{rule}");
    }
}

#[test]
#[ignore = "needs nft"]
fn the_kernel_takes_every_transaction() {
    let all = |app: &str, port: Value| {
        let peers = json!([{"podSelector": {}}, {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16", "10.1.2.0/24"]}}]);
        let ports = json!([{"port": port}, {"port": 80, "endPort": 90}, {"protocol": "UDP"}]);
        json!({"podSelector": {"matchLabels": {"app": app}}, "policyTypes": ["Ingress", "Egress"],
            "ingress": [{"from": peers, "ports": ports}], "egress": [{"to": peers, "ports": ports}, {}]})
    };
    let steps = [
        vec![all("web", json!("http"))],
        vec![all("web", json!(7)), all("db", json!("http"))],
        vec![all("db", json!(7))],
        vec![all("web", json!("http"))],
    ];
    let steps: Vec<Rules> = steps.iter().map(|policies| plan(&inputs(policies))).collect();
    let mut transactions = vec![whole(&table(), &steps[0]), whole(&table(), &steps[0])];
    let mut leftovers = Leftovers::default();
    for pair in steps.windows(2) {
        transactions.push(change(&table(), &pair[0], &pair[1]));
        leftovers.follow(&pair[0], &pair[1]);
    }
    transactions.push(leftovers.commands(&table()));
    let out = crate::nft::ruleset_after(&transactions);
    let chains: BTreeSet<&str> = out
        .lines()
        .filter_map(|line| line.trim().strip_prefix("chain ")?.strip_suffix(" {"))
        .collect();
    let last = steps.last().unwrap();
    let wanted =
        last.chains.keys().map(String::as_str).chain(["to-pods", "from-pods", "to-node"]).collect();
    assert_eq!(chains, wanted, "{out}");
}

#[test]
fn a_rule_beyond_the_budget_allows_nothing_and_leaves_the_others_in_force() {
    let peers = vec![json!({"ipBlock": {"cidr": "192.0.2.0/24"}}); 3_000];
    let large = json!({"from": peers, "ports": vec![json!({"port": 81}); 3_000]});
    let rules = json!([large, {"ports": [{"port": 80}]}]);
    let rules = plan(&inputs(&[json!({"policyTypes": ["Ingress"], "ingress": rules})]));
    let allowed = ["ip saddr .2 accept", "meta l4proto tcp th dport 80 accept", "drop"];
    assert_eq!(chain(&rules, "to-pods", 2), allowed);
    assert_eq!(rules.over_budget, [kijabi_client::Key::new("a", "p")].into());
}

#[test]
#[ignore = "needs nft"]
fn a_pods_second_address_has_the_same_rules_and_only_blocks_of_its_family() {
    let pod = json!({"metadata": {"namespace": "a"}, "spec": {"nodeName": "here"},
        "status": {"podIP": "172.16.0.2", "podIPs": [{"ip": "172.16.0.2"}, {"ip": "fd00:16::2"}]}});
    let pod = serde_json::from_value::<PodView>(pod).unwrap().member("here", Family::V6).unwrap();
    let blocks =
        [json!({"cidr": "0.0.0.0/0"}), json!({"cidr": "fd00::/8", "except": ["fd01::/16"]})];
    let [any, private] = blocks.map(|it| json!({"ipBlock": it}));
    let system = json!({"namespaceSelector": {}});
    let spec = json!({"policyTypes": ["Ingress", "Egress"], "ingress": [{"from": [any, private, system]}],
        "egress": [{"ports": [{"port": "http"}, {"port": 53}]}]});
    let (dns, ingress) = ("fd00:96::a".parse().ok(), ["fd00::1".parse().unwrap()].into());
    let rules =
        plan(&Inputs { family: Family::V6, pods: vec![pod], dns, ingress, ..inputs(&[spec]) });
    let listed = crate::nft::ruleset_after(&[whole(&TableId::new(Family::V6, "t"), &rules)]);
    for part in
        ["fd00:16::2 : goto to-pods/", "ip6 saddr fd01::/16 return", "hoplimit 254", "fd00:96::a"]
    {
        assert!(listed.contains(part), "{part}: {listed}");
    }
    assert!(!listed.contains("0.0.0.0"), "{listed}");
}
