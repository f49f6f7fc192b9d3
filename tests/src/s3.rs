//! A minimal S3 server with one bucket, for backup tests in a lab. It verifies the AWS Signature
//! Version 4 of each request.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Write as _;
use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::thread::JoinHandle;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use kijabi_common::tasks::{self, Shutdown};
use parking_lot::Mutex;
use ring::{digest, hmac};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::load::Place;

const BUCKET: &str = "/kijabi";
const ACCESS_KEY: &str = "AKIDKIJABI";
const SECRET_KEY: &str = "not a secret";

type Answer = Response<Full<Bytes>>;

/// A running store. Dropping it stops it.
#[derive(Debug)]
pub struct Store {
    objects: Arc<Mutex<Objects>>,
    address: SocketAddr,
    stop: Shutdown,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Objects {
    whole: BTreeMap<String, Bytes>,
    /// Parts of uploads that go on, by the object's key.
    parts: BTreeMap<String, BTreeMap<u32, Bytes>>,
}

impl Store {
    /// Starts an empty store at `address`, which the machine has.
    ///
    /// # Panics
    /// If it cannot listen there.
    pub fn start(place: &Place, address: SocketAddr) -> Self {
        let network = File::open(&place.network).expect("the machine's network");
        let (stop, objects) = (Shutdown::new(), Arc::<Mutex<Objects>>::default());
        let (until, kept) = (stop.clone(), Arc::clone(&objects));
        let thread = std::thread::spawn(move || {
            move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
                .expect("root may enter a network");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a runtime").block_on(async {
                tokio::select! {
                    () = serve(address, kept) => {}
                    () = until.wait() => {}
                }
            });
        });
        Self { objects, address, stop, thread: Some(thread) }
    }

    /// What a client's environment has to say, as `NAME=value`.
    pub fn variables(&self) -> [String; 3] {
        [
            format!("AWS_ENDPOINT_URL=http://{}", self.address),
            format!("AWS_ACCESS_KEY_ID={ACCESS_KEY}"),
            format!("AWS_SECRET_ACCESS_KEY={SECRET_KEY}"),
        ]
    }

    /// The keys of all objects.
    pub fn keys(&self) -> Vec<String> {
        self.objects.lock().whole.keys().cloned().collect()
    }

    /// Leaves the first half of an object.
    ///
    /// # Panics
    /// If there is no such object.
    pub fn cut(&self, key: &str) {
        let mut objects = self.objects.lock();
        let object = objects.whole.get_mut(key).expect("an object");
        object.truncate(object.len() / 2);
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.stop.trigger();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

async fn serve(address: SocketAddr, objects: Arc<Mutex<Objects>>) {
    let listener = tokio::net::TcpListener::bind(address).await.expect("a free address");
    while let Ok((client, _)) = listener.accept().await {
        let objects = Arc::clone(&objects);
        tasks::spawn("s3-client", async move {
            let service = hyper::service::service_fn(|request: Request<Incoming>| async {
                let (head, body) = request.into_parts();
                let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
                let request = Request::from_parts(head, body);
                Ok::<_, Infallible>(answer(&mut objects.lock(), &request))
            });
            let server = hyper::server::conn::http1::Builder::new();
            let _ = server.serve_connection(TokioIo::new(client), service).await;
        });
    }
}

fn answer(objects: &mut Objects, request: &Request<Bytes>) -> Answer {
    if signature(request).is_none_or(|wanted| !header(request, "authorization").ends_with(&wanted))
    {
        return say(StatusCode::FORBIDDEN, "<Error><Code>SignatureDoesNotMatch</Code></Error>");
    }
    let Some(key) = request.uri().path().strip_prefix(BUCKET) else {
        return say(StatusCode::NOT_FOUND, "<Error><Code>NoSuchBucket</Code></Error>");
    };
    let key = key.trim_start_matches('/').to_owned();
    let query: BTreeMap<_, _> =
        form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes()).collect();
    let asks = |name: &str| query.get(name).map(|value| value.to_string());
    let body = request.body().clone();
    match (request.method(), asks("uploadId")) {
        (&Method::GET, _) if key.is_empty() => list(objects, &asks("prefix").unwrap_or_default()),
        (&Method::GET, _) => match objects.whole.get(&key) {
            Some(object) => say(StatusCode::OK, object.clone()),
            None => say(StatusCode::NOT_FOUND, "<Error><Code>NoSuchKey</Code></Error>"),
        },
        (&Method::PUT, None) => {
            objects.whole.insert(key, body);
            say(StatusCode::OK, "")
        }
        (&Method::POST, None) => {
            objects.parts.insert(key, BTreeMap::new());
            let bucket = BUCKET.trim_start_matches('/');
            let started = format!("<Bucket>{bucket}</Bucket><Key>k</Key><UploadId>1</UploadId>");
            say(StatusCode::OK, in_element("InitiateMultipartUploadResult", &started))
        }
        (&Method::PUT, Some(_)) => {
            let number = asks("partNumber").and_then(|number| number.parse().ok());
            let parts = objects.parts.entry(key).or_default();
            parts.insert(number.unwrap_or_default(), body);
            say(StatusCode::OK, "")
        }
        (&Method::POST, Some(_)) => {
            let parts = objects.parts.remove(&key).unwrap_or_default();
            let whole: Vec<u8> = parts.into_values().flatten().collect();
            objects.whole.insert(key, whole.into());
            let done = "<ETag>1</ETag>";
            say(StatusCode::OK, in_element("CompleteMultipartUploadResult", done))
        }
        (&Method::DELETE, _) => {
            objects.whole.remove(&key);
            objects.parts.remove(&key);
            say(StatusCode::NO_CONTENT, "")
        }
        _ => say(StatusCode::METHOD_NOT_ALLOWED, ""),
    }
}

