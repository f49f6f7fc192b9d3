//! Deletes the Secrets of expired bootstrap tokens. This is only cleanup: authentication checks the
//! expiry itself.

mod plan;

pub(crate) use self::plan::read;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, DeleteParams, Preconditions};

use self::plan::TokenExpiry;
use crate::error::{Error, code_of};
use crate::worker::Reconcile;
use crate::{Context, worker};

struct TokenCleaner {
    client: Client,
    secrets: Arc<Cache<Secret>>,
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let secrets = caches.of::<Secret>();
    secrets.feed(&queue);
    let controller = Arc::new(TokenCleaner { client: context.client.clone(), secrets });
    worker::spawn(context, caches, controller, queue, 1);
}

impl Reconcile for TokenCleaner {
    type Key = Key;
    const NAME: &'static str = "token-cleaner";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(secret) = self.secrets.get(key) else { return Ok(None) };
        match plan::plan(&secret, now()) {
            TokenExpiry::Keep => return Ok(None),
            TokenExpiry::RequeueAfter(wait) => return Ok(Some(wait)),
            TokenExpiry::Delete => {}
        }
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &key.namespace);
        // Spare a token that was recreated or extended.
        let same = Preconditions {
            uid: secret.metadata.uid.clone(),
            resource_version: secret.metadata.resource_version.clone(),
        };
        match api.delete(&key.name, &DeleteParams::default().preconditions(same)).await {
            // Deleted or modified: the watch requeues it.
            Err(error) if !matches!(code_of(&error), 404 | 409) => Err(error.into()),
            _ => Ok(None),
        }
    }
}
