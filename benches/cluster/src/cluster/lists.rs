//! Eight clients list the same large collection at once, in each form, beside a quiet client.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::BodyExt as _;
use kijabi_common::clock;
use kijabi_common::tasks::{self, Shutdown};
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};

use super::report::is_control_plane;
use super::roles::{Roles, Sample, Usage};
use super::{POLL, connect, observe};

/// Objects of each kind at full size. Each has about 40 kB.
pub(crate) const OBJECTS: u32 = 1_000;
const CLIENTS: usize = 8;
const WRITERS: usize = 4;
const QUIET_PAUSE: Duration = Duration::from_millis(10);
const TURN_MAX: Duration = Duration::from_secs(1_800);

const CUSTOM: &str = "/apis/bench.example/v1/namespaces/default/reports";
/// As deep as pods, but no controller acts on them.
const BUILT_IN: &str = "/api/v1/namespaces/default/podtemplates";
const QUIET: &str = "/api/v1/namespaces/default";

type Header = (&'static str, &'static str);

const JSON: Header = ("accept", "application/json");
const GZIP: Header = ("accept-encoding", "gzip");
const YAML: Header = ("accept", "application/yaml");
const PROTOBUF: Header = ("accept", "application/vnd.kubernetes.protobuf");
const TABLE: Header = ("accept", "application/json;as=Table;g=meta.k8s.io;v=v1");
const METADATA: Header =
    ("accept", "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1");

/// The name, collection, query and header of each form that is one request.
const FORMS: [(&str, &str, &str, Header); 9] = [
    ("built-in, JSON", BUILT_IN, "", JSON),
    ("built-in, protobuf", BUILT_IN, "", PROTOBUF),
    ("built-in, metadata", BUILT_IN, "", METADATA),
    ("custom, metadata", CUSTOM, "", METADATA),
    ("custom, table", CUSTOM, "", TABLE),
    ("custom, JSON", CUSTOM, "", JSON),
    ("custom, gzip at any version", CUSTOM, "resourceVersion=0", GZIP),
    ("custom, indented", CUSTOM, "pretty=true", JSON),
    ("custom, YAML", CUSTOM, "", YAML),
];

/// What the lists in one form cost the control plane.
pub(crate) struct Form {
    pub(crate) name: &'static str,
    pub(crate) growth_mib: f64,
    pub(crate) cpu_ms_per_list: f64,
    pub(crate) quiet_p99_ms: f64,
}

pub(crate) struct Report {
    pub(crate) forms: Vec<Form>,
    /// How many of scheduler and controller manager began another term.
    pub(crate) elections: usize,
}

struct Lists<'a> {
    roles: &'a Roles,
    kubeconfig: &'a Path,
    client: Client,
    objects: u32,
}

/// Starts a cluster and measures it: Kubernetes if `peer` has the paths of its programs.
pub(crate) async fn turn(
    program: &Path,
    data: PathBuf,
    objects: u32,
    peer: Option<&[PathBuf; 4]>,
) -> anyhow::Result<Report> {
    let _ = kijabi_net::tls::provider().install_default();
    let roles = Roles::new(Some(program), Some(data), &[])?;
    let measured = async {
        let kubeconfig = match peer {
            Some(programs) => roles.start_kubernetes(programs).await?,
            None => roles.start_together().await?,
        };
        let client = connect(&kubeconfig).await?;
        Lists { roles: &roles, kubeconfig: &kubeconfig, client, objects }.run(peer.is_some()).await
    };
    tokio::select! {
        report = tokio::time::timeout(TURN_MAX, measured) => report.context("not finished in time")?,
        error = roles.first_exit() => Err(error),
    }
}

