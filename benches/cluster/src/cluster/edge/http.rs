//! Requests over HTTP/1.1 with keep-alive, through a proxy to a backend in this process.
//!
//! Client and backend do no more than find the end of a message: they share the cores with the proxy.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use futures::FutureExt as _;
use kijabi_common::tasks;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::{Asker, Companion, Edge, Rate};
use crate::cluster::roles::free_ports;
use crate::cluster::{manifests, observe};

const REQUEST: &[u8] = b"GET /index.html HTTP/1.1\r\nHost: bench.test\r\nAccept: */*\r\n\r\n";
const BODY_BYTES: usize = 1_024;
/// The last byte of the body, and of no header.
const END: u8 = b'$';

impl Edge {
    /// An address of this machine for the backend, because an endpoint must not be a loopback address.
    pub(crate) fn own_address() -> anyhow::Result<IpAddr> {
        let socket = std::net::UdpSocket::bind("0.0.0.0:0")?;
        // Looks a route up and sends nothing.
        socket.connect("198.51.100.1:9").context("this machine has no default route for IPv4")?;
        Ok(socket.local_addr()?.ip())
    }

    /// Measures our ingress, or the nginx at this path with the headers that ingress-nginx sets.
    pub(crate) async fn ingress(
        &self,
        nginx: Option<&Path>,
        length: Duration,
    ) -> anyhow::Result<Rate> {
        let listener = std::net::TcpListener::bind((Self::own_address()?, 0))?;
        listener.set_nonblocking(true)?;
        let (backend, [port]) = (listener.local_addr()?, free_ports()?);
        let role = if let Some(nginx) = nginx {
            std::fs::write(self.roles.file("nginx.conf"), nginx_conf(port, backend))?;
            self.roles.spawn("nginx", nginx, &["-p", ".", "-e", "stderr", "-c", "nginx.conf"])?;
            "nginx"
        } else {
            self.route_to(backend).await?;
            let kubeconfig = format!("--kubeconfig={}", self.kubeconfig.display());
            let address = format!("--address={}", backend.ip());
            self.roles
                .start("ingress", &[&kubeconfig, &address, &format!("--ingress-ports={port},0")])?;
            "ingress"
        };
        let serving: Companion =
            Box::new(|| serve(listener).map(|Err(error)| error.into()).boxed_local());
        self.measure::<Browser>(role, async { port }, length, serving).await
    }

    async fn route_to(&self, backend: SocketAddr) -> anyhow::Result<()> {
        let one = |api, kind, body| manifests::object(api, kind, Some("default"), "web", body);
        let slice = json!({
            "metadata": {"labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4",
            "ports": [{"name": "", "port": backend.port()}],
            "endpoints": [{"addresses": [backend.ip()]}],
        });
        let path = json!({"path": "/", "pathType": "Prefix",
            "backend": {"service": {"name": "web", "port": {"number": 80}}}});
        let ingress = json!({"spec": {"ingressClassName": "kijabi",
            "rules": [{"host": "bench.test", "http": {"paths": [path]}}]}});
        for (path, object) in [
            one("v1", "Service", json!({"spec": {"ports": [{"port": 80}]}})),
            one("discovery.k8s.io/v1", "EndpointSlice", slice),
            one("networking.k8s.io/v1", "Ingress", ingress),
        ] {
            observe::apply(&self.client, &path, &object).await?;
        }
        Ok(())
    }
}

fn nginx_conf(port: u16, backend: SocketAddr) -> String {
    format!(
        r#"daemon off; pid nginx.pid; worker_processes auto;
events {{ worker_connections 1024; }}
http {{
    access_log off; keepalive_requests 1000000000;
    client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    upstream web {{ server {backend}; keepalive 320; keepalive_requests 10000; }}
    server {{
        listen 127.0.0.1:{port} reuseport; server_name bench.test;
        location / {{
            proxy_pass http://web; proxy_http_version 1.1; proxy_buffering off;
            proxy_set_header Connection ""; proxy_set_header Host $host;
            proxy_set_header X-Request-ID $request_id; proxy_set_header X-Real-IP $remote_addr;
            proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Forwarded-Host $host;
            proxy_set_header X-Forwarded-Port $server_port; proxy_set_header X-Forwarded-Proto $scheme;
        }}
    }}
}}
"#
    )
}

async fn serve(listener: std::net::TcpListener) -> std::io::Result<std::convert::Infallible> {
    let listener = TcpListener::from_std(listener)?;
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: {BODY_BYTES}\r\n\r\n"
    );
    let response = bytes::Bytes::from([head.as_bytes(), &[b'x'; BODY_BYTES - 1], &[END]].concat());
    loop {
        let ((mut socket, _), response) = (listener.accept().await?, response.clone());
        socket.set_nodelay(true)?;
        tasks::spawn("backend", async move {
            let mut request = Vec::with_capacity(1_024);
            while socket.read_buf(&mut request).await.is_ok_and(|read| read > 0) {
                if request.ends_with(b"\r\n\r\n") {
                    request.clear();
                    let _ = socket.write_all(&response).await;
                }
            }
        });
    }
}

struct Browser {
    socket: TcpStream,
    response: Vec<u8>,
}

impl Asker for Browser {
    async fn connect(server: SocketAddr, _number: usize) -> anyhow::Result<Self> {
        let socket = TcpStream::connect(server).await?;
        socket.set_nodelay(true)?;
        Ok(Self { socket, response: Vec::with_capacity(4 * BODY_BYTES) })
    }

    async fn ask(&mut self) -> anyhow::Result<()> {
        const OK: &[u8] = b"HTTP/1.1 200";
        self.response.clear();
        self.socket.write_all(REQUEST).await?;
        while self.response.last() != Some(&END) {
            let read = self.socket.read_buf(&mut self.response).await?;
            anyhow::ensure!(read > 0, "the proxy closed the connection");
            let status = &self.response[..OK.len().min(self.response.len())];
            anyhow::ensure!(OK.starts_with(status), "an answer with {}", status.escape_ascii());
        }
        Ok(())
    }
}
