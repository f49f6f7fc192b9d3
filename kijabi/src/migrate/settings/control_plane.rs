//! Migrates the settings of the API server, the store, the controllers and the scheduler.

use std::path::Path;

use kijabi_apiserver::security::admission::AdmissionConfig;
use kijabi_lifecycle::machine::store_args;

use super::ledger::{Ledger, Outcome};
use crate::cli::kube::{apiserver_args, table};
use crate::cli::machine::Machine;
use crate::migrate::arguments::API_SERVER;
use crate::migrate::k3s_config;

const ETCD: &str = "etcd-arg:";
const PORT_RANGE: &str = "service-node-port-range";
/// Admission plugins that Kubernetes no longer has.
const REMOVED: [&str; 3] = ["PersistentVolumeLabel", "PodSecurityPolicy", "SecurityContextDeny"];

pub(super) fn carry(ledger: &mut Ledger, machine: &mut Machine) {
    let port = ledger.take("https-listen-port", "apiserver-bind-port");
    machine.apiserver_bind_port = port.unwrap_or(machine.apiserver_bind_port);
    machine.apiserver_cert_extra_sans.extend(ledger.take_all("tls-san"));
    api_server(ledger, machine);
    components(ledger, machine);
    for name in ledger.names(ETCD).into_iter().filter(|it| k3s_config::row(it).is_none()) {
        let flag = name.trim_start_matches(ETCD);
        if has(&machine.etcd_arg, flag) {
            ledger.settle(&name, Outcome::Overridden);
        } else if let Some(value) = ledger.settle(&name, Outcome::Kept).pop() {
            machine.etcd_arg.push(format!("{flag}={value}"));
            if store_args::config(&machine.etcd_arg).is_err() {
                machine.etcd_arg.pop();
                ledger.lose(&name, "--etcd-arg does not take it");
            }
        }
    }
}

fn components(ledger: &mut Ledger, machine: &mut Machine) {
    let flags = &mut machine.components;
    for (command, given) in [
        ("controller-manager", flags.controller_manager_arg.clone()),
        ("scheduler", flags.scheduler_arg.clone()),
    ] {
        let prefix = format!("kube-{command}-arg:");
        for name in ledger.names(&prefix).into_iter().filter(|it| k3s_config::row(it).is_none()) {
            let (flag, value) = (&name[prefix.len()..], ledger.left.get(&name).unwrap_or_default());
            let is_vital =
                flag == "config" || table::rows(command).iter().any(|it| it.name == flag);
            let outcome = match flags.set(command, flag, value) {
                _ if has(&given, flag) => Outcome::Overridden,
                Ok(warnings) if warnings.is_empty() => Outcome::Kept,
                Ok(warnings) => Outcome::Lost(warnings.join("; ")),
                Err(why) if is_vital => Outcome::Refused(format!("{why:#}")),
                Err(why) => Outcome::Lost(format!("{why:#}")),
            };
            ledger.settle(&name, outcome);
        }
    }
}

fn has(arguments: &[String], flag: &str) -> bool {
    arguments.iter().any(|it| it.trim_start_matches('-').split('=').next() == Some(flag))
}

/// Keeps what `--apiserver-arg` takes. The flags are parsed together, since some need each other.
fn api_server(ledger: &mut Ledger, machine: &mut Machine) {
    let mut kept = Vec::new();
    for name in ledger.names(API_SERVER).into_iter().chain(ledger.names(PORT_RANGE)) {
        let flag = name.trim_start_matches(API_SERVER);
        if has(&machine.apiserver_arg, flag) {
            ledger.settle(&name, Outcome::Overridden);
        } else if name == PORT_RANGE || k3s_config::row(&name).is_none() {
            kept.push((api_server_flag(ledger, &name, flag), name));
        }
    }
    let given = machine.apiserver_arg.iter().map(|it| format!("--{}", it.trim_start_matches('-')));
    let error =
        |arguments: &[String]| apiserver_args::parse(arguments).err().map(|it| format!("{it:#}"));
    loop {
        let all: Vec<_> = given.clone().chain(kept.iter().flat_map(|it| it.0.clone())).collect();
        let Some(why) = error(&all) else { break };
        // An error of the user's flags, or of a combination, stops the command later.
        let Some(at) = kept.iter().position(|it| error(&it.0).as_ref() == Some(&why)) else {
            break;
        };
        ledger.refuse(&kept.remove(at).1, &why);
    }
    for (arguments, name) in kept {
        let warnings = apiserver_args::parse(&arguments).map(|it| it.1).unwrap_or_default();
        if !warnings.is_empty() {
            ledger.lose(&name, &warnings.join("; "));
        }
        // The table's flags set nothing.
        if !table::rows("apiserver").iter().any(|row| has(&arguments, row.name)) {
            machine.apiserver_arg.extend(arguments);
        }
    }
}

/// The arguments that keep one flag of kube-apiserver.
fn api_server_flag(ledger: &mut Ledger, name: &str, flag: &str) -> Vec<String> {
    let values = if flag.ends_with("-admission-plugins") {
        let is_absent =
            |it: &String| AdmissionConfig::is_absent(it) || REMOVED.contains(&it.as_str());
        let (absent, known): (Vec<_>, Vec<_>) =
            ledger.take_all(name).into_iter().partition(is_absent);
        for plugin in absent.iter().filter(|_| flag.starts_with("enable")) {
            ledger.refuse(&format!("{name}:{plugin}"), "Kijabi has no such admission plugin");
        }
        known
    } else {
        ledger.settle(name, Outcome::Kept)
    };
    let is_input =
        flag.ends_with("file") || (flag.ends_with("-config") && flag != "runtime-config");
    let is_found = |it: &String| it.is_empty() || (it.starts_with('/') && Path::new(it).exists());
    let is_read = is_input && !table::rows("apiserver").iter().any(|row| row.name == flag);
    if is_read && !values.last().is_none_or(is_found) {
        ledger.refuse(name, "its file is not found; give the full path with --apiserver-arg");
        return Vec::new();
    }
    values.iter().map(|value| format!("--{flag}={value}")).collect()
}
