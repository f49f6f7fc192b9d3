//! Notices image pulls that have stalled. CRI reports no progress, but containerd's content API does.

use std::time::Duration;

use prost::Message;
use tonic::transport::Channel;

use crate::limits::{PULL_MAX, RUNTIME_CALL_MAX};

const POLL_PERIOD: Duration = Duration::from_secs(30);

#[derive(Clone, PartialEq, Message)]
struct Downloads {
    #[prost(message, repeated, tag = "1")]
    statuses: Vec<Download>,
}

#[derive(Clone, PartialEq, Message)]
struct Download {
    #[prost(string, tag = "3")]
    reference: String,
    #[prost(int64, tag = "4")]
    offset: i64,
}

/// Resolves once no download has advanced for [`PULL_MAX`]. With another runtime than containerd it
/// never does.
pub(super) async fn stalled(channel: &Channel) {
    unchanged(|| downloads(channel.clone())).await;
}

async fn downloads(channel: Channel) -> Option<Vec<(String, i64)>> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.ok()?;
    let mut request = tonic::Request::new(());
    request.metadata_mut().insert("containerd-namespace", "k8s.io".parse().ok()?);
    let path = "/containerd.services.content.v1.Content/ListStatuses";
    let codec = tonic_prost::ProstCodec::<(), Downloads>::default();
    let answer = client.unary(request, http::uri::PathAndQuery::from_static(path), codec);
    let answer = tokio::time::timeout(RUNTIME_CALL_MAX, answer).await.ok()?.ok()?.into_inner();
    let mut all: Vec<_> = answer.statuses.into_iter().map(|it| (it.reference, it.offset)).collect();
    all.sort();
    Some(all)
}

async fn unchanged<T: PartialEq, F: Future<Output = Option<T>>>(mut look: impl FnMut() -> F) {
    let (mut last, mut still) = (None, Duration::ZERO);
    while still < PULL_MAX {
        tokio::time::sleep(POLL_PERIOD).await;
        let now = look().await;
        still = if now.is_some() && now == last { still + POLL_PERIOD } else { Duration::ZERO };
        last = now;
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_time_without_progress_counts() {
        let start = tokio::time::Instant::now();
        let hours = Duration::from_secs(7_200);
        unchanged(|| ready(Some(start.elapsed().min(hours)))).await;
        assert_eq!(start.elapsed(), hours + PULL_MAX);
        assert!(tokio::time::timeout(hours, unchanged(|| ready(None::<u8>))).await.is_err());
    }
}
