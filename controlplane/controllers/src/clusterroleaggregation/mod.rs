//! Fills in the `rules` of ClusterRoles that have an `aggregationRule`, such as `admin` and `view`.
//! An aggregated role may itself be selected by another.

mod plan;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::rbac::v1::ClusterRole;
use kijabi_client::{Cache, WorkQueue};
use kube::Client;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;

use crate::error::{Error, ignore_not_found};
use crate::worker::Reconcile;
use crate::{Context, worker};

const MANAGER: &str = "clusterrole-aggregation-controller";
/// The only queue key, since any role may affect any other.
const ALL: &str = "all";

struct Aggregation {
    client: Client,
    roles: Arc<Cache<ClusterRole>>,
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<&'static str>::new());
    let caches = context.inputs();
    let roles = caches.of::<ClusterRole>();
    let to = queue.clone();
    roles.subscribe(move |_| to.add(ALL));
    let controller = Arc::new(Aggregation { client: context.client.clone(), roles });
    worker::spawn(context, caches, controller, queue, 1);
}

impl Reconcile for Aggregation {
    type Key = &'static str;
    const NAME: &'static str = MANAGER;

    async fn reconcile(&self, _: &Self::Key) -> Result<Option<Duration>, Error> {
        let api: Api<ClusterRole> = Api::all(self.client.clone());
        for (name, rules) in plan::plan(&self.roles.all()) {
            let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
                "metadata": {"name": name}, "rules": rules});
            let params = PatchParams::apply(MANAGER).force();
            ignore_not_found(api.patch(&name, &params, &Patch::Apply(&role)).await)?;
        }
        Ok(None)
    }
}
