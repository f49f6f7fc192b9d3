//! HTTP/2 floods and malformed gRPC messages, sent as raw bytes. Each affects only its own
//! connection.

use std::time::Duration;

use kijabi_harness::clients::client;
use kijabi_harness::embedded::{config, start};
use kijabi_server::Member;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::head_of_line::frame;
use crate::raw_call;

/// Time in which the server must close a flooded connection.
const TIMEOUT: Duration = Duration::from_secs(60);
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const ENHANCE_YOUR_CALM: u32 = 11;

/// A header block from HPACK's static table: `POST / http`.
const HEAD: &[u8] = &[0x83, 0x84, 0x86, 0x41, 1, b'h'];

/// The requests with these numbers, each followed by its reset.
fn reset_requests(numbers: std::ops::Range<u32>) -> Vec<u8> {
    let one = |stream| [frame(1, 4, stream, HEAD), frame(3, 0, stream, &[0, 0, 0, 8])].concat();
    numbers.flat_map(|number| one(2 * number + 1)).collect()
}

/// Sends the preface, then `flood(0)`, `flood(1)`, … until the server closes. Returns the GOAWAY
/// error code, if one arrived.
async fn flooded(member: &Member, flood: impl Fn(u32) -> Vec<u8>) -> Option<u32> {
    let mut stream = TcpStream::connect(member.client_addrs()[0]).await.unwrap();
    stream.write_all(&[PREFACE, &frame(4, 0, 0, &[])].concat()).await.unwrap();
    let (mut read, mut write) = stream.split();
    let mut response = Vec::new();
    let sending = async {
        for number in 0.. {
            let bytes = flood(number);
            if write.write_all(&bytes).await.is_err() {
                break;
            }
        }
    };
    let reading = async {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length) = read.read(&mut buffer).await {
            if length == 0 {
                break;
            }
            response.extend_from_slice(&buffer[..length]);
        }
    };
    let ended = tokio::time::timeout(TIMEOUT, async {
        // Either side may end first, by a close or a reset.
        tokio::select! {
            () = sending => {}
            () = reading => {}
        }
    });
    assert!(ended.await.is_ok(), "the connection still stands");
    goaway(&response)
}

