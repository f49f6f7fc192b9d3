//! Head-of-line blocking: small requests next to large responses on one HTTP/2 connection.

use kijabi_harness::embedded::Cluster;
use kijabi_harness::poll::{TIMEOUT, eventually};
use kijabi_proto::etcdserverpb::{PutRequest, RangeRequest};
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const HEADERS: u8 = 1;
const DATA: u8 = 0;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const WINDOW_MAX: u32 = (1 << 31) - 1;

pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// A connection preface with maximal flow-control windows.
fn preface() -> Vec<u8> {
    let window = [&[0, 4][..], &WINDOW_MAX.to_be_bytes()].concat();
    [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(SETTINGS, 0, 0, &window),
        frame(WINDOW_UPDATE, 0, 0, &(WINDOW_MAX - 65_535).to_be_bytes()),
    ]
    .concat()
}

fn call(stream: u32, path: &str, request: &impl Message) -> Vec<u8> {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let head = [
        // HPACK: POST, http, and a literal path and authority.
        vec![0x83, 0x86, 0x04],
        text(path),
        vec![0x01],
        text("h"),
        // `content-type` by its static index, `te` as a literal.
        vec![0x0f, 0x10],
        text("application/grpc"),
        vec![0x00],
        text("te"),
        text("trailers"),
    ];
    let message = request.encode_to_vec();
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    let body = [&[0][..], &length, &message].concat();
    [frame(HEADERS, END_HEADERS, stream, &head.concat()), frame(DATA, END_STREAM, stream, &body)]
        .concat()
}

/// Bytes that come before the first frame of `stream`.
async fn bytes_before(connection: &mut TcpStream, stream: u32) -> usize {
    let mut bytes = 0;
    loop {
        let mut head = [0; 9];
        connection.read_exact(&mut head).await.unwrap();
        if u32::from_be_bytes(head[5..].try_into().unwrap()) == stream {
            return bytes;
        }
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        connection.read_exact(&mut vec![0; length]).await.unwrap();
        bytes += head.len() + length;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn small_response_does_not_wait_behind_large_ones() {
    const READERS: u32 = 8;
    const RESPONSE_BYTES: usize = 4_000_000;
    let cluster = Cluster::start(1).await;
    let mut other = cluster.client(0).await;
    for number in 0..4 {
        other.put(format!("large/{number}"), vec![7; RESPONSE_BYTES / 4], None).await.unwrap();
    }
    let mut connection = TcpStream::connect(cluster.member(0).client_addrs()[0]).await.unwrap();
    connection.write_all(&preface()).await.unwrap();
    let large = RangeRequest {
        key: b"large/".as_slice().into(),
        range_end: b"large0".as_slice().into(),
        ..Default::default()
    };
    for reader in 0..READERS {
        let request = call(2 * reader + 1, "/etcdserverpb.KV/Range", &large);
        connection.write_all(&request).await.unwrap();
    }
    // The responses have started, and the client is not reading yet.
    connection.readable().await.unwrap();
    let small = PutRequest {
        key: b"small".as_slice().into(),
        value: b"v".as_slice().into(),
        ..Default::default()
    };
    let stream = 2 * READERS + 1;
    connection.write_all(&call(stream, "/etcdserverpb.KV/Put", &small)).await.unwrap();
    eventually("it is carried out", async || {
        other.clone().get("small", None).await.unwrap().count() == 1
    })
    .await;
    let before = tokio::time::timeout(TIMEOUT, bytes_before(&mut connection, stream)).await;
    let before = before.unwrap();
    assert!(before < RESPONSE_BYTES / 4, "{before} bytes of large answers came first");
    cluster.shutdown().await;
}
