//! Opens the watches of a node's network for a simulated node, to load the API server. Events are
//! discarded.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kijabi_client::watch::{Collection, discard, texts};
use kube::runtime::watcher::{Config, Event};

use crate::dns::{CUSTOM, SETTINGS};
use crate::views;

/// Watches what the service proxy, DNS, routes and network policies of one node watch, for ever.
pub async fn watch(client: kube::Client) {
    let whole = |path: &str, fields: Option<&str>| {
        let config = Config { field_selector: fields.map(str::to_owned), ..Config::default() };
        Collection { path: path.to_owned(), config, is_metadata_only: false }
    };
    let follow = |all: Vec<Collection>| {
        let watches = all.into_iter().map(|it| discard("hollow-network", client.clone(), it));
        watches.collect::<FuturesUnordered<_>>().count()
    };
    let always = follow(vec![
        whole("/api/v1/services", None),
        views::slices(),
        views::nodes(),
        whole("/api/v1/namespaces/kube-system/configmaps", Some(SETTINGS)),
        whole("/api/v1/namespaces/kube-system/configmaps", Some(CUSTOM)),
    ]);
    let policies = whole("/apis/networking.k8s.io/v1/networkpolicies", None);
    let mut policies = texts("hollow-network", client.clone(), policies);
    let from_the_first_policy_on = async {
        while let Some(Event::Init | Event::InitDone) = policies.next().await {}
        tokio::join!(
            policies.count(),
            follow(vec![views::pods(), whole("/api/v1/namespaces", None)])
        )
    };
    tokio::join!(always, from_the_first_policy_on);
}
