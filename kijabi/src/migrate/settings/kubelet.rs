//! Migrates the kubelet's flags, configuration files and static pods.

use std::path::Path;

use kijabi_agent::node::settings::Settings;
use serde_json::{Map, Value};

use super::ledger::{Ledger, Outcome};
use crate::cli::component_flags::{kubelet_file, set_kubelet_flag};
use crate::cli::machine::Machine;
use crate::migrate::arguments::is_unset;
use crate::migrate::k3s_config::{below, drop_ins, files_in};
use crate::migrate::kubeadm::COMPONENTS;

const FLAG: &str = "kubelet-arg:";
const FIELD: &str = "KubeletConfiguration:";
const STATIC_PODS: &str = "staticPodPath";

/// `k3s` is its data directory, if the kubelet was k3s'.
pub(super) fn carry(ledger: &mut Ledger, machine: &mut Machine, root: &Path, k3s: Option<&Path>) {
    let given = machine.components.kubelet_fields().unwrap_or_default();
    let outcome =
        |field: &str| if given.contains_key(field) { Outcome::Overridden } else { Outcome::Kept };
    let (known, mut kept) = (serde_json::json!(Settings::default()), Map::new());
    for (field, value) in configuration(ledger, root, k3s) {
        let name = format!("{FIELD}{field}");
        if known.get(&field).is_none() {
            ledger.left.add_fields(&name, &value);
        } else if !is_unset(&value)
            || field == "resolvConf"
            || field == "imageGCLowThresholdPercent"
        {
            ledger.outcomes.insert(name, outcome(&field));
            kept.insert(field, value);
        }
    }
    let mut of_flags = Map::new();
    for name in ledger.names("resolv-conf").into_iter().chain(ledger.names(FLAG)) {
        for value in ledger.left.values(&name).to_vec() {
            match set_kubelet_flag(&mut of_flags, name.trim_start_matches(FLAG), &value) {
                Ok(None) => {}
                Ok(Some(field)) => drop(ledger.settle(&name, outcome(field))),
                Err(why) => {
                    ledger.left.remove(&name);
                    ledger.lose(&name, &why.to_string());
                }
            }
        }
    }
    kept.extend(of_flags);
    for ignored in Settings::check(&kept).unwrap_or_default() {
        ledger.lose(&format!("{FIELD}{ignored}"), "Kijabi does not evict by this signal");
        if let Some(Value::Object(signals)) = kept.get_mut("evictionHard") {
            signals.retain(|it, _| ignored != format!("evictionHard[{it}]"));
        }
    }
    let lacks = |signal: &&str| kept.get("evictionHard").is_some_and(|it| it[*signal].is_null());
    if ["memory.available", "nodefs.available"].iter().any(lacks) {
        ledger.lose(
            &format!("{FIELD}evictionHard[others]"),
            "signals that are left out keep their defaults here; 0% turns one off",
        );
    }
    // kubeadm's directory has the old control plane, which must not run again.
    let left_behind = match k3s {
        Some(data) => (!kept.contains_key(STATIC_PODS)).then(|| data.join("agent/pod-manifests")),
        None => {
            for name in [format!("{FIELD}{STATIC_PODS}"), format!("{FLAG}pod-manifest-path")] {
                ledger.outcomes.entry(name).and_modify(|it| *it = Outcome::NotNeeded);
            }
            kept.remove(STATIC_PODS).and_then(|it| Some(below(root, it.as_str()?)))
        }
    };
    for file in left_behind.into_iter().flat_map(std::fs::read_dir).flatten().flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && !COMPONENTS.contains(&name.trim_end_matches(".yaml")) {
            ledger.lose(
                &format!("static-pod:{name}"),
                "copy it to agent/manifests in the data directory",
            );
        }
    }
    machine.components.settings.kubelet = kept;
}

/// The configuration file with its drop-ins.
fn configuration(ledger: &mut Ledger, root: &Path, k3s: Option<&Path>) -> Map<String, Value> {
    const FILE: &str = "kubelet-arg:config";
    let usual =
        Some(root.join("var/lib/kubelet/config.yaml")).filter(|it| k3s.is_none() && it.exists());
    let mut files = Vec::from_iter(
        ledger.settle(FILE, Outcome::Kept).pop().map(|it| below(root, &it)).or(usual),
    );
    if let Some(directory) = ledger.settle("kubelet-arg:config-dir", Outcome::Kept).pop() {
        files.extend(files_in(&below(root, &directory), &["conf"]));
    }
    let of_k3s =
        k3s.into_iter().flat_map(|it| drop_ins(&it.join("agent/etc/kubelet.conf"), &["conf"]));
    files.extend(
        of_k3s.filter(|it| {
            !it.ends_with("00-k3s-defaults.conf") && !it.ends_with("10-cli-config.conf")
        }),
    );
    let mut all = Map::new();
    for file in files {
        let read = kubelet_file(&file)
            .inspect_err(|why| ledger.refuse(FILE, &format!("it may confine pods: {why:#}")));
        for (field, value) in read.unwrap_or_default() {
            match (all.get_mut(&field), value) {
                (Some(Value::Object(before)), Value::Object(more)) => before.extend(more),
                (_, value) => drop(all.insert(field, value)),
            }
        }
    }
    all
}
