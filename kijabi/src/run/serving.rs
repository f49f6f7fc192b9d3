//! The secure port of the scheduler and the controller manager. Health checks are public; metrics
//! need the `get` permission on `/metrics`.
// Differs from Kubernetes: only bearer tokens are accepted, a standalone role's default address is the
// loopback one, and a default port that is taken is a warning.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use http::{HeaderValue, Request, Response, StatusCode, header};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use kijabi_common::metrics::{self, Component};
use kijabi_common::supervisor::{self, Owner};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_lifecycle::kubeconfig;
use kijabi_net::shares::{Shares, host};
use kijabi_net::tls::{self, Identity};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::assembly;
use crate::cli::serving::ServingFlags;

/// A component's default port.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Port {
    pub(crate) component: Component,
    role: &'static str,
    number: u16,
    /// The prefix of its metrics in the default registry.
    prefix: &'static str,
}

pub(crate) const SCHEDULER: Port = Port {
    component: Component::Scheduler,
    role: assembly::SCHEDULER,
    number: 10259,
    prefix: "scheduler_",
};
pub(crate) const CONTROLLERS: Port = Port {
    component: Component::Controllers,
    role: assembly::CONTROLLERS,
    number: 10257,
    prefix: "workqueue_",
};

#[derive(Clone)]
struct Server {
    port: Port,
    /// Without other roles in the process, all of the default registry is this component's.
    is_alone: bool,
    anonymous: Arc<kube::Config>,
}

/// The connection limit of one port, shared fairly among hosts.
const CONNECTIONS_MAX: usize = 256;
/// A connection carries one request, which may take this long with its handshake and review.
const CONNECTION_LIFE_MAX: Duration = Duration::from_secs(20);
const ACCEPT_RETRY: Duration = Duration::from_millis(50);
const REVIEW_TRIES: u32 = 3;
const REVIEW_RETRY: Duration = Duration::from_millis(100);

/// Serves the port of a component that shares its process with other roles.
pub(crate) async fn start_in_machine(
    port: Port,
    bind_address: IpAddr,
    anonymous: kube::Config,
    shutdown: &Shutdown,
) -> anyhow::Result<()> {
    let flags = ServingFlags {
        bind_address,
        secure_port: None,
        tls_cert_file: None,
        tls_private_key_file: None,
    };
    flags.listen(Server { port, is_alone: false, anonymous: Arc::new(anonymous) }, shutdown).await
}

impl ServingFlags {
    /// Serves in the background until `shutdown`. `anonymous` must have no credentials of its own.
    pub(crate) async fn start(
        &self,
        port: Port,
        anonymous: kube::Config,
        shutdown: &Shutdown,
    ) -> anyhow::Result<()> {
        self.listen(Server { port, is_alone: true, anonymous: Arc::new(anonymous) }, shutdown).await
    }

    async fn listen(&self, server: Server, shutdown: &Shutdown) -> anyhow::Result<()> {
        let port = self.secure_port.unwrap_or(server.port.number);
        if port == 0 {
            return Ok(());
        }
        let tls = self.tls()?;
        match TcpListener::bind((self.bind_address, port)).await {
            Err(error) if self.secure_port.is_none() => {
                tracing::warn!(port, %error, "cannot serve health and metrics");
            }
            bound => {
                let listener = bound.with_context(|| format!("cannot listen on port {port}"))?;
                let listener = Arc::new(listener);
                Owner::new("health-server").spawn_until("listener", shutdown, move || {
                    accept(listener.clone(), tls.clone(), server.clone())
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
                let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
                let cert = rcgen::CertificateParams::new(names)?.self_signed(&key)?;
                Identity::from_pem(cert.pem().as_bytes(), key.serialize_pem().as_bytes())
            }
        };
        let identity = identity.context("cannot use --tls-cert-file and --tls-private-key-file")?;
        Ok(Arc::new(tls::server(identity.resolver(), None, &[])).into())
    }
}

async fn accept(listener: Arc<TcpListener>, tls: TlsAcceptor, server: Server) {
    let connections = Shares::new(CONNECTIONS_MAX);
    loop {
        let Ok((stream, client)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };
        let Some(slot) = connections.take(host(client.ip())) else { continue };
        let served = serve(stream, tls.clone(), server.clone());
        tasks::detach("serving-connection", async move {
            let _ = tokio::time::timeout(CONNECTION_LIFE_MAX, served).await;
            drop(slot);
        });
    }
}

async fn serve(stream: TcpStream, tls: TlsAcceptor, answering: Server) {
    let Ok(stream) = tls.accept(stream).await else { return };
    let service = tower::service_fn(move |request: Request<_>| {
        respond(request.into_parts().0, answering.clone())
    });
    let mut server = auto::Builder::new(TokioExecutor::new()).http1_only();
    server.http1().timer(TokioTimer::new()).keep_alive(false);
    let _ = server.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service)).await;
}

