//! Deletes finished Jobs after `ttlSecondsAfterFinished`. The garbage collector deletes their pods.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::Job;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, DeleteParams, Preconditions};

use self::plan::left;
use crate::error::{Error, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, limits, worker};

struct TtlAfterFinished {
    client: Client,
    jobs: Arc<Cache<Job>>,
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let to = queue.clone();
    caches.of::<Job>().subscribe(move |change| {
        if change.new.as_ref().is_some_and(|job| left(job, now()).is_some()) {
            to.add(Key::of(&**change.latest()));
        }
    });
    let controller =
        Arc::new(TtlAfterFinished { client: context.client.clone(), jobs: caches.of::<Job>() });
    worker::spawn(context, caches, controller, queue, limits::WORKERS);
}

impl Reconcile for TtlAfterFinished {
    type Key = Key;
    const NAME: &'static str = "ttl-after-finished";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(job) = self.jobs.get(key) else { return Ok(None) };
        let Some(left) = left(&job, now()) else { return Ok(None) };
        if left > 0 {
            return Ok(Some(Duration::from_millis(left as u64)));
        }
        let api: Api<Job> = Api::namespaced(self.client.clone(), &key.namespace);
        // The precondition catches a TTL that was just raised.
        let same = Preconditions {
            uid: job.metadata.uid.clone(),
            resource_version: job.metadata.resource_version.clone(),
        };
        let params = DeleteParams::foreground().preconditions(same);
        ignore_not_found(api.delete(&key.name, &params).await)?;
        Ok(None)
    }
}
