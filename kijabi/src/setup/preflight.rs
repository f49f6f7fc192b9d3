//! What a machine needs before it becomes part of a cluster.
//!
//! Owns: the checks, their names and texts, which are kubeadm's where it has the same check. All of
//! them are made, so that everything that is wrong is said at once.

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::bail;

use super::say;

/// Programs that the node agent runs, and Debian's packages with them.
const PROGRAMS: [(&str, &str); 5] = [
    ("containerd", "containerd"),
    ("runc", "runc"),
    ("busybox", "busybox-static"),
    ("nft", "nftables"),
    ("ip", "iproute2"),
];
/// Folders that may hold the CNI plug-ins.
const CNI_FOLDERS: [&str; 2] = ["/opt/cni/bin", "/usr/lib/cni"];
/// Free space that the data folder should have.
const FREE_BYTES_MIN: u64 = 2 << 30;

/// What one check found.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    name: String,
    text: String,
    is_error: bool,
}

/// What is about to be done here.
pub(crate) struct Plan<'a> {
    pub(crate) data: &'a Path,
    pub(crate) node_name: &'a str,
    /// Ports that this machine is going to listen on.
    pub(crate) ports: Vec<u16>,
    /// Whether the agent is to run its own containerd.
    pub(crate) own_runtime: bool,
    /// Why this machine's version does not fit the cluster's, if it does not.
    pub(crate) misfit: Option<String>,
}

/// Makes all checks; an error names all that is wrong and not ignored.
pub(crate) fn check(plan: &Plan<'_>, ignored: &[String]) -> anyhow::Result<()> {
    let mut errors = Vec::new();
    for finding in findings(plan) {
        let is_ignored = |name: &String| name == "all" || name.eq_ignore_ascii_case(&finding.name);
        if finding.is_error && !ignored.iter().any(is_ignored) {
            errors.push(format!("\t[ERROR {}]: {}", finding.name, finding.text));
        } else {
            say(format_args!("\t[WARNING {}]: {}", finding.name, finding.text));
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    bail!(
        "[preflight] Some fatal errors occurred:\n{}\n[preflight] If you know what you are doing, \
         you can make a check non-fatal with `--ignore-preflight-errors=...`",
        errors.join("\n")
    )
}

fn findings(plan: &Plan<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut add = |is_error, name: &str, text: String| {
        found.push(Finding { name: name.to_owned(), text, is_error });
    };
    if !rustix::process::geteuid().is_root() {
        add(true, "IsPrivilegedUser", "user is not running as root".into());
    }
    if !is_node_name(plan.node_name) {
        let text = format!(
            "{:?} cannot be a node's name: lower case letters, digits, '-' and '.' only; --node-name \
             gives another one",
            plan.node_name
        );
        add(true, "Hostname", text);
    }
    if let Some(text) = &plan.misfit {
        add(true, "KubeletVersion", text.clone());
    }
    for port in &plan.ports {
        // As the roles bind it: one that only another address uses is taken, too.
        if let Err(error) = TcpListener::bind((Ipv4Addr::UNSPECIFIED, *port)) {
            let text = match error.kind() {
                std::io::ErrorKind::AddrInUse => format!("Port {port} is in use"),
                _ => format!("Port {port} cannot be used: {error}"),
            };
            add(true, &format!("Port-{port}"), text);
        }
    }
    if plan.own_runtime {
        for (program, package) in PROGRAMS {
            if find(program).is_none() {
                let text = format!("{program} not found in system path: apt-get install {package}");
                add(true, &format!("FileExisting-{program}"), text);
            }
        }
        if !CNI_FOLDERS.iter().any(|folder| Path::new(folder).join("bridge").exists()) {
            let text = "the CNI plug-ins are missing: apt-get install containernetworking-plugins";
            add(true, "FileExisting-cni", text.into());
        }
    }
    if std::fs::read_to_string("/proc/swaps").is_ok_and(|swaps| swaps.lines().count() > 1) {
        let text = "swap is on: pods may become slow without a sign of it; swapoff -a";
        add(false, "Swap", text.into());
    }
    if let Ok(disk) = rustix::fs::statvfs(plan.data) {
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free < FREE_BYTES_MIN {
            let text = format!("{} has {} MiB free", plan.data.display(), free >> 20);
            add(false, "DiskSpace", text);
        }
    }
    found
}

/// A DNS subdomain, as the names of Nodes are.
fn is_node_name(name: &str) -> bool {
    let is_label = |label: &str| {
        let inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        !label.is_empty()
            && label.bytes().all(inner)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    name.len() <= 253 && name.split('.').all(is_label)
}

fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Debian's users may lack these in their path; the agent does not.
    let folders = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    folders.map(|folder| folder.join(program)).find(|file| file.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_in_use_and_a_bad_name_are_both_told() {
        let folder = tempfile::tempdir().unwrap();
        let taken = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let port = taken.local_addr().unwrap().port();
        let plan = Plan {
            data: folder.path(),
            node_name: "Not_a_name",
            ports: vec![port],
            own_runtime: false,
            misfit: Some("it is too new".into()),
        };
        let error = check(&plan, &["IsPrivilegedUser".into()]).unwrap_err().to_string();
        assert!(error.contains(&format!("[ERROR Port-{port}]: Port {port} is in use")), "{error}");
        assert!(error.contains("[ERROR Hostname]"), "{error}");
        assert!(error.contains("[ERROR KubeletVersion]: it is too new"), "{error}");
        check(&plan, &["all".into()]).unwrap();
    }

    #[test]
    fn node_names_are_dns_names() {
        for name in ["m-k8s", "w1.example.org", "1"] {
            assert!(is_node_name(name), "{name}");
        }
        for name in ["", "M1", "a_b", "-a", "a-", "a..b", &"a".repeat(254)] {
            assert!(!is_node_name(name), "{name}");
        }
    }
}
