//! The paths below `/kijabi`, which the program around the agent answers.
//!
//! They are for the certificate of `admin.conf` alone. The API server's would let in whoever may use
//! `nodes/proxy`, and no CertificateSigningRequest is accepted for `system:masters`.

use std::sync::Arc;

use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use k8s_openapi::api::authentication::v1::UserInfo;

use super::{Body, text};

/// Answers an administrator's request for a path below `/kijabi` with a status and a text.
pub type AdminHandler =
    Arc<dyn Fn(Request<Incoming>) -> BoxFuture<'static, (StatusCode, String)> + Send + Sync>;

pub(super) async fn answer(
    handler: &AdminHandler,
    certificate: Option<UserInfo>,
    request: Request<Incoming>,
) -> Response<Body> {
    let UserInfo { username, groups, .. } = certificate.unwrap_or_default();
    if username.as_deref() != Some("kubernetes-admin")
        || !groups.iter().flatten().any(|group| group == "system:masters")
    {
        return text(StatusCode::FORBIDDEN, "this needs the certificate of admin.conf");
    }
    let (status, message) = handler(request).await;
    text(status, message)
}
