//! Client connections to a Kijabi or etcd member: endpoint URLs, TLS, keepalive and authentication.

mod dial;
mod link;
mod txns;

use std::time::Duration;

use kijabi_proto::etcdserverpb::auth_client::AuthClient;
use kijabi_proto::etcdserverpb::{self as pb, AuthenticateRequest};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Status};

pub use self::dial::{Dialer, TlsFiles};
pub use self::link::{Link, timeout_value};
pub use self::txns::Txns;

/// A failure to connect or authenticate.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    /// Keeps the root cause, because the outer errors only say "transport error" and the like.
    fn root_cause(error: impl std::error::Error + 'static) -> Self {
        let mut cause: &(dyn std::error::Error + 'static) = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        Self(cause.to_string())
    }
}

/// A connection to one member, with an auth token after login.
#[derive(Debug)]
pub struct Connection {
    channel: Channel,
    token: Option<MetadataValue<Ascii>>,
    timeout: Option<Duration>,
}

impl Connection {
    /// Wraps `channel`. `timeout` applies to each request.
    pub fn new(channel: Channel, timeout: Option<Duration>) -> Self {
        Self { channel, token: None, timeout }
    }

    /// Authenticates, and attaches the token to all later requests.
    pub async fn log_in(&mut self, name: &str, password: &str) -> Result<(), Error> {
        let (name, password) = (name.to_owned(), password.to_owned());
        let request = self.request(AuthenticateRequest { name, password });
        let response = AuthClient::new(self.channel()).authenticate(request).await;
        let token =
            response.map_err(|status| Error(status.message().to_owned()))?.into_inner().token;
        let invalid = |_| Error("the member's token is not a valid header value".to_owned());
        self.token = Some(token.parse().map_err(invalid)?);
        Ok(())
    }

    /// Whether auth is enabled, and its revision. etcd 3.4 does not implement it.
    pub async fn auth_status(&self) -> Result<pb::AuthStatusResponse, Status> {
        let request = self.request(pb::AuthStatusRequest {});
        Ok(AuthClient::new(self.channel()).auth_status(request).await?.into_inner())
    }

    /// The names of the store's users, and those of its roles.
    pub async fn users_and_roles(&self) -> Result<[Vec<String>; 2], Status> {
        let mut client = AuthClient::new(self.channel());
        let users = client.user_list(self.request(pb::AuthUserListRequest {})).await?;
        let roles = client.role_list(self.request(pb::AuthRoleListRequest {})).await?;
        Ok([users.into_inner().users, roles.into_inner().roles])
    }

    /// The channel, for a generated client.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// A request with the token and the timeout.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(timeout) = self.timeout {
            request.set_timeout(timeout);
        }
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}
