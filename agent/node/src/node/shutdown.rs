//! Graceful node shutdown (KEP-2000): pods are terminated in order before the machine goes down.
//!
//! The agent holds a delay lock of systemd-logind and listens for `PrepareForShutdown`. It reaches
//! D-Bus through systemd's own tools, which exist wherever logind does.

use std::io;
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Child;

use super::host::Host;
use crate::command::command;
use crate::kill_requests::{Order, Orders};
use crate::pod_manager::Known;
use crate::pod_spec::grace_of;
use crate::pod_state::{has_ended, is_critical};

const RETRY_EVERY: Duration = Duration::from_secs(10);
const POLL_EVERY: Duration = Duration::from_millis(100);
const SIGNAL: &str = "type='signal',sender='org.freedesktop.login1',member='PrepareForShutdown'";
const LOGIND_DROP_INS: &str = "/run/systemd/logind.conf.d";

/// Handles shutdowns until dropped. Returns at once if `shutdownGracePeriod` is zero.
pub(crate) async fn run(host: &Host, known: &Known, orders: &Orders) {
    let period = host.settings.shutdown_grace_period;
    if period.is_zero() {
        return;
    }
    loop {
        if let Err(error) = listen(host, known, orders, period).await {
            tracing::warn!(%error, "graceful node shutdown is unavailable");
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

async fn listen(host: &Host, known: &Known, orders: &Orders, period: Duration) -> io::Result<()> {
    let mut monitor = command("busctl")
        .args(["monitor", "--system", "--json=short", "--match", SIGNAL])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(monitor.stdout.take().expect("stdout is piped")).lines();
    allow_delay(period).await?;
    let mut lock = Some(inhibit()?);
    while let Some(line) = lines.next_line().await? {
        let message: Value = serde_json::from_str(&line).unwrap_or_default();
        let Some(begins) = message["payload"]["data"][0].as_bool() else { continue };
        host.shutting_down.store(begins, Ordering::Relaxed);
        host.status_changed.notify_one();
        if begins {
            tracing::info!("the machine is shutting down, terminating pods");
            let critical = host.settings.shutdown_grace_period_critical_pods;
            terminate(known, orders, period.saturating_sub(critical), |pod| !is_critical(pod))
                .await;
            terminate(known, orders, critical, is_critical).await;
            lock = None;
        } else if lock.is_none() {
            lock = Some(inhibit()?);
        }
    }
    Err(io::Error::other("the system bus closed the connection"))
}

/// Takes the delay lock. `cat` exits when the pipe closes, so the lock cannot outlive the agent.
fn inhibit() -> io::Result<Child> {
    command("systemd-inhibit")
        .args(["--what=shutdown", "--mode=delay", "--who=kijabi", "--why=Terminating pods", "cat"])
        .stdin(Stdio::piped())
        .spawn()
}

/// Raises logind's `InhibitDelayMaxSec` (5 s by default) to `period` until the next boot.
async fn allow_delay(period: Duration) -> io::Result<()> {
    let output = command("busctl")
        .args(["get-property", "--system", "--json=short", "org.freedesktop.login1"])
        .args(["/org/freedesktop/login1", "org.freedesktop.login1.Manager", "InhibitDelayMaxUSec"])
        .output()
        .await?;
    let reply: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let Some(micros) = reply["data"].as_u64() else {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    };
    if Duration::from_micros(micros) < period {
        std::fs::create_dir_all(LOGIND_DROP_INS)?;
        let text = format!("[Login]\nInhibitDelayMaxSec={}\n", period.as_secs());
        // Sorts after the drop-in of unattended-upgrades, which sets 30 s.
        let file = format!("{LOGIND_DROP_INS}/zz-kijabi.conf");
        kijabi_files::replace(file.as_ref(), text.as_bytes(), 0o644)?;
        command("systemctl").args(["kill", "--signal=HUP", "systemd-logind"]).status().await?;
    }
    Ok(())
}

/// Terminates the selected pods and waits for them for at most `period`.
async fn terminate(known: &Known, orders: &Orders, period: Duration, selects: fn(&Pod) -> bool) {
    let remaining = || known.pods().into_iter().filter(|it| selects(it) && !has_ended(it));
    for pod in remaining() {
        let order = Order {
            reason: "Terminated",
            message: "Pod was terminated in response to imminent node shutdown.".to_owned(),
            is_disruption: true,
            grace: grace_of(&pod).min(period),
        };
        orders.request(pod.metadata.uid.as_deref().unwrap_or_default(), order);
    }
    let begun = kijabi_common::clock::now();
    while begun.elapsed() < period && remaining().count() > 0 {
        tokio::time::sleep(POLL_EVERY).await;
    }
}
