//! What CSI and DRA drivers have in common: how they describe themselves, and how they are called.

pub(crate) mod dra;

use std::path::{Path, PathBuf};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use prost::Message;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::limits::CSI_CALL_MAX;
pub(crate) use crate::proto::registration::PluginInfo;

const CONNECT_MAX: Duration = Duration::from_secs(10);

/// A failed call, printed as Go's gRPC client does.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("{socket}: {1}", socket = .0.display())]
    Connect(PathBuf, tonic::transport::Error),
    #[error(transparent)]
    Transport(#[from] tonic::transport::Error),
    #[error("rpc error: code = {:?} desc = {}", .0.code(), .0.message())]
    Status(tonic::Status),
    #[error("rpc error: code = DeadlineExceeded desc = context deadline exceeded")]
    Timeout,
}

async fn connect(socket: &Path) -> Result<Channel, CallError> {
    let place = socket.to_owned();
    let connector = tower::service_fn(move |_: Uri| {
        let place = place.clone();
        async move { tokio::net::UnixStream::connect(place).await.map(TokioIo::new) }
    });
    let endpoint = Endpoint::from_static("http://localhost").connect_timeout(CONNECT_MAX);
    let channel = endpoint.connect_with_connector(connector).await;
    channel.map_err(|error| CallError::Connect(socket.to_owned(), error))
}

/// Calls a plugin behind a socket. Each call has a connection of its own: a driver may be replaced at any
/// time.
pub(crate) async fn call<Q, A>(
    socket: &Path,
    path: &'static str,
    request: Q,
) -> Result<A, CallError>
where
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
{
    let ask = async {
        let mut client = tonic::client::Grpc::new(connect(socket).await?);
        client.ready().await?;
        let codec = tonic_prost::ProstCodec::<Q, A>::default();
        let path = http::uri::PathAndQuery::from_static(path);
        let answer = client.unary(tonic::Request::new(request), path, codec).await;
        answer.map(tonic::Response::into_inner).map_err(CallError::Status)
    };
    let outcome = tokio::time::timeout(CSI_CALL_MAX, ask).await;
    outcome.unwrap_or(Err(CallError::Timeout))
}
