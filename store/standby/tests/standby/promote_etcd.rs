//! Promotion from the real etcd, which has to stop.

use etcd_client::{AlarmAction, AlarmOptions, AlarmType, Client, MemberAddOptions};
use kijabi_harness::member::Member;
use kijabi_harness::ports::free_url;
use kijabi_proto::standby::PromoteRequest;
use kijabi_proto::standby::promote_request::Step;
use kijabi_standby::State;

use crate::follow::standby_as_root;
use crate::promote::{assert_continues, hold_leases, write_until_fenced};
use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_move_waits_for_every_member_and_loses_nothing() {
    let mut etcd = start_etcds(3);
    let mut new = Cluster::standby(1, &etcd[0].url).await;
    let mut writer = client(&etcd[1].url).await;
    let leases = hold_leases(&mut writer).await;
    let writing = write_until_fenced(writer);
    let token = new.fence_source().await;
    let written = writing.await.unwrap();
    assert_eq!(new.commit(token, true).await.unwrap().len(), 3);
    etcd[0].kill();
    etcd[1].kill();
    etcd[2].signal("STOP");
    let only_the_hung = Ok(vec![etcd[2].url.clone()]);
    eventually("two have stopped", async || {
        (new.commit(token, true).await == only_the_hung).then_some(())
    })
    .await;
    assert_eq!(new.commit(token, true).await, only_the_hung);
    etcd[2].kill();
    eventually("it commits", async || new.commit(token, false).await.unwrap().is_empty()).await;
    assert_continues(new.url(0), &written, leases).await;

    Member::start_all(&mut etcd);
    let refusal = client(&etcd[0].url).await.put("k", "v", None).await.unwrap_err();
    assert!(refusal.to_string().contains("corrupt cluster"), "{refusal}");
    new.stop().await;
}

