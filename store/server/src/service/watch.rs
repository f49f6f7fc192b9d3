//! The Watch service: opens a stream on the hub.
//!
//! A client that half-closes the stream still gets responses; a watch ends only with the response
//! stream.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt as _;
use futures::stream::Empty;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::etcdserverpb::watch_server::Watch;
use kijabi_proto::{WATCH_LINGER_MS, WATCH_OF_STANDBY};
use kijabi_store_base::limits::GRPC_OVERHEAD_BYTES;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use super::Connection;
use super::admission::{Learner, admit_with, requires_leader};
use super::meter::Meter;
use super::range::BodyOverride;
use crate::base::limits::WATCH_LINGER_MAX;
use crate::base::role::Need;
use crate::base::status::TRY_ANOTHER;
use crate::hub::Hub;
use crate::service::decode_error::translate_status;
use crate::store::Store;
use crate::store::credentials::Credentials;
use crate::watch::{StreamAuth, StreamOptions, WatchSource, open};

/// The path of the call.
const PATH: &str = "/etcdserverpb.Watch/Watch";

pub(crate) struct WatchService {
    store: Store,
    source: WatchSource,
}

impl WatchService {
    pub(crate) fn new(store: Store, hub: Arc<Hub>) -> Self {
        let source = WatchSource {
            machine: store.serializable().shared(),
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

    fn stream_options(&self, metadata: &MetadataMap, auth: StreamAuth) -> StreamOptions {
        let config = self.store.config();
        let linger_ms = metadata.get(WATCH_LINGER_MS).and_then(|it| it.to_str().ok()?.parse().ok());
        StreamOptions {
            linger: linger_ms.map(|ms| Duration::from_millis(ms).min(WATCH_LINGER_MAX)),
            progress_interval: config.watch_progress_interval,
            leader_grace: requires_leader(metadata).then_some(3 * config.election_timeout),
            raft_status: self.store.watch_raft_status(),
            shutdown: if is_of_standby(metadata) {
                self.store.standby_streams()
            } else {
                self.store.streams()
            },
            auth,
        }
    }
}

fn is_of_standby(metadata: &MetadataMap) -> bool {
    metadata.contains_key(WATCH_OF_STANDBY)
}

#[tonic::async_trait]
impl Watch for WatchService {
    /// A placeholder, which the streamed body replaces.
    type WatchStream = Empty<Result<pb::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let need = if is_of_standby(request.metadata()) { Need::Data } else { Need::Copy };
        // clientv3 gives up a watch that gets a learner's error.
        if !self.store.role().serves(need) {
            return Err(Status::unavailable(TRY_ANOTHER));
        }
        admit_with(&self.store, request.metadata(), Learner::Denied, Need::Nothing)?;
        let meter = request.extensions().get::<Arc<Meter>>().cloned();
        let refusals = meter.clone();
        let auth = StreamAuth::new(
            self.store.clone(),
            Credentials::from_request(&self.store, &request),
            Box::new(move |status| refusals.iter().for_each(|it| it.refused(status))),
        );
        let options = self.stream_options(request.metadata(), auth);
        let connection = Connection::id_of(&request);
        let source = WatchSource { connection, ..self.source.clone() };
        let requests = request.into_inner().map_err(|status| translate_status(PATH, status));
        let mut responses = open(source, options, requests);
        responses.listed = meter.map(|it| it.list(responses.watchers()));
        Ok(BodyOverride::response(futures::stream::empty(), Body::new(responses)))
    }
}
