//! Deletes old CertificateSigningRequests. This does not revoke their certificates.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, DeleteParams, Preconditions};

use crate::error::{Error, code_of};
use crate::worker::Reconcile;
use crate::{Context, worker};

struct Cleaner {
    client: Client,
    requests: Arc<Cache<CertificateSigningRequest>>,
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let requests = caches.of::<CertificateSigningRequest>();
    requests.feed(&queue);
    let controller = Arc::new(Cleaner { client: context.client.clone(), requests });
    worker::spawn(context, caches, controller, queue, 1);
}

impl Reconcile for Cleaner {
    type Key = Key;
    const NAME: &'static str = "certificatesigningrequest-cleaner";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(csr) = self.requests.get(key) else { return Ok(None) };
        let Some(end) = plan::expires_at(&csr) else { return Ok(None) };
        let left = end.duration_since(now());
        if left.is_positive() {
            return Ok(Some(left.unsigned_abs()));
        }
        let api: Api<CertificateSigningRequest> = Api::all(self.client.clone());
        let same = Preconditions { uid: csr.metadata.uid.clone(), resource_version: None };
        match api.delete(&key.name, &DeleteParams::default().preconditions(same)).await {
            // Already deleted, or recreated.
            Err(error) if !matches!(code_of(&error), 404 | 409) => Err(error.into()),
            _ => Ok(None),
        }
    }
}
