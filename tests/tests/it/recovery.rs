//! Disaster recovery: replacing a machine, and restoring a whole cluster from a backup.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use kijabi_tests::lab::Lab;
use kijabi_tests::s3::Store;
use kijabi_tests::{kubectl, process};

use super::machines::{TOKEN, until};
use super::{machine_recovery, machine_upkeep, takeover};

const IMAGE: &str = "--image=localhost/echo-hname:v1 --image-pull-policy=Never";
/// The API server of the cluster that came back.
const SERVER: &str = "https://192.168.1.102:6443";
const READ_SECRET: &str = "get secret kept -o jsonpath={.data.word}";
const TRUSTING: &str = "--discovery-token-unsafe-skip-ca-verification";
const ON_WORKER: &str = r#"--overrides={"spec":{"nodeName":"w1-k8s"}}"#;

/// Runs `kijabi` on a machine; returns standard output, or standard error if it fails.
pub(crate) fn kijabi(lab: &Lab, machine: &str, arguments: &str) -> Result<String, String> {
    let mut command = vec!["kijabi"];
    command.extend(arguments.split_whitespace());
    said(&lab.run(machine, &command))
}

fn said(output: &Output) -> Result<String, String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// A path beside the machine's data folder, which outlives it.
fn beside(lab: &Lab, name: &str) -> String {
    PathBuf::from(lab.data("m-k8s")).with_file_name(name).display().to_string()
}

/// Takes a machine's power and its disk.
fn lose(lab: &Lab, machine: &str) {
    lab.ok(&["halt", machine]);
    kijabi(lab, machine, &format!("reset --force --data-dir {}", lab.data(machine))).unwrap();
}

/// What this machine is, for `init` and `join`.
pub(crate) fn as_machine(lab: &Lab, machine: &str, address: &str) -> String {
    let data = lab.data(machine);
    format!(
        "--token {TOKEN} --node-name {machine} --apiserver-advertise-address {address} \
         --data-dir {data} --detached --admin-kubeconfig {data}.conf"
    )
}

/// The container of a pod, once it runs.
pub(super) fn container(lab: &Lab, asked: &str, pod: &str) -> String {
    until(
        "a running pod",
        || {
            let what = "-o jsonpath={.status.phase}/{.status.containerStatuses[0].containerID}";
            lab.kubectl(asked, &format!("get pod {pod} {what}"))
        },
        |found| found.starts_with("Running/"),
    )
}

