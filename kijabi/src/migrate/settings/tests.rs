//! Tests the conversion of k3s configurations to flags.

use serde_json::json;

use super::*;
use crate::cli::{Command, kube};
use crate::migrate::tests::put;

const CONFIG: &str = "etc/rancher/k3s/config.yaml";
const UNIT: &str = "etc/systemd/system/k3s.service";

fn carried(files: &[(&str, &str)], flags: &str) -> (Init, Ledger) {
    let root = tempfile::tempdir().unwrap();
    put(root.path(), files);
    let line = format!("kijabi init --from-k3s --data-dir /data {flags}");
    let Command::Init(mut args) = kube::parse(line.split_whitespace().map(Into::into)).command
    else {
        panic!("not init");
    };
    let cluster = "{pod-network-cidr: '10.42.0.0/16,2001:db8::/56', service-cidr: 10.43.0.0/16, service-dns-domain: a}";
    let cluster = serde_saphyr::from_str(cluster).unwrap();
    let mut ledger = Ledger::new(k3s_config::read(root.path()).unwrap(), &args.machine);
    first_server(&mut ledger, &mut args, Path::new("/k3s/server"));
    node::carry(&mut ledger, &mut args.machine, root.path());
    node::spare_manifests(&mut ledger, &mut args.machine, &root.path().join("server"));
    whole_cluster(&mut ledger, &mut args, &cluster).unwrap();
    control_plane::carry(&mut ledger, &mut args.machine);
    (*args, ledger.close())
}

#[test]
fn ordinary_settings_are_kept_unless_flags_override_them() {
    let config = "node-name: One\nflannel-backend: wireguard-native\ndisable: ['servicelb, traefik']\n\
        disable-helm-controller: yes\ndisable-kube-proxy: false\nservice-node-port-range: 1000-32767\n\
        etcd-snapshot-schedule-cron: 0 * * * *\netcd-snapshot-dir: /mnt\netcd-snapshot-retention: 9\n\
        kube-apiserver-arg: [--oidc-client-id=b, 'oidc-issuer-url=https://a', profiling=false]\n\
        etcd-arg: quota-backend-bytes=9000000\ncluster-dns: 10.43.0.10\nselinux: false\n";
    let (args, ledger) = carried(&[(CONFIG, config)], "");
    assert!(ledger.outcomes.values().all(|it| *it == Outcome::Kept), "{:?}", ledger.outcomes);
    assert_eq!(
        join_flags(&args),
        " --from-k3s --disable servicelb --disable traefik --disable helm-controller"
    );
    let machine = args.machine;
    assert_eq!(machine.node_name.unwrap(), "one");
    assert_eq!(machine.network.pod_network_backend, Backend::Wireguard);
    assert_eq!(
        machine.apiserver_arg,
        [
            "--oidc-client-id=b",
            "--oidc-issuer-url=https://a",
            "--service-node-port-range=1000-32767"
        ]
    );
    assert_eq!(machine.etcd_arg, ["quota-backend-bytes=9000000"]);
    assert_eq!(machine.backup_dir.unwrap().to_string(), "/mnt/kijabi");
    assert_eq!((&*machine.backup_every, machine.backup_keep), ("1h0m0s", 9));

    let flags =
        "--node-name two --backup-dir /b --backup-keep 5 --kube-apiserver-arg oidc-client-id=c";
    let (Init { machine, .. }, ledger) = carried(&[(CONFIG, config)], flags);
    assert_eq!(ledger.outcomes.values().filter(|it| **it == Outcome::Overridden).count(), 4);
    assert_eq!((machine.node_name.as_deref(), machine.backup_keep), (Some("two"), 5));
}

#[test]
fn every_k3s_flag_has_the_outcome_that_the_table_lists() {
    for row in k3s_config::FLAGS
        .iter()
        .filter(|row| !row.name.ends_with("-arg") && !row.name.contains("Configuration"))
    {
        let value = if row.is_switch {
            (!row.is_met_by("true").unwrap()).to_string()
        } else {
            "external".to_owned()
        };
        let config = match row.name.split_once(':') {
            Some((name, flag)) => format!("{name}: {flag}={value}"),
            None => format!("{}: {value}", row.name),
        };
        let ((verdict, why), ledger) = (row.verdict(), carried(&[(CONFIG, &config)], "").1);
        let outcome = &ledger.outcomes[row.name];
        match verdict {
            "keep" => assert_ne!(*outcome, Outcome::Lost(why.into()), "no step consumes {config}"),
            "same" => assert_eq!(*outcome, Outcome::Kept, "{config}"),
            "skip" => assert_eq!(*outcome, Outcome::NotNeeded, "{config}"),
            "warn" => assert_eq!(*outcome, Outcome::Lost(why.into()), "{config}"),
            _ => assert_eq!(*outcome, Outcome::Refused(why.into()), "{config}"),
        }
    }
}

