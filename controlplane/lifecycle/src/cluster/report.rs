//! The status report that a machine serves to administrators on its kubelet port: its roles, its
//! settings, and which of the requested ports it can reach. Probes run only on request.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::{FutureExt as _, StreamExt as _};
use http::StatusCode;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use k8s_openapi::api::core::v1::Node;
use kijabi_agent::server::AdminHandler;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::timeout;

use crate::machine::applied::Applied;
use crate::machine::components::SCHEDULER_FILE;
use crate::machine::configuration::Configuration;
use crate::machine::reachability::{self, Target};
use crate::machine::settings::{Cluster, Settings};
use crate::machine::table::{self, BACKUP, ENCRYPTION, SCHEDULER};
use crate::machine::values::{self, Values, items, show};
use crate::machine::{api, public};

const PATH: &str = "/kijabi/report";
/// The maximum request size. A response may be twice its request's size, plus `SLACK_BYTES`.
const BYTES_MAX: usize = 4 << 20;
const SLACK_BYTES: usize = 64 << 10;
const CAUSE_CHARS_MAX: usize = 500;
const PROBES_AT_ONCE: usize = 128;
/// Targets that have no result by then are left out.
const PROBING_MAX: Duration = Duration::from_secs(7);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The key of the additional names in the API server's certificate.
pub const NAMES: &str = "cert-extra-sans";

/// The values of each setting.
pub type Reported = BTreeMap<String, BTreeSet<String>>;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    /// Each role, with its error if it is not running.
    pub roles: BTreeMap<String, Option<String>>,
    pub paths: Vec<Probed>,
    /// The settings that control plane machines should share.
    pub settings: Reported,
    /// All settings of a control plane machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub in_force: Option<Values>,
    /// Configured public interfaces that do not exist.
    pub missing_interfaces: Vec<String>,
    /// What is wrong with the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Probed {
    pub to: Target,
    /// `None` if it is not reached.
    pub round_trip_ms: Option<u64>,
}

/// Serves the report, and passes other paths to `rest`. `archive` tells the archiver's problem.
pub fn handler(
    data: &Path,
    settings: &Settings,
    archive: fn() -> Option<String>,
    rest: AdminHandler,
) -> AdminHandler {
    let (data, settings) = (data.to_owned(), settings.clone());
    let started =
        Configuration::with(&data, settings.clone()).map(|it| it.values()).unwrap_or_default();
    Arc::new(move |request| {
        if request.uri().path() != PATH {
            return rest(request);
        }
        let mut report = Report {
            missing_interfaces: public::missing(&data),
            archive: archive(),
            ..Report::default()
        };
        if settings.control_plane.is_some() {
            let mut all = started.clone();
            if let Ok(now) = Configuration::with(&data, settings.clone()) {
                // These files are read again without a restart of the machine.
                let is_reloaded = |name: &str| [ENCRYPTION, SCHEDULER].contains(&name);
                all.retain(|name, _| !is_reloaded(name));
                all.extend(now.values().into_iter().filter(|it| is_reloaded(&it.0)));
            }
            report.settings = shared_settings(&all, &settings.cluster);
            let mut in_force = started.clone();
            // The schedule, too, may have changed without one.
            if let Some(mut now) = Applied::load(&data).started_with {
                in_force.remove(BACKUP);
                in_force.extend(now.remove_entry(BACKUP));
            }
            report.in_force = Some(values::shown(&in_force));
        }
        let told = answer(request.into_body(), report).map(|told| match told {
            Ok(text) => (StatusCode::OK, text),
            Err(error) => (StatusCode::BAD_REQUEST, format!("{error:#}")),
        });
        told.boxed()
    })
}

/// The settings that control plane machines should share, in a form that can be compared.
fn shared_settings(values: &Values, cluster: &Cluster) -> Reported {
    let mut all = Reported::new();
    let mut add = |key: &str, value: String| {
        all.entry(key.to_owned()).or_default().insert(value);
    };
    for (name, value) in values.iter().filter(|it| table::is_of_cluster(it.0)) {
        match table::split(name) {
            ("tls-san", entry) => add(NAMES, entry.to_lowercase()),
            // Each machine may have its own.
            (_, flag @ ("audit-log-path" | "etcd-certfile" | "etcd-keyfile")) => {
                add(&format!("--{flag}"), "set".into());
            }
            ("apiserver-arg" | "etcd-arg", flag) => {
                for item in items(value) {
                    add(&format!("--{flag}"), show(item));
                }
            }
            ("controller-manager-arg", key) | (key @ "ipv6-masquerade", _) => add(key, show(value)),
            (SCHEDULER, _) => add(SCHEDULER_FILE, show(value)),
            _ => {}
        }
    }
    for (key, value) in
        json!(cluster).as_object().into_iter().flatten().filter(|it| it.0 != "wireguard")
    {
        add(key, value.to_string().replace(['"', ' '], ""));
    }
    all
}

async fn answer(body: Incoming, report: Report) -> anyhow::Result<String> {
    let body = timeout(RESPONSE_TIMEOUT, Limited::new(body, BYTES_MAX).collect()).await?;
    let targets = serde_json::from_slice(&body.map_err(anyhow::Error::from_boxed)?.to_bytes())?;
    let paths = probe(targets).await;
    Ok(serde_json::to_string(&Report { roles: roles(), paths, ..report })?)
}

/// The supervisor has a gauge for each role that it has started.
fn roles() -> BTreeMap<String, Option<String>> {
    let (families, failures) = (prometheus::gather(), kijabi_common::supervisor::failures());
    let gauges =
        families.iter().filter(|it| it.name() == "kijabi_role_up").flat_map(|it| it.get_metric());
    let names = gauges.flat_map(|it| it.get_label()).map(|it| it.value());
    let cause =
        |name: &str| failures.get(name).map(|it| it.chars().take(CAUSE_CHARS_MAX).collect());
    names.map(|name| (name.to_owned(), cause(name))).collect()
}

/// Tries the targets from this machine.
pub async fn probe(targets: Vec<Target>) -> Vec<Probed> {
    let one = |to: Target| async move {
        Probed { round_trip_ms: to.round_trip().await.map(|it| it.as_millis() as u64), to }
    };
    let probes = futures::stream::iter(targets).map(one).buffer_unordered(PROBES_AT_ONCE);
    probes.take_until(tokio::time::sleep(PROBING_MAX)).collect().await
}

/// Fetches a node's report. `None` from an agent that runs alone.
pub async fn ask(data: &Path, node: &Node, targets: &[Target]) -> anyhow::Result<Option<Report>> {
    let asked = async {
        let mut config = reachability::agent_config(data, node).await?;
        (config.connect_timeout, config.default_retry) = (Some(CONNECT_TIMEOUT), false);
        let request = serde_json::to_vec(targets)?;
        let limit = request.len() * 2 + SLACK_BYTES;
        let request = http::Request::post(PATH).body(request.into())?;
        let (head, body) = api::plain_client(&config)?.send(request).await?.into_parts();
        if matches!(head.status, StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) {
            return Ok(None);
        }
        anyhow::ensure!(head.status.is_success(), "{}", head.status);
        let body = Limited::new(body, limit).collect().await.map_err(anyhow::Error::from_boxed)?;
        let mut report: Report = serde_json::from_slice(&body.to_bytes())?;
        // Accept results only for the requested targets: a worker is not trusted beyond that.
        let mut open = BTreeSet::from_iter(targets);
        report.paths.retain(|it| open.remove(&it.to));
        Ok(Some(report))
    };
    timeout(RESPONSE_TIMEOUT, asked).await.ok().context("timed out")?
}
