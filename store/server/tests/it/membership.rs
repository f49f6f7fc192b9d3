//! Membership changes under write load.

use etcd_client::{GetOptions, MemberAddOptions};
use kijabi_common::tasks;
use kijabi_harness::embedded::Cluster;
use kijabi_harness::embedded::reconfig::{
    Load, add_and_start, add_config, error_message, list_members, no_strict_checks,
    set_initial_cluster, written,
};
use kijabi_harness::poll::{TIMEOUT, eventually};
use kijabi_harness::web;
use kijabi_server::{Config, Member};

use crate::rejoin::assert_rejects_writes;

/// The error of a start that must fail.
async fn start_error(config: Config) -> String {
    match Member::start(config).await {
        Ok(_) => panic!("the member started"),
        Err(error) => error.to_string(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_grows_to_five_and_shrinks_to_one_under_load_and_loses_nothing() {
    let mut cluster = Cluster::start_with(1, no_strict_checks).await;
    let load = Load::start(&cluster);
    for size in 2..=5 {
        add_and_start(&mut cluster, size - 2, false).await;
        load.retarget(&cluster);
        assert_eq!(list_members(&cluster, 0).await.len(), size);
    }
    // Every added member votes, so the cluster keeps a quorum as the first ones are removed.
    for number in 0..4 {
        let id = cluster.id(number).await;
        // Through the member that stays, so that a leader is removed through a follower.
        let mut client = cluster.client(4).await;
        let remaining = client.member_remove(id).await.unwrap();
        assert_eq!(remaining.members().len(), 4 - number);
        assert!(remaining.members().iter().all(|member| member.id() != id));
        // The removed member notices and stops without an error.
        let removed = cluster.members[number].take().unwrap();
        load.retarget(&cluster);
        tokio::time::timeout(TIMEOUT, removed.wait()).await.expect("it stops").unwrap();
    }
    let acknowledged = load.finish().await;
    assert!(acknowledged.len() > 100, "only {} writes", acknowledged.len());
    let stored = written(&cluster, 4).await;
    let lost: Vec<_> = acknowledged.difference(&stored).collect();
    assert!(
        lost.is_empty(),
        "{} of {} are lost: {:?}",
        lost.len(),
        acknowledged.len(),
        lost.first()
    );
    let error = start_error(cluster.configs[0].clone()).await;
    assert!(error.contains("permanently removed from the cluster"), "{error}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_is_promoted_once_it_has_caught_up() {
    let mut cluster = Cluster::start_with(1, no_strict_checks).await;
    let mut client = cluster.client(0).await;
    for number in 0..50 {
        client.put(format!("load/{number}"), "x", None).await.unwrap();
    }
    let url = add_config(&mut cluster);
    let options = MemberAddOptions::new().with_is_learner();
    let added = client.member_add([url], Some(options.clone())).await.unwrap();
    let id = added.member().unwrap().id();
    assert!(added.member_list().iter().any(|member| member.id() == id && member.is_learner()));
    let early = client.member_promote(id).await.unwrap_err();
    assert_eq!(
        error_message(&early),
        "etcdserver: can only promote a learner member which is in sync with leader"
    );
    let second = client.member_add(["http://127.0.0.1:1"], Some(options)).await.unwrap_err();
    assert_eq!(error_message(&second), "etcdserver: too many learner members in cluster");
    set_initial_cluster(&mut cluster, 1, added.member_list());
    cluster.restart(1).await;

    let mut learner = cluster.client(1).await;
    assert!(learner.status().await.unwrap().is_learner());
    let serializable = || GetOptions::new().with_prefix().with_serializable();
    assert_eq!(learner.get("load/", Some(serializable())).await.unwrap().count(), 50);
    let rejected = learner.put("a", "b", None).await.unwrap_err();
    assert_eq!(error_message(&rejected), "etcdserver: rpc not supported for learner");

    eventually("the leader sees that the learner has caught up", async || {
        client.clone().member_promote(id).await.is_ok()
    })
    .await;
    assert!(list_members(&cluster, 0).await.iter().all(|(_, is_learner)| !is_learner));
    eventually("the learner knows that it is none any more", async || {
        !learner.clone().status().await.unwrap().is_learner()
    })
    .await;
    learner.put("a", "b", None).await.unwrap();
    let again = client.member_promote(id).await.unwrap_err();
    assert_eq!(error_message(&again), "etcdserver: can only promote a learner member");
    let local = cluster.id(0).await;
    let (_, output) = web::get(cluster.member(0), "/metrics").await;
    for line in [
        format!(r#"etcd_network_known_peers{{Local="{local:x}",Remote="{local:x}"}} 1"#),
        format!(r#"etcd_network_known_peers{{Local="{local:x}",Remote="{id:x}"}} 1"#),
        format!(r#"etcd_network_active_peers{{Local="{local:x}",Remote="{id:x}"}} 1"#),
        "etcd_server_learner_promote_successes 1".into(),
        r#"etcd_server_learner_promote_failures{Reason="etcdserver: can only promote a learner member"} 1"#.into(),
    ] {
        assert!(output.lines().any(|output| output == line), "{line} is not shown");
    }
    // It votes: without it, there is no quorum of two.
    cluster.stop(1).await;
    assert_rejects_writes(&cluster, 0).await;
    cluster.restart(1).await;
    cluster.client(0).await.put("c", "d", None).await.unwrap();
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_endangers_the_quorum_is_refused() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let (down, up) = ((leader + 1) % 3, (leader + 2) % 3);
    let (down_id, up_id) = (cluster.id(down).await, cluster.id(up).await);
    cluster.stop(down).await;
    // Sent to a follower and validated by the leader, which needs a moment to notice the dead
    // member. The URL is in use, so that no earlier attempt succeeds.
    let taken = &cluster.configs[leader].listen_peer_urls;
    let add = || async {
        let added = cluster.client(up).await.member_add(taken.clone(), None).await;
        added.err().map(|error| error_message(&error))
    };
    let unhealthy = Some("etcdserver: unhealthy cluster".to_owned());
    eventually("adding is refused", || async { add().await == unhealthy }).await;
    let mut client = cluster.client(leader).await;
    let rejected = client.member_remove(up_id).await.unwrap_err();
    assert_eq!(Some(error_message(&rejected)), unhealthy);
    let client = cluster.client(up).await;
    eventually("the one that is down is removed", async || {
        client.clone().member_remove(down_id).await.is_ok()
    })
    .await;
    assert_eq!(list_members(&cluster, up).await.len(), 2);
    let mut client = client;
    let again = client.member_remove(down_id).await.unwrap_err();
    assert_eq!(error_message(&again), "etcdserver: member not found");
    client.put("a", "b", None).await.unwrap();
    // The member that was down learns of its removal from the others.
    let restarted = tasks::spawn("test", Member::start(cluster.configs[down].clone()));
    let error = tokio::time::timeout(TIMEOUT, restarted).await.unwrap().unwrap();
    let error = error.err().expect("it is no member any more").to_string();
    assert!(error.contains("permanently removed from the cluster"), "{error}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_moves_to_other_peer_urls() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let moving = (leader + 1) % 3;
    let id = cluster.id(moving).await;
    let url = Cluster::prepare(1, |_| {}).configs[0].listen_peer_urls[0].clone();
    let mut client = cluster.client(leader).await;
    let taken = cluster.configs[leader].listen_peer_urls.clone();
    let rejected = client.member_update(id, taken).await.unwrap_err();
    assert_eq!(error_message(&rejected), "etcdserver: Peer URLs already exists");
    let updated = client.member_update(id, [url.clone()]).await.unwrap();
    let member = updated.members().iter().find(|member| member.id() == id).unwrap();
    assert_eq!(member.peer_urls(), std::slice::from_ref(&url));
    cluster.stop(moving).await;
    cluster.configs[moving].listen_peer_urls = vec![url];
    cluster.restart(moving).await;
    // The two remaining members have a quorum only if the new URL is used.
    cluster.stop((leader + 2) % 3).await;
    eventually("the moved member makes the quorum", async || {
        client.clone().put("a", "b", None).await.is_ok()
    })
    .await;
    assert_eq!(cluster.client(moving).await.get("a", None).await.unwrap().count(), 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_was_wiped_is_replaced_under_load() {
    let mut cluster = Cluster::start_with(3, no_strict_checks).await;
    let wiped = (cluster.leader().await + 1) % 3;
    let via = (wiped + 1) % 3;
    let old_id = cluster.id(wiped).await;
    cluster.stop(wiped).await;
    let load = Load::start(&cluster);
    std::fs::remove_dir_all(&cluster.configs[wiped].data_dir).unwrap();
    // Under its old id it could vote twice.
    let error = start_error(cluster.configs[wiped].clone()).await;
    assert_eq!(error, format!("member {old_id:x} has already been bootstrapped"));

    let mut client = cluster.client(via).await;
    client.member_remove(old_id).await.unwrap();
    let url = cluster.configs[wiped].listen_peer_urls.clone();
    let options = MemberAddOptions::new().with_is_learner();
    let added = client.member_add(url, Some(options)).await.unwrap();
    let new_id = added.member().unwrap().id();
    assert_ne!(new_id, old_id);
    set_initial_cluster(&mut cluster, wiped, added.member_list());
    cluster.configs[wiped].initial_cluster_existing = true;
    cluster.restart(wiped).await;
    eventually("the new member has caught up", async || {
        client.clone().member_promote(new_id).await.is_ok()
    })
    .await;
    let acknowledged = load.finish().await;
    // Now the quorum depends on the new member, which must have all writes.
    cluster.stop(via).await;
    eventually("the new member serves", || async {
        let mut client = cluster.client(wiped).await;
        client.get("load/", Some(GetOptions::new().with_prefix().with_limit(1))).await.is_ok()
    })
    .await;
    assert!(written(&cluster, wiped).await.is_superset(&acknowledged));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_cluster_keeps_data_and_member_id() {
    let mut cluster = Cluster::start(3).await;
    for number in 0..3 {
        cluster.client(number).await.put(format!("k{number}"), "v", None).await.unwrap();
    }
    let id = cluster.id(1).await;
    for number in 0..3 {
        cluster.stop(number).await;
    }
    cluster.configs[1].force_new_cluster = true;
    cluster.restart(1).await;
    let mut client = cluster.client(1).await;
    let all = client.get("k", Some(GetOptions::new().with_prefix())).await.unwrap();
    assert_eq!(all.count(), 3);
    assert_eq!(list_members(&cluster, 1).await, [(id, false)]);
    client.put("more", "v", None).await.unwrap();
    cluster.stop(1).await;
    cluster.configs[1].force_new_cluster = false;
    cluster.restart(1).await;
    assert_eq!(cluster.client(1).await.get("more", None).await.unwrap().count(), 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_joins_are_rejected_with_etcds_errors() {
    let mut cluster = Cluster::start_with(1, no_strict_checks).await;
    let member = cluster.configs[0].listen_peer_urls[0].clone();
    add_config(&mut cluster);
    let joining = cluster.configs[1].clone();
    let with = |initial_cluster: String| Config { initial_cluster, ..joining.clone() };
    let local = &joining.listen_peer_urls[0];
    for (initial_cluster, expected) in [
        (format!("m0={member}"), "couldn't find local name \"m1\" in the initial cluster"),
        (format!("m0={local},m1={local}"), "has duplicate url"),
        (format!("m0={member},m1={local}"), "member count is unequal"),
        (format!("m1={local}"), "could not retrieve cluster information from the given URLs"),
    ] {
        let error = start_error(with(initial_cluster)).await;
        assert!(error.contains(expected), "{error}");
    }
    let mut client = cluster.client(0).await;
    let bad = client.member_add(["not a url"], None).await.unwrap_err();
    assert_eq!(error_message(&bad), "etcdserver: given member URLs are invalid");
    let same = client.member_add([member], None).await.unwrap_err();
    assert_eq!(error_message(&same), "etcdserver: Peer URLs already exists");
    let last = client.member_remove(cluster.id(0).await).await.unwrap_err();
    assert_eq!(
        error_message(&last),
        "etcdserver: re-configuration failed due to not enough started members"
    );
    cluster.shutdown().await;
}
