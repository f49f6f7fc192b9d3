//! The bytes that a backend and a client receive, with nginx's as the expected ones.

use std::sync::atomic::Ordering;

use super::faults::{said_to, scripted};
use super::*;

const HEAD: &str = "/ HTTP/1.1\r\nHost: web.example\r\nConnection: close\r\n";
const CHUNKED: &str = "Transfer-Encoding: chunked\r\n\r\n";

async fn read_until(stream: &mut TcpStream, end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        text.push(stream.read_u8().await.unwrap().into());
    }
    text
}

#[tokio::test]
async fn chunks_arrive_with_a_length_or_as_they_come() {
    let shutdown = Shutdown::new();
    let off = [("proxy-request-buffering", "off")];
    for (annotations, sent, framing, body) in [
        (&[][..], "2\r\nhe\r\n3\r\nllo\r\n0\r\nA: b\r\n\r\n", "Content-Length: 5\r\n", "hello"),
        (&[], "0\r\n\r\n", "Content-Length: 0\r\n", ""),
        (&off, "2\r\nhe\r\n", "Transfer-Encoding: chunked\r\n", "2\r\nhe\r\n"),
    ] {
        for method in ["GET", "HEAD", "POST", "DELETE"] {
            let backend = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = annotated(&[local(&backend)], "/", annotations, &shutdown).await;
            let mut client = TcpStream::connect(address).await.unwrap();
            let request = format!("{method} {HEAD}SOAPAction: a\r\n{CHUNKED}{sent}");
            client.write_all(request.as_bytes()).await.unwrap();
            let mut asked = backend.accept().await.unwrap().0;
            let head = read_until(&mut asked, "\r\n\r\n").await;
            for line in [framing, "SOAPAction: a", "X-Forwarded-For: "] {
                assert!(head.contains(line), "{head}");
            }
            assert_eq!(read_until(&mut asked, body).await, body);
        }
    }
    shutdown.trigger();
}

#[tokio::test]
async fn an_unfinished_or_undecodable_upload_reaches_no_backend() {
    let shutdown = Shutdown::new();
    let (backend, count) = scripted(&["HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n"], false).await;
    let address = controller(&[backend], &shutdown).await;
    let mut slow = TcpStream::connect(address).await.unwrap();
    let head = format!("POST {HEAD}Expect: 100-continue\r\nContent-Length: 9\r\n\r\n");
    slow.write_all(head.as_bytes()).await.unwrap();
    read_until(&mut slow, "Continue\r\n\r\n").await;
    for (rest, status) in [
        (&*format!("{CHUNKED}1\r\na\r\nx\r\n"), "HTTP/1.1 400"),
        ("Transfer-Encoding: gzip, chunked\r\n\r\n", "HTTP/1.1 501"),
        ("\r\n", "HTTP/1.1 200"),
    ] {
        let said = said_to(address, &format!("POST {HEAD}{rest}")).await;
        assert!(said.starts_with(status), "{said}");
    }
    assert_eq!(count.load(Ordering::SeqCst), 1);
    shutdown.trigger();
}

#[tokio::test]
async fn the_chunks_of_a_response_override_its_length() {
    let shutdown = Shutdown::new();
    for length in [0, 3, 30] {
        let reply = format!(
            "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n{CHUNKED}8\r\n12345678\r\n0\r\n\r\n"
        );
        let address = controller(&[scripted(&[&reply], false).await.0], &shutdown).await;
        assert_eq!(ask(address, get("/"), "").await.1, "12345678");
    }
    shutdown.trigger();
}

#[tokio::test]
async fn webdav_methods_but_lock_are_sent_again() {
    let shutdown = Shutdown::new();
    for (method, times) in [("PROPFIND", 2), ("MKCOL", 2), ("LOCK", 1), ("PATCH", 1)] {
        let (closing, count) = scripted(&[], false).await;
        let address = controller(&[closing], &shutdown).await;
        assert_eq!(ask(address, get("/").method(method), "").await.0, 502);
        assert_eq!(count.load(Ordering::SeqCst), times, "{method}");
    }
    shutdown.trigger();
}
