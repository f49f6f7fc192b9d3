//! Creates the `default` ServiceAccount in every namespace, except terminating ones, which could
//! otherwise never be emptied.

mod plan;

pub(crate) use self::plan::is_active;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use kijabi_client::{Cache, Key, WorkQueue};
use kube::Client;
use kube::api::{Api, PostParams};

use crate::error::{Error, code_of};
use crate::worker::Reconcile;
use crate::{Context, worker};

struct ServiceAccounts {
    client: Client,
    namespaces: Arc<Cache<Namespace>>,
    accounts: Arc<Cache<ServiceAccount>>,
}

pub(crate) fn start(context: &Context) {
    let queue = Arc::new(WorkQueue::<Key>::new());
    let caches = context.inputs();
    caches.feed::<Namespace>(&queue);
    let to = queue.clone();
    caches.of::<ServiceAccount>().subscribe(move |change| {
        to.add(Key::new("", Key::of(change.latest().as_ref()).namespace));
    });
    let controller = Arc::new(ServiceAccounts {
        client: context.client.clone(),
        namespaces: caches.of::<Namespace>(),
        accounts: caches.of::<ServiceAccount>(),
    });
    worker::spawn(context, caches, controller, queue, 1);
}

impl Reconcile for ServiceAccounts {
    type Key = Key;
    const NAME: &'static str = "serviceaccount";

    async fn reconcile(&self, key: &Key) -> Result<Option<Duration>, Error> {
        let namespace = self.namespaces.get(key);
        let account = self.accounts.get(&Key::new(key.name.clone(), plan::DEFAULT));
        let Some(account) = plan::plan(namespace.as_deref(), account.as_deref()) else {
            return Ok(None);
        };
        let api: Api<ServiceAccount> = Api::namespaced(self.client.clone(), &key.name);
        match api.create(&PostParams::default(), &account).await {
            Err(error) if code_of(&error) != 409 => Err(error.into()),
            _ => Ok(None),
        }
    }
}