impl Lists<'_> {
    async fn run(&self, is_kubernetes: bool) -> anyhow::Result<Report> {
        self.fill().await?;
        let leaders = observe::leaders(&self.client).await;
        let mut forms = Vec::new();
        for (name, collection, query, header) in FORMS {
            // Kubernetes converts YAML as one tree, for which eight such lists need many gigabytes.
            if !(is_kubernetes && header == YAML) {
                forms.push(self.measure(name, &[format!("{collection}?{query}")], header).await?);
            }
        }
        let (pages, version) = self.pages().await?;
        forms.push(self.measure("custom, two pages", &pages, JSON).await?);
        let labelled = json!({"metadata": {"labels": {"changed": "true"}}});
        self.for_each(async |name| {
            let request = http::Request::patch(format!("{CUSTOM}/{name}"));
            self.write(request.header("content-type", "application/merge-patch+json"), &labelled)
                .await
        })
        .await?;
        let old = format!("{CUSTOM}?resourceVersion={version}&resourceVersionMatch=Exact");
        forms.push(self.measure("custom, before all changed", &[old], JSON).await?);
        let after = observe::leaders(&self.client).await;
        let elections = leaders.iter().zip(&after).filter(|(old, new)| old != new).count();
        Ok(Report { forms, elections })
    }

    async fn fill(&self) -> anyhow::Result<()> {
        let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        let path = format!("{definitions}/reports.bench.example");
        observe::apply(&self.client, &path, &definition()).await?;
        while observe::get(&self.client, CUSTOM).await.is_err() {
            tokio::time::sleep(POLL).await;
        }
        for (collection, object) in [(CUSTOM, report()), (BUILT_IN, template())] {
            self.for_each(async |name| {
                let mut object = object.clone();
                object["metadata"] = json!({"name": name});
                let request = http::Request::post(collection);
                self.write(request.header("content-type", JSON.1), &object).await
            })
            .await?;
        }
        Ok(())
    }

    /// Calls `work` with each object's name.
    async fn for_each(
        &self,
        work: impl AsyncFn(String) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let all = stream::iter(0..self.objects).map(|number| work(format!("object-{number}")));
        all.buffer_unordered(WRITERS).try_collect().await
    }

    async fn write(&self, request: http::request::Builder, body: &Value) -> anyhow::Result<()> {
        self.client.request_text(request.body(serde_json::to_vec(body)?)?).await?;
        Ok(())
    }

    /// The paths of the custom objects' two pages, and their resource version.
    async fn pages(&self) -> anyhow::Result<([String; 2], String)> {
        let first = format!("{CUSTOM}?limit={}", self.objects.div_ceil(2));
        let request = http::Request::get(&first).header(METADATA.0, METADATA.1);
        let page: Value = self.client.request(request.body(Vec::new())?).await?;
        let field = |name: &str| {
            page["metadata"][name].as_str().with_context(|| format!("a page has no {name}"))
        };
        let second = format!("{first}&continue={}", field("continue")?);
        Ok(([first, second], field("resourceVersion")?.to_owned()))
    }

    /// Each client reads `paths` in order, on a connection of its own.
    async fn measure(
        &self,
        name: &'static str,
        paths: &[String],
        header: Header,
    ) -> anyhow::Result<Form> {
        let clients = try_join_all((0..CLIENTS).map(|_| connect(self.kubeconfig))).await?;
        self.roles.reset_peaks()?;
        let (before, done) = (self.roles.sample(), Shutdown::new());
        let quiet = tasks::detach("quiet-client", waits_ms(self.client.clone(), done.clone()));
        let listed = try_join_all(clients.iter().map(|client| read(client, paths, header))).await;
        let after = self.roles.sample();
        done.trigger();
        listed.context(name)?;
        let mut waits = quiet.await?.context("the quiet client")?;
        waits.sort_by(f64::total_cmp);
        let sum = |sample: &Sample, of: fn(&Usage) -> f64| -> f64 {
            sample.processes.iter().filter(|it| is_control_plane(&it.name)).map(of).sum()
        };
        let growth_kib =
            sum(&after, |it| it.peak_kib as f64) - sum(&before, |it| it.rss_kib as f64);
        let cpu_s = sum(&after, |it| it.cpu_s) - sum(&before, |it| it.cpu_s);
        Ok(Form {
            name,
            growth_mib: growth_kib.max(0.0) / 1_024.0,
            cpu_ms_per_list: cpu_s * 1e3 / CLIENTS as f64,
            quiet_p99_ms: waits[waits.len() * 99 / 100],
        })
    }
}

/// Reads each response to its end, without decoding it.
async fn read(client: &Client, paths: &[String], (name, value): Header) -> anyhow::Result<()> {
    for path in paths {
        let request = http::Request::get(path).header(name, value).body(Body::empty())?;
        let response = client.send(request).await?;
        ensure!(response.status().is_success(), "{path}: {}", response.status());
        let mut body = response.into_body();
        while body.frame().await.transpose()?.is_some() {}
    }
    Ok(())
}

/// The durations of small reads until `done`; at least one.
async fn waits_ms(client: Client, done: Shutdown) -> anyhow::Result<Vec<f64>> {
    let mut waits = Vec::new();
    while waits.is_empty() || !done.is_triggered() {
        let began = clock::now();
        observe::get(&client, QUIET).await?;
        waits.push(began.elapsed().as_secs_f64() * 1e3);
        tokio::time::sleep(QUIET_PAUSE).await;
    }
    Ok(waits)
}

fn definition() -> Value {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let column = json!({"name": "High", "type": "integer", "jsonPath": ".summary.high"});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "reports.bench.example"},
        "spec": {
            "group": "bench.example", "scope": "Namespaced",
            "names": {"kind": "Report", "plural": "reports"},
            "versions": [{
                "name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema},
                "additionalPrinterColumns": [column],
            }],
        },
    })
}

/// Like a vulnerability scanner's.
fn report() -> Value {
    let finding = |number| {
        json!({"id": format!("ID-2026-{number}"), "package": format!("lib{number}"),
            "installed": "1.2.3-4", "fixed": "1.2.4", "severity": "HIGH", "score": 7, "links": [],
            "title": "a short description of the weakness", "source": {"name": "distribution"}})
    };
    let findings: Value = (0..200).map(finding).collect();
    json!({"apiVersion": "bench.example/v1", "kind": "Report", "findings": findings,
        "summary": {"high": 200}})
}

/// Half of its size will be managed fields.
fn template() -> Value {
    let variable = |number| json!({"name": format!("SETTING_{number}"), "value": "x".repeat(40)});
    let variables: Value = (0..285).map(variable).collect();
    let container = json!({"name": "main", "image": "pause", "env": variables});
    json!({"apiVersion": "v1", "kind": "PodTemplate", "template": {"spec": {"containers": [container]}}})
}
