//! Runs startup, readiness and liveness probes, each in its own task, and sends the results to the
//! pod's worker.
//!
//! Readiness and liveness probes wait for the startup probe, and a container is unready until its
//! readiness probe succeeds.
// Differs from Kubernetes: a startup probe is tried at once, and an unresponsive runtime fails no probe.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container as ApiContainer, Pod, Probe};
use kijabi_common::ip::host_port;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{Local, Shared, env, http};
use crate::events::EventType;
use crate::limits::{RELIST_EVERY, RESYNC_EVERY};
use crate::pod_spec::{app_containers, init_containers, is_sidecar};
use crate::runtime::{Observed, RunState, RuntimeError};

/// The capacity of the result channel.
const RESULTS_MAX: usize = 64;
const LATE_BODY: &str =
    "context deadline exceeded (Client.Timeout or context cancellation while reading body)";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProbeKind {
    Startup,
    Readiness,
    Liveness,
}

impl ProbeKind {
    fn name(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Readiness => "Readiness",
            Self::Liveness => "Liveness",
        }
    }
}

/// The verdict of a probe that has reached a threshold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProbeResult {
    container: String,
    kind: ProbeKind,
    good: bool,
}

/// The probes of one pod.
pub(super) struct Probes {
    tasks: BTreeMap<(String, ProbeKind), JoinHandle<()>>,
    sender: mpsc::Sender<ProbeResult>,
    results: mpsc::Receiver<ProbeResult>,
    /// While containers have their first start, no probe begins that could kill an earlier one. It
    /// may need the others, and the kubelet probes none before all have started.
    pub(super) is_starting: bool,
}

