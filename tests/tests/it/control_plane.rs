//! The control plane: access from pods, an undecodable object, and cache sizes after object churn.

use std::process::Command;
use std::time::Duration;

use kijabi_tests::cluster::{Cluster, Options};
use kijabi_tests::etcd::free_port;
use kijabi_tests::kubectl::{Kubectl, NEWEST, clients_folder};
use kijabi_tests::{poll, process};

/// What client-go's in-cluster configuration needs: the address, the account's token, the CA.
#[test]
fn a_program_in_a_pod_reaches_the_api_by_its_service() {
    let cluster = Cluster::start(&Options::default());
    let kubectl = cluster.kubectl(NEWEST);
    let image = ["demo-image", "--data-dir"];
    kubectl.until(60, "get nodes --no-headers", |out| out.contains(" Ready "));
    process::succeed(Command::new(process::kijabi()).args(image).arg(cluster.data()));
    let endpoint = "get endpoints kubernetes -o jsonpath={.subsets[0].addresses[0].ip}:{.subsets[0].ports[0].port}";
    let endpoint = kubectl.until(30, endpoint, |out| out.len() > 1);
    let slice =
        "get endpointslices kubernetes -o jsonpath={.endpoints[0].addresses[0]}:{.ports[0].port}";
    kubectl.until(30, slice, |out| out == endpoint);

    let pod = format!(
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: asks\nspec:\n  restartPolicy: Never\n  containers:\n  - name: c\n    image: localhost/echo-hname:v1\n    command: [/clients/kubectl-{NEWEST}, auth, whoami, -o, 'jsonpath={{.status.userInfo.username}}']\n    volumeMounts:\n    - {{name: clients, mountPath: /clients, readOnly: true}}\n  volumes:\n  - name: clients\n    hostPath: {{path: '{}'}}\n",
        clients_folder().display()
    );
    let file = cluster.scratch().join("asks.yaml");
    std::fs::write(&file, pod).expect("write the manifest");
    kubectl.until(30, &format!("apply -f {}", file.display()), |_| true);
    let phase = "get pod asks -o jsonpath={.status.phase}";
    let phase = kubectl.until(60, phase, |out| out == "Succeeded" || out == "Failed");
    let said = kubectl.ok("logs asks");
    assert_eq!(
        (phase.as_str(), said.trim()),
        ("Succeeded", "system:serviceaccount:default:default")
    );
}

fn etcdctl(endpoint: &str, arguments: &[&str]) {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").args(["--endpoints", endpoint]).args(arguments);
    process::succeed(&mut command);
}

#[test]
fn a_kind_that_cannot_be_listed_stops_only_the_controllers_that_need_it() {
    let store = format!("http://127.0.0.1:{}", free_port());
    let arguments = vec![format!("--listen-client-urls={store}")];
    let mut cluster = Cluster::start(&Options { hollow_nodes: 1, arguments });
    let broken = "/registry/endpointslices/default/broken";
    etcdctl(&store, &["put", broken, "nonsense"]);
    // Controllers that start now never get a list of EndpointSlices.
    cluster.program().kill();
    cluster.resume();
    let kubectl = cluster.kubectl(NEWEST);
    assert!(kubectl.fails("get endpointslices").contains(broken));

    kubectl.ok("create deployment web --image=nginx --replicas=2");
    let running = "get pods --no-headers";
    kubectl.until(60, running, |out| out.matches(" Running ").count() == 2);
    kubectl.ok("delete deployment web");
    kubectl.until(60, running, str::is_empty);

    etcdctl(&store, &["del", broken]);
    let slices = "get endpointslices kubernetes --no-headers";
    kubectl.until(60, slices, |out| out.starts_with("kubernetes"));
}

