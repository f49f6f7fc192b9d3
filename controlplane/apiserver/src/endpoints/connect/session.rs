//! Translates an exec or attach session between a WebSocket client (`v5.channel.k8s.io`) and a
//! kubelet's SPDY.
//!
//! Only v5 can close stdin, and not every runtime supports it. Other protocols are proxied
//! unchanged.

use anyhow::{anyhow, bail};
use bytes::{BufMut as _, Bytes, BytesMut};
use futures::{SinkExt as _, Stream, StreamExt as _};
use http::{HeaderValue, Method, Request, StatusCode};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::{Error, Message};

use super::spdy::{self, Decoder, Encoder, Event, PIECE_BYTES_MAX};
use super::websocket::{self, Sender};
use crate::base::body;
use crate::base::status::ApiError;
use crate::endpoints::forward;
use crate::endpoints::nodes::{self, Agent, Nodes};

pub(super) const PROTOCOL: &str = "v5.channel.k8s.io";
/// The kubelet's stream protocol, which reports the exit as a Status.
const NODE_PROTOCOL: &str = "v4.channel.k8s.io";
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
/// A message on this channel half-closes the channel that it names.
const CLOSE: u8 = 255;
/// Largest Status accepted from a kubelet.
const STATUS_BYTES_MAX: usize = 64 * 1024;
/// Queued ping replies. A kubelet sends one ping at a time.
const PINGS_MAX: usize = 4;

/// A command that is to be run, or a container that is to be attached to.
pub(super) struct Session {
    pub(super) nodes: Nodes,
    pub(super) agent: Agent,
    /// Path and query of the request to the node.
    pub(super) target: String,
    /// `PodExecOptions` or `PodAttachOptions`.
    pub(super) options: Value,
}

/// Pairs of WebSocket channel and SPDY stream ID.
type Streams = Vec<(u8, u32)>;

impl Session {
    /// Runs until the command ends or the client goes.
    pub(super) async fn run(self, client: OnUpgrade) {
        let Some(socket) = websocket::open(client).await else { return };
        let (mut to_client, mut from_client) = socket.split();
        // Tells the client that it is connected.
        let asked = |name: &str| self.options[name] == true;
        let lowest = [("stdout", STDOUT), ("stderr", STDERR)].into_iter().find(|one| asked(one.0));
        let hello = Bytes::copy_from_slice(&[lowest.map_or(ERROR, |one| one.1)]);
        if to_client.send(Message::Binary(hello)).await.is_err() {
            return;
        }
        let status = match self.connect().await {
            Ok(node) => {
                let streams = self.streams();
                relay(node, &streams, &mut to_client, &mut from_client).await
            }
            Err(why) => Some(ApiError::internal(why).to_json()),
        };
        // No status means that the client has disconnected.
        let Some(status) = status else { return };
        if to_client.send(message(ERROR, &status)).await.is_ok() {
            websocket::close(&mut to_client, from_client).await;
        }
    }

    /// Channels and names of the streams, in the order in which they are opened.
    fn streams(&self) -> Vec<(u8, &'static str)> {
        let asked = |name: &str| self.options[name] == true;
        let all = [
            (ERROR, "error", true),
            (0, "stdin", asked("stdin")),
            (STDOUT, "stdout", asked("stdout")),
            (STDERR, "stderr", asked("stderr") && !asked("tty")),
            (4, "resize", asked("tty")),
        ];
        all.into_iter().filter(|one| one.2).map(|(channel, name, _)| (channel, name)).collect()
    }

    async fn connect(&self) -> anyhow::Result<TokioIo<Upgraded>> {
        let mut request = Request::new(body::full(""));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.target.parse()?;
        let headers = request.headers_mut();
        forward::set_upgrade(headers, HeaderValue::from_static("SPDY/3.1"));
        headers.insert("x-stream-protocol-version", HeaderValue::from_static(NODE_PROTOCOL));
        let sent = self.nodes.round_trip(&self.agent, request).await;
        let mut answer = sent.map_err(|error| anyhow!("error sending request: {error}"))?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            let text = nodes::read_error(answer).await;
            bail!("unable to upgrade connection: {}", text.trim_end());
        }
        Ok(TokioIo::new(hyper::upgrade::on(&mut answer).await?))
    }
}

