//! The HTTPS port of a standalone scheduler or controller manager: health checks for anybody, and
//! metrics for those whom the API server allows `get` on `/metrics`.
// Differs from Kubernetes: only bearer tokens are accepted, the default address is the loopback one,
// and a default port that is taken is a warning.

use std::convert::Infallible;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use kijabi_common::supervisor::{self, Owner};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_net::tls::{self, Identity};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

pub(crate) const SCHEDULER_PORT: u16 = 10259;
pub(crate) const CONTROLLER_MANAGER_PORT: u16 = 10257;

const CONNECTIONS_MAX: usize = 256;
/// A connection carries one request, which may take this long with its handshake and review.
const CONNECTION_LIFE_MAX: Duration = Duration::from_secs(20);
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

#[derive(clap::Args, Debug)]
pub(crate) struct ServingFlags {
    /// Address at which /healthz, /livez, /readyz and /metrics are served.
    #[arg(long, default_value = "127.0.0.1")]
    bind_address: IpAddr,
    /// Their HTTPS port, 0 for none [default: 10259 for the scheduler, 10257 for the controllers].
    #[arg(long)]
    secure_port: Option<u16>,
    /// Serving certificate; a self-signed one if not given.
    #[arg(long, requires = "tls_private_key_file")]
    tls_cert_file: Option<PathBuf>,
    /// Its private key.
    #[arg(long, requires = "tls_cert_file")]
    tls_private_key_file: Option<PathBuf>,
}

impl ServingFlags {
    /// Serves in the background until `shutdown`. `anonymous` must have no credentials of its own.
    pub(crate) async fn start(
        &self,
        default_port: u16,
        anonymous: kube::Client,
        shutdown: &Shutdown,
    ) -> anyhow::Result<()> {
        let port = self.secure_port.unwrap_or(default_port);
        if port == 0 {
            return Ok(());
        }
        let tls = self.tls()?;
        match TcpListener::bind((self.bind_address, port)).await {
            Err(error) if self.secure_port.is_none() => {
                tracing::warn!(port, %error, "health and metrics are not served; set --secure-port");
            }
            bound => {
                let listener = bound.with_context(|| format!("cannot listen on port {port}"))?;
                let listener = Arc::new(listener);
                Owner::new("health-server").spawn_until("listener", shutdown, move || {
                    accept(listener.clone(), tls.clone(), anonymous.clone())
                });
            }
        }
        Ok(())
    }

    fn tls(&self) -> anyhow::Result<TlsAcceptor> {
        let identity = match (&self.tls_cert_file, &self.tls_private_key_file) {
            (Some(cert), Some(key)) => Identity::from_files(cert, key),
            _ => {
                let names = ["localhost", "127.0.0.1"].map(String::from);
                let made = rcgen::generate_simple_self_signed(names)?;
                let key = made.signing_key.serialize_pem();
                Identity::from_pem(made.cert.pem().as_bytes(), key.as_bytes())
            }
        };
        let identity = identity.context("cannot use --tls-cert-file and --tls-private-key-file")?;
        Ok(Arc::new(tls::server(identity.resolver(), None, &[])).into())
    }
}

async fn accept(listener: Arc<TcpListener>, tls: TlsAcceptor, anonymous: kube::Client) {
    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = connections.clone().acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        let served = serve(stream, tls.clone(), anonymous.clone());
        tasks::detach("serving-connection", async move {
            let _ = tokio::time::timeout(CONNECTION_LIFE_MAX, served).await;
            drop(permit);
        });
    }
}

async fn serve(stream: TcpStream, tls: TlsAcceptor, anonymous: kube::Client) {
    let Ok(stream) = tls.accept(stream).await else { return };
    let service = tower::service_fn(move |request: Request<_>| {
        respond(request.into_parts().0, anonymous.clone())
    });
    let mut server = auto::Builder::new(TokioExecutor::new()).http1_only();
    server.http1().timer(TokioTimer::new()).keep_alive(false);
    let _ = server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service)).await;
}

async fn respond(
    request: http::request::Parts,
    anonymous: kube::Client,
) -> Result<Response<String>, Infallible> {
    let answer = match request.uri.path() {
        "/healthz" | "/livez" | "/readyz" if supervisor::failures().is_empty() => {
            Ok("ok".to_owned())
        }
        "/healthz" | "/livez" | "/readyz" => Err(StatusCode::INTERNAL_SERVER_ERROR),
        "/metrics" => metrics(request.headers.get(header::AUTHORIZATION), &anonymous).await,
        _ => Err(StatusCode::NOT_FOUND),
    };
    let mut response = Response::new(String::new());
    (*response.status_mut(), *response.body_mut()) =
        answer.map_or_else(|status| (status, format!("{status}\n")), |body| (StatusCode::OK, body));
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(prometheus::TEXT_FORMAT));
    Ok(response)
}

/// One SelfSubjectAccessReview with the caller's token both authenticates and authorizes.
async fn metrics(
    token: Option<&HeaderValue>,
    anonymous: &kube::Client,
) -> Result<String, StatusCode> {
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"nonResourceAttributes": {"verb": "get", "path": "/metrics"}}});
    let request = Request::post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews")
        .header(header::AUTHORIZATION, token.ok_or(StatusCode::FORBIDDEN)?)
        .header(header::CONTENT_TYPE, "application/json")
        .body(review.to_string().into_bytes())
        .map_err(|_| StatusCode::BAD_REQUEST)?;
    match anonymous.request::<Value>(request).await {
        Ok(review) if review["status"]["allowed"] == true => prometheus::TextEncoder::new()
            .encode_to_string(&prometheus::gather())
            .map_err(|_| StatusCode::INTERNAL_SERVER_ERROR),
        Ok(_) => Err(StatusCode::FORBIDDEN),
        Err(kube::Error::Api(status)) if matches!(status.code, 401 | 403) => {
            Err(StatusCode::UNAUTHORIZED)
        }
        Err(_) => Err(StatusCode::SERVICE_UNAVAILABLE),
    }
}
