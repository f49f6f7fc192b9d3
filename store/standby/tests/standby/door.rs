//! A standby admits nobody whom its source would refuse. tests/cluster/store/test_standby_door.py has
//! the sources that demand certificates.

use etcd_client::{Client, GetOptions, WatchOptions};
use kijabi_harness::web;
use kijabi_proto::etcdserverpb::auth_client::AuthClient;
use kijabi_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
};
use kijabi_proto::standby::PromoteRequest;
use kijabi_proto::standby::promote_request::Step;
use kijabi_proto::standby::standby_client::StandbyClient;
use kijabi_standby::State;
use kijabi_store_client::Connection;

use crate::follow::standby_as_root;
use crate::support::*;

const NO_USERS: &str = "its users have not been copied";
const OLD_USERS: &str = "the source's users have changed";

/// Gives each member a Unix socket, which the cluster's own calls then use. Returns the other URLs.
fn add_sockets(cluster: &mut Cluster) -> Vec<String> {
    let mut urls = Vec::new();
    for config in &mut cluster.configs {
        urls.push(config.listen_client_urls[0].clone());
        let socket = format!("unix://{}.sock", config.data_dir.display());
        config.listen_client_urls.insert(0, socket);
    }
    urls
}

async fn standby_with_sockets(size: usize, source: &str) -> (Cluster, Vec<String>) {
    let mut standby = Cluster::prepare(size, &[source]);
    let urls = add_sockets(&mut standby);
    standby.start().await;
    standby.reaches(State::Following).await;
    (standby, urls)
}

async fn refusal(reader: &mut Client) -> Option<String> {
    let read = reader.get("k", Some(GetOptions::new().with_serializable())).await;
    read.err().map(|error| error.to_string())
}

async fn closes(url: &str) {
    eventually("it closes", async || refusal(&mut client(url).await).await).await;
}

async fn step_refusal(connection: &Connection, step: Step) -> String {
    let request = PromoteRequest { step: step.into(), revision: RAISED, ..Default::default() };
    let answer = StandbyClient::new(connection.channel()).promote(request).await;
    answer.unwrap_err().message().to_owned()
}

