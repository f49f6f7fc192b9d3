//! Candidates on a simulated API server, in virtual time.

use std::sync::Arc;

use http::{Method, Request, Response};
use kube::client::Body;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::*;

fn held_by(holder: &str, transitions: i32) -> LeaseSpec {
    LeaseSpec {
        holder_identity: Some(holder.to_owned()),
        lease_duration_seconds: Some(15),
        lease_transitions: Some(transitions),
        ..LeaseSpec::default()
    }
}

#[test]
fn another_holders_lease_is_taken_only_after_it_stood_still_for_its_duration() {
    let mut observed = Observation::default();
    let start = clock::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    assert_eq!(observed.decide(None, "me", at(0)), Decision::Create);
    assert_eq!(observed.decide(Some(&held_by("other", 1)), "me", at(1)), Decision::Wait);
    assert_eq!(observed.decide(Some(&held_by("other", 1)), "me", at(15)), Decision::Wait);
    // A renewal starts the clock again, whatever the timestamps in it say.
    assert_eq!(observed.decide(Some(&held_by("other", 2)), "me", at(16)), Decision::Wait);
    assert_eq!(observed.decide(Some(&held_by("other", 2)), "me", at(30)), Decision::Wait);
    assert_eq!(observed.decide(Some(&held_by("other", 2)), "me", at(31)), Decision::Take);
}

#[test]
fn a_released_lease_is_taken_at_once_and_ones_own_is_renewed() {
    let mut observed = Observation::default();
    let now = clock::now();
    assert_eq!(observed.decide(Some(&held_by("", 1)), "me", now), Decision::Take);
    assert_eq!(observed.decide(Some(&held_by("me", 2)), "me", now), Decision::Renew);
}

/// The Lease as the server has it, with its version.
type Stored = Arc<Mutex<Option<(u64, Value)>>>;

/// The state of the network as a function of the time since the test began.
type Network = fn(Duration) -> Link;

enum Link {
    Open,
    Refused,
    /// Requests arrive after this delay.
    Slow(Duration),
    /// Requests arrive, and their answers are lost.
    Deaf,
}

/// A client of a server that has nothing but `stored`, over `line`.
fn client(stored: &Stored, network: Network) -> Client {
    let (stored, start) = (stored.clone(), clock::now());
    let service = tower::service_fn(move |request: Request<Body>| {
        let stored = stored.clone();
        async move {
            let link = network(clock::now() - start);
            match link {
                Link::Open | Link::Deaf => {}
                Link::Refused => return Ok(answer(503, &json!({"code": 503, "message": "busy"}))),
                Link::Slow(wait) => tokio::time::sleep(wait).await,
            }
            let method = request.method().clone();
            let body = request.into_body().collect_bytes().await?;
            let served = serve(&stored, &method, &body);
            if matches!(link, Link::Deaf) {
                std::future::pending::<()>().await;
            }
            Ok::<_, kube::Error>(served)
        }
    });
    Client::new(service, "default")
}

fn serve(stored: &Stored, method: &Method, body: &[u8]) -> Response<Body> {
    let mut stored = stored.lock();
    let present = stored.as_ref().map(|(version, _)| version.to_string());
    if method == Method::GET {
        let missing = json!({"code": 404, "reason": "NotFound", "message": "no lease"});
        return stored.as_ref().map_or_else(|| answer(404, &missing), |(_, it)| answer(200, it));
    }
    let mut lease: Value = serde_json::from_slice(body).unwrap();
    let expected = lease["metadata"]["resourceVersion"].as_str().map(str::to_owned);
    if expected != present {
        return answer(409, &json!({"code": 409, "reason": "Conflict", "message": "modified"}));
    }
    let version = stored.as_ref().map_or(1, |(version, _)| version + 1);
    lease["metadata"]["resourceVersion"] = json!(version.to_string());
    // The wall clock stands still in virtual time, but a renewal must be seen to be one.
    lease["spec"]["renewTime"] = json!(format!("2026-01-01T00:00:00.{version:06}Z"));
    *stored = Some((version, lease.clone()));
    answer(200, &lease)
}

