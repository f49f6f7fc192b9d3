//! Runs a compaction, a defragmentation and a snapshot during a load.
//!
//! What matters is the load's maximum latency, not how long these take.

use std::time::Duration;

use anyhow::Context as _;
use kijabi_common::clock;
use kijabi_proto::etcdserverpb as pb;

use super::session::Session;
use super::wire::Method;

/// A maintenance operation and its duration.
#[derive(Clone, Debug, serde::Serialize)]
pub struct Chore {
    /// The operation's name.
    pub name: String,
    /// Seconds it took, on all endpoints.
    pub seconds: f64,
    /// Bytes received.
    pub bytes: u64,
}

/// Runs the three operations, a fifth of `duration` apart.
pub(super) async fn all(session: Session, duration: Duration) -> anyhow::Result<Vec<Chore>> {
    let mut maintenance = Vec::new();
    for name in ["compact", "defragment", "snapshot"] {
        tokio::time::sleep(duration / 5).await;
        let started = clock::now();
        let bytes = one(&session, name).await.with_context(|| format!("cannot {name}"))?;
        let seconds = started.elapsed().as_secs_f64();
        maintenance.push(Chore { name: name.into(), seconds, bytes });
    }
    Ok(maintenance)
}

async fn one(session: &Session, name: &str) -> anyhow::Result<u64> {
    let mut bytes = 0;
    match name {
        "compact" => {
            let read = pb::RangeRequest { key: b"0"[..].into(), ..Default::default() };
            let response: pb::RangeResponse = session.call(0, Method::Range, &read).await?;
            let revision = response.header.map_or(0, |header| header.revision);
            let compact = pb::CompactionRequest { revision, physical: true };
            let _: pb::CompactionResponse = session.call(0, Method::Compact, &compact).await?;
        }
        "defragment" => {
            for endpoint in 0..session.dialer.endpoints() {
                let request = pb::DefragmentRequest::default();
                let _: pb::DefragmentResponse =
                    session.call(endpoint, Method::Defragment, &request).await?;
            }
        }
        _ => {
            let request = pb::SnapshotRequest::default();
            let count = |message: &[u8]| bytes += message.len() as u64;
            session.stream(0, Method::Snapshot, &request, count).await?;
        }
    }
    Ok(bytes)
}