#[test]
fn a_lost_protection_needs_consent() {
    for (config, flags, name) in [
        ("flannel-backend: wireguard-native", "--pod-network-backend vxlan", "flannel-backend"),
        ("flannel-backend: ipsec", "", "flannel-backend"),
        ("flannel-backend: none", "", "network-policy"),
        ("flannel-iface: missing0", "", "flannel-iface"),
        ("with-node-id: true", "", "with-node-id"),
        ("etcd-s3: true", "", "etcd-s3"),
        (
            "kube-apiserver-arg: [api-audiences=a, etcd-prefix=/b]",
            "",
            "kube-apiserver-arg:etcd-prefix",
        ),
        (
            "kube-apiserver-arg: audit-policy-file=/missing",
            "",
            "kube-apiserver-arg:audit-policy-file",
        ),
        (
            "kube-apiserver-arg: authorization-config=/a",
            "",
            "kube-apiserver-arg:authorization-config",
        ),
        (
            "kube-apiserver-arg: enable-admission-plugins=NodeRestriction,EventRateLimit",
            "",
            "kube-apiserver-arg:enable-admission-plugins:EventRateLimit",
        ),
    ] {
        let ledger = carried(&[(CONFIG, config)], flags).1;
        let error = ledger.report(&["other".into()]).unwrap_err().to_string();
        assert!(error.ends_with(&format!("--accept-loss={name}")), "{error}");
        ledger.report(&[name.into()]).unwrap();
    }
    let (args, ledger) = carried(&[(CONFIG, "nod-name: a\ndisable: network-policy")], "");
    assert!(
        args.machine.disabled.is_empty() && matches!(ledger.outcomes["nod-name"], Outcome::Lost(_))
    );
    ledger.report(&[]).unwrap();
}

#[test]
fn the_service_is_read_as_its_manager_reads_it() {
    let installed = "'server' \\\n\t'--disable' \\\n\t'traefik' \\\n\t'--etcd-snapshot-schedule-cron' \\\n\
        \t'0 */6 * * *' \\\n\t'--kubelet-arg' '--max-pods=9' -c /own.yaml --with-node-id \\\n";
    let unit = format!(
        "[Service]\nEnvironmentFile=-/etc/rancher/k3s/%N.env\nExecStart=/bin/k3s {installed}"
    );
    let script = format!("#!/sbin/openrc-run\ncommand_args=\"{installed} >>/log 2>&1\"\n");
    let drop_in = format!(
        "Environment=K3S_NODE_NAME=a \"MORE={installed}\"\nExecStart=\nExecStart=/bin/k3s $MORE\n"
    );
    for service in [
        vec![(UNIT, &*unit)],
        vec![("etc/init.d/k3s", &*script)],
        vec![
            (UNIT, "ExecStart=/bin/k3s --selinux"),
            ("etc/systemd/system/k3s.service.d/a.conf", &*drop_in),
        ],
    ] {
        let files = [
            ("own.yaml", "disable: a\ndisable: servicelb\netcd-snapshot-schedule-cron: '@daily'"),
            ("etc/rancher/k3s/k3s.env", "K3S_NODE_NAME='a'\n#K3S_SELINUX=true"),
            ("etc/rancher/node/id", "1f\n"),
        ];
        let (Init { machine, .. }, ledger) = carried(&[&service[..], &files].concat(), "");
        assert_eq!(machine.disabled.disable, ["servicelb", "traefik"]);
        assert_eq!(
            (machine.node_name.as_deref(), &*machine.backup_every),
            (Some("a-1f"), "6h0m0s")
        );
        assert_eq!(machine.components.settings.kubelet["maxPods"], 9);
        ledger.report(&[]).unwrap();
    }
}

#[test]
fn backups_are_as_frequent_as_snapshots_were() {
    let directory = |config| carried(&[(CONFIG, config)], "").0.machine.backup_dir;
    assert_eq!(directory("# nothing").unwrap().to_string(), "/data/backups");
    assert_eq!(directory("etcd-disable-snapshots: true"), None);
    for (schedule, minutes) in [
        ("*/15 * * * *", Some(15)),
        ("0 */5 * * *", Some(288)),
        ("30 2 * * sun", Some(7 * 24 * 60)),
        ("@every 90m", Some(90)),
        ("0 0 30 2 *", None),
    ] {
        assert_eq!(backups::mean_interval(schedule).map(|it| it.as_secs() / 60), minutes);
    }
}

