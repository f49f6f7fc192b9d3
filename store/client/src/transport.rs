//! A gRPC channel that sends the token of a login, and logs in again when a member asks for that.
//!
//! A token expires, a restart ends it, and so does a change of users. Auth may also be enabled long
//! after a connection was made.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use http::request::Parts;
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, BodyStream, Full, StreamBody};
use hyper::body::Frame;
use kijabi_proto::EtcdError;
use kijabi_proto::etcdserverpb::AuthenticateRequest;
use kijabi_proto::etcdserverpb::auth_client::AuthClient;
use tokio::sync::Mutex;
use tonic::Status;
use tonic::body::Body;
use tower::BoxError;

use crate::flags::Password;
use crate::link::Link;

/// The requests of these calls never end, so they cannot be kept for a second attempt.
const STREAMS: [&str; 2] = ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"];
/// A call that is refused like this had no effect. clientv3 logs in again after the same three.
const LOGIN_NEEDED: [EtcdError; 3] =
    [EtcdError::UserEmpty, EtcdError::InvalidAuthToken, EtcdError::AuthOldRevision];

/// What generated clients of a [`crate::Connection`] are built on. Clones share it.
#[derive(Clone)]
pub struct Transport {
    pub(crate) link: Link,
    login: Option<Arc<Login>>,
}

struct Login {
    name: String,
    password: Password,
    /// Locked during a login, so that many refused calls cost the member one password check.
    token: Mutex<Option<HeaderValue>>,
}

impl Transport {
    pub(crate) fn new(link: Link, user: Option<(&str, Password)>) -> Self {
        let login = user.map(|(name, password)| {
            Arc::new(Login { name: name.into(), password, token: Mutex::default() })
        });
        Self { link, login }
    }

    /// The same connection, without the login.
    pub(crate) fn anonymous(&self) -> Self {
        Self::new(self.link.clone(), None)
    }

    pub(crate) async fn token(&self) -> Option<HeaderValue> {
        self.login.as_ref()?.token.lock().await.clone()
    }

    /// Replaces the token `refused`, unless another call has done so. A store without auth gives none.
    pub(crate) async fn log_in(&self, refused: Option<HeaderValue>) -> Result<(), Status> {
        let Some(login) = &self.login else { return Ok(()) };
        let mut token = login.token.lock().await;
        if *token != refused {
            return Ok(());
        }
        let password = login.password.read().map_err(Status::unauthenticated)?;
        let request = AuthenticateRequest { name: login.name.clone(), password };
        *token = match AuthClient::new(self.link.clone()).authenticate(request).await {
            Ok(response) => {
                let value = HeaderValue::try_from(response.into_inner().token);
                let mut value =
                    value.map_err(|_| Status::unknown("its token is no valid header"))?;
                value.set_sensitive(true);
                Some(value)
            }
            Err(status) if EtcdError::AuthNotEnabled.is_in(status.message()) => None,
            Err(status) => return Err(status),
        };
        Ok(())
    }

    async fn send(self, request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let (head, body) = request.into_parts();
        let token = self.token().await;
        if self.login.is_none() || STREAMS.contains(&head.uri.path()) {
            return self.attempt(head, body, token).await;
        }
        let message = Full::new(body.collect().await?.to_bytes());
        let response =
            self.attempt(head.clone(), Body::new(message.clone()), token.clone()).await?;
        // A refusal comes before any message: among the headers, or, where etcd serves gRPC and HTTP
        // on one TLS port, as trailers.
        let (answer, mut body) = response.into_parts();
        let first = body.frame().await.transpose()?;
        let trailers = first.as_ref().and_then(Frame::trailers_ref);
        let status = Status::from_header_map(trailers.unwrap_or(&answer.headers));
        if !status.is_some_and(|it| needs_login(it.message(), token.is_some())) {
            let frames = stream::iter(first.map(Ok)).chain(BodyStream::new(body));
            return Ok(Response::from_parts(answer, Body::new(StreamBody::new(frames))));
        }
        self.log_in(token).await?;
        let token = self.token().await;
        self.attempt(head, Body::new(message), token).await
    }

    async fn attempt(
        &self,
        mut head: Parts,
        body: Body,
        token: Option<HeaderValue>,
    ) -> Result<Response<Body>, BoxError> {
        if let Some(token) = token {
            head.headers.insert("token", token);
        }
        Ok(self.link.send(Request::from_parts(head, body)).await?.map(Body::new))
    }
}

/// Without a token, a member that has enabled auth since takes the certificate's name for the user.
fn needs_login(refusal: &str, had_token: bool) -> bool {
    LOGIN_NEEDED.iter().any(|it| it.is_in(refusal))
        || (!had_token && EtcdError::PermissionDenied.is_in(refusal))
}

impl tower::Service<Request<Body>> for Transport {
    type Response = Response<Body>;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Response<Body>, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(self.clone().send(request))
    }
}

/// Omits the credentials.
impl std::fmt::Debug for Transport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transport").finish_non_exhaustive()
    }
}
