//! Answers the messages of linearizable reads: a follower's for a read index, and a leader's for a
//! confirmation.

use futures::{FutureExt as _, StreamExt as _};
use tonic::body::Body;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;

use super::{PeerService, is_member, rejection_status};
use crate::base::ids::MemberId;
use crate::replication::peer::admit::PeerRejection;
pub(super) use crate::replication::peer::reads::PATH;
use crate::replication::peer::reads::{ReadRequest, ReadResponse};

/// Far more than any message on the stream has.
const MESSAGE_BYTES_MAX: usize = 1 << 10;

impl PeerService {
    pub(super) async fn serve_reads(
        &self,
        sender: MemberId,
        request: http::Request<Body>,
    ) -> http::Response<Body> {
        let this = self.clone();
        let service = tower::service_fn(move |requests: Request<Streaming<ReadRequest>>| {
            let (this, stop) = (this.clone(), this.0.parts.stop.clone());
            let responses = requests
                .into_inner()
                .then(move |request| this.clone().answer(sender, request).boxed())
                .take_until(async move { stop.wait().await });
            std::future::ready(Ok::<_, Status>(Response::new(responses.boxed())))
        });
        let grpc = tonic::server::Grpc::new(ProstCodec::default());
        grpc.max_decoding_message_size(MESSAGE_BYTES_MAX).streaming(service, request).await
    }

    async fn answer(
        self,
        sender: MemberId,
        request: Result<ReadRequest, Status>,
    ) -> Result<ReadResponse, Status> {
        let ReadRequest { round, wants_index, confirmation } = request?;
        if !is_member(&self.0.raft, sender) {
            return Err(rejection_status(PeerRejection::NotAMember));
        }
        let mut response = ReadResponse { round, index: None, confirmation: None };
        if wants_index {
            let parts = &self.0.parts;
            let index = parts.read_quorum.read_index(confirmation.map(|it| (sender, it))).await?;
            response.index = index.inspect(|index| parts.commit_waiters.track_read(sender, *index));
        } else {
            response.confirmation = self.0.parts.read_quorum.confirmation();
        }
        Ok(response)
    }
}
