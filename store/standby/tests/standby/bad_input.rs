//! What cannot make a standby is refused by name, and nothing is changed.

use std::collections::BTreeSet;

use kijabi_harness::files;
use kijabi_server::Member;
use kijabi_server::config::{self, Parsed};
use kijabi_standby::State;

use crate::support::*;

async fn assert_refused(standby: &Cluster, expected: &str) {
    let dir = standby.dir.path();
    let files = || (files::walk(dir).into_iter().collect::<BTreeSet<_>>(), files::contents(dir));
    let before = files();
    let refusal = standby.refusal().await;
    assert!(refusal.contains(expected), "{refusal}");
    assert!(files() == before, "files have changed: {refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_with_other_data_is_refused() {
    let (mut source, mut other) = tokio::join!(Cluster::primary(1), Cluster::primary(1));
    put(&mut client(other.url(0)).await, "mine", "v").await;
    other.stop().await;
    other.options.standby.endpoints = vec![source.url(0).to_owned()];
    assert_refused(&other, "has the data of a store that is no standby").await;
    // Without the file that shows it at once, the log does.
    std::fs::remove_file(other.configs[0].data_dir.join("member/peers")).unwrap();
    assert!(other.refusal().await.contains("has the data of a store that is no standby"));
    other.options.standby.endpoints.clear();
    other.start().await;
    assert_eq!(put(&mut client(other.url(0)).await, "mine", "v").await, 3);

    let of_etcd = Cluster::prepare(1, &[source.url(0)]);
    let snap = of_etcd.configs[0].data_dir.join("member/snap");
    std::fs::create_dir_all(&snap).and(std::fs::write(snap.join("db"), "etcd's")).unwrap();
    assert_refused(&of_etcd, "has the data of an etcd member").await;
    tokio::join!(source.stop(), other.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_is_itself_a_standby_or_absent_is_refused() {
    let mut source = Cluster::primary(1).await;
    let mut first = Cluster::standby(1, source.url(0)).await;
    let mut standby = Cluster::prepare(1, &[]);
    let own = standby.url(0).to_owned();
    for (endpoint, expected) in [
        (own.clone(), "is this member itself"),
        (own.replace("http://127.0.0.1", "localhost"), "is this member itself"),
        (first.url(0).to_owned(), "is a standby itself"),
        (kijabi_harness::ports::free_url(), "refused"),
        ("ftp://127.0.0.1:1".into(), "must start with http://"),
    ] {
        standby.options.standby.endpoints = vec![endpoint];
        assert_refused(&standby, expected).await;
    }
    let unfollowed = Member::start_with(standby.configs[0].clone(), standby.options.clone()).await;
    assert!(unfollowed.err().unwrap().to_string().contains("cannot run a standby"));
    tokio::join!(source.stop(), first.stop());
}

async fn needs_root(url: &str) {
    let mut source = client(url).await;
    source.user_add("plain", PASSWORD, None).await.unwrap();
    enable_auth(&mut source).await;
    let mut standby = Cluster::prepare(1, &[url]);
    for (user, password) in [("", ""), ("plain", PASSWORD), ("root", "wrong")] {
        standby.options.standby.user = Some(user.into());
        standby.options.standby.password = Some(password.into());
        assert_refused(&standby, "needs a user or a certificate with the role root").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_rights_at_kijabi_are_refused() {
    let mut source = Cluster::primary(1).await;
    needs_root(source.url(0)).await;
    source.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn missing_rights_at_etcd_are_refused() {
    needs_root(&start_etcd().url).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn too_small_a_quota_is_refused_or_stops_it_until_it_is_raised() {
    let mut source = Cluster::primary(1).await;
    let mut standby = Cluster::prepare(1, &[source.url(0)]);
    standby.configs[0].quota_bytes = 50_000;
    standby.start().await;
    standby.reaches(State::Following).await;
    put(&mut client(source.url(0)).await, "large", &"v".repeat(100_000)).await;
    assert!(standby.reaches(State::Stopped).await.contains("--quota-backend-bytes is 50000"));

    let mut second = Cluster::prepare(1, &[source.url(0)]);
    second.configs[0].quota_bytes = 50_000;
    assert_refused(&second, "--quota-backend-bytes is 50000").await;
    standby.configs[0].quota_bytes = 500_000;
    standby.restart().await;
    becomes_equal(standby.url(0), source.url(0)).await;
    tokio::join!(source.stop(), standby.stop());
}

#[tokio::test(flavor = "multi_thread")]
async fn another_cluster_or_no_source_stops_it_until_the_right_one_is_back() {
    let (mut source, mut other) = tokio::join!(Cluster::primary(1), Cluster::primary(1));
    let mut standby = Cluster::standby(1, source.url(0)).await;
    put(&mut client(other.url(0)).await, "foreign", "v").await;
    for (endpoints, reason) in
        [(vec![other.url(0).to_owned()], "but this is a copy of"), (vec![], "")]
    {
        standby.options.standby.endpoints = endpoints;
        standby.restart().await;
        assert!(standby.reaches(State::Stopped).await.contains(reason));
        assert!(client(standby.url(0)).await.put("k", "v", None).await.is_err());
    }
    put(&mut client(source.url(0)).await, "k", "v").await;
    standby.options.standby.endpoints = vec![source.url(0).to_owned()];
    standby.restart().await;
    becomes_equal(standby.url(0), source.url(0)).await;
    tokio::join!(source.stop(), other.stop(), standby.stop());
}

#[test]
fn incomplete_flags_are_refused_and_the_password_is_not_shown() {
    let parse = |line: &str| config::parse_with_options(line.split(' ').map(String::from), []);
    for (line, expected) in [
        ("--standby-cacert=ca", "need --standby-of"),
        ("--standby-of=a:1 --standby-cert=c", "--standby-key must be given together"),
        ("--standby-of=a:1 --standby-user=root", "--standby-password must be given together"),
        ("--standby-of=a:1 --standby-password=p --standby-password-file=f", "give either"),
    ] {
        assert!(parse(line).unwrap_err().to_string().contains(expected), "{line}");
    }
    let (parsed, options) =
        parse("--standby-of=a:1,b:2 --standby-user=u --standby-password=hidden").unwrap();
    assert!(matches!(parsed, Parsed::Run(_)) && !format!("{options:?}").contains("hidden"));
    assert_eq!(options.standby.endpoints, ["a:1", "b:2"]);
}
