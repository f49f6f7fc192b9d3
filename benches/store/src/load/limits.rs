//! Raises the soft limit of open files, which is often 1,024 although the hard limit is far higher.

use anyhow::Context as _;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// File descriptors: a socket and a timer for each connection, and a reserve for the process.
const FILES_PER_CONNECTION: u64 = 2;
const FILES_RESERVED: u64 = 128;

/// Raises the limit enough for `conns` connections.
pub fn raise(conns: usize) -> anyhow::Result<()> {
    let wanted = conns as u64 * FILES_PER_CONNECTION + FILES_RESERVED;
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }
    let maximum = limit.maximum.unwrap_or(u64::MAX);
    anyhow::ensure!(
        maximum >= wanted,
        "{conns} connections need {wanted} open files; the limit is {maximum} (ulimit -Hn)"
    );
    let raised = Rlimit { current: Some(wanted), maximum: limit.maximum };
    setrlimit(Resource::Nofile, raised).context("cannot raise the limit of open files")
}
