//! Deletes old PodCertificateRequests, answered or not. A node that still waits makes a new one.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_model::version::Level;
use kube::api::{Api, DeleteParams, Preconditions};
use kube::{Client, ResourceExt as _};

use crate::caches::Watched;
use crate::error::{Error, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, worker};

const KEPT: SignedDuration = SignedDuration::from_mins(15);

struct Cleaner {
    client: Client,
    requests: Arc<Cache<PodCertificateRequest>>,
}

impl Watched for PodCertificateRequest {
    const NAME: &'static str = "controllers-podcertificaterequests";
    const SINCE: Option<Level> = Some(Level::new(37));
}

pub(crate) fn start(context: &Context) {
    let (queue, caches) = (Arc::new(WorkQueue::<Key>::new()), context.inputs());
    caches.feed::<PodCertificateRequest>(&queue);
    let controller = Cleaner { client: context.client.clone(), requests: caches.of() };
    worker::spawn(context, caches, Arc::new(controller), queue, 1);
}

/// How much longer a request is kept; `None` if it is due for deletion.
fn time_left(request: &PodCertificateRequest, now: Timestamp) -> Option<Duration> {
    let left = KEPT - now.duration_since(request.creation_timestamp().map_or(now, |it| it.0));
    left.is_positive().then_some(left.unsigned_abs())
}

impl Reconcile for Cleaner {
    type Key = Key;
    const NAME: &'static str = "podcertificaterequest-cleaner";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(request) = self.requests.get(key) else { return Ok(None) };
        if let Some(left) = time_left(&request, now()) {
            return Ok(Some(left));
        }
        let api = Api::<PodCertificateRequest>::namespaced(self.client.clone(), &key.namespace);
        let same = Preconditions { uid: request.uid(), resource_version: None };
        ignore_not_found(
            api.delete(&key.name, &DeleteParams::default().preconditions(same)).await,
        )?;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::testing::{at, time};

    #[test]
    fn a_request_is_kept_for_fifteen_minutes() {
        let request = from_value(json!({"metadata": {"creationTimestamp": time(100)}})).unwrap();
        for (now, left) in [(0, Some(1_000)), (999, Some(1)), (1_000, None), (5_000, None)] {
            assert_eq!(time_left(&request, at(now)), left.map(Duration::from_secs), "{now}");
        }
    }
}
