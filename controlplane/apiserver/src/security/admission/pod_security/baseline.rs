//! The checks of the Baseline Pod Security Standard, which prevent known privilege escalations. An
//! unset field passes.

use std::collections::BTreeSet;

use kijabi_model::well_known::{APPARMOR as ARMOR_ANNOTATION, SECCOMP_CONTAINER, SECCOMP_POD};
use serde_json::Value;

use super::checks::{
    Subject, Violation, bad_values, containers_named, found, name_of, plural, quoted, setters,
};

const CAPABILITIES: &[&str] = &[
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// Safe sysctls, each with the first minor version that allows it.
const SYSCTLS: &[(&str, u32)] = &[
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
    ("net.ipv4.tcp_slow_start_after_idle", 37),
    ("net.ipv4.tcp_notsent_lowat", 37),
];

/// Whether a profile of seccomp or AppArmor is one that confines.
pub(super) fn confines(kind: &str) -> bool {
    matches!(kind, "RuntimeDefault" | "Localhost")
}

pub(super) fn app_armor(subject: &Subject<'_>) -> Option<Violation> {
    let (pod, containers, values) =
        bad_values(subject, |context| &context["appArmorProfile"]["type"], confines);
    let mut setters = setters(pod, &containers);
    let annotations = subject.metadata["annotations"].as_object().into_iter().flatten();
    let is_bad = |value: &str| {
        !(value.is_empty() || value == "runtime/default" || value.starts_with("localhost/"))
    };
    let mut bad: Vec<String> = annotations
        .filter(|(key, _)| key.starts_with(ARMOR_ANNOTATION))
        .filter_map(|(key, value)| Some((key, value.as_str().filter(|value| is_bad(value))?)))
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect();
    bad.sort_unstable();
    if !bad.is_empty() {
        setters.push(plural(bad.len(), "annotation", "annotations").to_owned());
    }
    if setters.is_empty() {
        return None;
    }
    let all: Vec<String> = values.into_iter().map(str::to_owned).chain(bad).collect();
    let reason = plural(all.len(), "forbidden AppArmor profile", "forbidden AppArmor profiles");
    let detail =
        format!("{} must not set AppArmor profile type to {}", setters.join(" and "), quoted(all));
    found(reason, detail)
}

pub(super) fn capabilities(subject: &Subject<'_>) -> Option<Violation> {
    let (bad, added) = added_beyond(subject, CAPABILITIES);
    if bad.is_empty() {
        return None;
    }
    found("non-default capabilities", describe_added(&bad, &added))
}

/// The containers that add capabilities outside `allowed`, and those capabilities.
pub(super) fn added_beyond<'a>(
    subject: &Subject<'a>,
    allowed: &[&str],
) -> (Vec<&'a str>, BTreeSet<&'a str>) {
    let mut added = BTreeSet::new();
    let containers = subject.containers_where(|container| {
        let all = container["securityContext"]["capabilities"]["add"].as_array();
        let all = all.into_iter().flatten().filter_map(Value::as_str);
        let bad: Vec<&str> = all.filter(|one| !allowed.contains(one)).collect();
        added.extend(&bad);
        !bad.is_empty()
    });
    (containers, added)
}

pub(super) fn describe_added(containers: &[&str], added: &BTreeSet<&str>) -> String {
    let who = containers_named(containers);
    format!("{who} must not include {} in securityContext.capabilities.add", quoted(added))
}

pub(super) fn host_namespaces(subject: &Subject<'_>) -> Option<Violation> {
    let all = ["hostNetwork", "hostPID", "hostIPC"].into_iter();
    let shared: Vec<String> =
        all.filter(|one| subject.spec[*one] == true).map(|one| format!("{one}=true")).collect();
    if shared.is_empty() { None } else { found("host namespaces", shared.join(", ")) }
}

pub(super) fn host_paths(subject: &Subject<'_>) -> Option<Violation> {
    let volumes = subject.spec["volumes"].as_array().into_iter().flatten();
    let bad: Vec<&str> = volumes.filter(|one| !one["hostPath"].is_null()).map(name_of).collect();
    if bad.is_empty() {
        return None;
    }
    let word = plural(bad.len(), "volume", "volumes");
    found("hostPath volumes", format!("{word} {}", quoted(bad)))
}

pub(super) fn host_ports(subject: &Subject<'_>) -> Option<Violation> {
    let mut ports = BTreeSet::new();
    let bad = subject.containers_where(|container| {
        let all = container["ports"].as_array().into_iter().flatten();
        let taken = all.filter_map(|port| port["hostPort"].as_i64()).filter(|port| *port != 0);
        let taken: Vec<String> = taken.map(|port| port.to_string()).collect();
        let any = !taken.is_empty();
        ports.extend(taken);
        any
    });
    if bad.is_empty() {
        return None;
    }
    let (uses, word) =
        (plural(bad.len(), "uses", "use"), plural(ports.len(), "hostPort", "hostPorts"));
    let list = ports.into_iter().collect::<Vec<_>>().join(", ");
    found("hostPort", format!("{} {uses} {word} {list}", containers_named(&bad)))
}

pub(super) fn probe_hosts(subject: &Subject<'_>) -> Option<Violation> {
    let mut hosts: BTreeSet<&str> = BTreeSet::new();
    let mut bad = subject.containers_where(|container| {
        let probes = ["livenessProbe", "readinessProbe", "startupProbe"];
        let probes = probes.iter().map(|one| &container[*one]);
        let hooks = ["postStart", "preStop"].iter().map(|one| &container["lifecycle"][*one]);
        let actions = probes.chain(hooks).flat_map(|one| [&one["httpGet"], &one["tcpSocket"]]);
        let named = actions.filter_map(|one| one["host"].as_str()).filter(|host| !host.is_empty());
        let named: Vec<&str> = named.collect();
        hosts.extend(&named);
        !named.is_empty()
    });
    if bad.is_empty() {
        return None;
    }
    bad.sort_unstable();
    let uses = plural(bad.len(), "uses", "use");
    let word = plural(hosts.len(), "probe or lifecycle host", "probe or lifecycle hosts");
    let detail = format!("{} {uses} {word} {}", containers_named(&bad), quoted(hosts));
    found("probe or lifecycle host", detail)
}

