//! Probes for the rules of progress and health: a write, a health check and a status, at each member.
//!
//! Probes overlap, so one that a fault has swallowed does not hold up the next. They slow down when
//! they pile up, or they would keep a cluster on a busy machine from ever catching up.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kijabi_common::clock;
use kijabi_proto::etcdserverpb as pb;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::linear::{Answer, Op, Request};
use crate::oracle::{Observation, Sign};
use crate::record::ask;
use crate::traffic::{Shared, key};

/// The most periods between two probes.
const PERIODS_MAX: usize = 3;
const WRITE_LIMIT: Duration = Duration::from_secs(10);
/// As `etcdctl endpoint health` waits.
const HEALTH_LIMIT: Duration = Duration::from_secs(5);
/// The probes' number as a client.
const CLIENT: u32 = 2_000_000;

/// Probes `member` until the run stops.
pub(crate) async fn prober(shared: Shared, member: usize) {
    let (mut ticks, mut probes) = (clock::every(shared.load.probe_period), FuturesUnordered::new());
    let (mut periods, mut takes_writes) = (0, false);
    loop {
        tokio::select! {
            () = shared.stop.wait() => break,
            () = shared.look.notified() => {
                ticks.reset();
                takes_writes = false;
            }
            _ = ticks.tick() => {
                periods += 1;
                if periods < PERIODS_MAX && (takes_writes || periods <= probes.len()) {
                    continue;
                }
            }
            Some(is_well) = probes.next() => {
                takes_writes = is_well;
                continue;
            }
        }
        probes.push(probe(&shared, member));
        periods = 0;
    }
    // A write that is dropped would be missing from the history.
    while probes.next().await.is_some() {}
}

/// Whether the member took the write.
async fn probe(shared: &Shared, member: usize) -> bool {
    let called = shared.recorder.now();
    let note = |sign| {
        let returned = shared.recorder.now();
        shared.observations.lock().push(Observation { member, called, returned, sign });
    };
    let Some(client) = shared.connect(member).await else {
        note(Sign::Unhealthy);
        return false;
    };
    let write = async {
        let put = Op::Put(key(member as u64).into(), format!("probe.{called}").into());
        let request = Request::Txn(vec![], vec![put], vec![]);
        let answer = ask(&client, &shared.recorder, (CLIENT, 0), request, WRITE_LIMIT).await;
        if let Ok(Answer::Txn(revision, ..)) = answer {
            shared.seen.fetch_max(revision, Ordering::Relaxed);
            note(Sign::Committed);
            return true;
        }
        shared.disconnect(member);
        false
    };
    let health = async {
        note(if is_healthy(shared, member).await { Sign::Healthy } else { Sign::Unhealthy });
    };
    let status = async {
        let status = timeout(HEALTH_LIMIT, client.maintenance().status(pb::StatusRequest {})).await;
        if let Ok(Ok(status)) = status {
            let status = status.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                note(Sign::Leads);
            }
        }
    };
    tokio::join!(write, health, status).0
}

/// Whether `/health` says so in time.
pub(crate) async fn is_healthy(shared: &Shared, member: usize) -> bool {
    let ask = async {
        let address = shared.endpoints[member].trim_start_matches("http://");
        let mut stream = TcpStream::connect(address).await.ok()?;
        let request = b"GET /health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        stream.write_all(request).await.ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await.ok()?;
        Some(response.contains(r#""health":"true""#))
    };
    timeout(HEALTH_LIMIT, ask).await == Ok(Some(true))
}