/// The value of a metric, by the start of its line.
fn metric(text: &str, start: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.starts_with(start))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// How many objects the caches hold; an error while one of them has not begun.
fn held(kubectl: &Kubectl) -> Result<Vec<(String, u64)>, String> {
    let text = kubectl.ok("get --raw /metrics");
    let kinds = ["configmaps", "namespaces", "pods", "serviceaccounts"];
    let served =
        kinds.map(|kind| format!("apiserver_resource_objects{{group=\"\",resource=\"{kind}\"}}"));
    let caches =
        ["controllers-namespaces", "controllers-pods", "garbage-collector", "scheduler-pods"];
    let cached = caches.map(|name| format!("kijabi_client_cache_objects{{name=\"{name}\"}}"));
    let value = |name: String| {
        let value = metric(&text, &name).ok_or_else(|| format!("{name} is missing in {text}"))?;
        Ok((name, value))
    };
    served.into_iter().chain(cached).map(value).collect()
}

#[test]
fn nothing_is_held_of_namespaces_and_pods_that_are_gone() {
    let cluster = Cluster::start(&Options { hollow_nodes: 2, ..Options::default() });
    let kubectl = cluster.kubectl(NEWEST);
    kubectl.until(60, "get nodes --no-headers", |out| out.matches(" Ready ").count() == 2);
    // The last of the controllers' accounts.
    let account = "get serviceaccount -n kube-system volumeattributesclass-protection-controller";
    kubectl.until(60, account, |_| true);
    let defaults = "get serviceaccounts -A --no-headers --field-selector=metadata.name=default";
    kubectl.until(30, defaults, |out| out.lines().count() == 4);
    let settled = "get configmaps -A --no-headers";
    kubectl.until(30, settled, |out| out.matches("kube-root-ca.crt").count() == 4);
    let limit = Duration::from_secs(60);
    let before = poll::eventually("the counts of all caches", limit, || held(&kubectl));
    let names: Vec<String> = (0..5).map(|n| format!("short-{n}")).collect();
    for name in &names {
        kubectl.ok(&format!("create namespace {name}"));
        kubectl.ok(&format!("create deployment web --image=nginx --replicas=4 -n {name}"));
    }
    kubectl.until(60, "get pods -A --no-headers", |out| out.matches(" Running ").count() == 20);
    assert_ne!(held(&kubectl).as_ref(), Ok(&before));
    kubectl.ok(&format!("delete namespace {}", names.join(" ")));
    poll::eventually("as much held as before", limit, || {
        let now = held(&kubectl)?;
        let is_left = |((name, now), (_, before)): (&(String, u64), &(String, u64))| {
            // The collector sees all kinds, so also what the cluster itself adds meanwhile, such as
            // a Lease; that is less than one object for each namespace.
            let more = if name.contains("garbage-collector") { names.len() as u64 - 1 } else { 0 };
            *now > before + more
        };
        let left = now.iter().zip(&before).any(is_left);
        if left { Err(format!("{now:?} instead of {before:?}")) } else { Ok(()) }
    });
}

#[test]
fn simulated_nodes_in_the_process_of_the_api_server_say_what_their_pods_would_use() {
    let cluster = Cluster::start(&Options { hollow_nodes: 1, ..Options::default() });
    let kubectl = cluster.kubectl(NEWEST);
    let requests = r#"{"spec":{"containers":[{"name":"c","image":"i","resources":{"requests":{"cpu":"1","memory":"64Mi"}}}]}}"#;
    kubectl.until(30, &format!("run half --image=i --overrides={requests}"), |_| true);
    kubectl.ok("run said --image=i --annotations=hollow.kijabi.io/cpu=250m");
    kubectl.ok("wait pod --all --for=condition=Ready");
    let words = |out: &str| out.split_whitespace().collect::<Vec<_>>().join(" ");
    kubectl.until(60, "top pods --no-headers", |out| words(out) == "half 500m 32Mi said 250m 16Mi");
    assert!(words(&kubectl.ok("top nodes --no-headers")).starts_with("hollow-0 750m "));
}
