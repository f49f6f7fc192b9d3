//! What only a test in the server's process can see. The rest is in `tests/cluster/apiserver`.

use std::sync::Arc;
use std::time::Duration;

use kijabi_harness::poll::eventually;
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use crate::backend::cache::View;
use crate::backend::registry::Registry;
use crate::serve::tls::client_config;
use crate::testing::start_etcd;
use crate::{ApiServer, Config};

const TEMPLATES: &str = "/api/v1/namespaces/default/podtemplates";

/// Panics whenever it sees the object `poison`.
#[derive(Debug)]
struct Faulty;

impl View for Faulty {
    fn replace(&self, objects: &[(&str, Value)]) {
        for (place, object) in objects {
            self.change(place, Some(object));
        }
    }

    fn change(&self, place: &str, object: Option<&Value>) {
        assert!(object.is_none() || !place.ends_with("poison"), "as the test wants");
    }
}

/// Sends the administrator's request, and returns the connection once the response begins.
async fn send(server: &ApiServer, request: &str, body: &str) -> impl AsyncRead + Unpin + use<> {
    let (pki, address) = (server.pki(), server.local_addr());
    let admin = pki.client("admin", Some("system:masters")).unwrap();
    let tls = TlsConnector::from(Arc::new(client_config(pki.ca_pem(), Some(&admin)).unwrap()));
    let stream = TcpStream::connect(address).await.unwrap();
    let mut stream = tls.connect(ServerName::IpAddress(address.ip().into()), stream).await.unwrap();
    let head = format!("Host: x\r\nConnection: close\r\nContent-Length: {}", body.len());
    stream
        .write_all(format!("{request} HTTP/1.1\r\n{head}\r\n\r\n{body}").as_bytes())
        .await
        .unwrap();
    stream.read_exact(&mut [0; "HTTP/1.1 ".len()]).await.unwrap();
    stream
}

/// Repeats a request until its response, which is returned, has this status code.
async fn until(server: &ApiServer, code: &str, request: &str, body: &str) -> String {
    eventually(request, async || {
        let mut response = String::new();
        send(server, request, body).await.read_to_string(&mut response).await.unwrap();
        if response.starts_with(code) { Ok(response) } else { Err(response) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_server_is_unhealthy_while_a_task_panics_and_frees_its_port_when_it_stops() {
    let (etcd, folder) = (start_etcd(), tempfile::tempdir().unwrap());
    let config = Config {
        listen: ([127, 0, 0, 1], 0).into(),
        etcd_endpoints: vec![etcd.url.clone()],
        pki_dir: folder.path().join("pki"),
        ..Config::default()
    };
    let server = &ApiServer::start(config).await.unwrap();
    until(server, "200", "GET /readyz", "").await;
    let kind = Registry::kind("", "v1", "podtemplates").unwrap();
    server.registry.cache(kind).unwrap().keep(Arc::new(Faulty));
    let create = async |name: &str| {
        let spec = json!({"containers": [{"name": "c", "image": "i"}]});
        let body = json!({"metadata": {"name": name}, "template": {"spec": spec}});
        until(server, "201", &format!("POST {TEMPLATES}"), &body.to_string()).await
    };

    create("poison").await;
    for request in ["GET /livez", "GET /readyz"] {
        assert!(until(server, "500", request, "").await.contains("[-]tasks failed"));
    }
    let metrics = until(server, "200", "GET /metrics", "").await;
    assert!(metrics.contains(r#"kijabi_role_up{role="kube-apiserver"} 0"#));
    assert!(metrics.contains(r#"kijabi_task_panics_total{task="watch-cache"}"#));

    // All else is served meanwhile, so the cause can be removed.
    until(server, "200", "GET /api/v1/namespaces", "").await;
    until(server, "200", &format!("DELETE {TEMPLATES}/poison"), "").await;
    create("sound").await;
    until(server, "200", "GET /readyz", "").await;
    let cached = until(server, "200", &format!("GET {TEMPLATES}?resourceVersion=0"), "").await;
    assert!(cached.contains("sound") && !cached.contains("poison"), "{cached}");

    let mut watch = send(server, "GET /api/v1/namespaces?watch=1", "").await;
    server.shutdown().await;
    let mut rest = Vec::new();
    let ended = tokio::time::timeout(Duration::from_secs(10), watch.read_to_end(&mut rest)).await;
    assert!(ended.is_ok() && rest.starts_with(b"200"), "the watch is still open");
    TcpListener::bind(server.local_addr()).await.unwrap();
}
