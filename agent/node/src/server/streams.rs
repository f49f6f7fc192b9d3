//! Exec, attach and port-forward: proxies the upgraded connection to the runtime's streaming
//! server, which speaks the protocol.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderName, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Empty, Full, Limited};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use kijabi_net::conversation as net;
use tokio::net::TcpStream;

use super::{Body, text};
use crate::ephemeral::ephemeral_containers;
use crate::limits::{HANDSHAKE_MAX, STREAM_REFUSAL_BYTES_MAX};
use crate::pod::Shared;
use crate::pod_spec::{app_containers, init_containers};
use crate::runtime::stream::{self, Streams};
use crate::runtime::{Observed, RunState, RuntimeError};

/// Headers that are not forwarded.
const HOP_HEADERS: [HeaderName; 3] =
    [header::HOST, header::CONTENT_LENGTH, header::TRANSFER_ENCODING];

/// `exec` and `attach`: a process in a container and its streams.
pub(super) async fn process(
    shared: &Arc<Shared>,
    what: &str,
    [namespace, pod, container]: [&str; 3],
    request: Request<Incoming>,
) -> Response<Body> {
    let query = pairs(request.uri());
    let mut streams = streams(&query);
    if !(streams.stdin || streams.stdout || streams.stderr) {
        let message = "you must specify at least 1 of stdin, stdout, stderr";
        return text(StatusCode::BAD_REQUEST, message);
    }
    let (known, observed) = match find(shared, namespace, pod).await {
        Ok(found) => found,
        Err(refusal) => return refusal,
    };
    let running = observed.latest(container).filter(|run| run.state == RunState::Running);
    let Some(run) = running else {
        let message = if what == "exec" {
            format!("container not found ({container:?})")
        } else {
            format!("container {container} not found in pod {pod}_{namespace}")
        };
        return text(StatusCode::INTERNAL_SERVER_ERROR, message);
    };
    let id = run.id.clone();
    let wanted = if what == "exec" {
        let command = query.iter().filter(|(name, _)| name == "command");
        let command = command.map(|(_, word)| word.clone()).collect();
        stream::Request::Exec { container: id, command, streams }
    } else {
        // Whether a process has a terminal was decided when it started.
        streams.tty = has_terminal(&known, container);
        streams.stderr &= !streams.tty;
        stream::Request::Attach { container: id, streams }
    };
    connect(shared, &wanted, request).await
}

/// `portForward`: the ports of a pod.
pub(super) async fn ports(
    shared: &Arc<Shared>,
    namespace: &str,
    pod: &str,
    request: Request<Incoming>,
) -> Response<Body> {
    let query = pairs(request.uri());
    let named = query.iter().filter(|(name, _)| name == "port");
    let ports: Result<Vec<i32>, _> = named
        .flat_map(|(_, list)| list.split(','))
        .map(|port| port.parse::<u16>().map(i32::from))
        .collect();
    let Ok(ports) = ports else {
        return text(StatusCode::BAD_REQUEST, "invalid port");
    };
    let observed = match find(shared, namespace, pod).await {
        Ok((_, observed)) => observed,
        Err(refusal) => return refusal,
    };
    let Some(sandbox) = observed.sandboxes.iter().find(|sandbox| sandbox.ready) else {
        let message = format!("pod not found (\"{pod}_{namespace}\")");
        return text(StatusCode::INTERNAL_SERVER_ERROR, message);
    };
    let wanted = stream::Request::PortForward { sandbox: sandbox.id.clone(), ports };
    connect(shared, &wanted, request).await
}

async fn find(
    shared: &Shared,
    namespace: &str,
    pod: &str,
) -> Result<(Arc<Pod>, Observed), Response<Body>> {
    let Some(known) = shared.known.find(namespace, pod) else {
        if super::component_pod(shared, namespace, pod).is_some() {
            let message = format!("{pod} has no container: it is part of the kijabi process");
            return Err(text(StatusCode::BAD_REQUEST, message));
        }
        return Err(text(StatusCode::NOT_FOUND, "pod does not exist"));
    };
    let uid = known.metadata.uid.clone().unwrap_or_default();
    let observed = shared.runtime.observe(&uid).await.map_err(|error| refused(&error))?;
    Ok((known, observed))
}