fn answer(code: u16, body: &Value) -> Response<Body> {
    let mut body = body.clone();
    if code >= 400 {
        body["kind"] = json!("Status");
        body["apiVersion"] = json!("v1");
        body["status"] = json!("Failure");
    }
    Response::builder().status(code).body(Body::from(body.to_string().into_bytes())).unwrap()
}

/// Who led when.
type Terms = Arc<Mutex<Vec<(&'static str, Instant, Option<Instant>)>>>;

/// A candidate that records its terms. Its work takes `stopping` to stop.
fn candidate(
    identity: &'static str,
    client: Client,
    terms: &Terms,
    shutdown: &Shutdown,
    stopping: Duration,
) -> JoinHandle<()> {
    paced_candidate(Pace::default(), identity, client, terms, shutdown, stopping)
}

fn paced_candidate(
    pace: Pace,
    identity: &'static str,
    client: Client,
    terms: &Terms,
    shutdown: &Shutdown,
    stopping: Duration,
) -> JoinHandle<()> {
    let identity_text = identity.to_owned();
    let election =
        Election { client, namespace: "kube-system", name: "test", identity: identity_text };
    let (terms, shutdown) = (terms.clone(), shutdown.clone());
    kijabi_common::tasks::spawn("candidate", async move {
        let lead = |term: Shutdown| {
            let terms = terms.clone();
            async move {
                let at = {
                    let mut terms = terms.lock();
                    terms.push((identity, clock::now(), None));
                    terms.len() - 1
                };
                let _ended = Ended(terms, at);
                term.wait().await;
                tokio::time::sleep(stopping).await;
            }
        };
        election.run(pace, &shutdown, lead).await;
    })
}

/// Records the end of a term, even if it is cancelled.
struct Ended(Terms, usize);

impl Drop for Ended {
    fn drop(&mut self) {
        self.0.lock()[self.1].2 = Some(clock::now());
    }
}

async fn until_led(terms: &Terms, count: usize) {
    while terms.lock().len() < count {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The attempt that begins last before the deadline is the one that waits: counted by itself it
/// would outlive the Lease.
#[tokio::test(start_paused = true)]
async fn a_leader_has_stopped_before_another_takes_over_however_late_requests_arrive() {
    let failing: Network = |since| match since.as_secs() {
        0..20 => Link::Open,
        20..27 => Link::Refused,
        _ => Link::Slow(Duration::from_secs(60)),
    };
    let slow: Network = |since| match since.as_secs() {
        0..20 => Link::Open,
        _ => Link::Slow(Duration::from_secs(9)),
    };
    for (network, stopping) in [(failing, 0), (slow, 0), (failing, 60)] {
        let (stored, terms, shutdown) = (Stored::default(), Terms::default(), Shutdown::new());
        let stopping = Duration::from_secs(stopping);
        candidate("a", client(&stored, network), &terms, &shutdown, stopping);
        until_led(&terms, 1).await;
        candidate("b", client(&stored, |_| Link::Open), &terms, &shutdown, stopping);
        until_led(&terms, 2).await;
        let known = terms.lock().clone();
        let (first, second) = (known[0], known[1]);
        assert_eq!((first.0, second.0), ("a", "b"));
        assert!(first.2.is_some_and(|end| end <= second.1), "two leaders: {first:?}, {second:?}");
        shutdown.trigger();
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_finds_another_in_its_lease_stops_at_once() {
    let (stored, terms, shutdown) = (Stored::default(), Terms::default(), Shutdown::new());
    candidate("a", client(&stored, |_| Link::Open), &terms, &shutdown, Duration::ZERO);
    until_led(&terms, 1).await;
    if let Some((version, lease)) = stored.lock().as_mut() {
        *version += 1;
        lease["metadata"]["resourceVersion"] = json!(version.to_string());
        lease["spec"]["holderIdentity"] = json!("b");
    }
    let taken = clock::now();
    while terms.lock()[0].2.is_none() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(clock::now() - taken <= RETRY_PERIOD + Duration::from_secs(1));
    shutdown.trigger();
}

#[tokio::test(start_paused = true)]
async fn a_stopping_leader_releases_its_lease_despite_a_brief_api_outage() {
    let away: Network = |since| if since.as_secs() == 20 { Link::Refused } else { Link::Open };
    let (stored, terms) = (Stored::default(), Terms::default());
    let (first, second) = (Shutdown::new(), Shutdown::new());
    candidate("a", client(&stored, away), &terms, &first, Duration::from_millis(100));
    until_led(&terms, 1).await;
    candidate("b", client(&stored, |_| Link::Open), &terms, &second, Duration::ZERO);
    tokio::time::sleep(Duration::from_secs(20)).await;
    let asked = clock::now();
    first.trigger();
    until_led(&terms, 2).await;
    let known = terms.lock().clone();
    assert!(known[0].2.is_some_and(|end| end <= known[1].1), "two leaders: {known:?}");
    assert!(known[1].1 - asked < RELEASE_MAX + 2 * RETRY_PERIOD, "it was not released: {known:?}");
    second.trigger();
}

/// A restarted process need not wait for its own Lease to expire, although requests of its
/// predecessor may still be in flight.
#[tokio::test(start_paused = true)]
async fn only_the_same_identity_reacquires_the_lease_at_once_after_a_crash() {
    let slow: Network = |since| match since.as_secs() {
        0..20 => Link::Open,
        _ => Link::Slow(Duration::from_secs(3)),
    };
    let (stored, terms, shutdown) = (Stored::default(), Terms::default(), Shutdown::new());
    let crashing = candidate("a", client(&stored, slow), &terms, &shutdown, Duration::ZERO);
    until_led(&terms, 1).await;
    candidate("b", client(&stored, |_| Link::Open), &terms, &shutdown, Duration::ZERO);
    tokio::time::sleep(Duration::from_secs(21)).await;
    crashing.abort();
    let crashed = clock::now();
    candidate("a", client(&stored, |_| Link::Open), &terms, &shutdown, Duration::ZERO);
    until_led(&terms, 2).await;
    assert!(clock::now() - crashed <= RETRY_PERIOD);
    tokio::time::sleep(2 * LEASE_DURATION).await;
    let leaders: Vec<_> = terms.lock().iter().map(|term| term.0).collect();
    assert_eq!(leaders, ["a", "a"]);
    shutdown.trigger();
}

/// The terms within five minutes, in seconds, when the first holder has this network and is slow to
/// stop.
async fn quick_terms(network: Network) -> Vec<(f64, Option<f64>)> {
    let (stored, terms, shutdown) = (Stored::default(), Terms::default(), Shutdown::new());
    let (start, open): (_, Network) = (clock::now(), |_| Link::Open);
    for (name, network) in [("a", network), ("b", open)] {
        let pace =
            Pace::new(Duration::from_secs(4), Duration::from_millis(500), Arc::new(true.into()));
        paced_candidate(pace, name, client(&stored, network), &terms, &shutdown, LEASE_DURATION);
        until_led(&terms, 1).await;
    }
    tokio::time::sleep(Duration::from_secs(300)).await;
    shutdown.trigger();
    let seconds = |at: Instant| (at - start).as_secs_f64();
    terms.lock().iter().map(|(_, from, to)| (seconds(*from), to.map(seconds))).collect()
}

#[tokio::test(start_paused = true)]
async fn a_quick_lease_outlasts_slow_writes_and_is_short_again_afterwards() {
    let terms = quick_terms(|since| match since.as_secs() {
        20..40 => Link::Slow(Duration::from_millis(1_400)),
        40..60 => Link::Slow(Duration::from_millis(2_800)),
        200.. => Link::Refused,
        _ => Link::Open,
    })
    .await;
    let [(_, Some(ended)), (began, None)] = terms[..] else { panic!("{terms:?}") };
    assert!(200.0 < ended && ended <= began && began < 205.0, "{terms:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_while_the_lease_is_shortened_makes_no_second_holder() {
    let first: Network = |since| if since.as_millis() < 400 { Link::Open } else { Link::Deaf };
    let second: Network = |since| if since.as_millis() < 900 { Link::Open } else { Link::Deaf };
    for network in [first, second] {
        let terms = quick_terms(network).await;
        let [(_, Some(ended)), (began, None)] = terms[..] else { panic!("{terms:?}") };
        assert!(ended <= began, "{terms:?}");
    }
}
