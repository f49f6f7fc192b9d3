//! Shared setup for roles: the async runtime, signal handling and API clients.
//!
//! The first SIGTERM or SIGINT starts a graceful shutdown; a second one exits without waiting.

use std::future::Future;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::LocalBoxFuture;
use http::header::{ACCEPT, HeaderValue};
use kijabi_common::config_text;
use kijabi_common::metrics::Component;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_server::logging::lines;
use kube::Client;
use kube::client::Body;
use tokio::signal::unix::{SignalKind, signal};

/// Signals this soon after the first count as the same request.
const SAME_REQUEST: Duration = Duration::from_millis(500);
/// The deadline for a graceful shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// How long detached tasks get to finish.
const END_MAX: Duration = Duration::from_secs(1);

/// Runs `role` on a runtime of its own until it ends by itself or by a signal.
pub(crate) fn run<F, R>(role: F) -> anyhow::Result<()>
where
    F: FnOnce(Shutdown) -> R,
    R: Future<Output = anyhow::Result<()>>,
{
    run_boxed(Box::new(|shutdown| Box::pin(role(shutdown))))
}

/// Boxed, so that the runtime's code is compiled once and not for each command.
type Role<'a> = Box<dyn FnOnce(Shutdown) -> LocalBoxFuture<'a, anyhow::Result<()>> + 'a>;

fn run_boxed(role: Role<'_>) -> anyhow::Result<()> {
    // Every role's TLS uses the same provider; an earlier call has already installed it.
    let _ = kijabi_net::tls::provider().install_default();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .on_thread_park(kijabi_allocator::give_back)
        .build()
        .context("cannot start the async runtime")?;
    let result = runtime.block_on(async {
        let shutdown = Shutdown::new();
        let mut terminate = signal(SignalKind::terminate()).context("cannot watch signals")?;
        let mut interrupt = signal(SignalKind::interrupt()).context("cannot watch signals")?;
        let asked = shutdown.clone();
        let _watcher = tasks::detach("signals", async move {
            let name = tokio::select! {
                _ = terminate.recv() => "terminated",
                _ = interrupt.recv() => "interrupt",
            };
            lines::signal(name);
            asked.trigger();
            // Some senders signal a process and its group: that is one request, not two.
            tokio::time::sleep(SAME_REQUEST).await;
            let again = (signal(SignalKind::terminate()), signal(SignalKind::interrupt()));
            if let (Ok(mut terminate), Ok(mut interrupt)) = again {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                    () = tokio::time::sleep(STOP_TIMEOUT) => {}
                }
            }
            tracing::error!("graceful shutdown aborted");
            std::process::exit(1);
        });
        role(shutdown).await
    });
    // Blocking threads need not be awaited. But the store's database closes with its last task, and
    // must close before the process exits, or its threads would use freed state.
    runtime.shutdown_timeout(END_MAX);
    result
}

/// Client settings from the text of a kubeconfig; `server` replaces the address in it.
pub(crate) async fn config(
    kubeconfig: &str,
    server: Option<SocketAddr>,
) -> anyhow::Result<kube::Config> {
    let parsed = kijabi_inspect::parse_kubeconfig(kubeconfig, None)
        .map_err(|error| kijabi_inspect::without_content(error.into()))
        .context("the kubeconfig cannot be read")?;
    let mut config =
        kijabi_client::direct_config(parsed).await.context("the kubeconfig cannot be used")?;
    anyhow::ensure!(config.proxy_url.is_none(), "proxy-url in a kubeconfig is not supported");
    if let Some(server) = server {
        config.cluster_url = format!("https://{server}").parse().context("an address is a URL")?;
    }
    Ok(config)
}

/// A role's client: its watches notice a server that has vanished without closing them.
pub(crate) fn connect(config: kube::Config, of: Option<Component>) -> anyhow::Result<Client> {
    kijabi_client::transport::client(&config, of, drop_managed_fields)
        .map_err(anyhow::Error::from_boxed)
        .context("the kubeconfig cannot be used")
}

/// Asks for objects without `managedFields` (KEP-5958). No role reads them, and they are much of the
/// cost of decoding a pod. Servers that do not know the parameter ignore it.
fn drop_managed_fields(mut request: http::Request<Body>) -> http::Request<Body> {
    const JSON: &str = "application/json";
    let accept = request.headers().get(ACCEPT).map_or(Ok(JSON), HeaderValue::to_str);
    if let Ok(accept) = accept
        && (accept == JSON || accept.contains(";as=PartialObjectMetadata"))
        && let Ok(accept) = format!("{accept};drop=metadata.managedFields").try_into()
    {
        request.headers_mut().insert(ACCEPT, accept);
    }
    request
}

/// A client of the API server from the text of a kubeconfig.
pub(crate) async fn client(kubeconfig: &str) -> anyhow::Result<Client> {
    client_via(kubeconfig, None).await
}

/// Like `client`, optionally overriding the server address.
pub(crate) async fn client_via(
    kubeconfig: &str,
    server: Option<SocketAddr>,
) -> anyhow::Result<Client> {
    connect(config(kubeconfig, server).await?, None)
}

/// Like `client_via`, and counts the requests in a component's metrics.
pub(crate) async fn client_for(
    component: Component,
    kubeconfig: &str,
    server: Option<SocketAddr>,
) -> anyhow::Result<Client> {
    connect(config(kubeconfig, server).await?, Some(component))
}

/// The settings of a client that trusts the kubeconfig's server but presents none of its credentials.
pub(crate) async fn anonymous_config(
    kubeconfig: &str,
    server: Option<SocketAddr>,
) -> anyhow::Result<kube::Config> {
    let mut config = config(kubeconfig, server).await?;
    config.auth_info = kube::config::AuthInfo::default();
    Ok(config)
}

/// A client of the API server from a kubeconfig file.
pub(crate) async fn client_of_file(path: &Path, of: Option<Component>) -> anyhow::Result<Client> {
    let text =
        config_text::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    let client = config(&text, None).await.and_then(|config| connect(config, of));
    client.with_context(|| format!("in {}", path.display()))
}

/// Reads a KubeSchedulerConfiguration; the default one without a file.
pub(crate) fn scheduler_config(path: Option<&Path>) -> anyhow::Result<kijabi_scheduler::Config> {
    let Some(path) = path else { return Ok(kijabi_scheduler::Config::default()) };
    let text =
        config_text::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    kijabi_scheduler::Config::parse(&text)
        .map_err(|why| anyhow::anyhow!("{}: {why}", path.display()))
}

/// The configuration in `scheduler.yaml` of a data directory, if there is such a file.
pub(crate) fn scheduler_config_in(data: &Path) -> anyhow::Result<kijabi_scheduler::Config> {
    let path = data.join("scheduler.yaml");
    scheduler_config(path.exists().then_some(path.as_path()))
}

/// This machine's host name in lower case, as node names are.
pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().to_lowercase()
}
