//! Opens the watches of a node's network for a simulated node, to load the API server. Events are
//! discarded.

use futures::StreamExt as _;
use kijabi_client::watch::{Collection, texts};
use kube::runtime::watcher::{Config, Event};

use crate::dns::{CUSTOM, SETTINGS};
use crate::policies::PODS_WITH_ADDRESS;

/// Watches what the service proxy, DNS, routes and network policies of one node watch, for ever.
pub async fn watch(client: kube::Client) {
    let follow = |path: &str, fields: Option<&str>| {
        let config = Config { field_selector: fields.map(str::to_owned), ..Config::default() };
        let collection = Collection { path: path.to_owned(), config, is_metadata_only: false };
        texts("hollow-network", client.clone(), collection)
    };
    let mut policies = follow("/apis/networking.k8s.io/v1/networkpolicies", None);
    let always = futures::stream::select_all([
        follow("/api/v1/services", None),
        follow("/apis/discovery.k8s.io/v1/endpointslices", None),
        follow("/api/v1/nodes", None),
        follow("/api/v1/namespaces/kube-system/configmaps", Some(SETTINGS)),
        follow("/api/v1/namespaces/kube-system/configmaps", Some(CUSTOM)),
    ]);
    let from_the_first_policy_on = async {
        while let Some(Event::Init | Event::InitDone) = policies.next().await {}
        let pods = follow("/api/v1/pods", Some(PODS_WITH_ADDRESS));
        futures::stream::select_all([policies, pods, follow("/api/v1/namespaces", None)])
            .count()
            .await
    };
    tokio::join!(always.count(), from_the_first_policy_on);
}
