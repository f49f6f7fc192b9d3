//! The error responses that the controller generates itself, and the problems that it reports.

use http::{HeaderValue, StatusCode};
use kijabi_client::Key;

use crate::annotations::SHARE_WITH;
use crate::limits::MESSAGE_MAX;
use crate::target::Port;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{0}")]
    BadRequest(&'static str),
    /// With the realm.
    #[error("a user name and password are required")]
    Unauthorized(String),
    #[error("this address is not allowed")]
    Forbidden,
    /// With the URL.
    #[error("sign in first")]
    SignIn(HeaderValue),
    #[error("the authentication service has refused the request")]
    Denied(StatusCode),
    #[error("the authentication service has failed: {0}")]
    AuthService(String),
    #[error("no Ingress has a rule for this")]
    NoRule,
    #[error("the request's body is larger than {0} bytes")]
    TooLarge(u64),
    #[error("the rest of the request's body did not come within {0} s")]
    BodyTimeout(u64),
    #[error("there is no room to buffer the request's body")]
    NoBuffer,
    #[error("the only supported transfer coding is chunked")]
    TransferCoding,
    #[error("too many passwords are being checked")]
    AuthBusy,
    #[error("this address has too many requests in progress")]
    TooManyRequests,
    #[error("the Ingress {0} is refused; its events say why")]
    Refused(Key),
    #[error("the backend is not a Service")]
    NotAService,
    #[error("the Service {0} does not exist")]
    NoService(Key),
    #[error("the Service {0} has no TCP port {1}")]
    NoPort(Key, Port),
    #[error("the Service {0} has no endpoints for port {1}: check its selector and targetPort")]
    NoEndpoints(Key, Port),
    #[error("no pod of {0} is ready")]
    NotReady(Key),
    #[error("the ExternalName of {0} {1}")]
    ExternalName(Key, NameError),
    #[error("the request goes round in a loop of ExternalName Services")]
    Loop,
    #[error("cannot connect to {0}: {1}")]
    Connect(Key, String),
    #[error("{0} gave no valid answer: {1}")]
    BadAnswer(Key, String),
    #[error("{0} did not accept a connection within {1} s")]
    ConnectTimeout(Key, u64),
    #[error("{0} did not answer within {1} s")]
    Timeout(Key, u64),
}

/// Why an ExternalName is not followed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NameError {
    #[error("is not a host name")]
    Invalid,
    #[error("does not resolve")]
    Unknown,
    #[error("leads to this machine, a link-local address or into the cluster")]
    Inside,
    #[error("needs {service} to have {SHARE_WITH}: {namespace}")]
    NotShared { service: Key, namespace: String },
}

impl Failure {
    pub(crate) const INCOMPLETE: Self = Self::BadRequest("the request's body is incomplete");
    pub(crate) const LONG_HEADER: Self = Self::BadRequest("a header or the URL is too long");

    /// The status code, and the cause as metrics name it.
    pub(crate) fn class(&self) -> (StatusCode, &'static str) {
        match self {
            Self::BadRequest(_) => (StatusCode::BAD_REQUEST, "bad_request"),
            Self::Unauthorized(_) => (StatusCode::UNAUTHORIZED, "unauthorized"),
            Self::Forbidden => (StatusCode::FORBIDDEN, "forbidden"),
            Self::SignIn(_) => (StatusCode::FOUND, "sign_in"),
            Self::Denied(status) => (*status, "denied"),
            Self::AuthService(_) => (StatusCode::INTERNAL_SERVER_ERROR, "auth_service"),
            Self::NoRule => (StatusCode::NOT_FOUND, "no_rule"),
            Self::TooLarge(_) => (StatusCode::PAYLOAD_TOO_LARGE, "too_large"),
            Self::BodyTimeout(_) => (StatusCode::REQUEST_TIMEOUT, "body_timeout"),
            Self::NoBuffer => (StatusCode::SERVICE_UNAVAILABLE, "no_buffer"),
            Self::TransferCoding => (StatusCode::NOT_IMPLEMENTED, "bad_request"),
            Self::AuthBusy => (StatusCode::SERVICE_UNAVAILABLE, "auth_busy"),
            Self::TooManyRequests => (StatusCode::SERVICE_UNAVAILABLE, "too_many_requests"),
            Self::Refused(_) => (StatusCode::SERVICE_UNAVAILABLE, "refused"),
            Self::NotAService | Self::NoService(_) => {
                (StatusCode::SERVICE_UNAVAILABLE, "no_service")
            }
            Self::NoPort(..) => (StatusCode::SERVICE_UNAVAILABLE, "no_port"),
            Self::NoEndpoints(..) => (StatusCode::SERVICE_UNAVAILABLE, "no_endpoints"),
            Self::NotReady(_) => (StatusCode::SERVICE_UNAVAILABLE, "not_ready"),
            Self::ExternalName(..) => (StatusCode::SERVICE_UNAVAILABLE, "external_name"),
            Self::Loop => (StatusCode::LOOP_DETECTED, "loop"),
            Self::Connect(..) => (StatusCode::BAD_GATEWAY, "connect"),
            Self::BadAnswer(..) => (StatusCode::BAD_GATEWAY, "bad_answer"),
            Self::ConnectTimeout(..) => (StatusCode::GATEWAY_TIMEOUT, "connect_timeout"),
            Self::Timeout(..) => (StatusCode::GATEWAY_TIMEOUT, "timeout"),
        }
    }
}

/// A problem with an Ingress, reported as a Warning event.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Problem {
    pub(crate) ingress: Key,
    pub(crate) reason: &'static str,
    pub(crate) message: String,
}

impl Problem {
    pub(crate) fn new(ingress: &Key, reason: &'static str, mut message: String) -> Self {
        if let Some((end, _)) = message.char_indices().nth(MESSAGE_MAX) {
            message = format!("{}...", &message[..end]);
        }
        Self { ingress: ingress.clone(), reason, message }
    }
}
