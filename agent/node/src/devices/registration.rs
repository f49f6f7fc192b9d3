//! The server side of `Registration.Register`, the only method on `kubelet.sock`.
//!
//! It frames HTTP/2 by hand because gRPC clients send the socket's path as `:authority`, which the
//! `h2` crate rejects as malformed. With a single method the request headers need not be decoded.

use std::io;

use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::wire::RegisterRequest;

const PREFACE_BYTES: usize = 24;
/// The default maximum frame size of HTTP/2; also the bound of a request.
const FRAME_BYTES_MAX: usize = 16_384;
/// The length prefix of an empty gRPC message.
const EMPTY_MESSAGE: [u8; 5] = [0; 5];

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// Answers calls until the client disconnects. An error of `register` must be under 127 bytes.
pub(super) async fn serve(
    mut socket: UnixStream,
    register: impl Fn(RegisterRequest) -> Result<(), &'static str>,
) -> io::Result<()> {
    socket.read_exact(&mut [0; PREFACE_BYTES]).await?;
    socket.write_all(&frame(SETTINGS, 0, 0, &[])).await?;
    let mut body = Vec::new();
    loop {
        let head = socket.read_u32().await?;
        let (length, kind) = ((head >> 8) as usize, head as u8);
        let (flags, stream) = (socket.read_u8().await?, socket.read_u32().await?);
        if body.len() + length > FRAME_BYTES_MAX {
            return Err(io::Error::other("the request is too large"));
        }
        let mut payload = vec![0; length];
        socket.read_exact(&mut payload).await?;
        if kind == DATA {
            body.append(&mut payload);
        }
        let reply = match kind {
            SETTINGS if flags & ACK == 0 => frame(SETTINGS, ACK, 0, &[]),
            PING if flags & ACK == 0 => frame(PING, ACK, 0, &payload),
            DATA if flags & END_STREAM != 0 => {
                let request =
                    RegisterRequest::decode(body.get(EMPTY_MESSAGE.len()..).unwrap_or_default());
                body.clear();
                response(stream, request.map_err(|_| "malformed request").and_then(&register))
            }
            _ => continue,
        };
        socket.write_all(&reply).await?;
    }
}

fn response(stream: u32, result: Result<(), &str>) -> Vec<u8> {
    let head = fields(&[(":status", "200"), ("content-type", "application/grpc")]);
    let mut bytes = frame(HEADERS, END_HEADERS, stream, &head);
    let trailers = match result {
        Ok(()) => {
            bytes.extend(frame(DATA, 0, stream, &EMPTY_MESSAGE));
            fields(&[("grpc-status", "0")])
        }
        Err(message) => fields(&[("grpc-status", "2"), ("grpc-message", message)]),
    };
    bytes.extend(frame(HEADERS, END_HEADERS | END_STREAM, stream, &trailers));
    bytes
}

/// HPACK literals without indexing (RFC 7541, section 6.2.2).
fn fields(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (name, value) in fields {
        bytes.push(0);
        for text in [name, value] {
            bytes.push(text.len() as u8);
            bytes.extend(text.bytes());
        }
    }
    bytes
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}
