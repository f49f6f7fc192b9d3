//! The scheduler's requests about pods. kube's `Api<Pod>` would compile a second decoder of pods.

use k8s_openapi::api::core::v1::{Binding, Pod};
use kijabi_client::{Key, outcome, pods};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::Request;
use kube::{Client, Error, Resource as _};
use serde_json::Value;

/// The requests about one pod.
pub(crate) struct PodApi<'a> {
    client: &'a Client,
    requests: Request,
    name: &'a str,
}

impl<'a> PodApi<'a> {
    pub(crate) fn new(client: &'a Client, key: &'a Key) -> Self {
        let requests = Request::new(Pod::url_path(&(), Some(&key.namespace)));
        Self { client, requests, name: &key.name }
    }

    pub(crate) async fn get(&self) -> kube::Result<Pod> {
        let text = self.send(self.requests.get(self.name, &Default::default())).await?;
        pods::decode(&text).map_err(Error::SerdeError)
    }

    /// With a strategic merge patch.
    pub(crate) async fn patch_status(&self, patch: Value) -> kube::Result<()> {
        let (params, patch) = (PatchParams::default(), Patch::Strategic(patch));
        let request = self.requests.patch_subresource("status", self.name, &params, &patch);
        self.send(request).await.map(drop)
    }

    /// An error means that the pod is not bound, so its resources on the node can be given to
    /// others.
    pub(crate) async fn bind(&self, binding: &Binding) -> kube::Result<()> {
        let body = serde_json::to_vec(binding).map_err(Error::SerdeError)?;
        let post = || {
            let params = PostParams::default();
            self.send(self.requests.create_subresource("binding", self.name, &params, body.clone()))
        };
        match post().await {
            Err(error) if outcome::is_unknown(&error) => {
                // Once a retry is stored, it does not matter when the first request arrives.
                let repeat = || async {
                    drop(post().await);
                    self.get().await
                };
                let is_settled = |pod: &Pod| {
                    pod.metadata.uid != binding.metadata.uid
                        || pod.spec.as_ref().is_some_and(|spec| spec.node_name.is_some())
                };
                let live = Box::pin(outcome::read_back(repeat, is_settled)).await;
                let same = live.filter(|pod| pod.metadata.uid == binding.metadata.uid);
                let node = same.and_then(|pod| pod.spec?.node_name);
                if node == binding.target.name { Ok(()) } else { Err(error) }
            }
            answer => answer.map(drop),
        }
    }

    /// Deletes the pod if it still has this uid.
    pub(crate) async fn delete(&self, uid: &str) -> kube::Result<()> {
        let preconditions = Preconditions { uid: Some(uid.to_owned()), resource_version: None };
        let params = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
        self.send(self.requests.delete(self.name, &params)).await.map(drop)
    }

    async fn send(
        &self,
        request: Result<http::Request<Vec<u8>>, kube::core::request::Error>,
    ) -> kube::Result<String> {
        self.client.request_text(request.map_err(Error::BuildRequest)?).await
    }
}