/// The error code of the GOAWAY among the frames.
fn goaway(mut bytes: &[u8]) -> Option<u32> {
    while let Some((&[a, b, c, kind, ..], rest)) = bytes.split_first_chunk::<9>() {
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        let payload = rest.get(..length)?;
        if kind == 7 && payload.len() >= 8 {
            let code = u32::from_be_bytes(payload[4..8].try_into().unwrap());
            if code != 0 {
                return Some(code);
            }
        }
        bytes = &rest[length..];
    }
    None
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_ends_its_own_connection_and_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let (member, mut healthy) = start(config(dir.path())).await;
    let many = |bytes: Vec<u8>| move |_: u32| bytes.repeat(1_000);
    type Flood = Box<dyn Fn(u32) -> Vec<u8>>;
    let floods: Vec<(&str, Flood)> = vec![
        ("ping", Box::new(many(frame(6, 0, 0, &[7; 8])))),
        ("settings", Box::new(many(frame(4, 0, 0, &[])))),
        ("unknown frames", Box::new(many(frame(77, 0, 0, b"x")))),
        // Each request is reset right after it is sent.
        ("rapid reset", Box::new(|number| reset_requests(1_000 * number..1_000 * (number + 1)))),
        // A header block that never ends.
        (
            "continuation",
            Box::new(move |number| match number {
                0 => frame(1, 0, 1, HEAD),
                _ => frame(9, 0, 1, &[]),
            }),
        ),
        (
            "empty data",
            Box::new(move |number| match number {
                0 => frame(1, 4, 1, HEAD),
                _ => frame(0, 0, 1, &[]).repeat(100),
            }),
        ),
    ];
    for (kind, flood) in floods {
        let code = flooded(&member, flood).await;
        // A TCP reset may overtake the GOAWAY.
        assert!(code.is_none_or(|code| code == ENHANCE_YOUR_CALM), "{kind}: {code:?}");
        healthy.put(kind, "still here", None).await.unwrap();
    }
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_of_cancelled_calls_keeps_the_connection() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start(config(dir.path())).await.unwrap();
    let mut stream = TcpStream::connect(member.client_addrs()[0]).await.unwrap();
    let (ping, pong) = (frame(6, 0, 0, &[7; 8]), frame(6, 1, 0, &[7; 8]));
    let sent = [PREFACE, &frame(4, 0, 0, &[]), &reset_requests(0..2_000), &ping].concat();
    stream.write_all(&sent).await.unwrap();
    let mut response = Vec::new();
    while !response.windows(pong.len()).any(|bytes| bytes == pong) {
        let read = tokio::time::timeout(TIMEOUT, stream.read_buf(&mut response)).await.unwrap();
        assert!(read.unwrap() > 0, "closed with {:?}", goaway(&response));
    }
    assert_eq!(goaway(&response), None);
    drop(stream);
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn zero_window_and_many_streams_do_not_block_other_clients() {
    let dir = tempfile::tempdir().unwrap();
    let (member, mut healthy) = start(config(dir.path())).await;
    let mut stalled = TcpStream::connect(member.client_addrs()[0]).await.unwrap();
    // SETTINGS_INITIAL_WINDOW_SIZE = 0, so no response body can be sent.
    stalled.write_all(&[PREFACE, &frame(4, 0, 0, &[0, 4, 0, 0, 0, 0])].concat()).await.unwrap();
    let flooding = async {
        for number in 0..50_000 {
            if stalled.write_all(&frame(1, 4, 2 * number + 1, HEAD)).await.is_err() {
                break;
            }
        }
    };
    let _ = tokio::time::timeout(Duration::from_secs(10), flooding).await;
    for number in 0..10 {
        healthy.put("k", number.to_string(), None).await.unwrap();
    }
    member.shutdown().await;
}

/// No memory is allocated for a claimed length, and nothing is decompressed.
#[tokio::test(flavor = "multi_thread")]
async fn oversized_and_compressed_messages_are_rejected_early() {
    use std::io::Write as _;

    let dir = tempfile::tempdir().unwrap();
    let member = Member::start(config(dir.path())).await.unwrap();
    let path = |rpc: &str| format!("{}/etcdserverpb.{rpc}", member.client_urls()[0]);
    let claimed = [&[0, 0xff, 0xff, 0xff, 0xff][..], &[0x0a; 100]].concat();
    for rpc in ["KV/Put", "KV/Range", "KV/Txn", "Watch/Watch", "Lease/LeaseKeepAlive"] {
        let (status, text) = raw_call::call(&path(rpc), &[], claimed.clone()).await;
        assert_eq!(status, "8", "{rpc}: {text}");
        assert!(text.starts_with("grpc: received message larger than max ("), "{rpc}: {text}");
    }
    let garbage = vec![0, 0, 0, 0, 4, 0xff, 0xff, 0xff, 0xff];
    for rpc in ["KV/Put", "Watch/Watch", "Lease/LeaseKeepAlive"] {
        let (status, text) = raw_call::call(&path(rpc), &[], garbage.clone()).await;
        assert_eq!(status, "13", "{rpc}: {text}");
    }
    let mut bomb = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    let zeros = vec![0_u8; 1 << 20];
    for _ in 0..64 {
        bomb.write_all(&zeros).unwrap();
    }
    let bomb = bomb.finish().unwrap();
    let length = u32::try_from(bomb.len()).unwrap().to_be_bytes();
    let compressed = [&[1][..], &length, &bomb].concat();
    let headers = [("grpc-encoding", "gzip")];
    let (status, text) = raw_call::call(&path("KV/Put"), &headers, compressed).await;
    assert_eq!(status, "12", "{text}");
    let mut client = client(&member.client_urls()[0]).await;
    client.put("k", "v", None).await.unwrap();
    member.shutdown().await;
}