fn has_terminal(pod: &Pod, container: &str) -> bool {
    let ephemeral = ephemeral_containers(pod);
    let mut all = app_containers(pod).iter().chain(init_containers(pod)).chain(&ephemeral);
    all.any(|it| it.name == container && it.tty == Some(true))
}

fn pairs(uri: &Uri) -> Vec<(String, String)> {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned().collect()
}

fn streams(query: &[(String, String)]) -> Streams {
    let asked = |name: &str| query.iter().any(|(key, value)| key == name && value == "1");
    let tty = asked("tty");
    // A terminal has one output.
    let stderr = asked("error") && !tty;
    Streams { stdin: asked("input"), stdout: asked("output"), stderr, tty }
}

fn refused(error: &RuntimeError) -> Response<Body> {
    let status = match error {
        RuntimeError::Refused { code: "NotFound", .. } => StatusCode::NOT_FOUND,
        RuntimeError::Refused { code: "ResourceExhausted", .. } => StatusCode::TOO_MANY_REQUESTS,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    text(status, error.to_string())
}

/// Gets a streaming URL from the runtime, and proxies the client's connection to it.
async fn connect(
    shared: &Shared,
    wanted: &stream::Request,
    request: Request<Incoming>,
) -> Response<Body> {
    let url = match shared.runtime.stream(wanted).await {
        Ok(url) => url,
        Err(error) => return refused(&error),
    };
    let asked = tokio::time::timeout(HANDSHAKE_MAX, ask(&url, &request)).await;
    let failed = |why: &str| {
        text(StatusCode::INTERNAL_SERVER_ERROR, format!("error dialing backend: {why}"))
    };
    let mut answer = match asked {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => return failed(&error.to_string()),
        Err(_) => return failed("i/o timeout"),
    };
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        let status = answer.status();
        let body = Limited::new(answer.into_body(), STREAM_REFUSAL_BYTES_MAX).collect().await;
        let message = body.map(http_body_util::Collected::to_bytes).unwrap_or_default();
        return text(status, String::from_utf8_lossy(&message));
    }
    let runtime = hyper::upgrade::on(&mut answer);
    let slot = request.extensions().get::<Arc<super::slots::Slot>>().cloned();
    let client = hyper::upgrade::on(request);
    // It ends with one of the two connections, also when the agent stops.
    kijabi_common::tasks::spawn("container-stream", async move {
        let (Ok(client), Ok(runtime)) = tokio::join!(client, runtime) else { return };
        net::relay(TokioIo::new(client), TokioIo::new(runtime)).await;
        drop(slot);
    });
    answer.map(|_| Full::new(Bytes::new()).boxed())
}

/// Forwards the client's request to the streaming server.
async fn ask(
    url: &str,
    request: &Request<Incoming>,
) -> Result<Response<Incoming>, Box<dyn std::error::Error + Send + Sync>> {
    let url: Uri = url.parse()?;
    let authority = url.authority().ok_or("the runtime's URL has no host")?;
    let port = authority.port_u16().unwrap_or(80);
    let host = authority.host().trim_matches(['[', ']']);
    let stream = TcpStream::connect((host, port)).await?;
    let _ = stream.set_nodelay(true);
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    kijabi_common::tasks::spawn("runtime-stream", async move {
        // How it ended shows on the client's side.
        let _ = connection.with_upgrades().await;
    });
    let mut forwarded = Request::new(Empty::<Bytes>::new());
    *forwarded.method_mut() = request.method().clone();
    *forwarded.uri_mut() =
        url.path_and_query().ok_or("the runtime's URL has no path")?.as_str().parse()?;
    let headers = forwarded.headers_mut();
    headers.clone_from(request.headers());
    for name in HOP_HEADERS {
        headers.remove(name);
    }
    headers.insert(header::HOST, authority.as_str().parse()?);
    Ok(sender.send_request(forwarded).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_has_one_output() {
        let asked = |query: &str| streams(&pairs(&format!("/exec?{query}").parse().unwrap()));
        let all = Streams { stdin: true, stdout: true, stderr: true, tty: false };
        assert_eq!(asked("input=1&output=1&error=1"), all);
        assert_eq!(
            asked("input=1&output=1&error=1&tty=1"),
            Streams { stderr: false, tty: true, ..all }
        );
        assert_eq!(asked("input=true&output=0"), Streams::default());
    }
}