pub(super) fn privileged(subject: &Subject<'_>) -> Option<Violation> {
    let bad = subject.containers_where(|one| one["securityContext"]["privileged"] == true);
    if bad.is_empty() {
        return None;
    }
    let detail = format!("{} must not set securityContext.privileged=true", containers_named(&bad));
    found("privileged", detail)
}

pub(super) fn proc_mount(subject: &Subject<'_>) -> Option<Violation> {
    if subject.version >= 35 && subject.has_user_namespace() {
        return None;
    }
    masked_proc(subject)
}

/// The `procMount` check without the exemption for user namespaces.
pub(super) fn masked_proc(subject: &Subject<'_>) -> Option<Violation> {
    let is_good = |kind: &str| kind == "Default";
    let (_, bad, values) = bad_values(subject, |context| &context["procMount"], is_good);
    if bad.is_empty() {
        return None;
    }
    let who = containers_named(&bad);
    found(
        "procMount",
        format!("{who} must not set securityContext.procMount to {}", quoted(values)),
    )
}

pub(super) fn se_linux(subject: &Subject<'_>) -> Option<Violation> {
    let (mut types, mut user, mut role) = (BTreeSet::new(), false, false);
    let version = subject.version;
    let mut is_bad = |owner: &Value| {
        let options = &owner["securityContext"]["seLinuxOptions"];
        let text = |field: &str| options[field].as_str().unwrap_or_default();
        let kind = text("type");
        let good = matches!(kind, "" | "container_t" | "container_init_t" | "container_kvm_t")
            || (kind == "container_engine_t" && version >= 31);
        if !good {
            types.insert(kind.to_owned());
        }
        let (has_user, has_role) = (!text("user").is_empty(), !text("role").is_empty());
        user |= has_user;
        role |= has_role;
        !good || has_user || has_role
    };
    let pod = is_bad(subject.spec);
    let containers = subject.containers_where(|one| is_bad(one));
    let setters = setters(pod, &containers);
    if setters.is_empty() {
        return None;
    }
    let mut what = Vec::new();
    if !types.is_empty() {
        what.push(format!("{} {}", plural(types.len(), "type", "types"), quoted(types)));
    }
    what.extend(user.then(|| "user may not be set".to_owned()));
    what.extend(role.then(|| "role may not be set".to_owned()));
    let who = setters.join(" and ");
    let what = what.join("; ");
    found("seLinuxOptions", format!("{who} set forbidden securityContext.seLinuxOptions: {what}"))
}

pub(super) fn seccomp(subject: &Subject<'_>) -> Option<Violation> {
    if subject.version < 19 {
        return seccomp_annotations(subject);
    }
    let (pod, containers, values) =
        bad_values(subject, |context| &context["seccompProfile"]["type"], confines);
    seccomp_violation(&setters(pod, &containers), &values)
}

pub(super) fn seccomp_violation(setters: &[String], values: &BTreeSet<&str>) -> Option<Violation> {
    if setters.is_empty() {
        return None;
    }
    let (who, what) = (setters.join(" and "), quoted(values));
    found(
        "seccompProfile",
        format!("{who} must not set securityContext.seccompProfile.type to {what}"),
    )
}

/// The check before 1.19, when profiles were set by annotations.
fn seccomp_annotations(subject: &Subject<'_>) -> Option<Violation> {
    let containers = subject.containers().map(|one| format!("{SECCOMP_CONTAINER}{}", name_of(one)));
    let keys = std::iter::once(SECCOMP_POD.to_owned()).chain(containers);
    let is_good = |value: &str| {
        matches!(value, "runtime/default" | "docker/default") || value.starts_with("localhost/")
    };
    let bad: BTreeSet<String> = keys
        .filter_map(|key| {
            let value = subject.metadata["annotations"][&key].as_str()?;
            (!is_good(value)).then(|| format!("{key}={value:?}"))
        })
        .collect();
    if bad.is_empty() {
        return None;
    }
    let word = plural(bad.len(), "annotation", "annotations");
    let list = bad.into_iter().collect::<Vec<_>>().join(", ");
    found("seccompProfile", format!("forbidden {word} {list}"))
}

pub(super) fn sysctls(subject: &Subject<'_>) -> Option<Violation> {
    let is_safe =
        |name: &&str| SYSCTLS.iter().any(|(safe, since)| safe == name && subject.version >= *since);
    let all = subject.spec["securityContext"]["sysctls"].as_array().into_iter().flatten();
    let bad: Vec<&str> = all.map(name_of).filter(|name| !is_safe(name)).collect();
    if bad.is_empty() { None } else { found("forbidden sysctls", bad.join(", ")) }
}

pub(super) fn windows_host_process(subject: &Subject<'_>) -> Option<Violation> {
    let is_one = |owner: &Value| owner["securityContext"]["windowsOptions"]["hostProcess"] == true;
    let setters = setters(is_one(subject.spec), &subject.containers_where(|one| is_one(one)));
    if setters.is_empty() {
        return None;
    }
    let who = setters.join(" and ");
    found(
        "hostProcess",
        format!("{who} must not set securityContext.windowsOptions.hostProcess=true"),
    )
}
