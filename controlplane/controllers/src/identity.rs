//! Per-controller credentials, as with kube-controller-manager's `--use-service-account-credentials`.
//!
//! Each controller authenticates as its own service account in `kube-system`, which the bootstrap
//! policy binds to the ClusterRole `system:controller:NAME`. A token is requested on first use, and
//! all accounts share one connection pool, so an idle controller costs neither.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, Response, StatusCode};
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::ServiceAccount;
use kube::Client;
use kube::api::{Api, ListParams, ObjectMeta, PostParams};
use kube::client::Body;
use parking_lot::Mutex;
use tokio::time::Instant;

const NAMESPACE: &str = "kube-system";
/// 80 % of the hour for which a token is valid by default.
const REFRESH_AFTER: Duration = Duration::from_secs(48 * 60);

/// The clients of all controllers, by service account.
pub(crate) struct Identities {
    pub(crate) manager: Client,
    anonymous: Option<Client>,
    clients: Mutex<BTreeMap<&'static str, Client>>,
}

struct Account {
    name: &'static str,
    accounts: Api<ServiceAccount>,
    anonymous: Client,
    /// The `Authorization` header, and when to refresh it.
    token: tokio::sync::Mutex<Option<(HeaderValue, Instant)>>,
}

// === impl Identities ===

impl Identities {
    /// `manager` requests the tokens and `anonymous` carries them; without the latter, every
    /// controller acts as `manager`.
    pub(crate) fn new(manager: Client, anonymous: Option<Client>) -> Self {
        Self { manager, anonymous, clients: Mutex::default() }
    }

    /// A client that authenticates as the service account `name`.
    pub(crate) fn client(&self, name: &'static str) -> Client {
        let Some(anonymous) = self.anonymous.clone() else { return self.manager.clone() };
        let new = || {
            let (accounts, token) = (self.accounts(), tokio::sync::Mutex::default());
            let account = Arc::new(Account { name, accounts, anonymous, token });
            Client::new(tower::service_fn(move |request| account.clone().send(request)), NAMESPACE)
        };
        self.clients.lock().entry(name).or_insert_with(new).clone()
    }

    /// Creates the missing service accounts, so that those of idle controllers are listed too.
    pub(crate) async fn create_accounts(&self) -> kube::Result<()> {
        let accounts = self.accounts();
        let present = accounts.list(&ListParams::default()).await?;
        let names: Vec<&str> = self.clients.lock().keys().copied().collect();
        for name in names {
            if !present.iter().any(|one| one.metadata.name.as_deref() == Some(name)) {
                create_account(&accounts, name).await?;
            }
        }
        Ok(())
    }

    fn accounts(&self) -> Api<ServiceAccount> {
        Api::namespaced(self.manager.clone(), NAMESPACE)
    }
}

async fn create_account(accounts: &Api<ServiceAccount>, name: &str) -> kube::Result<()> {
    let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
    let account = ServiceAccount { metadata, ..ServiceAccount::default() };
    match accounts.create(&PostParams::default(), &account).await {
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        created => created.map(drop),
    }
}

// === impl Account ===

impl Account {
    /// Retries once with a new token after a 401: the account was deleted, or the signing key changed.
    async fn send(self: Arc<Self>, request: Request<Body>) -> kube::Result<Response<Body>> {
        let (head, body) = request.into_parts();
        let body = body.collect_bytes().await?;
        let mut rejected = None;
        loop {
            let token = self.token(rejected.as_ref()).await?;
            let mut request = Request::from_parts(head.clone(), Body::from(body.clone()));
            request.headers_mut().insert(AUTHORIZATION, token.clone());
            let response = self.anonymous.send(request).await?;
            if response.status() != StatusCode::UNAUTHORIZED || rejected.is_some() {
                return Ok(response);
            }
            rejected = Some(token);
        }
    }

    async fn token(&self, rejected: Option<&HeaderValue>) -> kube::Result<HeaderValue> {
        let mut current = self.token.lock().await;
        if let Some((token, refresh_at)) = &*current
            && Some(token) != rejected
            && Instant::now() < *refresh_at
        {
            return Ok(token.clone());
        }
        // Not passed on as an API error: the caller would take a 404 to be about its own object.
        let issued = Box::pin(self.request_token()).await;
        let issued = issued.map_err(|error| kube::Error::Service(error.into()))?;
        let token = issued.status.and_then(|status| status.token).unwrap_or_default();
        let bearer = format!("Bearer {token}");
        let mut token =
            HeaderValue::try_from(bearer).map_err(|error| kube::Error::Service(error.into()))?;
        token.set_sensitive(true);
        *current = Some((token.clone(), Instant::now() + REFRESH_AFTER));
        Ok(token)
    }

    async fn request_token(&self) -> kube::Result<TokenRequest> {
        let (params, request) = (PostParams::default(), TokenRequest::default());
        match self.accounts.create_token_request(self.name, &params, &request).await {
            Err(kube::Error::Api(status)) if status.code == 404 => {
                create_account(&self.accounts, self.name).await?;
                self.accounts.create_token_request(self.name, &params, &request).await
            }
            issued => issued,
        }
    }
}