#[test]
fn a_lost_machine_is_replaced_and_a_lost_cluster_comes_back_from_its_backup() {
    let lab = Lab::start_with(3, 2, &["--secrets-encryption"]);
    kijabi(&lab, "w1-k8s", &format!("demo-image --data-dir {}", lab.data("w1-k8s"))).unwrap();
    lab.kubectl("m-k8s", &format!("run stays {IMAGE} {ON_WORKER}")).unwrap();
    let before = container(&lab, "m-k8s", "stays");
    lab.kubectl("m-k8s", "create configmap kept").unwrap();
    let token = lab.kubectl("m-k8s", "create token default").unwrap();

    secrets_are_encrypted_with_one_key(&lab);
    machine_upkeep::expired_and_deleted_tokens_are_refused(&lab);
    machine_upkeep::a_worker_with_an_expired_certificate_joins_again(&lab);
    machine_upkeep::certificates_renew_themselves(&lab);
    machine_upkeep::an_agent_that_cannot_start_leaves_the_store_running(&lab);
    machine_upkeep::a_master_is_reset_and_joins_during_an_election(&lab);
    a_lost_machine_is_replaced_by_one_command(&lab);
    the_founder_is_replaced_at_its_address(&lab);

    // On a machine that is not lost.
    let store = Store::start(&lab.place("w1-k8s"), ([192, 168, 1, 101], 9_000).into());
    let old = beside(&lab, "old.conf");
    let data = lab.data("m-k8s");
    for name in ["whole.tar", "cut.tar"] {
        let backup = format!("backup cluster s3://kijabi/by-hand/{name} --data-dir {data}");
        with_store(&lab, "m-k8s", &store, &backup).unwrap();
    }
    store.cut("by-hand/cut.tar");
    lab.kubectl("m-k8s", "create configmap later").unwrap();
    fs::copy(format!("{data}/admin.conf"), &old).unwrap();
    machine_recovery::one_survivor_goes_on(&lab);
    machine_recovery::a_backup_is_restored_in_place_twice(&lab);
    machine_recovery::a_worker_follows_its_address(&lab);
    for lost in ["m-k8s", "m2-k8s", "m3-k8s", "w2-k8s"] {
        lose(&lab, lost);
    }
    // At an address that nobody knows for it.
    a_cluster_comes_back(&lab, &store);

    let found = lab.kubectl("w2-k8s", "get configmap -o name").unwrap();
    assert!(found.contains("kept") && !found.contains("later"), "{found}");
    assert_eq!(lab.kubectl("w2-k8s", READ_SECRET).unwrap(), "c2VzYW1l");
    let nodes = lab.kubectl("w2-k8s", "get nodes -o name").unwrap();
    assert_eq!(nodes, "node/w1-k8s\nnode/w2-k8s\n", "the old control plane is cleaned up");
    let kubectl = kubectl::program(kubectl::NEWEST).display().to_string();
    let server = format!("--server={SERVER}");
    let output = lab.run("w2-k8s", &[&kubectl, "--kubeconfig", &old, &server, "get", "nodes"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let who = who_has(&lab, token.trim());
    assert!(who.contains("system:serviceaccount:default:default"), "{who}");

    lab.kubectl("w2-k8s", &format!("run new {IMAGE} {ON_WORKER}")).unwrap();
    container(&lab, "w2-k8s", "new");
    assert_eq!(container(&lab, "w2-k8s", "stays"), before, "its pod has not noticed");
    until(
        "a backup that nobody asked for",
        || Ok(store.keys().join(" ")),
        |keys| keys.contains("by-itself/cluster-") && keys.ends_with("Z.tar"),
    );
    machine_recovery::a_machine_joins_by_the_endpoint_and_renews_its_certificates(&lab);
    // There are machines that belong to no cluster any more.
    takeover::a_cluster_of_kubeadm_goes_on(&lab, &PathBuf::from(beside(&lab, "old")));
    takeover::a_cluster_of_k3s_goes_on(&lab, &PathBuf::from(beside(&lab, "k3s")));
}

fn secrets_are_encrypted_with_one_key(lab: &Lab) {
    lab.kubectl("m-k8s", "create secret generic kept --from-literal=word=sesame").unwrap();
    assert_eq!(lab.kubectl("m2-k8s", READ_SECRET).unwrap(), "c2VzYW1l");
    let get = format!(
        "cd {}/pki/etcd && etcdctl --endpoints=https://192.168.1.10:2379 --cacert=ca.crt \
         --cert=healthcheck-client.crt --key=healthcheck-client.key get /registry/secrets/default/kept",
        lab.data("m-k8s")
    );
    let stored = lab.run("m-k8s", &["sh", "-c", &get]);
    assert!(said(&stored).unwrap().contains("k8s:enc:secretbox:v1:key1:"), "{stored:?}");
}

/// On the machine `w2-k8s`; the worker `w1-k8s` follows.
fn a_cluster_comes_back(lab: &Lab, store: &Store) {
    let machine = as_machine(lab, "w2-k8s", "192.168.1.102");
    let init = |backup: &str| {
        let from = format!(
            "init --control-plane-endpoint w2-k8s --from-backup s3://kijabi/by-hand/{backup} \
             --etcd-arg quota-backend-bytes=4294967296"
        );
        with_store(
            lab,
            "w2-k8s",
            store,
            &format!("{from} --backup-dir s3://kijabi/by-itself {machine}"),
        )
    };
    let refused = init("cut.tar");
    assert!(refused.as_ref().is_err_and(|why| why.contains("was cut short")), "{refused:?}");
    init("whole.tar").unwrap();
    let worker = as_machine(lab, "w1-k8s", "192.168.1.101");
    let join = format!("join 192.168.1.102:6443 {TRUSTING} {worker}");
    kijabi(lab, "w1-k8s", &join).unwrap();
}

/// Runs `kijabi` on a machine, with the variables that lead to the store.
fn with_store(lab: &Lab, machine: &str, store: &Store, arguments: &str) -> Result<String, String> {
    let variables = store.variables();
    let mut command = vec!["env"];
    command.extend(variables.iter().map(String::as_str));
    command.push("kijabi");
    command.extend(arguments.split_whitespace());
    said(&lab.run(machine, &command))
}

fn a_lost_machine_is_replaced_by_one_command(lab: &Lab) {
    let members = || {
        let store = format!("unix://{}/store.sock", lab.data("m-k8s"));
        kijabi(lab, "m-k8s", &format!("store member list --endpoints {store}")).unwrap()
    };
    let id = |members: &str| {
        let line = members.lines().find(|line| line.contains("m3-k8s")).unwrap();
        line.split(',').next().unwrap().to_owned()
    };
    let old = id(&members());
    let machine = as_machine(lab, "m3-k8s", "192.168.1.12");
    let upload = format!("certs upload --data-dir {}", lab.data("m-k8s"));
    let key = kijabi(lab, "m-k8s", &upload).unwrap();
    let key = format!("--certificate-key {}", key.trim());
    let join = format!("join 192.168.1.10:6443 {TRUSTING} --control-plane {key} {machine}");
    its_empty_disk_begins_no_store(lab, "m3-k8s");
    lose(lab, "m3-k8s");
    run_until_it_is_not_cut_off(lab, "m3-k8s", &join);
    let now = members();
    assert_eq!(now.lines().count(), 3, "{now}");
    assert_ne!(id(&now), old, "the old member is out: {now}");
}

/// The new member replays a log whose first membership names its own address under another id.
fn the_founder_is_replaced_at_its_address(lab: &Lab) {
    let upload = format!("certs upload --data-dir {}", lab.data("m2-k8s"));
    let key = kijabi(lab, "m2-k8s", &upload).unwrap();
    let key = format!("--certificate-key {}", key.trim());
    lose(lab, "m-k8s");
    let machine = as_machine(lab, "m-k8s", "192.168.1.10");
    let join = format!("join 192.168.1.11:6443 {TRUSTING} --control-plane {key} {machine}");
    kijabi(lab, "m-k8s", &join).unwrap();
    let store = format!("unix://{}/store.sock", lab.data("m-k8s"));
    let members = kijabi(lab, "m-k8s", &format!("store member list --endpoints {store}")).unwrap();
    assert_eq!(members.matches(", started, ").count(), 3, "{members}");
    assert_eq!(lab.kubectl("m-k8s", READ_SECRET).unwrap(), "c2VzYW1l");
}

/// As if the disk of a machine's store were not mounted.
fn its_empty_disk_begins_no_store(lab: &Lab, machine: &str) {
    let data = lab.data(machine);
    lab.ok(&["halt", machine]);
    fs::rename(format!("{data}/store"), format!("{data}/elsewhere")).unwrap();
    let refused = kijabi(lab, machine, &format!("run --data-dir {data}"));
    assert!(refused.as_ref().is_err_and(|why| why.contains("data is gone")), "{refused:?}");
}

/// Kills `kijabi` after its first output line, then after its second, and so on until it completes.
/// In one run the server that it contacts is just starting.
fn run_until_it_is_not_cut_off(lab: &Lab, machine: &str, arguments: &str) {
    let script = format!("echo $$; exec kijabi {arguments}");
    for lines in 1.. {
        if lines == 2 {
            lab.signal("m-k8s", "KILL");
        }
        let mut command = lab.command(&["exec", machine, "sh", "-c", &script]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        if lines == 2 {
            lab.ok(&["start", "m-k8s"]);
        }
        let mut said = BufReader::new(child.stdout.take().unwrap()).lines();
        let pid = said.next().unwrap().unwrap();
        if said.by_ref().take(lines).count() < lines {
            let output = child.wait_with_output().unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            return;
        }
        // It may have come to its end just now.
        process::run(Command::new("kill").args(["-KILL", &pid]));
        child.wait().unwrap();
    }
}

/// The user that the API server authenticates a token as.
fn who_has(lab: &Lab, token: &str) -> String {
    let review = r#"{"apiVersion":"authentication.k8s.io/v1","kind":"SelfSubjectReview"}"#;
    let output = lab.run(
        "w2-k8s",
        &[
            "curl",
            "-sSk",
            "--max-time",
            "5",
            "-H",
            &format!("Authorization: Bearer {token}"),
            "-H",
            "Content-Type: application/json",
            "-d",
            review,
            &format!("{SERVER}/apis/authentication.k8s.io/v1/selfsubjectreviews"),
        ],
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}
