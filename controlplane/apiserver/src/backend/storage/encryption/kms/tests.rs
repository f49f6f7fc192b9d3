//! Tests against a mock KMS plugin.

use std::convert::Infallible;
use std::future::{Ready, ready};

use http::{Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::server::{Grpc, UnaryService};

use super::*;

/// Its key is this byte.
#[derive(Clone)]
struct Vault(Arc<Mutex<u8>>);

impl UnaryService<StatusRequest> for Vault {
    type Response = StatusResponse;
    type Future = Ready<Result<tonic::Response<StatusResponse>, tonic::Status>>;

    fn call(&mut self, _: tonic::Request<StatusRequest>) -> Self::Future {
        let (version, healthz) = ("v2".to_owned(), "ok".to_owned());
        let key_id = self.0.lock().to_string();
        ready(Ok(tonic::Response::new(StatusResponse { version, healthz, key_id })))
    }
}

impl UnaryService<EncryptRequest> for Vault {
    type Response = EncryptResponse;
    type Future = Ready<Result<tonic::Response<EncryptResponse>, tonic::Status>>;

    fn call(&mut self, request: tonic::Request<EncryptRequest>) -> Self::Future {
        let key = *self.0.lock();
        let turned = request.into_inner().plaintext.into_iter().map(|byte| byte ^ key);
        ready(Ok(tonic::Response::new(EncryptResponse {
            ciphertext: turned.collect(),
            key_id: key.to_string(),
            annotations: [("a.example.org".to_owned(), vec![key])].into(),
        })))
    }
}

impl UnaryService<DecryptRequest> for Vault {
    type Response = DecryptResponse;
    type Future = Ready<Result<tonic::Response<DecryptResponse>, tonic::Status>>;

    fn call(&mut self, request: tonic::Request<DecryptRequest>) -> Self::Future {
        let request = request.into_inner();
        let key = request.annotations["a.example.org"][0];
        assert_eq!(request.key_id, key.to_string());
        let plaintext = request.ciphertext.iter().map(|byte| byte ^ key).collect();
        ready(Ok(tonic::Response::new(DecryptResponse { plaintext })))
    }
}

impl Vault {
    async fn answer(self, request: Request<Incoming>) -> Result<Response<Body>, Infallible> {
        let request = request.map(Body::new);
        Ok(match request.uri().path() {
            STATUS => {
                let codec = ProstCodec::<StatusResponse, StatusRequest>::default();
                Grpc::new(codec).unary(self, request).await
            }
            ENCRYPT => {
                let codec = ProstCodec::<EncryptResponse, EncryptRequest>::default();
                Grpc::new(codec).unary(self, request).await
            }
            _ => {
                let codec = ProstCodec::<DecryptResponse, DecryptRequest>::default();
                Grpc::new(codec).unary(self, request).await
            }
        })
    }

    /// Starts the plugin and returns its endpoint.
    async fn start(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let vault = self.clone();
        tasks::spawn("vault", async move {
            while let Ok((stream, _)) = listener.accept().await {
                let vault = vault.clone();
                let service = service_fn(move |request| vault.clone().answer(request));
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tasks::spawn("vault", server.serve_connection(TokioIo::new(stream), service));
            }
        });
        format!("http://{address}")
    }
}

const PLACE: &[u8] = b"/registry/secrets/g/s";

#[tokio::test]
async fn what_one_server_has_written_another_can_read_also_after_a_change_of_keys() {
    let vault = Vault(Arc::new(Mutex::new(7)));
    let endpoint = vault.start().await;
    let start = || Plugin::start("vault", &endpoint, Duration::from_secs(10)).unwrap();
    let first = start();
    first.ready().await;
    let stored = Bytes::from(first.seal(PLACE, b"word").unwrap());
    assert_eq!(first.open(PLACE, &stored), Some((b"word".to_vec(), false)));
    assert_eq!(first.open(b"/registry/secrets/g/other", &stored), None, "it was moved");

    *vault.0.lock() = 8;
    let second = start();
    second.ready().await;
    assert_eq!(second.open(PLACE, &stored), None);
    second.fetch_seeds(stored.clone()).await.unwrap();
    assert_eq!(second.open(PLACE, &stored), Some((b"word".to_vec(), true)));
    first.refresh().await.unwrap();
    assert_eq!(first.open(PLACE, &stored), Some((b"word".to_vec(), true)));
}

#[tokio::test]
async fn without_its_plugin_nothing_is_written() {
    let plugin =
        Plugin::start("gone", &kijabi_harness::ports::free_url(), Duration::from_secs(5)).unwrap();
    assert_eq!(plugin.seal(PLACE, b"x").unwrap_err(), "the KMS plugin gone does not answer");
    let envelope = Envelope { source_type: SEED, ..Envelope::default() };
    let why = plugin.fetch_seeds(envelope.encode_to_vec().into()).await.unwrap_err();
    assert!(why.starts_with("KMS plugin gone: "), "{why}");
}
