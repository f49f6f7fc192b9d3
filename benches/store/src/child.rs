//! Child processes of the benchmarks.

use std::ffi::OsStr;
use std::process::Command;

/// The variables that configure etcd, its tools and `kijabi store`.
const PREFIXES: [&str; 3] = ["ETCD_", "ETCDCTL_", "ETCDUTL_"];
/// etcd 3.4 does not start on arm64 without it.
const KEPT: &str = "ETCD_UNSUPPORTED_ARCH";

/// A command without the variables of the user's own etcd, which may name its files.
pub fn isolated(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        let has_prefix = |prefix: &&str| name.as_encoded_bytes().starts_with(prefix.as_bytes());
        if name != KEPT && PREFIXES.iter().any(has_prefix) {
            command.env_remove(name);
        }
    }
    command
}
