//! Applies a standby's door to every call, from gRPC and the gateway alike.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::{Body as HttpBody, Frame};
use tonic::Status;
use tonic::body::Body;

use crate::base::door::Closure;
use crate::service::Connection;
use crate::store::Store;

const HEALTH: &str = "/grpc.health.v1.Health/";
const STANDBY: &str = "/kijabi.standby.v1.Standby/";
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Refuses the request, or returns the count of the door's changes if its response must end at the
/// next one.
pub(super) fn admit<B>(store: &Store, request: &Request<B>) -> Result<Option<u64>, Status> {
    let path = request.uri().path();
    let changes = store.door().changes();
    match store.door().closure(Connection::proof(request.extensions(), store.config())) {
        None => Ok((path == WATCH).then_some(changes)),
        _ if path.starts_with(HEALTH) => Ok(None),
        // The operator has to see why. A promotion copies the users, and then checks its caller.
        Some(Closure::OldUsers) if path.starts_with(STANDBY) || path == AUTHENTICATE => Ok(None),
        Some(closure) if closure == Closure::NoCertificate || path.starts_with(STANDBY) => {
            Err(Status::permission_denied(closure.to_string()))
        }
        // It may pass, so clients should try again, or elsewhere.
        Some(closure) => Err(Status::unavailable(closure.to_string())),
    }
}

/// A watch outlasts its client's rights, and the source may have refused this one already when it
/// was opened. So it sends nothing once the rules have changed, and its client opens it again.
pub(super) fn until_change(store: &Store, changes: u64, watch: Response<Body>) -> Response<Body> {
    watch.map(|body| Body::new(Admitted { body: Some(body), store: store.clone(), changes }))
}

struct Admitted {
    /// `None` after its end.
    body: Option<Body>,
    store: Store,
    changes: u64,
}

impl HttpBody for Admitted {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let Some(body) = &mut this.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(context));
        if frame.is_none() || this.store.door().changes() == this.changes {
            return Poll::Ready(frame);
        }
        this.body = None;
        let mut trailers = HeaderMap::new();
        let added =
            Status::unavailable("the source's users have changed").add_header(&mut trailers);
        Poll::Ready(Some(added.map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }
}
