//! Publishes the cluster CA in every namespace as the ConfigMap `kube-root-ca.crt`, and restores it
//! if it is changed or deleted.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, PostParams};

use self::plan::RootCaWrite;
use crate::error::{Error, code_of};
use crate::worker::Reconcile;
use crate::{Context, worker};

struct RootCa {
    client: Client,
    pem: String,
    namespaces: Arc<Cache<Namespace>>,
    config_maps: Arc<Cache<ConfigMap>>,
}

pub(crate) fn start(context: &Context, pem: &str) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    caches.feed::<Namespace>(&queue);
    let to = queue.clone();
    caches.of::<ConfigMap>().subscribe(move |change| {
        to.add(Key::new("", Key::of(change.latest().as_ref()).namespace));
    });
    let controller = Arc::new(RootCa {
        client: context.client.clone(),
        pem: pem.to_owned(),
        namespaces: caches.of::<Namespace>(),
        config_maps: caches.of::<ConfigMap>(),
    });
    worker::spawn(context, caches, controller, queue, 1);
}

impl Reconcile for RootCa {
    type Key = Key;
    const NAME: &'static str = "root-ca-certificate-publisher";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let namespace = self.namespaces.get(key);
        let present = self.config_maps.get(&Key::new(key.name.clone(), plan::NAME));
        let api: Api<ConfigMap> = Api::namespaced(self.client.clone(), &key.name);
        let written = match plan::plan(namespace.as_deref(), present.as_deref(), &self.pem) {
            None => return Ok(None),
            Some(RootCaWrite::Create(map)) => api.create(&PostParams::default(), &map).await,
            Some(RootCaWrite::Replace(map)) => {
                api.replace(plan::NAME, &PostParams::default(), &map).await
            }
        };
        match written {
            Err(error) if code_of(&error) != 409 => Err(error.into()),
            // Modified concurrently: the watch requeues it.
            _ => Ok(None),
        }
    }
}
