//! Requests whose responses are not decoded.

use kube::api::DeleteParams;
use kube::core::Request;
use kube::{Api, Resource};

/// Like `Api::delete`, which parses the deleted object twice.
pub async fn delete<K: Resource>(
    api: Api<K>,
    name: &str,
    params: &DeleteParams,
) -> kube::Result<()> {
    let request = Request::new(api.resource_url()).delete(name, params);
    api.into_client().request_text(request.map_err(kube::Error::BuildRequest)?).await.map(drop)
}
