//! Publishes the API server's CA as the only ClusterTrustBundle of its signer (KEP-3257).

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, ClusterTrustBundleSpec};
use kijabi_client::{Cache, Key, WorkQueue};
use kijabi_model::version::Level;
use kube::api::{Api, DeleteParams, ObjectMeta, PostParams};
use kube::runtime::watcher::Config;
use kube::{Client, ResourceExt as _};
use sha2::{Digest as _, Sha256};

use crate::caches::Watched;
use crate::error::{Error, code_of, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, worker};

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";
const SINCE: Level = Level::new(37);

struct Publisher {
    api: Api<ClusterTrustBundle>,
    bundles: Arc<Cache<ClusterTrustBundle>>,
    wanted: ClusterTrustBundle,
}

/// Those of [`SIGNER`] only.
impl Watched for ClusterTrustBundle {
    const NAME: &'static str = "controllers-clustertrustbundles";
    const SINCE: Option<Level> = Some(SINCE);

    fn selection(client: Client) -> (Api<Self>, Config) {
        (Api::all(client), Config::default().fields(&format!("spec.signerName={SIGNER}")))
    }
}

pub(crate) fn start(context: &Context, pem: &str) {
    if pem.is_empty() {
        return;
    }
    let (queue, caches) = (Arc::new(WorkQueue::<Key>::new()), context.inputs());
    let (bundles, wanted) = (caches.of::<ClusterTrustBundle>(), bundle(pem));
    let (to, key) = (queue.clone(), Key::of(&wanted));
    let enqueue = move || to.add(key.clone());
    enqueue();
    caches.on_resync(enqueue.clone());
    caches.wait_for(context.has_level(SINCE));
    bundles.subscribe(move |_| enqueue());
    let controller = Publisher { api: Api::all(context.client.clone()), bundles, wanted };
    worker::spawn(context, caches, Arc::new(controller), queue, 1);
}

/// Named after its content, as by kube-controller-manager.
fn bundle(pem: &str) -> ClusterTrustBundle {
    let hash = base16ct::lower::encode_string(&Sha256::digest(pem));
    let name = format!("{}:{hash:.24}", SIGNER.replace('/', ":"));
    ClusterTrustBundle {
        metadata: ObjectMeta { name: Some(name), ..ObjectMeta::default() },
        spec: ClusterTrustBundleSpec {
            signer_name: Some(SIGNER.to_owned()),
            trust_bundle: pem.to_owned(),
        },
    }
}

impl Reconcile for Publisher {
    type Key = Key;
    const NAME: &'static str = "kube-apiserver-serving-clustertrustbundle-publisher";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let params = PostParams::default();
        match self.bundles.get(key) {
            None => match self.api.create(&params, &self.wanted).await {
                Err(error) if code_of(&error) != 409 => return Err(error.into()),
                _ => {}
            },
            Some(present) if present.spec != self.wanted.spec => {
                let (metadata, spec) = (present.metadata.clone(), self.wanted.spec.clone());
                self.api
                    .replace(&key.name, &params, &ClusterTrustBundle { metadata, spec })
                    .await?;
            }
            Some(_) => {}
        }
        // Last, so that pods never see the signer without a bundle.
        for other in self.bundles.all() {
            if other.name_any() != key.name {
                ignore_not_found(
                    self.api.delete(&other.name_any(), &DeleteParams::default()).await,
                )?;
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_has_twelve_bytes_of_the_hash() {
        let name = "kubernetes.io:kube-apiserver-serving:ba7816bf8f01cfea414140de";
        assert_eq!(bundle("abc").name_any(), name);
    }
}
