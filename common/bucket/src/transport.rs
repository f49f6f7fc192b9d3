//! HTTP, TLS and hashing backends for `object_store`. Its defaults would link a second HTTP client
//! and TLS stack.

use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use kijabi_dial::Dialer;
use kijabi_net::tls::{self, Trust};
use object_store::client::{
    CryptoProvider, DigestAlgorithm, DigestContext, HmacContext, HttpClient, HttpConnector,
    HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, Signer, SigningAlgorithm,
};
use object_store::{ClientOptions, Error, Result};
use ring::{digest, hmac};

use crate::deadline::{self, Upload};
use crate::listing;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// An HTTPS client that trusts the system's CAs and optional extra ones.
#[derive(Clone, Debug)]
pub(crate) struct Https(Client<HttpsConnector<Dialer>, Upload>);

impl Https {
    /// `more` is a PEM bundle of extra CAs.
    pub(crate) fn new(more: Option<&str>) -> anyhow::Result<Self> {
        let more = more.unwrap_or_default().as_bytes();
        let tls = tls::client(Trust::SystemAnd(more), None, &[])?;
        let connector = HttpsConnector::from((Dialer(CONNECT_TIMEOUT), tls));
        Ok(Self(kijabi_net::http::client().build(connector)))
    }
}

impl HttpConnector for Https {
    fn connect(&self, _options: &ClientOptions) -> Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Https {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let agent = http::HeaderValue::from_static(concat!("kijabi/", env!("CARGO_PKG_VERSION")));
        request.headers_mut().entry(http::header::USER_AGENT).or_insert(agent);
        let is_listing = listing::is_request(request.uri());
        let request = request.map(Upload::new);
        let progress = request.body().progress();
        let sent = self.0.request(request).map_err(|error| {
            let kind =
                if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Request };
            HttpError::new(kind, std::io::Error::other(format!("{:#}", anyhow::Error::new(error))))
        });
        let answer = progress.wait_for(sent).await??.map(deadline::download);
        if is_listing && answer.status().is_success() {
            return listing::checked(answer).await;
        }
        Ok(answer)
    }
}

/// Hashes by ring.
#[derive(Debug)]
pub(crate) struct Hashes;

/// A running hash, and its digest once finished.
struct Sha256(digest::Context, Option<digest::Digest>);
struct HmacSha256(hmac::Context, Option<hmac::Tag>);

impl Hashes {
    pub(crate) fn provider() -> Arc<dyn CryptoProvider> {
        Arc::new(Self)
    }
}

impl CryptoProvider for Hashes {
    fn digest(&self, algorithm: DigestAlgorithm) -> Result<Box<dyn DigestContext>> {
        match algorithm {
            DigestAlgorithm::Sha256 => {
                Ok(Box::new(Sha256(digest::Context::new(&digest::SHA256), None)))
            }
            other => Err(unknown(&other)),
        }
    }

    fn hmac(&self, algorithm: DigestAlgorithm, secret: &[u8]) -> Result<Box<dyn HmacContext>> {
        match algorithm {
            DigestAlgorithm::Sha256 => {
                let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
                Ok(Box::new(HmacSha256(hmac::Context::with_key(&key), None)))
            }
            other => Err(unknown(&other)),
        }
    }

    fn sign(&self, algorithm: SigningAlgorithm, _pem: &[u8]) -> Result<Box<dyn Signer>> {
        // S3 signatures need only HMAC.
        Err(unknown(&algorithm))
    }
}

fn unknown(algorithm: &impl std::fmt::Debug) -> Error {
    Error::NotSupported { source: format!("{algorithm:?}").into() }
}

impl DigestContext for Sha256 {
    fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn finish(&mut self) -> Result<&[u8]> {
        Ok(digest::Digest::as_ref(self.1.insert(self.0.clone().finish())))
    }
}

impl HmacContext for HmacSha256 {
    fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn finish(&mut self) -> Result<&[u8]> {
        Ok(hmac::Tag::as_ref(self.1.insert(self.0.clone().sign())))
    }
}
