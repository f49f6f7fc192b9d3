//! Queries over UDP for the addresses of Services.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use futures::FutureExt as _;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use serde_json::json;
use tokio::net::UdpSocket;

use super::{Asker, CLIENTS, Companion, Edge, Rate};
use crate::cluster::roles::free_ports;
use crate::cluster::{POLL, manifests, observe};

/// Each client asks for a Service of its own.
pub(super) async fn create_services(client: &kube::Client) -> anyhow::Result<()> {
    for number in 0..CLIENTS {
        let body = json!({"spec": {"ports": [{"port": 80}]}});
        let name = format!("service-{number}");
        let (path, service) = manifests::object("v1", "Service", Some("default"), &name, body);
        observe::apply(client, &path, &service).await?;
    }
    Ok(())
}

impl Edge {
    /// Measures our DNS server, or the CoreDNS at this path with the plug-ins that k3s uses for
    /// these names.
    pub(crate) async fn dns(
        &self,
        coredns: Option<&Path>,
        length: Duration,
    ) -> anyhow::Result<Rate> {
        let nothing: Companion = Box::new(|| std::future::pending().boxed_local());
        let Some(coredns) = coredns else {
            let kubeconfig = format!("--kubeconfig={}", self.kubeconfig.display());
            self.roles.start("bench-dns", &[&kubeconfig])?;
            let port = async {
                loop {
                    let log = std::fs::read_to_string(self.roles.log("bench-dns"));
                    let log = log.unwrap_or_default();
                    match log.lines().find_map(|it| it.strip_prefix("port ")?.parse().ok()) {
                        Some(port) => return port,
                        None => tokio::time::sleep(POLL).await,
                    }
                }
            };
            return self.measure::<Resolver>("bench-dns", port, length, nothing).await;
        };
        let [port, metrics] = free_ports()?;
        let corefile = format!(
            ".:{port} {{\n bind 127.0.0.1\n errors\n prometheus 127.0.0.1:{metrics}\n cache 30\n \
             kubernetes cluster.local {{\n kubeconfig bench.conf bench\n }}\n}}\n"
        );
        std::fs::write(self.roles.file("Corefile"), corefile)?;
        self.roles.spawn("coredns", coredns, &["-conf=Corefile"])?;
        self.measure::<Resolver>("coredns", async { port }, length, nothing).await
    }
}

struct Resolver {
    socket: UdpSocket,
    query: Vec<u8>,
}

impl Asker for Resolver {
    async fn connect(server: SocketAddr, number: usize) -> anyhow::Result<Self> {
        let socket = UdpSocket::bind((server.ip(), 0)).await?;
        socket.connect(server).await?;
        let name = Name::from_ascii(format!("service-{number}.default.svc.cluster.local."))?;
        let mut query = Message::query();
        query.add_query(Query::query(name, RecordType::A));
        Ok(Self { socket, query: query.to_vec()? })
    }

    async fn ask(&mut self) -> anyhow::Result<()> {
        let mut answer = [0; 512];
        self.socket.send(&self.query).await?;
        self.socket.recv(&mut answer).await?;
        // The header is enough: the id, the response code and the number of answers.
        let (code, answers) = (answer[3] & 0xf, answer[7]);
        anyhow::ensure!(
            answer[..2] == self.query[..2] && code == 0 && answers == 1,
            "a reply with response code {code} and {answers} answers"
        );
        Ok(())
    }
}
