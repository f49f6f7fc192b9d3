//! Unary and server-streaming gRPC calls on the kubelet's Unix sockets.
//!
//! Clients in Go send the socket's path as `:authority`, which the `h2` crate rejects as malformed. So
//! the client's frames pass a filter that replaces that field.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use http::{HeaderMap, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kijabi_common::tasks::{self, Shutdown};
use kijabi_net::head;
use loona_hpack::{Decoder, Encoder};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tonic::Status;

const PREFACE_BYTES: usize = 24;
/// The default maximum frame size of HTTP/2; also the bound of a request and of its headers.
const FRAME_BYTES_MAX: usize = 16_384;
/// The default size of HPACK's dynamic table.
const TABLE_BYTES_MAX: usize = 4_096;
/// The compression flag and the length before a gRPC message.
const PREFIX_BYTES: usize = 5;

/// Clients of one socket at a time; further ones wait.
const CONNECTIONS_MAX: usize = 64;

const HEADERS: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// Takes a method's path and the encoded request, and gives the encoded responses.
pub(super) type Methods = Arc<dyn Fn(&str, &[u8]) -> Result<Replies, Status> + Send + Sync>;
pub(super) type Replies = BoxStream<'static, Vec<u8>>;

/// The response of a unary call.
pub(super) fn one(reply: Vec<u8>) -> Replies {
    stream::iter([reply]).boxed()
}

/// Serves each client in a task of its own.
pub(super) async fn accept(
    listener: UnixListener,
    methods: &Methods,
    shutdown: &Shutdown,
) -> io::Result<()> {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = permits.clone().acquire_owned().await;
        let serving = serve(listener.accept().await?.0, methods.clone());
        tasks::spawn_isolated("kubelet-socket", shutdown.clone(), async move {
            let _permit = permit;
            serving.await;
        });
    }
}

/// Answers calls until the client disconnects.
pub(super) async fn serve(socket: UnixStream, methods: Methods) {
    let (from_client, to_client) = socket.into_split();
    let (to_server, filtered) = tokio_util::io::simplex::new(FRAME_BYTES_MAX);
    let service = hyper::service::service_fn(move |request| answer(request, methods.clone()));
    let stream = TokioIo::new(tokio::io::join(filtered, to_client));
    tokio::select! {
        _ = filter(from_client, to_server) => {}
        _ = http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service) => {}
    }
}

async fn answer(
    request: Request<Incoming>,
    methods: Methods,
) -> http::Result<Response<UnsyncBoxBody<Bytes, Infallible>>> {
    let (parts, body) = request.into_parts();
    let body = Limited::new(body, FRAME_BYTES_MAX).collect().await.ok().map(|it| it.to_bytes());
    let outcome = match body.as_ref().and_then(|it| it.split_at_checked(PREFIX_BYTES)) {
        Some(([0, ..], message)) => methods(parts.uri.path(), message),
        _ => Err(Status::invalid_argument("the request is malformed, compressed or too large")),
    };
    let (replies, status) = match outcome {
        Ok(replies) => (replies, Status::ok("")),
        Err(status) => (stream::empty().boxed(), status),
    };
    let frames = replies.map(|reply| {
        Frame::data(Bytes::from([&[0][..], &(reply.len() as u32).to_be_bytes(), &reply].concat()))
    });
    let mut trailers = HeaderMap::new();
    // Only a status with metadata can fail here.
    let _ = status.add_header(&mut trailers);
    let body = StreamBody::new(frames.chain(stream::iter([Frame::trailers(trailers)])).map(Ok));
    let response = Response::builder().header("content-type", "application/grpc");
    Ok(head::response_to(&parts.method, response.body(body.boxed_unsync())?))
}

async fn filter(
    mut client: impl AsyncRead + Unpin,
    mut server: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut preface = [0; PREFACE_BYTES];
    client.read_exact(&mut preface).await?;
    server.write_all(&preface).await?;
    let (mut decoder, mut encoder) = (Decoder::new(), Encoder::new());
    decoder.set_max_allowed_table_size(TABLE_BYTES_MAX);
    loop {
        let mut head = [0; 9];
        client.read_exact(&mut head).await?;
        let [high, middle, low, kind, flags, ..] = head;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        // gRPC's headers have no padding, priority or continuation.
        if length > FRAME_BYTES_MAX || (kind == HEADERS && flags & !END_STREAM != END_HEADERS) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut payload = vec![0; length];
        client.read_exact(&mut payload).await?;
        if kind == HEADERS {
            let fields = decoder.decode(&payload).map_err(|_| io::ErrorKind::InvalidData)?;
            payload = encoder.encode(fields.iter().map(|(name, value)| {
                (&name[..], if name == b":authority" { &b"localhost"[..] } else { &value[..] })
            }));
            head[..3].copy_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
        }
        server.write_all(&[&head[..], &payload].concat()).await?;
    }
}
