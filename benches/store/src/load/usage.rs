//! Resource usage of local servers, from `/proc` and their metrics.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use nix::time::ClockId;
use nix::unistd::Pid;
use procfs::net::TcpState;
use procfs::process::{FDTarget, Process, Stat, Status, all_processes};
use procfs::{CurrentSI as _, KernelStats};

use super::dial::Dialer;

/// The number and interval of polls while waiting for servers to become idle, and how many
/// cores they may still use. An interval outlasts the 100 ms for which etcd defers a commit.
const SETTLE_POLLS: usize = 100;
const SETTLE_INTERVAL: Duration = Duration::from_millis(120);
const SETTLE_CORES: f64 = 0.2;
const METRICS_TIMEOUT: Duration = Duration::from_secs(2);
const METRICS_BYTES_MAX: usize = 16 << 20;

/// Counters of all servers together. One that could not be read is 0, and a report's JSON omits it.
#[derive(Clone, Copy, Debug, Default, PartialEq, serde::Serialize)]
pub struct Usage {
    /// Seconds of CPU of the servers, user and system; 0 if none is on this machine.
    pub(crate) server_cpu_s: f64,
    /// Seconds of CPU of this process.
    pub(crate) client_cpu_s: f64,
    /// Resident memory of the servers in bytes, at the end.
    pub rss_bytes: u64,
    /// Their peak resident memory in bytes.
    pub(crate) rss_peak_bytes: u64,
    /// Anonymous memory: all of a Go or Rust heap, none of a mapped database.
    pub(crate) rss_own_bytes: u64,
    /// Bytes the servers wrote to disk.
    pub(crate) written_bytes: u64,
    /// Syncs of the log and, where each of them syncs, commits of the database: the counts of
    /// `etcd_disk_wal_fsync_duration_seconds` and `etcd_disk_backend_commit_duration_seconds` that
    /// each server has under `/metrics`.
    pub(crate) fsyncs: u64,
    /// Seconds of CPU of all other processes on this machine.
    pub(crate) others_cpu_s: f64,
}

/// The counters at one time, and which of them could be read of every server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub(super) usage: Usage,
    /// CPU time and memory.
    pub(super) has_processes: bool,
    pub(super) has_writes: bool,
    pub(super) has_syncs: bool,
}

impl Reading {
    /// What was used since `before`.
    pub(super) fn since(self, before: &Self) -> Self {
        let (now, then) = (self.usage, before.usage);
        let has_processes = self.has_processes && before.has_processes;
        let written = now.written_bytes.checked_sub(then.written_bytes);
        let written = written.filter(|_| self.has_writes && before.has_writes);
        // A counter falls if its server has restarted.
        let syncs = now.fsyncs.checked_sub(then.fsyncs);
        let syncs = syncs.filter(|_| self.has_syncs && before.has_syncs);
        let usage = Usage {
            server_cpu_s: if has_processes { now.server_cpu_s - then.server_cpu_s } else { 0.0 },
            client_cpu_s: now.client_cpu_s - then.client_cpu_s,
            others_cpu_s: (now.others_cpu_s - then.others_cpu_s).max(0.0),
            written_bytes: written.unwrap_or(0),
            fsyncs: syncs.unwrap_or(0),
            ..now
        };
        Self { usage, has_processes, has_writes: written.is_some(), has_syncs: syncs.is_some() }
    }
}

/// Reads the counters.
pub(super) struct Meters {
    pids: Vec<u32>,
    dialer: Dialer,
}

impl Meters {
    pub(super) fn new(pids: Vec<u32>, dialer: &Dialer) -> Self {
        Self { pids, dialer: dialer.for_http1() }
    }

    pub(super) async fn read(&self) -> Reading {
        let bytes = |size: fn(&Status) -> Option<u64>| {
            let each = self.pids.iter().map(|pid| size(&process(*pid)?.status().ok()?));
            each.sum::<Option<u64>>().unwrap_or(0) * 1_024
        };
        let (server_cpu_s, client_cpu_s) = (total_cpu_s(&self.pids), cpu_s(std::process::id()));
        let written = self.pids.iter().map(|pid| Some(process(*pid)?.io().ok()?.write_bytes));
        let written = written.sum::<Option<u64>>().filter(|_| !self.pids.is_empty());
        let mut usage = Usage {
            server_cpu_s,
            client_cpu_s,
            rss_bytes: bytes(|it| it.vmrss),
            rss_peak_bytes: bytes(|it| it.vmhwm),
            rss_own_bytes: bytes(|it| it.rssanon),
            written_bytes: written.unwrap_or(0),
            fsyncs: 0,
            others_cpu_s: machine_cpu_s() - server_cpu_s - client_cpu_s,
        };
        let members = join_all((0..self.dialer.endpoints()).map(|it| self.metrics(it))).await;
        let syncs: Option<u64> = members.iter().map(|it| fsyncs(it.as_deref()?)).sum();
        usage.fsyncs = syncs.unwrap_or(0);
        Reading {
            usage,
            has_processes: usage.rss_bytes > 0,
            has_writes: written.is_some(),
            has_syncs: syncs.is_some(),
        }
    }