#[test]
fn arguments_of_components_are_kept_or_named() {
    let config = "flannel-ipv6-masq: true\n\
        kubelet-arg: [config=/k.yaml, max-pods=250, 'eviction-hard=memory.available<1Gi,imagefs.available<1%']\n\
        kube-controller-manager-arg: [node-cidr-mask-size=22, node-monitor-grace-period=20s, node-monitor-period=2s]";
    let files = [
        (CONFIG, config),
        (
            "k.yaml",
            "{maxPods: 1, containerLogMaxFiles: 3, podPidsLimit: 9, cpuManagerPolicy: static}",
        ),
    ];
    let (mut args, ledger) = carried(&files, "--kubelet-arg pod-max-pids=99");
    assert_eq!(
        lost(&ledger),
        [
            "KubeletConfiguration:cpuManagerPolicy",
            "KubeletConfiguration:evictionHard[imagefs.available]",
            "KubeletConfiguration:evictionHard[others]",
            "kube-controller-manager-arg:node-monitor-period"
        ]
    );
    args.machine.components.resolve().unwrap();
    let kept = args.machine.components.settings;
    let wanted = json!({"maxPods": 250, "containerLogMaxFiles": 3, "podPidsLimit": 99,
        "evictionHard": {"memory.available": "1Gi"}});
    assert_eq!(json!(kept.kubelet), wanted);
    assert_eq!(kept.controllers.node_prefixes("10.0.0.0/8").unwrap(), (22, 64));
    assert!(kept.ipv6_masquerade);
    assert_eq!(args.node_monitor_grace_period.unwrap(), "20s");
}

fn lost(ledger: &Ledger) -> Vec<&String> {
    let lost =
        ledger.outcomes.iter().filter(|it| matches!(it.1, Outcome::Lost(_) | Outcome::Refused(_)));
    lost.map(|it| it.0).collect()
}

#[test]
fn a_machine_of_kubeadm_keeps_its_kubelet_and_its_taint_but_not_its_static_pods() {
    let root = tempfile::tempdir().unwrap();
    put(
        root.path(),
        &[
            (
                "var/lib/kubelet/kubeadm-flags.env",
                "KUBELET_KUBEADM_ARGS=\"--hostname-override=one\"",
            ),
            (
                "var/lib/kubelet/config.yaml",
                "{staticPodPath: /pods, seccompDefault: true, syncFrequency: 0s}",
            ),
            ("pods/etcd.yaml", ""),
            ("pods/kube-vip.yaml", ""),
        ],
    );
    let role = "node-role.kubernetes.io/control-plane";
    let node = json!({"metadata": {"labels": {role: ""}}, "spec": {"taints": [{"key": role, "effect": "NoSchedule"}]}});
    let proxy = json!({"metadata": {"name": "kube-proxy"}, "data": {"config.conf": "{mode: ipvs, ipvs: {strictARP: false}}"}});
    let (mut args, mut ledger) = carried(&[], "");
    args.from_kubeadm = Some(root.path().to_owned());
    node::carry_kubelet(&mut ledger, &mut args.machine, root.path()).unwrap();
    stored::carry(&mut ledger, &mut args, &[node, proxy]);
    assert_eq!(lost(&ledger.close()), ["KubeProxyConfiguration:mode", "static-pod:kube-vip.yaml"]);
    assert_eq!(args.machine.node_name.unwrap(), "one");
    assert_eq!(args.machine.node_taint, [format!("{role}:NoSchedule")]);
    assert_eq!(json!(args.machine.components.settings.kubelet), json!({"seccompDefault": true}));
}

#[test]
fn a_newer_cluster_needs_consent() {
    for (version, may) in [("v1.9.0", true), ("v1.37.99+k3s1", true), ("v1.100.0+k3s1", false)] {
        let (mut args, mut ledger) = carried(&[], "");
        stored::carry(
            &mut ledger,
            &mut args,
            &[json!({"status": {"nodeInfo": {"kubeletVersion": version}}})],
        );
        assert_eq!(ledger.report(&[]).is_ok(), may, "{version}");
    }
}

#[test]
fn images_are_named_and_no_more_manifests_are_disabled_than_in_k3s() {
    let files = [
        (CONFIG, "disable: [traefik, shop, old]"),
        ("server/manifests/apps/shop/traefik/routes.yaml", ""),
        ("server/manifests/old/a.yaml", ""),
        ("var/lib/rancher/k3s/agent/images/own.tar", ""),
    ];
    let (args, ledger) = carried(&files, "");
    assert_eq!(args.machine.disabled.disable, ["traefik", "old"]);
    assert!(matches!(ledger.outcomes["disable:shop"], Outcome::Refused(_)));
    assert!(matches!(ledger.outcomes["agent/images"], Outcome::Lost(_)));
}