impl Default for Probes {
    fn default() -> Self {
        let (sender, results) = mpsc::channel(RESULTS_MAX);
        Self { tasks: BTreeMap::new(), sender, results, is_starting: false }
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Probes {
    pub(super) fn stop(&mut self) {
        for task in std::mem::take(&mut self.tasks).into_values() {
            task.abort();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    pub(super) async fn next(&mut self) -> ProbeResult {
        match self.results.recv().await {
            Some(probe_result) => probe_result,
            None => std::future::pending().await,
        }
    }

    /// Starts and stops probes to match the running containers. A terminating pod keeps only
    /// readiness probes, since nothing is restarted.
    pub(super) fn follow(
        &mut self,
        shared: &Arc<Shared>,
        pod: &Pod,
        observed: &Observed,
        local: &Local,
        stopping: bool,
    ) {
        let is_running = |id: &str| {
            observed.containers.iter().any(|it| it.id == id && it.state == RunState::Running)
        };
        self.tasks.retain(|(id, kind), task| {
            let keep = is_running(id) && !(stopping && *kind != ProbeKind::Readiness);
            if !keep {
                task.abort();
            }
            keep
        });
        let sidecars = init_containers(pod).iter().filter(|it| is_sidecar(it));
        for wanted in app_containers(pod).iter().chain(sidecars) {
            let Some(run) = observed.latest(&wanted.name) else { continue };
            if run.state != RunState::Running {
                continue;
            }
            let started = local.is_started(wanted, &run.id);
            let due = [
                (ProbeKind::Startup, wanted.startup_probe.as_ref().filter(|_| !started)),
                (ProbeKind::Readiness, wanted.readiness_probe.as_ref().filter(|_| started)),
                (ProbeKind::Liveness, wanted.liveness_probe.as_ref().filter(|_| started)),
            ];
            let is_spared = stopping || self.is_starting && !is_sidecar(wanted);
            for (kind, probe) in due {
                let Some(probe) = probe.filter(|_| !is_spared || kind == ProbeKind::Readiness)
                else {
                    continue;
                };
                let key = (run.id.clone(), kind);
                if self.tasks.contains_key(&key) {
                    continue;
                }
                let host_network =
                    pod.spec.as_ref().and_then(|it| it.host_network).unwrap_or_default();
                let ip = match observed.sandboxes.first() {
                    Some(sandbox) if !host_network => {
                        let all = crate::node::addresses::in_order(&sandbox.ips, shared.node.ip);
                        all.into_iter().next().unwrap_or_default()
                    }
                    _ => shared.node.ip.to_string(),
                };
                let prober = Prober {
                    shared: shared.clone(),
                    pod: pod.clone(),
                    sender: self.sender.clone(),
                    container: run.id.clone(),
                    wanted: wanted.clone(),
                    kind,
                    probe: probe.clone(),
                    ip,
                };
                let age = running_time(run.started_at);
                let was_ready = kind == ProbeKind::Readiness && local.is_ready(wanted, &run.id);
                let probing = prober.run(age, was_ready.then_some(true));
                self.tasks.insert(key, kijabi_common::tasks::spawn("probe", probing));
            }
        }
    }
}

/// How long a container has been running.
fn running_time(started_at: i64) -> Duration {
    let now = kijabi_common::clock::wall_ms() as i64;
    Duration::from_millis((now - started_at / 1_000_000).max(0) as u64)
}

impl ProbeResult {
    pub(super) fn note(&self, local: &mut Local) {
        let state = local.probes.entry(self.container.clone()).or_default();
        match self.kind {
            ProbeKind::Startup => (state.started, state.startup_failed) = (self.good, !self.good),
            ProbeKind::Readiness => state.ready = self.good,
            ProbeKind::Liveness => state.liveness_failed = !self.good,
        }
    }
}

/// An unsuccessful attempt.
enum ProbeError {
    /// The container gave the wrong answer, or none.
    Failed(String),
    /// The probe could not be run. As in the kubelet, this is neither success nor failure.
    Errored(String),
}

impl From<String> for ProbeError {
    fn from(why: String) -> Self {
        Self::Failed(why)
    }
}

struct Prober {
    shared: Arc<Shared>,
    pod: Pod,
    sender: mpsc::Sender<ProbeResult>,
    container: String,
    wanted: ApiContainer,
    kind: ProbeKind,
    probe: Probe,
    ip: String,
}

impl Prober {
    /// `verdict` is what the pod's status shows already.
    async fn run(self, age: Duration, mut verdict: Option<bool>) {
        let seconds = |value: Option<i32>, default: u64| {
            Duration::from_secs(value.filter(|it| *it > 0).map_or(default, |it| it as u64))
        };
        let delay = seconds(self.probe.initial_delay_seconds, 0);
        let period = seconds(self.probe.period_seconds, 10);
        let timeout = seconds(self.probe.timeout_seconds, 1);
        let wanted_runs = |good: bool| {
            let (value, default) = if good {
                (self.probe.success_threshold, 1)
            } else {
                (self.probe.failure_threshold, 3)
            };
            value.filter(|it| *it > 0).unwrap_or(default)
        };
        tokio::time::sleep(delay.saturating_sub(age)).await;
        // The kubelet's first attempt comes up to a period later. Ours lets a quick container start
        // sooner, but its failure must not bring a slow one closer to being killed.
        let mut is_early = self.kind != ProbeKind::Readiness;
        // The kubelet also tries an unready container at each sync: when it notices the start, and
        // then every minute. Otherwise one that needs a moment would be unready for a whole period.
        let mut next_sync = RELIST_EVERY;
        let mut run: (bool, i32) = (true, 0);
        loop {
            let begun = kijabi_common::clock::now();
            let result = self.probe_once(timeout).await;
            let good = result.is_ok();
            if std::mem::take(&mut is_early) && !good {
                tokio::time::sleep(period.saturating_sub(begun.elapsed())).await;
                continue;
            }
            let counts = !matches!(result, Err(ProbeError::Errored(_)));
            if counts {
                let uid = self.pod.metadata.uid.as_deref().unwrap_or_default();
                self.shared.known.count_probe(uid, &self.wanted.name, self.kind.name(), good);
                run = if run.0 == good { (good, run.1.saturating_add(1)) } else { (good, 1) };
            }
            // A container starts unready, so an initial readiness failure changes nothing.
            let reached = counts && run.1 >= wanted_runs(good) && verdict != Some(good);
            if let Err(miss) = result {
                self.report(miss);
            }
            if reached {
                verdict = Some(good);
                let probe_result =
                    ProbeResult { container: self.container.clone(), kind: self.kind, good };
                if self.sender.send(probe_result).await.is_err() {
                    return;
                }
            }
            // A startup probe has one verdict; so has a liveness probe that failed.
            if reached
                && (self.kind == ProbeKind::Startup || (self.kind == ProbeKind::Liveness && !good))
            {
                return;
            }
            let sync = std::mem::replace(&mut next_sync, RESYNC_EVERY);
            let is_unready = self.kind == ProbeKind::Readiness && verdict != Some(true) && !good;
            let pause = if is_unready { period.min(sync) } else { period };
            tokio::time::sleep(pause.saturating_sub(begun.elapsed())).await;
        }
    }

    fn report(&self, miss: ProbeError) {
        let (name, kind) = (&self.wanted.name, self.kind.name());
        let text = match miss {
            ProbeError::Failed(why) => format!("{kind} probe failed: {why}"),
            ProbeError::Errored(why) => {
                format!("{kind} probe errored and resulted in unknown state: {why}")
            }
        };
        self.shared.events.container(&self.pod, name, EventType::Warning, "Unhealthy", text);
    }

    async fn exec(&self, command: &[String], timeout: Duration) -> Result<(), ProbeError> {
        // Only literal `value`s are expanded.
        let variables = self.wanted.env.iter().flatten();
        let literal: env::Lookup<'_> = variables
            .map(|it| (it.name.as_str(), it.value.as_deref().unwrap_or_default()))
            .collect();
        let command = env::expand_words(command, &literal).map_err(ProbeError::Errored)?;
        // The runtime enforces the timeout. It counts from the command's start, which can take
        // seconds in a container that has used up its CPU limit.
        let runtime = &self.shared.runtime;
        let output = match runtime.exec(&self.container, &command, timeout).await {
            Ok(output) => output,
            // containerd also stays silent while a child of the killed command holds its output.
            Err(RuntimeError::Timeout) if runtime.version().await.is_err() => {
                return Err(ProbeError::Errored(
                    "the container runtime does not respond".to_owned(),
                ));
            }
            Err(RuntimeError::Timeout | RuntimeError::Refused { code: "DeadlineExceeded", .. }) => {
                let (command, timeout) = (command.join(" "), kijabi_duration::format(timeout));
                return Err(
                    format!("command timed out: {command:?} timed out after {timeout}").into()
                );
            }
            Err(error) => return Err(ProbeError::Errored(error.to_string())),
        };
        let mut text = [output.stdout, output.stderr].concat();
        text.truncate(crate::limits::PROBE_BODY_BYTES);
        match output.code {
            0 => Ok(()),
            _ => Err(String::from_utf8_lossy(&text).into_owned().into()),
        }
    }

    async fn probe_once(&self, timeout: Duration) -> Result<(), ProbeError> {
        // Nothing listens behind a simulated container; its probes succeed as its containers run.
        if self.shared.volumes.is_none() {
            return Ok(());
        }
        if let Some(exec) = &self.probe.exec {
            return self.exec(exec.command.as_deref().unwrap_or_default(), timeout).await;
        }
        if let Some(get) = &self.probe.http_get {
            let request =
                http::Request::new(get, &self.wanted, &self.ip).map_err(ProbeError::Errored)?;
            let answer = http::get(&request, timeout).await?;
            return match answer.status {
                _ if !answer.is_complete => Err(ProbeError::Errored(LATE_BODY.to_owned())),
                200..300 => Ok(()),
                300..400 => {
                    let text = format!(
                        "{} probe warning: Probe terminated redirects, Response body: {}",
                        self.kind.name(),
                        answer.body
                    );
                    self.shared.events.container(
                        &self.pod,
                        &self.wanted.name,
                        EventType::Warning,
                        "ProbeWarning",
                        text,
                    );
                    Ok(())
                }
                status => {
                    tracing::debug!(status, body = answer.body, "a probe failed");
                    Err(format!("HTTP probe failed with statuscode: {status}").into())
                }
            };
        }
        if let Some(tcp) = &self.probe.tcp_socket {
            let port = http::port(&tcp.port, &self.wanted).map_err(ProbeError::Errored)?;
            let host = tcp.host.clone().filter(|it| !it.is_empty()).unwrap_or(self.ip.clone());
            let connect = tokio::net::TcpStream::connect((host.as_str(), port));
            return match tokio::time::timeout(timeout, connect).await {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(error)) => {
                    let what = http::go_errno(&error);
                    Err(format!("dial tcp {}: connect: {what}", host_port(&host, port)).into())
                }
                Err(_) => Err(format!("dial tcp {}: i/o timeout", host_port(&host, port)).into()),
            };
        }
        if let Some(grpc) = &self.probe.grpc {
            let service = grpc.service.clone().unwrap_or_default();
            return Ok(super::grpc::check(&self.ip, grpc.port, service, timeout).await?);
        }
        Err(ProbeError::Errored("missing probe handler".to_owned()))
    }
}
