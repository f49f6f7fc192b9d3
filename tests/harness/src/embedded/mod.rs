//! Members in the test's own process.
//!
//! The unit tests of `kijabi-server` must not use this crate: they are a second build of the server,
//! whose types are not the ones here. Its tests in `tests/it` use the same build.

mod cluster;
mod killable;
pub mod reconfig;

use std::path::Path;

use etcd_client::Client;
use kijabi_server::backup::NewMember;
use kijabi_server::config::TlsFiles;
use kijabi_server::{Config, Member, embed};

pub use self::cluster::Cluster;
pub use self::killable::Killable;
use crate::authority::{Authority, CertFiles};

/// A single member on a free port, with its data in `data` below `dir`.
pub fn config(dir: &Path) -> Config {
    embed::config(dir.join("data"))
}

/// Starts a member, and connects to it.
pub async fn start(config: Config) -> (Member, Client) {
    let member = Member::start(config).await.unwrap();
    let client = Client::connect(member.client_urls(), None).await.unwrap();
    (member, client)
}

/// Restores a member with the default name and peer URL into `data_dir`.
pub fn new_member(data_dir: &Path) -> NewMember {
    NewMember {
        name: "default".into(),
        initial_cluster: "default=http://localhost:2380".into(),
        initial_cluster_token: "etcd-cluster".into(),
        initial_advertise_peer_urls: "http://localhost:2380".into(),
        data_dir: data_dir.to_owned(),
        wal_dir: None,
        bump_revision: 0,
        mark_compacted: false,
    }
}

/// A listener that shows `server`, and demands a certificate of `ca`.
pub fn mutual_tls(ca: &Authority, server: &CertFiles) -> TlsFiles {
    TlsFiles {
        cert_file: Some(server.cert.clone()),
        key_file: Some(server.key.clone()),
        trusted_ca_file: Some(ca.file()),
        client_cert_auth: true,
        ..TlsFiles::default()
    }
}
