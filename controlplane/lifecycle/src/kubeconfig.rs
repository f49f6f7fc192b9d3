//! Clients of the API server, from a kubeconfig.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use http::header::{ACCEPT, HeaderValue};
use kijabi_common::config_text;
use kijabi_common::metrics::Component;
use kube::Client;
use kube::client::Body;

/// Client settings from the text of a kubeconfig; `server` replaces the address in it.
pub async fn config(kubeconfig: &str, server: Option<SocketAddr>) -> anyhow::Result<kube::Config> {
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
pub fn connect(config: kube::Config, of: Option<Component>) -> anyhow::Result<Client> {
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

/// A client from the text of a kubeconfig. Its requests count in the metrics of the component `of`.
pub async fn client(
    kubeconfig: &str,
    server: Option<SocketAddr>,
    of: Option<Component>,
) -> anyhow::Result<Client> {
    connect(config(kubeconfig, server).await?, of)
}

/// The settings of a client that trusts the kubeconfig's server but presents none of its credentials.
pub async fn anonymous_config(
    kubeconfig: &str,
    server: Option<SocketAddr>,
) -> anyhow::Result<kube::Config> {
    let mut config = config(kubeconfig, server).await?;
    config.auth_info = kube::config::AuthInfo::default();
    Ok(config)
}

/// A client of the API server from a kubeconfig file.
pub async fn client_of_file(path: &Path, of: Option<Component>) -> anyhow::Result<Client> {
    let text =
        config_text::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    client(&text, None, of).await.with_context(|| format!("in {}", path.display()))
}