fn list(objects: &Objects, prefix: &str) -> Answer {
    let mut found = "<IsTruncated>false</IsTruncated>".to_owned();
    for (key, object) in &objects.whole {
        if key.strip_prefix(prefix).is_some_and(|name| !name.contains('/')) {
            let bytes = object.len();
            let time = "2026-01-01T00:00:00Z";
            let said = format!(
                "<Key>{key}</Key><Size>{bytes}</Size><LastModified>{time}</LastModified><ETag>1</ETag>"
            );
            found += &in_element("Contents", &said);
        }
    }
    say(StatusCode::OK, in_element("ListBucketResult", &found))
}

fn in_element(name: &str, text: &str) -> String {
    format!("<{name}>{text}</{name}>")
}

fn say(status: StatusCode, body: impl Into<Bytes>) -> Answer {
    let answer = Response::builder()
        .status(status)
        .header("ETag", "\"1\"")
        .header("Last-Modified", "Thu, 01 Jan 2026 00:00:00 GMT");
    answer.body(Full::new(body.into())).expect("these headers are well-formed")
}

fn header<'a>(request: &'a Request<Bytes>, name: &str) -> &'a str {
    request.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// What the signature of a request has to be; `None` if it is not for this store.
fn signature(request: &Request<Bytes>) -> Option<String> {
    let given = header(request, "authorization").strip_prefix("AWS4-HMAC-SHA256 Credential=")?;
    let (credential, rest) = given.split_once(", SignedHeaders=")?;
    let (signed, _) = rest.split_once(", Signature=")?;
    let scope = credential.strip_prefix(ACCESS_KEY)?.strip_prefix('/')?;
    let body = header(request, "x-amz-content-sha256");
    if body != "UNSIGNED-PAYLOAD" && body != sha256(request.body()) {
        return None;
    }
    let mut query: Vec<&str> = request.uri().query().unwrap_or_default().split('&').collect();
    query.sort_unstable();
    let headers = signed.split(';').map(|name| format!("{name}:{}\n", header(request, name)));
    let canonical = [
        request.method().as_str(),
        request.uri().path(),
        &query.join("&"),
        &headers.collect::<String>(),
        signed,
        body,
    ];
    let canonical = sha256(canonical.join("\n").as_bytes());
    let time = header(request, "x-amz-date");
    let message = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{canonical}");
    let first = format!("AWS4{SECRET_KEY}").into_bytes();
    let key = scope.split('/').fold(first, |key, part| mac(&key, part));
    Some(hex(&mac(&key, &message)))
}

fn mac(key: &[u8], message: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message.as_bytes()).as_ref().to_vec()
}

fn sha256(bytes: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, bytes).as_ref())
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("a String takes all");
        text
    })
}