/// etcd closes its port at once, and renews leases for seconds more.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn no_renewal_at_a_stopping_etcd_comes_after_the_promotion() {
    let etcd = start_etcd();
    let mut holder = client(&etcd.url).await;
    let lease = holder.lease_grant(60, None).await.unwrap().id();
    let (mut keeper, mut renewals) = holder.lease_keep_alive(lease).await.unwrap();
    let mut new = Cluster::standby(1, &etcd.url).await;
    let token = new.fence_source().await;
    etcd.signal("TERM");
    eventually("it commits", async || new.commit(token, true).await.unwrap().is_empty()).await;
    let is_renewed =
        keeper.keep_alive().await.is_ok() && matches!(renewals.message().await, Ok(Some(_)));
    assert!(!is_renewed);
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn an_abort_disarms_the_alarm_even_of_an_etcd_that_had_stopped() {
    let mut etcd = start_etcd();
    let mut new = Cluster::standby(1, &etcd.url).await;
    new.fence_source().await;
    new.step(Step::Abort).await.unwrap();
    put(&mut client(&etcd.url).await, "k", "1").await;
    let token = new.fence_source().await;
    etcd.kill();
    assert!(new.step(Step::Abort).await.unwrap_err().contains("will be lifted"));
    assert!(new.commit(token, true).await.is_err());
    etcd.restart();
    new.reaches(State::Following).await;
    put(&mut client(&etcd.url).await, "k", "2").await;
    becomes_equal(new.url(0), &etcd.url).await;
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn another_alarm_refuses_a_promotion_and_a_disarmed_one_aborts_it() {
    let etcd = start_etcd();
    let (mut new, mut operator) = (Cluster::standby(1, &etcd.url).await, client(&etcd.url).await);
    let mut alarm =
        async |action, member| alarm(&mut operator, action, AlarmType::Corrupt, member).await;
    alarm(AlarmAction::Activate, 7).await;
    assert!(new.step(Step::Prepare).await.unwrap_err().contains("has a CORRUPT alarm"));
    alarm(AlarmAction::Deactivate, 7).await;
    let token = new.fence_source().await;
    alarm(AlarmAction::Deactivate, token).await;
    new.reaches(State::Following).await;
    drop(etcd);
    assert_eq!(new.commit(token, true).await, Err("the promotion has been aborted".into()));
    new.stop().await;
}

async fn alarm(client: &mut Client, action: AlarmAction, kind: AlarmType, member: u64) {
    let mut options = AlarmOptions::new();
    options.with_member(member);
    client.alarm(action, kind, Some(options)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn an_alarm_that_arrives_after_the_abort_is_lifted() {
    let etcd = start_etcd();
    let (mut new, mut late) = (Cluster::standby(1, &etcd.url).await, client(&etcd.url).await);
    let token = new.fence_source().await;
    new.step(Step::Abort).await.unwrap();
    new.restart().await;
    alarm(&mut late, AlarmAction::Activate, AlarmType::Corrupt, token).await;
    eventually("it takes writes", async || late.put("k", "v", None).await.ok()).await;
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_full_quota_ends_a_promotion_only_where_it_undoes_the_fence() {
    let etcd = start_etcd();
    let (mut new, mut operator) = (Cluster::standby(1, &etcd.url).await, client(&etcd.url).await);
    let token = new.fence_source().await;
    alarm(&mut operator, AlarmAction::Activate, AlarmType::Nospace, 7).await;
    let is_undone = operator.delete("k", None).await.is_ok();
    assert_eq!(is_undone, is_before_3_6(&etcd).await);
    if is_undone {
        new.reaches(State::Following).await;
        assert!(new.step(Step::Prepare).await.unwrap_err().contains("NOSPACE"));
    } else {
        assert_eq!(new.fence_source().await, token);
    }
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_fence_that_checks_no_rights_needs_a_stop_command() {
    let etcd = start_etcd();
    let (is_weak, mut anybody) = (is_before_3_6(&etcd).await, client(&etcd.url).await);
    enable_auth(&mut anybody).await;
    let mut new = standby_as_root(&etcd.url).await;
    let refusal = new.step(Step::Prepare).await.err();
    assert_eq!(refusal.is_some_and(|it| it.ends_with("give --stop-command")), is_weak);
    let step = Step::Prepare.into();
    let request = PromoteRequest { step, has_stop_command: true, ..Default::default() };
    let token = new.send(request).await.unwrap().record.unwrap().promotion.unwrap().token;
    assert_eq!(anybody.user_add("late", PASSWORD, None).await.is_ok(), is_weak);
    drop(etcd);
    eventually("it commits", async || new.commit(token, true).await.unwrap().is_empty()).await;
    assert!(log_in(new.url(0), "late", PASSWORD).await.is_none());
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_learner_is_not_waited_for() {
    let etcd = start_etcd();
    let learner = Some(MemberAddOptions::new().with_is_learner());
    client(&etcd.url).await.member_add([free_url()], learner).await.unwrap();
    let mut new = Cluster::standby(1, &etcd.url).await;
    assert_eq!(new.commit(new.fence_source().await, false).await, Ok(vec![etcd.url.clone()]));
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn an_interrupted_command_sets_no_fence() {
    let etcd = start_etcd();
    let mut new = Cluster::standby(1, &etcd.url).await;
    etcd.signal("STOP");
    let patience = std::time::Duration::from_secs(1);
    assert!(tokio::time::timeout(patience, new.step(Step::Prepare)).await.is_err());
    new.leader().await;
    etcd.signal("CONT");
    // Steps run in order.
    assert_eq!(new.step(Step::Abort).await.unwrap_err(), "no promotion is in progress");
    new.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn an_etcd_that_stopped_unwatched_has_to_show_its_alarm_again() {
    for is_disarmed in [true, false] {
        let mut etcd = start_etcd();
        let (mut new, mut operator) =
            (Cluster::standby(1, &etcd.url).await, client(&etcd.url).await);
        let token = new.fence_source().await;
        new.stop().await;
        if is_disarmed {
            alarm(&mut operator, AlarmAction::Deactivate, AlarmType::Corrupt, token).await;
            put(&mut operator, "acknowledged", "v").await;
        }
        etcd.kill();
        new.start().await;
        let refusal = eventually("a refusal", async || new.commit(token, true).await.err()).await;
        assert!(refusal.contains("start etcd and run this command again"), "{refusal}");
        etcd.restart();
        if is_disarmed {
            new.reaches(State::Following).await;
        }
        let (token, kept) = (new.fence_source().await, dump(&etcd.url).await);
        etcd.kill();
        eventually("it commits", async || new.commit(token, true).await.unwrap().is_empty()).await;
        assert_eq!(dump(new.url(0)).await, kept);
        new.stop().await;
    }
}