/// Relays both directions. Returns the exit Status, or `None` if the client disconnects first.
async fn relay<N, R>(
    node: N,
    streams: &[(u8, &str)],
    to_client: &mut impl Sender,
    from_client: &mut R,
) -> Option<Vec<u8>>
where
    N: AsyncRead + AsyncWrite,
    R: Stream<Item = Result<Message, Error>> + Unpin,
{
    let (reader, mut writer) = tokio::io::split(node);
    let mut encoder = Encoder::default();
    let mut opened = Streams::new();
    for (channel, name) in streams {
        let (stream, frame) = encoder.open(&[("streamtype", name)]);
        opened.push((*channel, stream));
        if let Err(error) = writer.write_all(&frame).await {
            return Some(ApiError::internal(error).to_json());
        }
    }
    let (pongs, pings) = mpsc::channel(PINGS_MAX);
    let decoder = Decoder::new(BufReader::with_capacity(2 * PIECE_BYTES_MAX, reader));
    tokio::select! {
        status = copy_output(decoder, &opened, to_client, pongs) => status,
        () = copy_input(from_client, &opened, writer, pings) => None,
    }
}

/// Copies output to the client until the kubelet has closed all output streams.
async fn copy_output(
    mut node: Decoder<impl AsyncRead + Unpin>,
    streams: &Streams,
    to_client: &mut impl Sender,
    pongs: mpsc::Sender<[u8; 12]>,
) -> Option<Vec<u8>> {
    let is_output = |channel: u8| (STDOUT..=ERROR).contains(&channel);
    let mut open: Streams = streams.iter().copied().filter(|one| is_output(one.0)).collect();
    let mut status = Vec::new();
    while !open.is_empty() {
        let ended = match node.next().await {
            Ok(Event::Data { stream, bytes, is_last }) => {
                match streams.iter().find(|one| one.1 == stream) {
                    Some((ERROR, _)) if status.len() < STATUS_BYTES_MAX => status.extend(bytes),
                    Some((channel @ (STDOUT | STDERR), _)) if !bytes.is_empty() => {
                        to_client.send(message(*channel, &bytes)).await.ok()?;
                    }
                    _ => {}
                }
                is_last.then_some(stream)
            }
            Ok(Event::Reset { stream }) => Some(stream),
            Ok(Event::Ping(frame)) => {
                // Replies are dropped if the kubelet floods pings.
                let _ = pongs.try_send(frame);
                None
            }
            Err(_) => break,
        };
        open.retain(|one| Some(one.1) != ended);
    }
    Some(exit_status(&status))
}

/// Copies input to the kubelet until the client disconnects.
async fn copy_input(
    from_client: &mut (impl Stream<Item = Result<Message, Error>> + Unpin),
    streams: &Streams,
    mut node: impl AsyncWrite + Unpin,
    mut pings: mpsc::Receiver<[u8; 12]>,
) {
    let stream_of = |channel| streams.iter().find(|one| one.0 == channel).map(|one| one.1);
    // After a write error input is discarded. The output side ends the session.
    let mut is_writable = true;
    loop {
        let received = tokio::select! {
            Some(ping) = pings.recv() => {
                is_writable = is_writable
                    && node.write_all(&ping).await.is_ok()
                    && node.flush().await.is_ok();
                continue;
            }
            received = from_client.next() => received,
        };
        let Some(Ok(received)) = received else { return };
        if received.is_close() {
            return;
        }
        let bytes = if received.is_binary() || received.is_text() {
            received.into_data()
        } else {
            continue;
        };
        let (stream, input, is_last) = match bytes.split_first() {
            Some((&CLOSE, [channel, ..])) => (stream_of(*channel), &[][..], true),
            Some((channel, input)) if !input.is_empty() => (stream_of(*channel), input, false),
            _ => continue,
        };
        let Some(stream) = stream else { continue };
        if is_last {
            is_writable =
                is_writable && node.write_all(&spdy::data(stream, &[], true)).await.is_ok();
        }
        for piece in input.chunks(PIECE_BYTES_MAX) {
            is_writable =
                is_writable && node.write_all(&spdy::data(stream, piece, false)).await.is_ok();
        }
        is_writable = is_writable && node.flush().await.is_ok();
    }
}

/// `bytes` on a channel.
fn message(channel: u8, bytes: &[u8]) -> Message {
    let mut whole = BytesMut::with_capacity(1 + bytes.len());
    whole.put_u8(channel);
    whole.put_slice(bytes);
    Message::Binary(whole.freeze())
}

