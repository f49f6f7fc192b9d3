//! Read-only queries to a store member's peer port.
//!
//! A member that starts without a quorum serves no clients, but it answers here.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use kijabi_pki::StorePki;
use kijabi_proto::command::MembersRequest;
use kijabi_proto::command::membership_client::MembershipClient;
use kijabi_proto::etcdserverpb as pb;
use kijabi_proto::peer::peer_client::PeerClient;
use kijabi_proto::peer::{GoneRequest, LogId, Vote};
use kijabi_store_client::{Link, TlsFiles};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::machine::layout;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// The kernel accepts a connection however busy its machine is.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// A member that has answered.
pub(crate) struct Peer {
    link: Link,
    cluster_id: u64,
    /// Its view of the membership.
    pub(crate) members: Vec<pb::Member>,
}

/// The address in a peer URL of a machine's member.
pub fn address(url: &str) -> Option<SocketAddr> {
    url.strip_prefix("https://")?.parse().ok()
}

/// Where the other members reach this one.
pub fn address_of(member: &pb::Member) -> Option<SocketAddr> {
    member.peer_ur_ls.iter().find_map(|url| address(url))
}

/// Whether the member `id` runs at this address.
pub async fn runs_at(data: &Path, at: SocketAddr, id: u64) -> bool {
    let Ok(Some(peer)) = Peer::ask(data, at).await else { return false };
    matches!(&peer.members[..], [only] if only.id == id) || peer.log_end(id).await.is_some()
}

impl Peer {
    /// `None` if nothing listens. An error means that a process has the port, but it hangs or the
    /// TLS handshake fails.
    pub(crate) async fn ask(data: &Path, at: SocketAddr) -> anyhow::Result<Option<Self>> {
        let pki = StorePki::at(&data.join(layout::PKI_DIR));
        let tls = TlsFiles {
            ca_file: Some(pki.ca()),
            identity_files: Some(pki.peer()),
            skips_verification: false,
        };
        let asked = async {
            let link = Link::new(&format!("https://{at}"), &tls, RESPONSE_TIMEOUT, "kijabi")?;
            let link = link.connected().await?;
            let mut client = MembershipClient::new(link.clone());
            let answer = client.members(MembersRequest::default()).await;
            let answer = answer.map_err(|status| anyhow!("{}", status.message()))?.into_inner();
            anyhow::Ok(Self { link, cluster_id: answer.cluster_id, members: answer.members })
        };
        match timeout(RESPONSE_TIMEOUT, asked).await.context("no answer in time").flatten() {
            Ok(peer) => Ok(Some(peer)),
            Err(error) => match timeout(ACCEPT_TIMEOUT, TcpStream::connect(at)).await {
                Ok(Ok(_)) => Err(error),
                _ => Ok(None),
            },
        }
    }

    /// The last entry of its Raft log, if it is the member `id`.
    pub(crate) async fn log_end(&self, id: u64) -> Option<LogId> {
        // The port answers other members only. Asked about no leader, `Gone` just reports the log.
        let sender = self.members.iter().find(|member| member.id != id)?.id;
        let mut request = tonic::Request::new(GoneRequest { leader: Some(Vote::default()) });
        for (name, id) in
            [("x-etcd-cluster-id", self.cluster_id), ("x-server-from", sender), ("x-raft-to", id)]
        {
            request.metadata_mut().insert(name, format!("{id:x}").parse().ok()?);
        }
        let mut client = PeerClient::new(self.link.clone());
        let answer = timeout(RESPONSE_TIMEOUT, client.gone(request)).await.ok()?.ok()?;
        Some(answer.into_inner().last.unwrap_or_default())
    }
}