async fn respond(
    request: http::request::Parts,
    server: Server,
) -> Result<Response<String>, Infallible> {
    let token = request.headers.get(header::AUTHORIZATION);
    let answer = match request.uri.path() {
        "/healthz" | "/livez" | "/readyz" if server.is_healthy() => Ok("ok".to_owned()),
        "/healthz" | "/livez" | "/readyz" => Err(StatusCode::INTERNAL_SERVER_ERROR),
        path @ "/metrics" => server.authorize(token, path).await.map(|()| server.metrics()),
        path @ "/metrics/slis" => server.authorize(token, path).await.map(|()| server.slis()),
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

impl Server {
    fn is_healthy(&self) -> bool {
        let failures = supervisor::failures();
        if self.is_alone { failures.is_empty() } else { !failures.contains_key(self.port.role) }
    }

    fn metrics(&self) -> String {
        let is_own = |name: &str| {
            self.is_alone
                || name.starts_with(self.port.prefix)
                || name.starts_with("leader_election_")
        };
        let mut families = self.port.component.gather();
        families.extend(prometheus::gather().into_iter().filter(|it| is_own(it.name())));
        format!(
            "{}# HELP kubernetes_build_info Always 1.\n# TYPE kubernetes_build_info gauge\n\
         kubernetes_build_info{{git_version={:?}}} 1\n",
            metrics::text(&families),
            kijabi_model::version::GIT_VERSION,
        )
    }

    fn slis(&self) -> String {
        format!(
            "# HELP kubernetes_healthcheck Result of a health check.\n# TYPE kubernetes_healthcheck gauge\n\
         kubernetes_healthcheck{{name=\"roles\",type=\"healthz\"}} {}\n",
            u8::from(self.is_healthy())
        )
    }

    /// A review has no side effects, so it is retried if it gives no decision.
    async fn authorize(&self, token: Option<&HeaderValue>, path: &str) -> Result<(), StatusCode> {
        for _ in 1..REVIEW_TRIES {
            match self.review(token, path).await {
                Err(StatusCode::SERVICE_UNAVAILABLE) => tokio::time::sleep(REVIEW_RETRY).await,
                verdict => return verdict,
            }
        }
        self.review(token, path).await
    }

    /// One SelfSubjectAccessReview with the caller's token both authenticates and authorizes.
    async fn review(&self, token: Option<&HeaderValue>, path: &str) -> Result<(), StatusCode> {
        let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"nonResourceAttributes": {"verb": "get", "path": path}}});
        let request = Request::post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews")
            .header(header::AUTHORIZATION, token.ok_or(StatusCode::FORBIDDEN)?)
            .header(header::CONTENT_TYPE, "application/json")
            .body(review.to_string().into_bytes())
            .map_err(|_| StatusCode::BAD_REQUEST)?;
        // The API server closes a connection that brought a wrong token, so no two callers share one.
        let client = kubeconfig::connect((*self.anonymous).clone(), Some(self.port.component))
            .map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
        match client.request::<Value>(request).await {
            Ok(review) if review["status"]["allowed"] == true => Ok(()),
            Ok(_) => Err(StatusCode::FORBIDDEN),
            Err(kube::Error::Api(status)) if matches!(status.code, 401 | 403) => {
                Err(StatusCode::UNAUTHORIZED)
            }
            Err(error) => {
                tracing::warn!(?error, "cannot review a request for metrics");
                Err(StatusCode::SERVICE_UNAVAILABLE)
            }
        }
    }
}