/// Converts the kubelet's exit Status to the client's.
fn exit_status(status: &[u8]) -> Vec<u8> {
    if status.is_empty() {
        return ApiError::internal("error reading from error stream: unexpected EOF").to_json();
    }
    let text = String::from_utf8_lossy(status);
    let read: Value = match serde_json::from_slice(status) {
        Ok(read) => read,
        Err(error) => {
            let why = format!("error stream protocol error: {error} in {text:?}");
            return ApiError::internal(why).to_json();
        }
    };
    if read["status"] == "Success" {
        return json!({"metadata": {}, "status": "Success"}).to_string().into_bytes();
    }
    if read["reason"] != "NonZeroExitCode" {
        return ApiError::internal(read["message"].as_str().unwrap_or(&text)).to_json();
    }
    let causes = read["details"]["causes"].as_array().into_iter().flatten();
    let code = causes
        .filter(|cause| cause["reason"] == "ExitCode")
        .find_map(|cause| cause["message"].as_str()?.parse::<u8>().ok());
    let Some(code) = code else {
        return ApiError::internal("error stream protocol error: no ExitCode cause given")
            .to_json();
    };
    let message = "command terminated with non-zero exit code: command terminated with exit code";
    let status = json!({
        "metadata": {},
        "status": "Failure",
        "message": format!("{message} {code}"),
        "reason": "NonZeroExitCode",
        "details": {"causes": [{"reason": "ExitCode", "message": code.to_string()}]},
    });
    status.to_string().into_bytes()
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc as queue;
    use futures::stream;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    /// A client's frame: its first four bytes, its flags, its content.
    async fn frame(node: &mut (impl AsyncRead + Unpin)) -> (u32, u8, Vec<u8>) {
        let first = node.read_u32().await.unwrap();
        let rest = node.read_u32().await.unwrap();
        let mut content = vec![0; (rest & 0xff_ffff) as usize];
        node.read_exact(&mut content).await.unwrap();
        (first, (rest >> 24) as u8, content)
    }

    #[tokio::test]
    async fn exec_relays_stdin_until_closed_and_reports_the_exit_status() {
        let (near, mut node) = tokio::io::duplex(1 << 16);
        let (to_client, heard) = queue::channel(8);
        let mut to_client = to_client.sink_map_err(|_| Error::ConnectionClosed);
        let input = [&[0, b'h', b'i'][..], &[7, b'x'], &[CLOSE, 0]];
        let input = input.map(|bytes| Ok(Message::Binary(Bytes::copy_from_slice(bytes))));
        let mut from_client = stream::iter(input).chain(stream::pending());
        let streams = [(ERROR, "error"), (0, "stdin"), (STDOUT, "stdout")];
        let conversing = relay(near, &streams, &mut to_client, &mut from_client);
        let serving = async {
            for _ in streams {
                assert_eq!(frame(&mut node).await.0, 0x8003_0001);
            }
            assert_eq!(frame(&mut node).await, (3, 0, b"hi".to_vec()));
            assert_eq!(frame(&mut node).await, (3, 1, Vec::new()));
            let status = br#"{"status": "Failure", "reason": "NonZeroExitCode",
                "details": {"causes": [{"reason": "ExitCode", "message": "3"}]}}"#;
            for received in [
                spdy::data(5, b"out", false),
                spdy::data(1, status, true),
                spdy::data(5, b"put", true),
            ] {
                node.write_all(&received).await.unwrap();
            }
        };
        let (status, ()) = tokio::join!(conversing, serving);
        let status: Value = serde_json::from_slice(&status.unwrap()).unwrap();
        assert_eq!(status["details"]["causes"][0]["message"], "3");
        drop(to_client);
        let heard: Vec<Message> = heard.collect().await;
        assert_eq!(heard, [message(STDOUT, b"out"), message(STDOUT, b"put")]);
    }

    #[test]
    fn a_missing_or_malformed_exit_status_is_a_failure() {
        for (status, want) in [
            ("", "unexpected EOF"),
            ("x", "error stream protocol error"),
            (r#"{"status": "Failure", "message": "no such file"}"#, "no such file"),
            (r#"{"status": "Failure", "reason": "NonZeroExitCode"}"#, "no ExitCode cause"),
        ] {
            let exit_status: Value =
                serde_json::from_slice(&exit_status(status.as_bytes())).unwrap();
            assert_eq!(exit_status["status"], "Failure");
            assert!(exit_status["message"].as_str().unwrap().contains(want), "{exit_status}");
        }
        assert_eq!(
            exit_status(br#"{"status": "Success"}"#),
            br#"{"metadata":{},"status":"Success"}"#
        );
    }
}
