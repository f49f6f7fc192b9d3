//! Signs the `cluster-info` ConfigMap with each bootstrap token, so that a joining node can verify
//! that it comes from the cluster that issued the token.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kijabi_client::time::now;
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, PostParams};
use kube::runtime::watcher;

use crate::caches::Inputs;
use crate::error::{Error, code_of};
use crate::worker::Reconcile;
use crate::{Context, worker};

pub(crate) const NAMESPACE: &str = "kube-public";
pub(crate) const NAME: &str = "cluster-info";

struct BootstrapSigner {
    client: Client,
    cluster_info: Arc<Cache<ConfigMap>>,
    secrets: Arc<Cache<Secret>>,
}

/// A cache of just that ConfigMap.
pub(crate) fn cluster_info(caches: &Inputs<'_>) -> Arc<Cache<ConfigMap>> {
    caches.selected("controllers-clusterinfo", |client| {
        let by_name = watcher::Config::default().fields(&format!("metadata.name={NAME}"));
        (Api::namespaced(client, NAMESPACE), by_name)
    })
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    let to = queue.clone();
    let cluster_info = cluster_info(&caches);
    cluster_info.subscribe(move |_| to.add(Key::new(NAMESPACE, NAME)));
    let to = queue.clone();
    caches.of::<Secret>().subscribe(move |_| to.add(Key::new(NAMESPACE, NAME)));
    let controller = Arc::new(BootstrapSigner {
        client: context.client.clone(),
        cluster_info,
        secrets: caches.of::<Secret>(),
    });
    worker::spawn(context, caches, controller, queue, 1);
}

impl Reconcile for BootstrapSigner {
    type Key = Key;
    const NAME: &'static str = "bootstrap-signer";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let Some(present) = self.cluster_info.get(key) else { return Ok(None) };
        let Some(signed) = plan::plan(&present, &self.secrets.all(), now()) else {
            return Ok(None);
        };
        let api: Api<ConfigMap> = Api::namespaced(self.client.clone(), &key.namespace);
        match api.replace(&key.name, &PostParams::default(), &signed).await {
            // Deleted or modified: the watch requeues it.
            Err(error) if !matches!(code_of(&error), 404 | 409) => Err(error.into()),
            _ => Ok(None),
        }
    }
}
