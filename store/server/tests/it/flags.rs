//! Rarely used values of etcd's flags.

use kijabi_harness::authority::{Authority, Defect};
use kijabi_harness::clients::put;
use kijabi_harness::embedded::{Cluster, config, start};
use kijabi_harness::poll::{TIMEOUT, eventually};
use kijabi_harness::ports::free_port;
use kijabi_harness::web::raw;
use kijabi_server::config::TlsFiles;
use kijabi_server::{Config, Member};

use crate::tls_client::Client;

#[tokio::test(flavor = "multi_thread")]
async fn one_port_takes_clients_with_and_without_tls() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Authority::new(dir.path(), "ca");
    let server = ca.issue("server", 1, &["127.0.0.1"], Defect::None);
    // Port 0 would give each URL a different port.
    let (address, socket) = (format!("127.0.0.1:{}", free_port()), dir.path().join("both"));
    let urls = [
        format!("http://{address}"),
        format!("https://{address}"),
        format!("unix://{}", socket.display()),
        format!("unixs://{}", socket.display()),
    ];
    let config = Config {
        data_dir: dir.path().join("data"),
        listen_client_urls: urls.to_vec(),
        client_tls: TlsFiles {
            cert_file: Some(server.cert.clone()),
            key_file: Some(server.key.clone()),
            ..TlsFiles::default()
        },
        ..Config::default()
    };
    let member = Member::start(config).await.unwrap();
    assert_eq!(member.client_urls(), urls);
    let address = member.client_addrs()[0];
    for _ in 0..2 {
        let secure = Client::new(&ca.file(), None).get(address, "/health").await.unwrap();
        assert_eq!(secure.status, "HTTP/1.1 200 OK");
        let request = b"GET /health HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
        let plain = raw(address, request).await;
        assert!(plain.starts_with("HTTP/1.1 200"), "{plain}");
    }
    let mut client = etcd_client::Client::connect([&urls[0]], None).await.unwrap();
    client.put("k", "v", None).await.unwrap();
    // A silent connection does not delay the shutdown.
    let _silent = tokio::net::TcpStream::connect(address).await.unwrap();
    tokio::time::timeout(TIMEOUT, member.shutdown()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn members_reach_each_other_by_unix_sockets() {
    let sockets = tempfile::tempdir().unwrap();
    let unix = format!("unix://{}/", sockets.path().display());
    let cluster = Cluster::start_with(3, |config| {
        let path = |url: &mut String| *url = url.replace("http://127.0.0.1:", &unix);
        config.listen_peer_urls.iter_mut().for_each(path);
        config.initial_advertise_peer_urls.iter_mut().for_each(path);
        path(&mut config.initial_cluster);
    });
    let cluster = cluster.await;
    for number in 0..3 {
        cluster.client(number).await.put("k", "v", None).await.unwrap();
    }
    let members = cluster.client(0).await.member_list().await.unwrap();
    assert!(members.members().iter().all(|member| member.peer_urls()[0].starts_with(&unix)));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_works_on_an_empty_directory() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config { force_new_cluster: true, ..config(dir.path()) };
    for revision in [2, 3] {
        let (member, mut client) = start(config.clone()).await;
        assert_eq!(put(&mut client, "k", "v").await, revision);
        member.shutdown().await;
    }
}

/// It must exit cleanly, so that a service manager does not restart it.
#[tokio::test(flavor = "multi_thread")]
async fn restarted_removed_member_exits_cleanly() {
    let mut cluster = Cluster::start(3).await;
    let removed_member = (cluster.leader().await + 1) % 3;
    let id = cluster.id(removed_member).await;
    let client = cluster.client((removed_member + 1) % 3).await;
    eventually("the member is removed", async || {
        let removed = client.clone().member_remove(id).await.map_err(|error| error.to_string());
        removed.map_or_else(|reason| reason.contains("member not found"), |_| true)
    })
    .await;
    let ended = tokio::time::timeout(TIMEOUT, cluster.member(removed_member).wait());
    ended.await.unwrap().unwrap();
    cluster.stop(removed_member).await;
    for _ in 0..2 {
        let starting = Member::start(cluster.configs[removed_member].clone());
        let start_error = tokio::time::timeout(TIMEOUT, starting).await.unwrap().err().unwrap();
        assert!(start_error.is_farewell() && !start_error.is_usage(), "{start_error}");
    }
    cluster.shutdown().await;
}