    /// The page `/metrics` of the endpoint of this number.
    async fn metrics(&self, member: usize) -> Option<String> {
        let endpoint = self.dialer.endpoint(member);
        let fetch = async {
            let socket = TokioIo::new(self.dialer.connect(endpoint).await.ok()?);
            let (mut sender, connection) = http1::handshake(socket).await.ok()?;
            let request = http::Request::get("/metrics").header("host", &endpoint.authority);
            let response = sender.send_request(request.body(Empty::<Bytes>::new()).ok()?);
            let page = async {
                let body = response.await.ok().filter(|it| it.status().is_success())?.into_body();
                let body = Limited::new(body, METRICS_BYTES_MAX).collect().await.ok()?;
                Some(String::from_utf8_lossy(&body.to_bytes()).into_owned())
            };
            tokio::select! {
                page = page => page,
                Err(_) = connection => None,
            }
        };
        tokio::time::timeout(METRICS_TIMEOUT, fetch).await.ok()?
    }

    /// The seconds that this member has spent on applying transactions. etcd 3.4 does not tell.
    pub(super) async fn applied_transactions(&self, member: usize) -> Option<f64> {
        let name =
            r#"etcd_server_apply_duration_seconds_sum{op="Txn",success="true",version="v3"}"#;
        metric(&self.metrics(member).await?, name)
    }

    /// The first endpoint's quota in bytes.
    pub(super) async fn quota(&self) -> Option<i64> {
        let bytes = metric(&self.metrics(0).await?, "etcd_server_quota_backend_bytes")?;
        Some(bytes as i64).filter(|bytes| *bytes > 0)
    }
}

fn metric(page: &str, name: &str) -> Option<f64> {
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
}

fn fsyncs(page: &str) -> Option<u64> {
    let mut count = metric(page, "etcd_disk_wal_fsync_duration_seconds_count")?;
    // Each commit of bbolt syncs, too; other backends write their log first and need not.
    if page.contains("etcd_debugging_disk_backend_commit_write_duration_seconds") {
        count += metric(page, "etcd_disk_backend_commit_duration_seconds_count")?;
    }
    Some(count as u64)
}

/// Waits a bounded time for the servers' deferred flushes, compactions and garbage collection, and
/// returns the CPU seconds that they used meanwhile.
pub(crate) async fn settle(pids: &[u32]) -> f64 {
    let read = || (total_cpu_s(pids), waiting_threads(pids));
    let mut now = read();
    let first = now.0;
    for _ in (0..SETTLE_POLLS).filter(|_| !pids.is_empty()) {
        tokio::time::sleep(SETTLE_INTERVAL).await;
        let before = std::mem::replace(&mut now, read());
        let cores = (now.0 - before.0) / SETTLE_INTERVAL.as_secs_f64();
        if cores < SETTLE_CORES && now.1.is_disjoint(&before.1) {
            break;
        }
    }
    now.0 - first
}

/// Threads that wait for the disk, which takes no CPU time.
fn waiting_threads(pids: &[u32]) -> BTreeSet<i32> {
    let threads = pids.iter().filter_map(|pid| process(*pid)?.tasks().ok()).flatten().flatten();
    threads.filter(|it| it.stat().is_ok_and(|it| it.state == 'D')).map(|it| it.tid).collect()
}

/// Time of all processes in seconds: all that is neither idle nor waiting for a disk.
fn machine_cpu_s() -> f64 {
    let Ok(KernelStats { total, .. }) = KernelStats::current() else { return 0.0 };
    let others: u64 = [total.irq, total.softirq, total.steal].into_iter().flatten().sum();
    (total.user + total.nice + total.system + others) as f64 / procfs::ticks_per_second() as f64
}

/// CPU seconds of everything on the machine but this process and its children, running or ended.
pub(crate) fn other_programs_cpu_s() -> f64 {
    let own = std::process::id();
    let running = total_cpu_s(&processes_with(|it| it.ppid == own as i32));
    machine_cpu_s() - cpu_s(own) - ended_children_cpu_s() - running
}

