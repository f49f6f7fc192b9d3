//! The WebSocket server: the handshake, the SPDY tunnel, and streaming of logs and watches.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{SinkExt as _, Stream, StreamExt as _};
use http::{HeaderMap, HeaderValue, StatusCode, header};
use http_body_util::BodyDataStream;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use kijabi_common::tasks::{self, Shutdown};
use kijabi_net::conversation::LINGER;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use super::spdy::PIECE_BYTES_MAX;
use crate::base::body;
use crate::base::exchange::{Response, websocket_protocols};
use crate::base::limits::WEBSOCKET_MESSAGE_BYTES_MAX;
use crate::base::status::ApiError;

/// The subprotocol that sends chunks as binary messages.
const BYTES: &str = "binary.k8s.io";
/// The subprotocol that sends them as base64 text.
const BASE64: &str = "base64.binary.k8s.io";
/// The library's default of 128 KiB is too much for thousands of idle watches.
const READ_BUFFER_BYTES: usize = 16 * 1024;

pub(super) type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// The handshake response. `protocol` is empty if the client offers none.
pub(super) fn accept(headers: &HeaderMap, protocol: &str) -> Result<Response, ApiError> {
    let Some(key) = headers.get(header::SEC_WEBSOCKET_KEY) else {
        return Err(ApiError::bad_request("missing Sec-WebSocket-Key"));
    };
    let accepted = HeaderValue::from_str(&derive_accept_key(key.as_bytes()));
    let protocol = HeaderValue::from_str(protocol);
    let (Ok(accepted), Ok(protocol)) = (accepted, protocol) else {
        return Err(ApiError::bad_request("invalid subprotocol"));
    };
    let mut response = http::Response::new(body::full(""));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    crate::endpoints::forward::set_upgrade(headers, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accepted);
    if !protocol.is_empty() {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    Ok(response)
}

/// Waits for the upgrade to complete.
pub(super) async fn open(client: OnUpgrade) -> Option<Socket> {
    let connection = TokioIo::new(client.await.ok()?);
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_message_size(Some(WEBSOCKET_MESSAGE_BYTES_MAX))
        .max_frame_size(Some(WEBSOCKET_MESSAGE_BYTES_MAX));
    Some(WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await)
}

/// Performs the closing handshake, so that the client has read all earlier messages.
pub(super) async fn close<R>(to_client: &mut impl Sender, from_client: R)
where
    R: Stream<Item = Result<Message, Error>> + Unpin,
{
    close_with(CloseCode::Normal, to_client, from_client).await;
}

async fn close_with<R>(code: CloseCode, to_client: &mut impl Sender, mut from_client: R)
where
    R: Stream<Item = Result<Message, Error>> + Unpin,
{
    let frame = CloseFrame { code, reason: "".into() };
    let closing = async {
        if to_client.send(Message::Close(Some(frame))).await.is_ok() {
            while let Some(Ok(_)) = from_client.next().await {}
        }
    };
    let _ = tokio::time::timeout(LINGER, closing).await;
}

/// Where messages to a client go.
pub(super) trait Sender: futures::Sink<Message, Error = Error> + Unpin + Send {}

impl<T: futures::Sink<Message, Error = Error> + Unpin + Send> Sender for T {}

/// Relays between WebSocket messages and a byte stream until one side closes.
pub(super) async fn tunnel(client: OnUpgrade, node: impl AsyncRead + AsyncWrite) {
    let Some(socket) = open(client).await else { return };
    let (mut to_client, mut from_client) = socket.split();
    let (mut reader, mut writer) = tokio::io::split(node);
    let there = async {
        while let Some(Ok(message)) = from_client.next().await {
            // TLS buffers until it is flushed.
            if message.is_binary()
                && (writer.write_all(&message.into_data()).await.is_err()
                    || writer.flush().await.is_err())
            {
                // The other direction ends the tunnel.
                std::future::pending::<()>().await;
            }
        }
    };
    let back = async {
        let mut piece = vec![0; PIECE_BYTES_MAX];
        while let Ok(count @ 1..) = reader.read(&mut piece).await {
            let received = Bytes::copy_from_slice(piece.get(..count).unwrap_or_default());
            if to_client.send(Message::Binary(received)).await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = there => {}
        () = back => close(&mut to_client, from_client).await,
    }
}

/// Streams a response body with one message per chunk, in binary or base64.
pub(crate) fn send(
    headers: &HeaderMap,
    client: OnUpgrade,
    answer: Response,
    shutdown: &Shutdown,
) -> Result<Response, ApiError> {
    let offered = websocket_protocols(headers);
    let known = offered.iter().find(|one| [BYTES, BASE64].contains(one));
    if known.is_none() && !offered.is_empty() {
        return Err(ApiError::bad_request("no supported WebSocket subprotocol"));
    }
    let protocol = known.copied().unwrap_or_default();
    let response = accept(headers, protocol)?;
    let is_text = protocol == BASE64;
    let messages = move |piece: Bytes| {
        vec![if is_text { Message::text(STANDARD.encode(&piece)) } else { Message::Binary(piece) }]
    };
    tasks::spawn_isolated("websocket-answer", shutdown.clone(), relay(client, answer, messages));
    Ok(response)
}

/// Sends a watch with one event a message: text for JSON, binary for protobuf. Browsers and the
/// fabric8 Java client watch this way.
pub(crate) fn send_watch(
    headers: &HeaderMap,
    client: OnUpgrade,
    watch: Response,
    shutdown: &Shutdown,
) -> Result<Response, ApiError> {
    // The subprotocol has no meaning, but a browser insists that one of those it offered is chosen.
    let response =
        accept(headers, websocket_protocols(headers).first().copied().unwrap_or_default())?;
    let content_type = watch.headers().get(header::CONTENT_TYPE);
    let is_json = content_type.is_some_and(|value| value == "application/json");
    let messages = if is_json { json_events } else { protobuf_events };
    tasks::spawn_isolated("websocket-watch", shutdown.clone(), relay(client, watch, messages));
    Ok(response)
}

/// A piece of a watch's body always holds whole events.
fn json_events(piece: Bytes) -> Vec<Message> {
    String::from_utf8_lossy(&piece).split_inclusive('\n').map(Message::text).collect()
}

fn protobuf_events(piece: Bytes) -> Vec<Message> {
    let (mut rest, mut events) = (&piece[..], Vec::new());
    while let Some((length, after)) = rest.split_first_chunk::<4>()
        && let Some((event, after)) = after.split_at_checked(u32::from_be_bytes(*length) as usize)
    {
        events.push(Message::Binary(piece.slice_ref(event)));
        rest = after;
    }
    events
}

async fn relay(client: OnUpgrade, answer: Response, messages: impl Fn(Bytes) -> Vec<Message>) {
    let Some(socket) = open(client).await else { return };
    let (mut to_client, mut from_client) = socket.split();
    let mut pieces = BodyDataStream::new(answer.into_body());
    let sending = async {
        while let Some(piece) = pieces.next().await {
            for message in messages(piece.ok()?) {
                to_client.send(message).await.ok()?;
            }
        }
        Some(CloseCode::Normal)
    };
    let code = tokio::select! {
        // Detect a disconnect even while the stream is idle.
        () = async { while let Some(Ok(_)) = from_client.next().await {} } => return,
        finished = sending => finished.unwrap_or(CloseCode::Error),
    };
    close_with(code, &mut to_client, from_client).await;
}
