//! A mock webhook and extension server. It records each request's body, or its user and path if it
//! has none.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio_rustls::TlsAcceptor;

use crate::pki::Pki;

/// A scripted response.
pub(super) enum Reply {
    Json(Value),
    Text(u16, &'static str),
    /// A redirect.
    Moved(u16, String),
    /// Upgrades and echoes.
    Echo,
    /// Nothing, for as long as the client waits.
    Never,
}

type Answer = Arc<dyn Fn(&str, &Value) -> Reply + Send + Sync>;

#[derive(Clone)]
pub(super) struct HookServer {
    pub(super) address: SocketAddr,
    /// The authority of its certificate, as a `caBundle`.
    bundle: String,
    asked: Arc<Mutex<Vec<Value>>>,
    answer: Answer,
}

impl HookServer {
    pub(super) async fn start(
        pki: &Pki,
        answer: impl Fn(&str, &Value) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Self {
            address: listener.local_addr().unwrap(),
            bundle: STANDARD.encode(pki.ca_pem()),
            asked: Arc::default(),
            answer: Arc::new(answer),
        };
        let (acceptor, own) = (acceptor(pki), server.clone());
        kijabi_common::tasks::spawn("hook-server", async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let (acceptor, own) = (acceptor.clone(), own.clone());
                kijabi_common::tasks::spawn("hook-connection", async move {
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let is_known = stream.get_ref().1.peer_certificates().is_some();
                    let service =
                        hyper::service::service_fn(|request| own.clone().serve(request, is_known));
                    let builder = Builder::new(TokioExecutor::new());
                    let _ =
                        builder.serve_connection_with_upgrades(TokioIo::new(stream), service).await;
                });
            }
        });
        server
    }

    async fn serve(
        self,
        mut request: Request<Incoming>,
        is_known: bool,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        let path = request.uri().path().to_owned();
        let query = request.uri().query().unwrap_or_default().to_owned();
        let upgrade = hyper::upgrade::on(&mut request);
        let user = request.headers().get("x-remote-user").and_then(|one| one.to_str().ok());
        let plain = json!({"path": path, "user": user, "isKnown": is_known});
        let body = request.into_body().collect().await.unwrap().to_bytes();
        let mut review: Value = serde_json::from_slice(&body).unwrap_or(plain);
        if !query.is_empty() {
            review["query"] = query.into();
        }
        self.asked.lock().push(review.clone());
        let (code, text) = match (self.answer)(&path, &review) {
            Reply::Json(value) => (200, value.to_string()),
            Reply::Text(code, text) => (code, text.to_owned()),
            Reply::Moved(code, to) => {
                let response = Response::builder().status(code).header("location", to);
                return Ok(response.body(Full::default()).unwrap());
            }
            Reply::Echo => {
                kijabi_common::tasks::spawn("echo", echo(upgrade));
                return Ok(Response::builder()
                    .status(101)
                    .header("connection", "upgrade")
                    .header("upgrade", "echo")
                    .body(Full::default())
                    .unwrap());
            }
            Reply::Never => std::future::pending().await,
        };
        Ok(Response::builder().status(code).body(Full::new(Bytes::from(text))).unwrap())
    }

    /// The `clientConfig` of a path.
    pub(super) fn config(&self, path: &str) -> Value {
        json!({"url": format!("https://{}{path}", self.address), "caBundle": self.bundle})
    }

    /// The last question for which `is_it` is true.
    pub(super) fn asked(&self, is_it: impl Fn(&Value) -> bool) -> Value {
        self.asked.lock().iter().rev().find(|one| is_it(one)).cloned().unwrap()
    }
}

async fn echo(upgrade: hyper::upgrade::OnUpgrade) {
    let (mut input, mut output) = tokio::io::split(TokioIo::new(upgrade.await.unwrap()));
    let _ = tokio::io::copy(&mut input, &mut output).await;
}

fn acceptor(pki: &Pki) -> TlsAcceptor {
    let pair = pki.node_serving("ext.default.svc", &[[127, 0, 0, 1].into()]).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut roots = rustls::RootCertStore::empty();
    let front_proxy = CertificateDer::from_pem_slice(pki.front_proxy().ca_pem.as_bytes());
    roots.add(front_proxy.unwrap()).unwrap();
    let clients = rustls::server::WebPkiClientVerifier::builder_with_provider(
        Arc::new(roots),
        provider.clone(),
    );
    let clients = clients.allow_unauthenticated().build().unwrap();
    let chain = CertificateDer::pem_slice_iter(pair.cert_pem.as_bytes());
    let key = PrivateKeyDer::from_pem_slice(pair.key_pem.as_bytes()).unwrap();
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(clients)
        .with_single_cert(chain.map(Result::unwrap).collect(), key)
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    TlsAcceptor::from(Arc::new(config))
}
