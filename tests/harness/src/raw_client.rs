//! A gRPC client that calls any RPC by its path, with any token.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use http::uri::PathAndQuery;
use prost::Message;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::clients;
use crate::poll::TIMEOUT;

/// How long to wait for a call that may block for ever.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The calls that may block. Only for these does a timeout count as being authorized.
const BLOCKING_CALLS: [&str; 4] = ["/Watch", "/Lock", "/Campaign", "/Observe"];

/// Passes messages as bytes.
#[derive(Clone, Copy, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;
    fn encoder(&mut self) -> Self {
        Self
    }
    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;
    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;
    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// A client of one member.
#[derive(Clone)]
pub struct RawClient {
    channel: Channel,
    /// Whether requests carry the gateway's header.
    pub through_gateway: bool,
}

impl RawClient {
    /// Connects without TLS.
    pub async fn connect(url: &str) -> Self {
        Self::new(clients::grpc(url).await.channel())
    }

    /// A client on any connection.
    pub fn new(channel: Channel) -> Self {
        Self { channel, through_gateway: false }
    }

    /// The first response to `message`; `None` if the stream ends or blocks without one.
    pub async fn call(
        &self,
        path: &str,
        message: &[u8],
        token: Option<&str>,
    ) -> Result<Option<Bytes>, Status> {
        let mut request = Request::new(futures::stream::iter([message.to_vec()]));
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        if self.through_gateway {
            request.metadata_mut().insert("grpcgateway-accept", "*/*".parse().unwrap());
        }
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await.unwrap();
        let first_response = async {
            let path: PathAndQuery = path.parse().unwrap();
            let mut responses = grpc.streaming(request, path, RawCodec).await?.into_inner();
            responses.message().await
        };
        if BLOCKING_CALLS.iter().any(|call| path.ends_with(call)) {
            return tokio::time::timeout(FIRST_RESPONSE_TIMEOUT, first_response)
                .await
                .unwrap_or(Ok(None));
        }
        tokio::time::timeout(TIMEOUT, first_response)
            .await
            .unwrap_or_else(|_| panic!("{path}: no answer"))
    }

    /// The response to a unary call that must succeed.
    pub async fn call_ok<M: Message + Default>(
        &self,
        path: &str,
        message: &impl Message,
        token: Option<&str>,
    ) -> M {
        let response = self.call(path, &message.encode_to_vec(), token).await;
        let response = response.unwrap_or_else(|status| panic!("{path}: {status}"));
        M::decode(response.unwrap_or_else(|| panic!("{path}: no answer"))).unwrap()
    }
}
