//! Errors of calls to other servers. Clients see them, so they have the wording of Go's client.

use std::io;
use std::sync::Arc;

use super::{connection, trust};
use crate::base::body::BoxError;
use crate::base::limits::{OUTBOUND_ANSWER_BYTES_MAX, REDIRECTS_MAX};
use crate::base::status::ApiError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum OutboundError {
    #[error("webhook configuration must have either service or URL")]
    NoTarget,
    #[error("Unparsable URL: {0}")]
    Url(http::uri::InvalidUri),
    #[error("Unparsable URL: it has no host")]
    NoHost,
    #[error("invalid host {0:?}")]
    Host(String),
    #[error("invalid host name {0:?}")]
    ServerName(String),
    #[error("invalid port {0}")]
    Port(u64),
    #[error(transparent)]
    CaBundle(#[from] base64::DecodeError),
    #[error(transparent)]
    TlsConfig(#[from] Arc<kijabi_net::tls::Error>),
    #[error(transparent)]
    Request(#[from] http::Error),

    #[error(transparent)]
    ServiceLookup(#[from] ApiError),
    #[error("service {0:?} not found")]
    NoService(String),
    #[error("no service port {0} found for service {1:?}")]
    NoServicePort(u16, String),
    #[error("no endpoints available for service {0:?}")]
    NoEndpoints(String),
    #[error("dial tcp: lookup {0}: {1}")]
    Dns(String, io::Error),
    #[error("no address")]
    NoAddress,
    #[error("dial tcp {address}: {cause}")]
    Dial { address: String, cause: String },
    #[error("dial tcp {0}: i/o timeout")]
    DialTimeout(std::net::SocketAddr),
    #[error("{0}")]
    Dialer(BoxError),
    #[error("{}", trust::text(.0))]
    Handshake(io::Error),
    #[error("{}", connection::text(.0))]
    Http(#[from] hyper::Error),
    #[error("context deadline exceeded")]
    Timeout,

    #[error("redirect to {0:?}: {1}")]
    InvalidRedirect(String, url::ParseError),
    #[error("the redirect to {0:?} is not followed")]
    UnsafeRedirect(String),
    #[error("stopped after {REDIRECTS_MAX} redirects")]
    TooManyRedirects,
    #[error("the answer has more than {OUTBOUND_ANSWER_BYTES_MAX} bytes")]
    TooLarge,
    #[error("{0}")]
    Status(http::StatusCode),
    /// client-go's fixed message for a status code.
    #[error("{0}")]
    Rejected(&'static str),
    #[error("the server responded with the status code {0} but did not return more information")]
    UnknownStatus(u16),
    /// Text from the response body, which may quote the object that was sent.
    #[error("{0}")]
    Body(String),

    #[error("Get \"{0}\": {1}")]
    Get(String, Box<Self>),
    #[error("Post {0:?}: {1}")]
    Post(String, Box<Self>),
}
