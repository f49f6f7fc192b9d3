//! Many applications in many namespaces: installed, updated and uninstalled by server-side apply,
//! while clients watch in protobuf, as controllers written in Go do.

use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::BodyExt as _;
use kijabi_common::tasks;
use kube::Client;
use tokio::task::JoinHandle;

use super::manifests::{self, Application, REPLICAS};
use super::{Options, POLL, RUN_LABEL, observe};

const IN_NAMESPACE: u32 = 5;
/// Applications that are being installed at the same time.
const AT_ONCE: usize = 16;
const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
const WATCHED: [&str; 4] = [
    "/api/v1/pods",
    "/api/v1/services",
    "/apis/apps/v1/deployments",
    "/apis/discovery.k8s.io/v1/endpointslices",
];

pub(super) struct Applications<'a> {
    options: &'a Options,
    run: &'a str,
    count: u32,
}

/// The watches in protobuf. Each ends only with an error.
pub(super) struct Readers(Vec<JoinHandle<anyhow::Result<()>>>);

impl<'a> Applications<'a> {
    pub(super) fn new(options: &'a Options, run: &'a str, count: u32) -> Self {
        Self { options, run, count }
    }

    pub(super) fn pods(&self) -> u32 {
        self.count * REPLICAS
    }

    /// Creates the definition and the namespaces, and waits until their quotas are in force.
    pub(super) async fn prepare(&self, client: &Client) -> anyhow::Result<()> {
        let (path, definition) = manifests::definition(self.run);
        observe::apply(client, &path, &definition).await?;
        for namespace in self.namespaces() {
            for (path, object) in manifests::namespace(self.run, &namespace) {
                observe::apply(client, &path, &object).await?;
            }
        }
        for namespace in self.namespaces() {
            let path = format!("/api/v1/namespaces/{namespace}/resourcequotas/bench");
            while !observe::get(client, &path).await?.contains("\"used\"") {
                tokio::time::sleep(POLL).await;
            }
        }
        let path = format!("/apis/{}/v1/monitors", manifests::group(self.run));
        while observe::get(client, &path).await.is_err() {
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Opens the watches in protobuf.
    pub(super) async fn read(&self, client: &Client) -> anyhow::Result<Readers> {
        let mut readers = Readers(Vec::new());
        for path in WATCHED {
            readers.0.push(follow(client, path).await?);
        }
        Ok(readers)
    }

    /// Applies all objects of this version of each application.
    pub(super) async fn apply(&self, client: &Client, version: u32) -> anyhow::Result<()> {
        self.for_each(async |application| {
            for (path, object) in application.objects(version) {
                observe::apply(client, &path, &object).await?;
            }
            Ok(())
        })
        .await
    }

    /// Applies a new version, and waits until all pods are replaced.
    pub(super) async fn update(&self, client: &Client) -> anyhow::Result<()> {
        let path = format!(
            "/apis/apps/v1/deployments?watch=true&labelSelector={RUN_LABEL}%3D{}",
            self.run
        );
        let updated = observe::updated(client, &path, self.count as usize, REPLICAS);
        tokio::try_join!(self.apply(client, 2), updated).map(drop)
    }

    /// Deletes each object, and waits until the pods are gone.
    pub(super) async fn delete(&self, client: &Client) -> anyhow::Result<()> {
        self.for_each(async |application| {
            for (path, _) in application.objects(2).into_iter().rev() {
                client.request_text(http::Request::delete(path).body(Vec::new())?).await?;
            }
            Ok(())
        })
        .await?;
        for namespace in self.namespaces() {
            let path = format!("/api/v1/namespaces/{namespace}/pods?limit=1");
            while observe::get(client, &path).await?.contains("\"containers\"") {
                tokio::time::sleep(POLL).await;
            }
        }
        Ok(())
    }

    fn namespaces(&self) -> impl Iterator<Item = String> {
        (0..self.count.div_ceil(IN_NAMESPACE)).map(|number| format!("{}-{number}", self.run))
    }

    async fn for_each(
        &self,
        work: impl AsyncFn(Application<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let applications = (0..self.count).map(|number| Application {
            run: self.run,
            namespace: format!("{}-{}", self.run, number / IN_NAMESPACE),
            name: format!("application-{number}"),
            image: &self.options.image,
            on_hollow_nodes: self.options.nodes > 0,
        });
        stream::iter(applications).map(|it| work(it)).buffer_unordered(AT_ONCE).try_collect().await
    }
}

/// Reads a watch. Kubernetes closes one that lags; it is then reopened, as clients do.
async fn follow(
    client: &Client,
    path: &'static str,
) -> anyhow::Result<JoinHandle<anyhow::Result<()>>> {
    let (mut body, client) = (open(client, path).await?, client.clone());
    Ok(tasks::spawn("protobuf-watch", async move {
        loop {
            while body.frame().await.transpose()?.is_some() {}
            tokio::time::sleep(POLL).await;
            body = open(&client, path).await?;
        }
    }))
}

async fn open(client: &Client, path: &str) -> anyhow::Result<kube::client::Body> {
    let request = http::Request::get(format!("{path}?watch=true&resourceVersion=0"));
    let response = client.send(request.header("accept", PROTOBUF).body(Vec::new().into())?).await?;
    let format = response.headers().get("content-type").and_then(|it| it.to_str().ok());
    anyhow::ensure!(
        response.status().is_success() && format.is_some_and(|it| it.starts_with(PROTOBUF)),
        "a watch of {path} in protobuf is answered with {} and {format:?}",
        response.status(),
    );
    Ok(response.into_body())
}

impl Readers {
    /// Fails if a watch broke: the server then had less to do than its peer.
    pub(super) fn finish(mut self) -> anyhow::Result<()> {
        let mut ended = self.0.iter_mut().filter_map(futures::FutureExt::now_or_never);
        ended.try_for_each(|ended| ended?)
    }
}

impl Drop for Readers {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

    use super::*;

    #[tokio::test]
    async fn a_watch_that_ends_begins_anew_and_one_that_is_refused_is_an_error() {
        let _ = kijabi_net::tls::provider().install_default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mut config = kube::Config::new(url.parse().unwrap());
        // Otherwise kube demands the system's CAs, even for plain HTTP.
        config.root_cert = Some(Vec::new());
        let client = Client::try_from(config).unwrap();
        let _serving = tasks::spawn("server", async move {
            for status in ["200 OK", "200 OK", "403 Forbidden"] {
                let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
                while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
                let head = format!(
                    "HTTP/1.1 {status}\r\ncontent-type: {PROTOBUF}\r\nconnection: close\r\n\r\n"
                );
                lines.get_mut().write_all(head.as_bytes()).await.unwrap();
            }
        });
        let ended = follow(&client, WATCHED[0]).await.unwrap().await.unwrap();
        let error = ended.unwrap_err().to_string();
        assert!(error.contains("answered with 403"), "{error}");
    }
}
