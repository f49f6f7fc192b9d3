//! A pod's use of a `local-path` volume that has a size: mounting, expansion and usage.

use std::path::{Path, PathBuf};

use kijabi_client::Key;

use super::disk_image::DiskImage;
use super::{blocking, expand};
use crate::api::ObjectSource;
use crate::capabilities::has_sys_resource;
use crate::limits::OBJECT_SYNC_MAX;

#[derive(Clone)]
pub(super) struct SizedVolume {
    pub(super) claim: Key,
    /// `None` if the machine could only make a directory.
    image: Option<PathBuf>,
    /// The directory that containers get.
    pub(super) place: PathBuf,
}

impl SizedVolume {
    /// The volume at `path`, which is to be mounted at `target` if it is an image.
    pub(super) fn new(claim: Key, path: PathBuf, target: PathBuf) -> Self {
        if path.is_dir() {
            Self { claim, image: None, place: path }
        } else {
            Self { claim, image: Some(path), place: target }
        }
    }

    pub(super) async fn mount(
        &self,
        client: Option<&kube::Client>,
        source: &dyn ObjectSource,
    ) -> anyhow::Result<()> {
        // An online resize is journaled and therefore preferred, but it needs this capability.
        if !has_sys_resource() {
            self.expand(client, source).await;
        }
        let target = self.place.clone();
        with_image(self.image.as_deref(), move |image| image.mount(&target)).await
    }

    /// Grows the volume if its claim asks for it. A failure shows in the claim's conditions and does
    /// not keep the pod from using the volume as it is.
    pub(super) async fn expand(&self, client: Option<&kube::Client>, source: &dyn ObjectSource) {
        let claim = source.claim(&self.claim.namespace, &self.claim.name);
        let claim = tokio::time::timeout(OBJECT_SYNC_MAX, claim).await;
        let (Some(client), Ok(Ok(Some(claim)))) = (client, claim) else { return };
        if !claim.status.as_ref().is_some_and(expand::is_pending) {
            return;
        }
        let image = self.image.as_deref();
        let grow = |bytes: i64| with_image(image, move |image| image.grow(bytes.unsigned_abs()));
        if let Err(error) = expand::finish(client, claim, source, grow).await {
            tracing::warn!(claim = %self.claim, %error, "cannot expand the volume");
        }
    }
}

async fn with_image(
    path: Option<&Path>,
    work: impl FnOnce(&DiskImage) -> std::io::Result<()> + Send + 'static,
) -> anyhow::Result<()> {
    let Some(path) = path.map(Path::to_owned) else { return Ok(()) };
    blocking(move || Ok(work(&DiskImage::lock(&path)?)?)).await
}
