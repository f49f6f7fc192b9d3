//! A rolling upgrade under client load.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kijabi_tests::lab::{Lab, MASTERS};
use kijabi_tests::process;

use super::machine_faults::{Fault, Trial};
use super::machines::{TOKEN, until};

/// This build's version, and a fake newer one of the same length.
const VERSIONS: [&str; 2] = ["v1.37.4", "v1.38.0"];

/// The program as it would be in the next version, as far as others can tell.
fn newer(folder: &Path) -> PathBuf {
    let path = folder.join("kijabi-newer");
    fs::copy(process::kijabi(), &path).unwrap();
    let [old, new] = VERSIONS;
    let change = format!("s/{}/{new}/g", old.replace('.', "\\."));
    process::succeed(Command::new("sed").env("LC_ALL", "C").args(["-i", &change]).arg(&path));
    path
}

pub(super) fn machines_get_a_newer_version_one_by_one(trial: &mut Trial<'_>) {
    let lab = trial.lab;
    let own = |machine: &str| PathBuf::from(lab.data(machine)).with_file_name("kijabi");
    let newer = newer(own("m-k8s").parent().unwrap());
    a_node_is_not_newer_than_the_servers(lab, &newer);
    for machine in MASTERS {
        fs::hard_link(&newer, own(machine)).unwrap();
        trial.befall(Fault::Stop, machine);
        trial.mend(Fault::Stop, machine);
        let noticed = trial.noticed();
        assert_eq!((noticed.relists, noticed.out_of_order), (0, 0), "upgrade of {machine}");
    }
    let versions = "get nodes -o jsonpath={.items[*].status.nodeInfo.kubeletVersion}";
    let [old, new] = VERSIONS;
    // A node is still Ready from before its restart when its new agent has yet to report.
    let wanted = format!("{new} {new} {new} {old} {old}");
    until("new masters and old workers", || lab.kubectl("m-k8s", versions), |it| it == wanted);
}

/// The newer version configures containerd differently, and so restarts it.
pub(super) fn a_worker_is_upgraded_under_its_pods(lab: &Lab) {
    let pod = "get pod in-need -o jsonpath={.status.podIP}/{..containerID}";
    let before = lab.kubectl("m-k8s", pod).unwrap();
    let own = |machine: &str| PathBuf::from(lab.data(machine)).with_file_name("kijabi");
    fs::hard_link(own("m-k8s"), own("w1-k8s")).unwrap();
    lab.signal("w1-k8s", "TERM");
    until("its end", || Ok(lab.pid("w1-k8s").unwrap_or_default()), str::is_empty);
    fs::write(format!("{}/agent/containerd/config.toml", lab.data("w1-k8s")), "").unwrap();
    lab.ok(&["start", "w1-k8s"]);
    // The agent has synchronised the old pods by the time that it has started a new one.
    super::machine_faults::runs_a_new_pod(lab, "m-k8s", "after-upgrade");
    assert_eq!(lab.kubectl("m-k8s", pod).unwrap(), before);
}

fn a_node_is_not_newer_than_the_servers(lab: &Lab, newer: &Path) {
    let data = format!("{}-newer", lab.data("w1-k8s"));
    let newer = newer.display().to_string();
    let join = [
        &newer,
        "join",
        "192.168.1.10:6443",
        "--data-dir",
        &data,
        "--detached",
        "--token",
        TOKEN,
        "--discovery-token-unsafe-skip-ca-verification",
    ];
    let output = lab.run("w1-k8s", &join);
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("[ERROR KubeletVersion]") && !output.status.success(), "{text}");
    assert!(text.contains("upgrade the control plane first"), "{text}");
}
