//! The HTTP client of probes and hooks. As in Kubernetes, it does not verify certificates.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::{Container as ApiContainer, HTTPGetAction};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kijabi_common::ip::host_port;
use kijabi_net::tls::{self, Trust};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;

use crate::limits::{PROBE_BODY_BYTES, PROBE_REDIRECTS_MAX};

/// The most header fields in a response.
const HEADERS_MAX: usize = 1_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) host: String,
    pub(super) port: u16,
    path: String,
    tls: bool,
    headers: Vec<(String, String)>,
}

impl Request {
    /// The request a probe or hook describes, to the pod unless it names a host.
    pub(super) fn new(
        get: &HTTPGetAction,
        wanted: &ApiContainer,
        ip: &str,
    ) -> Result<Self, String> {
        let path = get.path.as_deref().unwrap_or_default();
        // Escapes what a request line cannot carry, and leaves a fragment out.
        let url = format!("http://pod/{}", path.strip_prefix('/').unwrap_or(path));
        let url = url::Url::parse(&url).map_err(|error| error.to_string())?;
        let headers = get.http_headers.iter().flatten();
        Ok(Self {
            host: get.host.clone().filter(|it| !it.is_empty()).unwrap_or_else(|| ip.to_owned()),
            port: port(&get.port, wanted)?,
            path: url[url::Position::BeforePath..url::Position::AfterQuery].to_owned(),
            tls: get.scheme.as_deref() == Some("HTTPS"),
            headers: headers.map(|it| (it.name.clone(), it.value.clone())).collect(),
        })
    }

    /// The request that a `Location` header leads to; `None` if that is on another host.
    fn redirected(&self, location: &str) -> Option<Self> {
        let scheme = if self.tls { "https" } else { "http" };
        let base = url::Url::parse(&format!(
            "{scheme}://{}{}",
            host_port(&self.host, self.port),
            self.path
        ))
        .ok()?;
        let url = base.join(location).ok().filter(|it| it.host() == base.host())?;
        Some(Self {
            port: url.port_or_known_default()?,
            path: url[url::Position::BeforePath..url::Position::AfterQuery].to_owned(),
            tls: url.scheme() == "https",
            ..self.clone()
        })
    }
}

/// Resolves a numeric or named container port.
pub(super) fn port(port: &IntOrString, wanted: &ApiContainer) -> Result<u16, String> {
    let number = match port {
        IntOrString::Int(number) => Some(*number),
        IntOrString::String(name) => wanted
            .ports
            .iter()
            .flatten()
            .find(|it| it.name.as_ref() == Some(name))
            .map(|it| it.container_port)
            .or_else(|| name.parse().ok()),
    };
    number.and_then(|number| u16::try_from(number).ok()).filter(|number| *number > 0).ok_or_else(
        || match port {
            IntOrString::Int(number) => format!("invalid port number: {number}"),
            IntOrString::String(name) => format!("port {name:?} is not declared by the container"),
        },
    )
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Answer {
    pub(super) status: u16,
    pub(super) body: String,
    /// False if the time ran out while the body was being read.
    pub(super) is_complete: bool,
    location: Option<String>,
}

/// Sends the request. `time_limit` includes redirects.
pub(super) async fn get(request: &Request, time_limit: Duration) -> Result<Answer, String> {
    let late = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)";
    let mut head = None;
    let answer = tokio::time::timeout(time_limit, follow(request.clone(), &mut head)).await;
    answer.unwrap_or_else(|_| head.ok_or_else(|| late.to_owned())).map_err(|error| {
        let scheme = if request.tls { "https" } else { "http" };
        let Request { host, port, path, .. } = request;
        format!("Get \"{scheme}://{}{path}\": {error}", host_port(host, port))
    })
}

/// Follows redirects on the same host. One that leads elsewhere is returned as the answer.
/// `head` has the answer whose body is being read.
async fn follow(mut request: Request, head: &mut Option<Answer>) -> Result<Answer, String> {
    for _ in 0..PROBE_REDIRECTS_MAX {
        let answer = exchange(&request, head).await?;
        *head = None;
        let location =
            answer.location.as_deref().filter(|_| matches!(answer.status, 301..=303 | 307 | 308));
        match location.and_then(|it| request.redirected(it)) {
            Some(next) => request = next,
            None => return Ok(answer),
        }
    }
    Err(format!("stopped after {PROBE_REDIRECTS_MAX} redirects"))
}

async fn exchange(request: &Request, head: &mut Option<Answer>) -> Result<Answer, String> {
    let Request { host, port, .. } = request;
    let stream = TcpStream::connect((host.as_str(), *port)).await.map_err(|error| {
        format!("dial tcp {}: connect: {}", host_port(host, port), go_errno(&error))
    })?;
    if !request.tls {
        return send_over(request, TokioIo::new(stream), head).await;
    }
    let name = ServerName::try_from(host.clone()).map_err(|error| error.to_string())?;
    let config = tls::client(Trust::Anyone, None, &[]).map_err(|error| error.to_string())?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let stream = connector.connect(name, stream).await.map_err(|error| error.to_string())?;
    send_over(request, TokioIo::new(stream), head).await
}