async fn assert_closed(url: &str, reason: &str) {
    let said = refusal(&mut client(url).await).await.unwrap();
    assert!(said.contains(reason), "{said}");
    let range = serde_json::json!({"key": "aw==", "serializable": true});
    let said = web::post_json(url, "/v3/kv/range", &range).await.1.to_string();
    assert!(said.contains(reason), "{said}");
    let connection = dial(url).await.unwrap();
    for step in [Step::Prepare, Step::Commit, Step::Abort, Step::Force] {
        let said = step_refusal(&connection, step).await;
        assert!(said.contains(reason), "{step:?}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_stays_closed_until_the_users_arrive() {
    let mut source = Cluster::primary(1).await;
    put(&mut client(source.url(0)).await, "k", "v").await;
    let (mut standby, urls) = standby_with_sockets(3, source.url(0)).await;
    enable_auth(&mut client(source.url(0)).await).await;
    assert!(standby.reaches(State::Stopped).await.contains("the role root"));
    // A member without a source learns it only from the log.
    let endpoints = std::mem::take(&mut standby.options.standby.endpoints);
    let follower = (standby.leader().await.0 + 1) % 3;
    standby.stop_member(follower).await;
    standby.start().await;
    for url in &urls {
        closes(url).await;
    }
    standby.options.standby.endpoints = endpoints;
    source.stop().await;
    standby.restart().await;
    for url in &urls {
        assert_closed(url, NO_USERS).await;
    }

    source.start().await;
    standby.options.standby.user = Some("root".into());
    standby.options.standby.password = Some(PASSWORD.into());
    standby.restart().await;
    for url in &urls {
        eventually("root reads", async || {
            refusal(&mut log_in(url, "root", PASSWORD).await?).await.is_none().then_some(())
        })
        .await;
        assert_closed(url, "user name is empty").await;
    }
    tokio::join!(standby.stop(), source.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_closes_without_a_leader_and_before_it_serves() {
    let mut source = Cluster::primary(1).await;
    let (mut single, mut pair) =
        tokio::join!(Cluster::standby(1, source.url(0)), Cluster::standby(2, source.url(0)));
    let leader = pair.leader().await.0;
    eventually("the follower is seeded", async || dump(pair.url(1 - leader)).await).await;
    tokio::join!(single.stop(), pair.stop_member(leader));
    enable_auth(&mut client(source.url(0)).await).await;
    single.start().await;
    assert_closed(single.url(0), NO_USERS).await;
    closes(pair.url(1 - leader)).await;
    assert_closed(pair.url(1 - leader), NO_USERS).await;
    tokio::join!(single.stop(), pair.stop(), source.stop());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn it_opens_again_when_etcd_does() {
    let etcd = start_etcd();
    let mut standby = Cluster::standby(1, &etcd.url).await;
    enable_auth(&mut client(&etcd.url).await).await;
    closes(standby.url(0)).await;
    assert_closed(standby.url(0), NO_USERS).await;
    log_in(&etcd.url, "root", PASSWORD).await.unwrap().auth_disable().await.unwrap();
    eventually("it opens", async || dump(standby.url(0)).await).await;
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_from_before_the_users_gets_nothing_after_them() {
    let (mut source, relay) = behind_a_relay().await;
    let mut standby = standby_as_root(&relay.url).await;
    relay.cut();
    enable_auth(&mut client(source.url(0)).await).await;
    put(&mut log_in(source.url(0), "root", PASSWORD).await.unwrap(), "secret", "v").await;
    let all = Some(WatchOptions::new().with_all_keys());
    let mut watch = client(standby.url(0)).await.watch("", all).await.unwrap();
    assert!(watch.message().await.unwrap().unwrap().created());
    relay.heal();
    let ended = watch.message().await.unwrap_err().to_string();
    assert!(ended.contains(OLD_USERS), "{ended}");
    tokio::join!(standby.stop(), source.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_password_neither_reads_nor_forces() {
    let mut source = Cluster::primary(1).await;
    enable_auth(&mut client(source.url(0)).await).await;
    let mut standby = standby_as_root(source.url(0)).await;
    let mut old = log_in(standby.url(0), "root", PASSWORD).await.unwrap();
    let mut root = log_in(source.url(0), "root", PASSWORD).await.unwrap();
    root.user_change_password("root", "new").await.unwrap();
    let said = eventually("it closes", async || refusal(&mut old).await).await;
    assert!(said.contains(OLD_USERS), "{said}");
    assert!(standby.reaches(State::Stopped).await.contains("the role root"));
    source.stop().await;
    assert!(standby.step(Step::Force).await.unwrap_err().contains(OLD_USERS));
    add_sockets(&mut standby);
    standby.restart().await;
    assert_eq!(standby.step(Step::Force).await.unwrap().revision, RAISED);
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_administrator_sets_no_fence() {
    let mut source = Cluster::primary(1).await;
    enable_auth(&mut client(source.url(0)).await).await;
    let mut root = log_in(source.url(0), "root", PASSWORD).await.unwrap();
    root.user_add("former", PASSWORD, None).await.unwrap();
    root.user_grant_role("former", "root").await.unwrap();
    let mut standby = standby_as_root(source.url(0)).await;
    let former = dial_as(standby.url(0), Some("former")).await.unwrap();
    former.check_rights().await.unwrap();
    root.user_revoke_role("former", "root").await.unwrap();
    let said = step_refusal(&former, Step::Prepare).await;
    assert!(said.contains("permission denied"), "{said}");
    put(&mut root, "k", "v").await;
    let token = standby.fence_source().await;
    assert!(step_refusal(&former, Step::Abort).await.contains("permission denied"));
    assert_eq!(standby.commit(token, false).await, Ok(vec![]));
    tokio::join!(standby.stop(), source.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn forced_without_the_users_it_stays_closed_until_it_has_its_own() {
    let mut source = Cluster::primary(1).await;
    let (mut standby, urls) = standby_with_sockets(1, source.url(0)).await;
    enable_auth(&mut client(source.url(0)).await).await;
    closes(&urls[0]).await;
    source.stop().await;
    standby.step(Step::Force).await.unwrap();
    standby.options.standby.endpoints.clear();
    standby.restart().await;
    assert_closed(&urls[0], NO_USERS).await;

    let mut owner = AuthClient::new(dial(standby.url(0)).await.unwrap().channel());
    let root = || "root".to_owned();
    let user = AuthUserAddRequest { name: root(), password: PASSWORD.into(), ..Default::default() };
    owner.user_add(user).await.unwrap();
    owner.role_add(AuthRoleAddRequest { name: root() }).await.unwrap();
    owner.user_grant_role(AuthUserGrantRoleRequest { user: root(), role: root() }).await.unwrap();
    owner.auth_enable(AuthEnableRequest {}).await.unwrap();
    log_in(&urls[0], "root", PASSWORD).await.unwrap().auth_disable().await.unwrap();
    standby.restart().await;
    put(&mut client(&urls[0]).await, "k", "v").await;
    standby.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_on_a_private_socket_has_a_private_standby() {
    const GUARDED: &str = "admits only some clients";
    let mut source = Cluster::prepare(1, &[]);
    add_sockets(&mut source);
    source.start().await;
    let mut standby = Cluster::prepare(1, &[source.url(0)]);
    let open = add_sockets(&mut standby).remove(0);
    assert!(standby.refusal().await.contains(&format!("{open} would serve anybody")));
    standby.configs[0].listen_client_urls.pop();
    standby.start().await;
    standby.reaches(State::Following).await;

    standby.configs[0].listen_client_urls.push(open.clone());
    standby.restart().await;
    assert_closed(&open, GUARDED).await;
    assert!(standby.step(Step::Prepare).await.unwrap_err().contains("would serve anybody"));
    standby.options.standby.endpoints.clear();
    standby.restart().await;
    assert_closed(&open, GUARDED).await;
    tokio::join!(standby.stop(), source.stop());
}
