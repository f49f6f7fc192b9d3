//! Failing and sloppy backends and clients, with the answers that nginx gives.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncBufReadExt as _, BufReader};

use super::*;

const GOOD: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

/// Gives each connection these replies, and closes it at the next request or, if it `hangs`, never.
/// Counts the requests.
pub(super) async fn scripted(replies: &[&str], hangs: bool) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, count) = (listener.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let replies: Vec<String> = replies.iter().map(ToString::to_string).collect();
    let counted = count.clone();
    tasks::spawn("pod", async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut replies, counted) = (replies.clone().into_iter(), counted.clone());
            tasks::spawn("pod-connection", async move {
                let mut lines = BufReader::new(stream).lines();
                while let Ok(Some(line)) = lines.next_line().await {
                    if line.is_empty() {
                        counted.fetch_add(1, Ordering::SeqCst);
                        match replies.next() {
                            Some(it) => lines.get_mut().write_all(it.as_bytes()).await.unwrap(),
                            None if hangs => {}
                            None => return,
                        }
                    }
                }
            });
        }
    });
    (address, count)
}

#[tokio::test]
async fn a_request_with_a_body_passes_a_dead_endpoint() {
    let shutdown = Shutdown::new();
    let gone = ([127, 0, 0, 1], kijabi_harness::ports::free_port()).into();
    let address = controller(&[gone, pod().await], &shutdown).await;
    for _ in 0..16 {
        let (status, text) = ask(address, get("/").method("POST"), "body").await;
        assert!(status == 200 && text.ends_with(" body"), "{status} {text}");
    }
    shutdown.trigger();
}

#[tokio::test]
async fn only_an_idempotent_request_is_sent_again() {
    let shutdown = Shutdown::new();
    let (closing, count) = scripted(&[], false).await;
    let address = controller(&[closing, pod().await], &shutdown).await;
    let body = "x".repeat(200_000);
    while count.load(Ordering::SeqCst) < 3 {
        let (status, text) = ask(address, get("/").method("PUT"), &body).await;
        assert!(status == 200 && text.ends_with(&body), "{status}");
    }
    let (closing, count) = scripted(&[], false).await;
    let address = controller(&[closing, closing], &shutdown).await;
    assert_eq!(ask(address, get("/").method("POST"), "").await.0, 502);
    assert_eq!(count.load(Ordering::SeqCst), 1);
    shutdown.trigger();
}

#[tokio::test]
async fn a_kept_connection_that_the_backend_closes_is_replaced() {
    let shutdown = Shutdown::new();
    let (restarting, count) = scripted(&[GOOD], false).await;
    let address = controller(&[restarting], &shutdown).await;
    for sent in 1..1000 {
        assert_eq!(ask(address, get("/"), "").await.0, 200);
        if count.load(Ordering::SeqCst) > sent {
            return shutdown.trigger();
        }
    }
    panic!("no connection was used twice");
}

#[tokio::test]
async fn a_hanging_endpoint_is_passed_after_the_read_timeout() {
    let shutdown = Shutdown::new();
    let ((first, count), second) = (scripted(&[], true).await, scripted(&[], true).await);
    let timeout = [("proxy-read-timeout", "1")];
    let address = annotated(&[first, second.0], "/", &timeout, &shutdown).await;
    assert_eq!(ask(address, get("/"), "").await.0, 504);
    assert_eq!([count, second.1].map(|it| it.load(Ordering::SeqCst)), [1, 1]);
    shutdown.trigger();
}

#[tokio::test]
async fn a_response_with_malformed_headers_passes() {
    let shutdown = Shutdown::new();
    let many = "A: 1\r\n".repeat(500);
    for lines in ["A(1): 1\r\n", "Hello\r\n", "A: \x01\r\n", "A: x\r\n y\r\n", "A : 1\r\n", &many] {
        let reply = GOOD.replace("Content", &format!("{lines}Content"));
        let address = controller(&[scripted(&[&reply], false).await.0], &shutdown).await;
        let said = said_to(address, "GET / HTTP/1.0\r\nHost: web.example\r\n\r\n").await;
        assert!(said.contains(" 200 OK") && said.ends_with("ok"), "{lines:?}: {said}");
    }
    shutdown.trigger();
}

pub(super) async fn said_to(address: SocketAddr, request: &str) -> String {
    let (mut stream, mut said) = (TcpStream::connect(address).await.unwrap(), String::new());
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut said).await.unwrap();
    said
}

#[tokio::test]
async fn a_request_line_is_corrected_and_a_body_never() {
    const LINE: &str = "PUT  /<a>`?\"b\"=0123456789<  HTTP/1.1\r\n";
    let shutdown = Shutdown::new();
    let address = controller(&[pod().await], &shutdown).await;
    let mut stream = BufReader::new(TcpStream::connect(address).await.unwrap());
    let length = LINE.len();
    let head = format!("{LINE}Host: web.example\r\nExpect: 100-continue\r\n");
    for _ in 0..3 {
        let head = format!("{head}Content-Length: {length}\r\n\r\n");
        let mut said = String::new();
        for (part, end) in [(&*head, "Continue\r\n"), (LINE, LINE)] {
            stream.write_all(part.as_bytes()).await.unwrap();
            while !said.ends_with(end) {
                assert!(stream.read_line(&mut said).await.unwrap() > 0, "{said}");
            }
        }
        assert!(said.contains("\n/%3Ca%3E%60?%22b%22=0123456789%3C web.example"), "{said}");
    }
    shutdown.trigger();
}
