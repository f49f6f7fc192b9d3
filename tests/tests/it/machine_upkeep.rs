//! What an operator does over a cluster's life: tokens, certificates that expire, machines that leave
//! and join again.

use std::fs;
use std::path::Path;

use kijabi_tests::lab::Lab;

use super::machines::until;
use super::recovery::{as_machine, kijabi};
use super::takeover::openssl;

const WORKER: &str = "w2-k8s";

/// Runs a subcommand of `kijabi` on a machine's own data directory.
fn manage(lab: &Lab, machine: &str, command: &str) -> String {
    kijabi(lab, machine, &format!("{command} --data-dir {}", lab.data(machine))).unwrap()
}

/// Replaces the first certificate in a machine's file with one that ends in `days`.
fn shorten(lab: &Lab, machine: &str, file: &str, authority: &str, days: i32) {
    let data = lab.data(machine);
    let (path, ca) = (format!("{data}/{file}"), format!("{}/{authority}", lab.data("m-k8s")));
    let before = fs::read_to_string(&path).unwrap();
    let (_, key) = before.split_once("-----END CERTIFICATE-----").unwrap();
    let key_file = file.replace(".crt", ".key");
    let request =
        format!("x509 -x509toreq -in {file} -key {key_file} -copy_extensions copy -out short.csr");
    let sign = format!(
        "x509 -req -in short.csr -copy_extensions copy -CA {ca}.crt -CAkey {ca}.key -days {days} -out short"
    );
    openssl(Path::new(&data), &[&request, &sign]);
    fs::write(path, fs::read_to_string(format!("{data}/short")).unwrap() + key).unwrap();
}

/// How many of a machine's certificates have less than a month left.
fn ending_soon(listing: &str) -> usize {
    let days = listing.split_whitespace().filter_map(|word| word.strip_suffix('d')?.parse().ok());
    days.filter(|days: &u32| *days < 30).count()
}

pub(super) fn certificates_renew_themselves(lab: &Lab) {
    for (machine, files) in [
        (WORKER, [("node/client.pem", "pki/ca"), ("node/serving.crt", "pki/ca")]),
        ("m2-k8s", [("pki/apiserver.crt", "pki/ca"), ("pki/etcd/peer.crt", "pki/etcd/ca")]),
    ] {
        lab.ok(&["halt", machine]);
        for (file, authority) in files {
            shorten(lab, machine, file, authority, 5);
        }
        let listing = || manage(lab, machine, "certs check-expiration");
        assert_eq!(ending_soon(&listing()), 2);
        lab.ok(&["start", machine]);
        until("new certificates", || Ok(listing()), |listing| ending_soon(listing) == 0);
    }
    let through_both = format!("get --raw=/api/v1/nodes/{WORKER}/proxy/healthz");
    until("the worker's answer", || lab.kubectl("m2-k8s", &through_both), |said| said == "ok");
}

pub(super) fn a_worker_with_an_expired_certificate_joins_again(lab: &Lab) {
    lab.ok(&["halt", WORKER]);
    shorten(lab, WORKER, "node/client.pem", "pki/ca", 0);
    let refused = kijabi(lab, WORKER, &format!("run --data-dir {}", lab.data(WORKER)));
    assert!(refused.as_ref().is_err_and(|why| why.contains("has expired")), "{refused:?}");
    let line = manage(lab, "m-k8s", "token create --print-join-command");
    let said = manage(lab, WORKER, &format!("{} --detached", line.trim_start_matches("kijabi")));
    assert!(said.contains("replaced this node's expired certificate"), "{said}");
}

pub(super) fn expired_and_deleted_tokens_are_refused(lab: &Lab) {
    let expired = manage(lab, "m-k8s", "token create --ttl 1s");
    let deleted = manage(lab, "m-k8s", "token create");
    assert!(manage(lab, "m-k8s", "token list").contains(deleted.trim()));
    manage(lab, "m-k8s", &format!("token delete {deleted}"));
    for token in [expired.trim(), deleted.trim()] {
        let listed = || Ok(manage(lab, "m-k8s", "token list"));
        until("the token's removal", listed, |listed| !listed.contains(token));
        let join = format!(
            "join 192.168.1.10 --token {token} --discovery-token-unsafe-skip-ca-verification \
             --data-dir {}-other",
            lab.data(WORKER)
        );
        let refusal = || Ok(kijabi(lab, WORKER, &join).unwrap_err());
        until("the refusal", refusal, |why| why.contains("it has expired"));
    }
}

/// The join is configured by a file, and begins while the store has no leader.
pub(super) fn a_master_is_reset_and_joins_during_an_election(lab: &Lab) {
    let store = format!("store member list --endpoints unix://{}/store.sock", lab.data("m-k8s"));
    let members = || kijabi(lab, "m-k8s", &store).unwrap().lines().count();
    let said = manage(lab, "m3-k8s", "reset --force");
    assert!(!said.contains("still knows"), "{said}");
    assert_eq!(members(), 2);
    assert!(!lab.kubectl("m-k8s", "get nodes").unwrap().contains("m3-k8s"));

    let data = lab.data("m3-k8s");
    let key = manage(lab, "m-k8s", "certs upload");
    fs::write(format!("{data}.csv"), "secret,guest,1\n").unwrap();
    let config = format!(
        "server: 192.168.1.10:6443\ncontrol-plane: true\ncertificate-key: '{}'\n\
         discovery-token-unsafe-skip-ca-verification: true\n\
         apiserver-arg: ['token-auth-file={data}.csv']\n",
        key.trim()
    );
    fs::write(format!("{data}.yaml"), config).unwrap();
    let join = format!("join --config {data}.yaml {}", as_machine(lab, "m3-k8s", "192.168.1.12"));
    lab.ok(&["halt", "m2-k8s"]);
    until("no leader", || Ok(lab.store_leader().unwrap_or_default().into()), str::is_empty);
    std::thread::scope(|scope| {
        scope.spawn(|| kijabi(lab, "m3-k8s", &join).unwrap());
        lab.ok(&["start", "m2-k8s"]);
    });
    assert_eq!(members(), 3);
    let url = "https://192.168.1.12:6443/api/v1/pods";
    let answer = lab.run("m3-k8s", &["curl", "-sk", "-H", "Authorization: Bearer secret", url]);
    assert!(String::from_utf8_lossy(&answer.stdout).contains("guest"), "{answer:?}");
}

pub(super) fn an_agent_that_cannot_start_leaves_the_store_running(lab: &Lab) {
    let (machine, ready) = ("m2-k8s", "get --raw=/readyz");
    let settings = format!("{}/agent/config.yaml", lab.data(machine));
    lab.ok(&["halt", machine]);
    fs::write(&settings, "maxPods: many\n").unwrap();
    lab.ok(&["start", machine]);
    let failures = || Ok(lab.logged(machine, "role failed").len().to_string());
    until("two failed starts", failures, |count| count.parse::<u32>().unwrap() >= 2);
    until("its API server", || lab.kubectl(machine, ready), |said| said == "ok");
    let (pid, metrics) = (lab.pid(machine), || lab.kubectl(machine, "get --raw=/metrics"));
    assert!(metrics().unwrap().contains("kijabi_role_up{role=\"agent\"} 0"));
    fs::remove_file(&settings).unwrap();
    until("its agent", metrics, |said| said.contains("kijabi_role_up{role=\"agent\"} 1"));
    assert_eq!(lab.pid(machine), pid);
}
