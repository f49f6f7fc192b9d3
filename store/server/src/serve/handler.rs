//! What a server other than a member puts behind the listeners.

use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::body::Body;

/// Answers what comes in.
pub trait Handler: Send + Sync + 'static {
    /// The answer to one request, gRPC or plain HTTP.
    fn answer(&self, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>>;
}

/// A connection to a server.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}
