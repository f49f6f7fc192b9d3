//! Tests the server over UDP and TCP, with a mock upstream.

use std::sync::atomic::{AtomicUsize, Ordering};

use hickory_proto::rr::RecordType;
use serde_json::json;

use super::message::{parse_name, tests::resolved};
use super::*;

/// An upstream that answers 192.0.2.1 to every query, and counts them.
async fn other_server() -> (SocketAddr, Arc<AtomicUsize>) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let (address, count) = (socket.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let counter = count.clone();
    tasks::spawn("other-server", async move {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            counter.fetch_add(1, Ordering::Relaxed);
            let request = Request::read(&buffer[..length]).unwrap();
            let name = request.query.name.to_ascii();
            let mut answer = if name.starts_with("broken.") {
                failure()
            } else {
                resolved(&request.query.name, 60)
            };
            answer.metadata.truncation = name.starts_with("large.");
            send(&socket, client, &request, &answer, kijabi_common::clock::now()).await;
        }
    });
    (address, count)
}

/// A running server and the address of its loopback socket.
async fn server(directory: Directory) -> (SocketAddr, Arc<AtomicUsize>, Shutdown) {
    let (other, count) = other_server().await;
    let shutdown = Shutdown::new();
    let sockets = Sockets::open(Family::V4, "0badcafe", None).unwrap();
    let address = SocketAddr::from((Family::V4.localhost(), sockets.port));
    let upstream = Upstream::new(Family::V4.unspecified(), None);
    upstream.configure(&[("upstreamNameservers".into(), json!([other]).to_string())].into());
    sockets.serve_with(upstream, "cluster.local", directory, &shutdown);
    (address, count, shutdown)
}

fn directory() -> Directory {
    let directory = Directory::new();
    let service = |name: &str, spec: serde_json::Value| {
        let service = json!({"metadata": {"name": name, "namespace": "a"}, "spec": spec});
        serde_json::from_value(service).unwrap()
    };
    directory.services.replace(vec![
        service("many", json!({"clusterIP": "None"})),
        service("far", json!({"type": "ExternalName", "externalName": "example.org"})),
        service("large", json!({"type": "ExternalName", "externalName": "large.example"})),
        service("lost", json!({"type": "ExternalName", "externalName": "broken.example"})),
    ]);
    let endpoints: Vec<_> =
        (1..=100).map(|last| json!({"addresses": [format!("172.16.0.{last}")]})).collect();
    let slice = json!({"metadata": {"name": "many-1", "namespace": "a", "labels": {"kubernetes.io/service-name": "many"}},
        "addressType": "IPv4", "endpoints": endpoints, "ports": []});
    directory.slices.replace(vec![serde_json::from_value(slice).unwrap()]);
    directory
}

fn question(name: &str) -> Vec<u8> {
    let mut message = Message::query();
    message.add_query(Request::new(parse_name(name).unwrap(), RecordType::A).query);
    message.to_vec().unwrap()
}

/// The code of an answer, whether it is whole, and its lines.
fn read(answer: &[u8]) -> (u8, bool, Vec<String>) {
    let lines = Message::from_vec(answer).unwrap().answers;
    let lines = lines.iter().map(|it| format!("{} {}", it.name.to_ascii(), it.data)).collect();
    (answer[3] & 15, answer[2] & 2 == 0, lines)
}

async fn by_udp(server: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(server).await.unwrap();
    socket.send(bytes).await.unwrap();
    let mut buffer = vec![0; 4_096];
    let length = timeout(IDLE_MAX, socket.recv(&mut buffer)).await.unwrap().unwrap();
    buffer.truncate(length);
    assert_eq!(buffer[..2], bytes[..2], "the number of the question");
    buffer
}

async fn by_tcp(server: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(server).await.unwrap();
    write_message(&mut stream, bytes).await.unwrap();
    let mut answer = vec![0; usize::from(stream.read_u16().await.unwrap())];
    stream.read_exact(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn a_truncated_udp_response_is_complete_over_tcp() {
    let (address, _, stop) = server(directory()).await;
    let asked = question("many.a.svc.cluster.local");
    let part = by_udp(address, &asked).await;
    let (_, is_whole, lines) = read(&part);
    assert!(part.len() <= 512 && !is_whole && !lines.is_empty());
    let (_, is_whole, lines) = read(&by_tcp(address, &asked).await);
    assert_eq!((is_whole, lines.len()), (true, 100));
    stop.trigger();
}

#[tokio::test]
async fn external_names_are_forwarded_once_and_cached() {
    let (address, count, stop) = server(directory()).await;
    for name in ["Example.com", "example.com", "example.COM"] {
        let answer = by_udp(address, &question(name)).await;
        // In the client's own spelling.
        assert_eq!(read(&answer).2, [format!("{name}. 192.0.2.1")]);
    }
    assert_eq!(count.load(Ordering::Relaxed), 1);
    let far = read(&by_udp(address, &question("far.a.svc.cluster.local")).await);
    let lines = ["far.a.svc.cluster.local. example.org.", "example.org. 192.0.2.1"];
    assert_eq!(far, (0, true, lines.map(str::to_owned).to_vec()));
    assert!(!read(&by_udp(address, &question("large.a.svc.cluster.local")).await).1, "truncated");
    let lost = read(&by_udp(address, &question("lost.a.svc.cluster.local")).await);
    assert_eq!(lost, (ResponseCode::ServFail.low(), true, Vec::new()), "not: it has no address");
    stop.trigger();
}

#[tokio::test]
async fn malformed_queries_are_rejected_or_dropped() {
    let (address, _, stop) = server(directory()).await;
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut answer = question("many.a.svc.cluster.local");
    answer[2] |= 0x80;
    for bytes in [vec![], vec![0; 5], vec![0xff; 600], answer] {
        socket.send_to(&bytes, address).await.unwrap();
    }
    let mut notice = question("many.a.svc.cluster.local");
    notice[2] |= 0x20;
    assert_eq!(by_udp(address, &notice).await[3] & 15, ResponseCode::NotImp.low());
    assert_eq!(by_udp(address, &[0; 12]).await[3] & 15, ResponseCode::FormErr.low());
    let unknown = by_udp(address, &question("nobody.a.svc.cluster.local")).await;
    assert_eq!((unknown[3] & 15, unknown[9]), (ResponseCode::NXDomain.low(), 1), "and who says so");
    stop.trigger();
}

#[tokio::test]
async fn no_nxdomain_is_sent_before_the_caches_sync() {
    let directory = Directory::new();
    let (address, _, stop) = server(directory.clone()).await;
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(address).await.unwrap();
    socket.send(&question("many.a.svc.cluster.local")).await.unwrap();
    // External names still resolve; by then the first query has been dropped.
    by_udp(address, &question("example.com")).await;
    let full = self::directory();
    directory.services.replace(full.services.all().iter().map(|it| (**it).clone()).collect());
    directory.slices.replace(full.slices.all().iter().map(|it| (**it).clone()).collect());
    let known = by_udp(address, &question("many.a.svc.cluster.local")).await;
    assert_eq!(known[3] & 15, ResponseCode::NoError.low());
    assert!(socket.try_recv(&mut [0; 512]).is_err(), "nothing was said about it before");
    stop.trigger();
}