/// CPU seconds of a process, from its clock: `/proc` counts in ticks of 10 ms.
pub fn cpu_s(pid: u32) -> f64 {
    let pid = i32::try_from(pid).ok().filter(|it| *it > 0).map(Pid::from_raw);
    let time = pid.and_then(|it| ClockId::pid_cpu_clock_id(it).and_then(ClockId::now).ok());
    time.map_or(0.0, |it| Duration::from(it).as_secs_f64())
}

pub(crate) fn total_cpu_s(pids: &[u32]) -> f64 {
    pids.iter().copied().map(cpu_s).sum()
}

/// CPU seconds of this process's exited children.
pub(crate) fn ended_children_cpu_s() -> f64 {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN);
    usage.map_or(0.0, |it| (it.user_time() + it.system_time()).num_microseconds() as f64 / 1e6)
}

/// CPU seconds of a process group.
pub fn group_cpu_s(group: u32) -> f64 {
    total_cpu_s(&processes_with(|it| it.pgrp == group as i32))
}

fn process(pid: u32) -> Option<Process> {
    Process::new(pid as i32).ok()
}

fn processes_with(is_wanted: impl Fn(&Stat) -> bool) -> Vec<u32> {
    let all = all_processes().into_iter().flatten().flatten().filter_map(|it| it.stat().ok());
    all.filter(is_wanted).map(|it| it.pid as u32).collect()
}

/// A size from `/proc/PID/status` in KiB.
pub fn status_kib(pid: u32, size: fn(&Status) -> Option<u64>) -> u64 {
    process(pid).and_then(|it| size(&it.status().ok()?)).unwrap_or(0)
}

/// The processes of the stores at these endpoints. None unless all are found on this machine: a
/// proxy's usage, or that of some members only, would pass for the store's.
pub(crate) fn local_pids(endpoints: &[String]) -> Vec<u32> {
    // etcd and Kijabi both keep their log open.
    let is_log = |file: &FDTarget| match file {
        FDTarget::Path(path) => path.to_string_lossy().contains(".wal"),
        _ => false,
    };
    let stores = all_processes().into_iter().flatten().flatten().filter_map(|process| {
        let files: Vec<_> = process.fd().ok()?.flatten().map(|it| it.target).collect();
        files.iter().any(is_log).then_some((process.pid as u32, files))
    });
    let stores: Vec<_> = stores.collect();
    let owner = |endpoint: &String| {
        let socket = FDTarget::Socket(listener(endpoint)?);
        stores.iter().find(|(_, files)| files.contains(&socket)).map(|(pid, _)| *pid)
    };
    let pids: Option<BTreeSet<u32>> = endpoints.iter().map(owner).collect();
    pids.into_iter().flatten().collect()
}

/// The inode of the socket that accepts the connections to a loopback endpoint.
fn listener(endpoint: &str) -> Option<u64> {
    let address = endpoint.rsplit_once("://").map_or(endpoint, |(_, rest)| rest);
    let address = address.trim_end_matches('/').replace("localhost:", "127.0.0.1:");
    let wanted = address.parse().ok().filter(|it: &SocketAddr| it.ip().is_loopback())?;
    let sockets = [procfs::net::tcp(), procfs::net::tcp6()].into_iter().flatten().flatten();
    let sockets = sockets
        .filter(|it| it.state == TcpState::Listen && it.local_address.port() == wanted.port())
        .map(|it| (it.local_address.ip().to_canonical(), it.inode))
        .filter(|(ip, _)| *ip == wanted.ip() || ip.is_unspecified());
    let (_, inode) =
        sockets.min_by_key(|(ip, _)| (*ip != wanted.ip(), ip.is_ipv4() != wanted.is_ipv4()))?;
    Some(inode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_on_this_machine_is_found_by_its_address_and_its_log() {
        let listener = std::net::TcpListener::bind("127.0.0.2:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let [own, other] = [2, 3].map(|host| format!("http://127.0.0.{host}:{port}/"));
        assert!(local_pids(std::slice::from_ref(&own)).is_empty(), "it may be a proxy");
        let _log = tempfile::Builder::new().suffix(".wal").tempfile().unwrap();
        assert_eq!(local_pids(&[own.clone(), own.clone()]), [std::process::id()]);
        assert!(local_pids(std::slice::from_ref(&other)).is_empty());
        assert!(local_pids(&[own, "http://192.0.2.1:2379".into()]).is_empty());
    }

    #[test]
    fn a_process_that_computes_uses_cpu_and_memory() {
        let pid = std::process::id();
        let times = [pid; 3].map(cpu_s);
        assert!(times[0] < times[1] && times[1] < times[2], "in ticks: {times:?}");
        assert!(status_kib(pid, |it| it.vmrss) > 0);
        assert!(cpu_s(u32::MAX) <= 0.0, "there is no such process");
    }
}
