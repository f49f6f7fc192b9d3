//! The large collections that every node watches. Kijabi's API server sends only the fields that its
//! `network_view.rs` lists, and skips changes of the others. Other servers send whole objects.

use kijabi_client::watch::Collection;
use kube::runtime::watcher::Config;

/// The pods that policies can name. The server has the view only for exactly this selector.
pub(crate) fn pods() -> Collection {
    let with_address = "status.podIP!=,status.phase!=Succeeded,status.phase!=Failed";
    view("/api/v1/pods", Config::default().fields(with_address))
}

pub(crate) fn nodes() -> Collection {
    view("/api/v1/nodes", Config::default())
}

pub(crate) fn slices() -> Collection {
    view("/apis/discovery.k8s.io/v1/endpointslices", Config::default())
}

fn view(path: &str, config: Config) -> Collection {
    Collection { path: format!("{path}?view=network"), config, is_metadata_only: false }
}
