//! The Watch service: opens a stream and hands it to the hub's session.
//!
//! Owns: the stream's terms. Must not know: events. A newcomer's trap: when a client has sent its
//! last request it still wants responses; only the end of the response stream ends a watch.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::stream::Empty;
use kijabi_base::limits::GRPC_OVERHEAD_BYTES;
use kijabi_proto::WATCH_LINGER_MS;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::watch_server::Watch;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::Connection;
use super::guard::{Learner, admit, requires_leader};
use super::range::Streamed;
use crate::credentials::Credentials;
use crate::hub::Hub;
use crate::limits::WATCH_LINGER_MAX;
use crate::refusal::reword;
use crate::store::Store;
use crate::watch::{Asker, Source, Terms, open};

/// The path of the call.
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// The service.
pub(crate) struct WatchService {
    store: Store,
    source: Source,
}

impl WatchService {
    /// The service on `store`, with events from `hub`.
    pub(crate) fn new(store: Store, hub: Arc<Hub>) -> Self {
        let source = Source {
            machine: Arc::clone(store.machine()),
            hub,
            header: Arc::new({
                let store = store.clone();
                move |revision| store.header(revision)
            }),
            connection: 0,
            fragment_bytes: store.config().max_request_bytes + GRPC_OVERHEAD_BYTES,
        };
        Self { store, source }
    }

    fn terms(&self, metadata: &MetadataMap, credentials: Credentials) -> Terms {
        let config = self.store.config();
        let linger_ms = metadata.get(WATCH_LINGER_MS).and_then(|it| it.to_str().ok()?.parse().ok());
        Terms {
            linger: linger_ms.map(|ms| Duration::from_millis(ms).min(WATCH_LINGER_MAX)),
            progress_interval: config.watch_progress_interval,
            leader_grace: requires_leader(metadata).then_some(3 * config.election_timeout),
            standing: self.store.watch_standing(),
            shutdown: self.store.integrity().serving(),
            asker: Asker::new(self.store.clone(), credentials),
        }
    }
}

#[tonic::async_trait]
impl Watch for WatchService {
    /// The real responses take the place of this stream's.
    type WatchStream = Empty<Result<pb::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        admit(&self.store, request.metadata(), Learner::Refuses)?;
        let terms = self.terms(request.metadata(), Credentials::of(&self.store, &request));
        let connection = Connection::number_of(&request);
        let source = Source { connection, ..self.source.clone() };
        let requests = request.into_inner().map_err(|status| reword(WATCH, status));
        let responses = open(source, terms, requests);
        Ok(Streamed::response(futures::stream::empty(), Body::new(responses)))
    }
}
