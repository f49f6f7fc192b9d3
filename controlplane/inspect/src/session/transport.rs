//! The HTTP client of a kubeconfig, which renews its credentials when they expire or are refused.

use std::sync::Arc;

use anyhow::{anyhow, bail};
use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_rustls::HttpsConnector;
use jiff::Timestamp;
use kijabi_client::time;
use kijabi_client::transport::{RetryAfter, tls};
use kube::client::{Body, ConfigExt as _};
use kube::config::AuthInfo;
use tokio::sync::Mutex;
use tower::{BoxError, ServiceBuilder};

use super::credentials::Credentials;
use super::proxy::{self, Dialer};

/// Logs in eagerly, so that an interactive login does not count against a request's timeout.
pub(super) async fn client(mut config: kube::Config) -> anyhow::Result<kube::Client> {
    let headers = config.extra_headers_layer()?;
    match config.cluster_url.scheme_str() {
        Some("https") => {}
        // Like kubectl, this sends no credentials without TLS.
        Some("http") => config.auth_info = AuthInfo::default(),
        _ => bail!("the cluster's server must begin with https:// or http://"),
    }
    if let Some(cluster) = config.auth_info.exec.as_mut().and_then(|exec| exec.cluster.as_mut()) {
        // Not the placeholder of `direct_config`.
        cluster.proxy_url.take_if(|_| config.proxy_url.is_none());
    }
    // Passwords and `auth-provider` are left to kube, whose errors quote commands.
    let mut rest = config.clone();
    rest.auth_info = AuthInfo { token: None, token_file: None, exec: None, ..rest.auth_info };
    let other_auth = rest.auth_layer().map_err(|_| anyhow!("the auth-provider gives no token"))?;
    let login = Mutex::new(Some(Login::new(&config).await?));
    let transport = Arc::new(Transport { config, login });
    let service = ServiceBuilder::new()
        .layer(rest.base_uri_layer())
        .layer(tower::retry::RetryLayer::new(RetryAfter::default()))
        .option_layer(other_auth)
        .layer(headers)
        .service_fn(move |request| transport.clone().send(request));
    Ok(kube::Client::new(service, rest.default_namespace))
}

/// One set of credentials, with the connections that have presented its certificate.
struct Login {
    http: hyper_util::client::legacy::Client<HttpsConnector<Dialer>, Body>,
    authorization: Option<HeaderValue>,
    expires: Option<Timestamp>,
}

impl Login {
    async fn new(config: &kube::Config) -> anyhow::Result<Arc<Self>> {
        let Credentials { authorization, identity, expires } =
            Credentials::load(&config.auth_info).await?;
        let names = tls::server_names(config).map_err(anyhow::Error::from_boxed)?;
        let settings = tls::settings(config, identity)?;
        let connector = HttpsConnector::new(proxy::dialer(config)?, settings, false, names);
        let http = kijabi_net::http::client().build(connector);
        Ok(Arc::new(Self { http, authorization, expires }))
    }
}

struct Transport {
    config: kube::Config,
    /// Locked during a renewal, so that concurrent requests run a plug-in once.
    login: Mutex<Option<Arc<Login>>>,
}

impl Transport {
    async fn send(
        self: Arc<Self>,
        mut request: Request<Body>,
    ) -> Result<Response<Incoming>, BoxError> {
        let login = self.login().await?;
        if let Some(authorization) = &login.authorization {
            request.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        let response = login.http.request(request).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            self.login.lock().await.take_if(|current| Arc::ptr_eq(current, &login));
        }
        Ok(response)
    }

    async fn login(&self) -> anyhow::Result<Arc<Login>> {
        let mut current = self.login.lock().await;
        if let Some(login) = &*current
            && login.expires.is_none_or(|at| time::now() < at)
        {
            return Ok(login.clone());
        }
        match Login::new(&self.config).await {
            Ok(login) => Ok(current.insert(login).clone()),
            // Keep the last token if its file cannot be read.
            Err(error) if self.config.auth_info.exec.is_none() => current.clone().ok_or(error),
            Err(error) => Err(error),
        }
    }
}