/// A connection error in Go's words, which are what users know from events.
pub(super) fn go_errno(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        std::io::ErrorKind::HostUnreachable => "no route to host".to_owned(),
        std::io::ErrorKind::NetworkUnreachable => "network is unreachable".to_owned(),
        _ => error.to_string(),
    }
}

async fn send_over<S>(
    request: &Request,
    stream: S,
    head: &mut Option<Answer>,
) -> Result<Answer, String>
where
    S: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    // Go's client accepts these.
    let (mut sender, connection) = hyper::client::conn::http1::Builder::new()
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .max_headers(HEADERS_MAX)
        .handshake(stream)
        .await
        .map_err(|error| error.to_string())?;
    let mut builder = http::Request::get(&request.path);
    let has = |name: &str| request.headers.iter().any(|(it, _)| it.eq_ignore_ascii_case(name));
    for (name, default) in [
        ("Host", host_port(&request.host, request.port)),
        ("User-Agent", format!("kube-probe/1.{}", kijabi_model::version::MINOR)),
        ("Accept", "*/*".to_owned()),
    ] {
        if !has(name) {
            builder = builder.header(name, default);
        }
    }
    for (name, value) in &request.headers {
        builder = builder.header(name, value.as_bytes());
    }
    let ask = builder
        .header("Connection", "close")
        .body(Empty::<bytes::Bytes>::new())
        .map_err(|error| error.to_string())?;
    let talk = async {
        let answer = sender.send_request(ask).await.map_err(|error| error.to_string())?;
        let status = answer.status().as_u16();
        let location =
            answer.headers().get("location").and_then(|it| it.to_str().ok()).map(str::to_owned);
        let head =
            head.insert(Answer { status, location, body: String::new(), is_complete: false });
        let mut body = answer.into_body();
        let mut bytes = Vec::new();
        while bytes.len() < PROBE_BODY_BYTES {
            match body.frame().await {
                Some(Ok(frame)) => bytes.extend(frame.into_data().unwrap_or_default()),
                Some(Err(_)) | None => break,
            }
        }
        bytes.truncate(PROBE_BODY_BYTES);
        let body = String::from_utf8_lossy(&bytes).into_owned();
        Ok(Answer { body, is_complete: true, ..head.clone() })
    };
    // The connection is driven here, so that nothing of it outlives the request.
    let mut connection = std::pin::pin!(connection);
    let mut talk = std::pin::pin!(talk);
    tokio::select! {
        answer = &mut talk => answer,
        ended = &mut connection => match ended {
            Ok(()) => talk.await,
            Err(error) => Err(error.to_string()),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_late_body_differs_from_a_late_answer() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = IntOrString::Int(listener.local_addr().unwrap().port().into());
        let action = HTTPGetAction { port, ..HTTPGetAction::default() };
        let request = Request::new(&action, &ApiContainer::default(), "127.0.0.1").unwrap();
        let whole = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
        for (missing, is_complete) in [(0, Some(true)), (1, Some(false)), (3, None)] {
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.read_u8().await.unwrap();
                stream.write_all(&whole.as_bytes()[..whole.len() - missing]).await.unwrap();
                stream
            };
            let (answer, _open) = tokio::join!(get(&request, Duration::from_secs(3)), serve);
            assert_eq!(answer.ok().map(|it| it.is_complete), is_complete, "{missing}");
        }
    }

    #[tokio::test]
    async fn a_header_may_have_text_beyond_ascii() {
        use tokio::io::{AsyncBufReadExt as _, BufReader};

        let action = serde_json::json!({"port": 80, "httpHeaders": [{"name": "A", "value": "é"}]});
        let action = serde_json::from_value(action).unwrap();
        let request = Request::new(&action, &ApiContainer::default(), "127.0.0.1").unwrap();
        let (near, far) = tokio::io::duplex(1024);
        let receive = async {
            let mut lines = BufReader::new(far).lines();
            while !lines.next_line().await.unwrap().unwrap().eq_ignore_ascii_case("a: é") {}
        };
        let mut head = None;
        let _ = tokio::join!(send_over(&request, TokioIo::new(near), &mut head), receive);
    }

    #[test]
    fn ports_are_found_by_number_and_by_name() {
        let wanted: ApiContainer = serde_json::from_value(serde_json::json!({
            "name": "c", "ports": [{"name": "web", "containerPort": 8080}]}))
        .unwrap();
        assert_eq!(port(&IntOrString::Int(80), &wanted), Ok(80));
        assert_eq!(port(&IntOrString::String("web".to_owned()), &wanted), Ok(8080));
        assert!(port(&IntOrString::String("none".to_owned()), &wanted).is_err());
        assert!(port(&IntOrString::Int(70_000), &wanted).is_err());
    }
}
