//! Endpoints and credentials of the store's members.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use kijabi_pki::StorePki;
use kijabi_proto::etcdserverpb as pb;

use super::store::Client;
use crate::machine::layout;

/// How long the member that is to go may take to show that it is alive.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// How the store is reached.
#[derive(Args, Clone, Debug)]
pub(crate) struct Access {
    /// Client URLs of members, separated by commas; the first that answers is asked.
    #[arg(
        long,
        global = true,
        value_delimiter = ',',
        env = "ETCDCTL_ENDPOINTS",
        default_value = "http://127.0.0.1:2379"
    )]
    pub(crate) endpoints: Vec<String>,
    /// CA of the members' certificates, for https endpoints.
    #[arg(long, global = true, env = "ETCDCTL_CACERT")]
    pub(crate) cacert: Option<PathBuf>,
    /// This client's certificate.
    #[arg(long, global = true, env = "ETCDCTL_CERT", requires = "key")]
    pub(crate) cert: Option<PathBuf>,
    /// Its private key.
    #[arg(long, global = true, env = "ETCDCTL_KEY", requires = "cert")]
    pub(crate) key: Option<PathBuf>,
    /// User and password as `name:password`, if authentication is on.
    #[arg(long, global = true, env = "ETCDCTL_USER")]
    pub(crate) user: Option<String>,
    /// Seconds that one request may take.
    #[arg(long, global = true, default_value_t = 10)]
    pub(crate) command_timeout: u64,
}

impl Access {
    /// The member of the machine with this data directory, with the certificates that the other
    /// members accept.
    pub(crate) fn of_machine(data: &Path) -> Self {
        let pki = StorePki::at(&data.join(layout::PKI_FOLDER));
        let (cert, key) = pki.client();
        let has_all = [&pki.ca(), &cert, &key].iter().all(|path| path.exists());
        Self {
            endpoints: vec![layout::store_socket(data)],
            cacert: has_all.then(|| pki.ca()),
            cert: has_all.then_some(cert),
            key: has_all.then_some(key),
            user: None,
            command_timeout: 10,
        }
    }

    /// The same credentials for other endpoints.
    pub(crate) fn at(&self, endpoints: Vec<String>) -> Self {
        Self { endpoints, ..self.clone() }
    }

    pub(crate) fn timeout(&self) -> Duration {
        Duration::from_secs(self.command_timeout)
    }
}

/// The members as `--initial-cluster` takes them; `name` is the one that has not told its own yet.
pub(crate) fn initial_cluster(name: &str, added: u64, members: &[pb::Member]) -> String {
    let pairs = members.iter().flat_map(|member| {
        let name = if member.id == added { name } else { &member.name };
        member.peer_ur_ls.iter().map(move |url| format!("{name}={url}"))
    });
    pairs.collect::<Vec<_>>().join(",")
}

/// Whether the member answers on one of its client URLs.
pub(crate) async fn is_alive(access: &Access, member: &pb::Member) -> bool {
    let endpoints = member.client_ur_ls.clone();
    let asked = async {
        let client = Client::connect(&Access { endpoints, ..access.clone() }).await?;
        client.member_id().await
    };
    let answer = tokio::time::timeout(ALIVE_TIMEOUT, asked).await;
    matches!(answer, Ok(Ok(id)) if id == member.id)
}
