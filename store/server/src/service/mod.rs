//! The gRPC services, one file each: decode, check, delegate, map the error, fill the header.
//!
//! Owns: the wire types' last appearance on the way in and their first on the way out. Must not
//! know: how a change is agreed on or stored. A newcomer's trap: headers come from the machine
//! with the revision only; [`stamp`] adds the ids and the term.

pub(crate) mod auth;
pub(crate) mod cluster;
pub(crate) mod election;
pub(crate) mod guard;
pub(crate) mod health;
mod keep_alive;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod maintenance;
mod range;
pub(crate) use range::{complete, streamed};
pub(crate) mod recipe;
mod responses;
mod snapshot;
mod trace;
pub(crate) mod watch;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use kijabi_machine::Outcome;
use kijabi_proto::etcdserverpb::ResponseHeader;
use tonic::Status;

use crate::store::Store;

/// Which connection a request came on; in the extensions of each request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Connection {
    pub(crate) number: u64,
    /// `None` on a Unix socket.
    pub(crate) remote: Option<SocketAddr>,
}

impl Connection {
    fn number_of<T>(request: &tonic::Request<T>) -> u64 {
        request.extensions().get::<Self>().map_or(0, |it| it.number)
    }

    pub(crate) fn next(remote: Option<SocketAddr>) -> Self {
        static LAST: AtomicU64 = AtomicU64::new(0);
        Self { number: LAST.fetch_add(1, Ordering::Relaxed) + 1, remote }
    }
}

/// Fills ids and term into a header whose revision is known.
pub(crate) fn stamp(store: &Store, header: &mut Option<ResponseHeader>) {
    let revision = header.as_ref().map_or(0, |header| header.revision);
    *header = Some(store.header(revision));
}

/// An outcome of another kind than the command's: cannot be, but is not worth a panic.
pub(crate) fn mismatch(outcome: &Outcome) -> Status {
    tracing::error!(?outcome, "unexpected result type for a command");
    Status::internal("etcdserver: outcome does not fit the request")
}
