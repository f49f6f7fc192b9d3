//! Removes the Secrets of bootstrap tokens that have ended.
//!
//! Owns: that removal. A newcomer's trap: a token ends by its time, not by its Secret going; this only
//! tidies up behind it.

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
use crate::worker::{Error, Reconcile, code_of};
use crate::{Context, worker};

struct TokenCleaner {
    client: Client,
    secrets: Arc<Cache<Secret>>,
}

/// Starts the controller.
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
            TokenExpiry::LookAgain(wait) => return Ok(Some(wait)),
            TokenExpiry::Delete => {}
        }
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &key.namespace);
        // A new one of that name, or one that was given more time, stays.
        let same = Preconditions {
            uid: secret.metadata.uid.clone(),
            resource_version: secret.metadata.resource_version.clone(),
        };
        match api.delete(&key.name, &DeleteParams::default().preconditions(same)).await {
            // Gone or changed: the watch will bring us back.
            Err(error) if !matches!(code_of(&error), 404 | 409) => Err(error.into()),
            _ => Ok(None),
        }
    }
}
