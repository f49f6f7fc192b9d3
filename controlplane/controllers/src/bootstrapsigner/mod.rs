//! Signs the cluster's description (`cluster-info` in `kube-public`) with each bootstrap token, so that
//! whoever was given a token can tell that it comes from the cluster that issued it.
//!
//! Owns: those signatures. Must not know: what the description says.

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
use crate::worker::{Error, Reconcile, code_of};
use crate::{Context, worker};

/// Where the description is.
pub(crate) const NAMESPACE: &str = "kube-public";
/// Its name.
pub(crate) const NAME: &str = "cluster-info";

struct BootstrapSigner {
    client: Client,
    cluster_info: Arc<Cache<ConfigMap>>,
    secrets: Arc<Cache<Secret>>,
}

/// The ConfigMap that describes the cluster to those who join.
pub(crate) fn cluster_info(caches: &Inputs<'_>) -> Arc<Cache<ConfigMap>> {
    caches.selected("controllers-clusterinfo", |client| {
        let by_name = watcher::Config::default().fields(&format!("metadata.name={NAME}"));
        (Api::namespaced(client, NAMESPACE), by_name)
    })
}

/// Starts the controller.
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
            // Changed meanwhile: the watch will bring us back.
            Err(error) if !matches!(code_of(&error), 404 | 409) => Err(error.into()),
            _ => Ok(None),
        }
    }
}
