//! Consistent lists, for decisions that must not rest on a cache.

use kijabi_client::limits::LIST_PAGE_OBJECTS;
use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject, ListParams, ObjectMeta};
use kube::core::PartialObjectMeta;
use serde::de::DeserializeOwned;

/// Visits all objects, a page at a time.
pub(crate) async fn each<K>(api: Api<K>, mut visit: impl FnMut(K)) -> kube::Result<()>
where
    K: kube::Resource + Clone + DeserializeOwned + std::fmt::Debug,
{
    let mut params = ListParams::default().limit(LIST_PAGE_OBJECTS);
    loop {
        let page = api.list(&params).await?;
        page.items.into_iter().for_each(&mut visit);
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(());
        }
    }
}

/// The same for the metadata of any kind; in all namespaces if `namespace` is empty.
pub(crate) async fn each_metadata(
    client: Client,
    resource: &ApiResource,
    namespace: &str,
    visit: &mut (dyn FnMut(ObjectMeta) + Send),
) -> kube::Result<()> {
    each(api_of(client, resource, namespace), |object| visit(object.metadata)).await
}

/// The metadata of one object, for a client that may list but not get.
pub(crate) async fn metadata(
    client: Client,
    resource: &ApiResource,
    namespace: &str,
    name: &str,
) -> kube::Result<Option<ObjectMeta>> {
    let named = ListParams::default().fields(&format!("metadata.name={name}"));
    let mut list = api_of(client, resource, namespace).list(&named).await?;
    Ok(list.items.pop().map(|object| object.metadata))
}

fn api_of(
    client: Client,
    resource: &ApiResource,
    namespace: &str,
) -> Api<PartialObjectMeta<DynamicObject>> {
    match namespace {
        "" => Api::all_with(client, resource),
        namespace => Api::namespaced_with(client, namespace, resource),
    }
}
