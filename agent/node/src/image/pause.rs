//! The sandbox ("pause") image, whose one process keeps a pod's namespaces alive.
//!
//! Its program is `pause/pause.c`, which is built into this one, so no registry is needed.

use std::path::Path;
use std::time::Duration;

pub use super::busybox::find as busybox;
use super::{File, Spec};
use crate::Error;
use crate::limits::RUNTIME_CALL_MAX;
use crate::runtime::{Runtime, RuntimeError};

/// The name containerd's configuration refers to. A changed program needs a new tag.
pub const NAME: &str = "docker.io/kijabi/pause:2";

const PROGRAM: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/pause"));

/// Builds the image's archive.
pub fn build() -> Result<Vec<u8>, Error> {
    let spec = Spec {
        name: NAME.to_owned(),
        files: vec![File::new("pause", 0o755, PROGRAM)],
        entrypoint: vec!["/pause".to_owned()],
        ..Spec::default()
    };
    super::build(&spec).map_err(Error::file(NAME))
}

/// Imports the image unless the containerd behind `socket` has it. This must precede each sandbox:
/// containerd would pull a missing one from whoever holds its name at Docker Hub.
pub(crate) async fn ensure(runtime: &dyn Runtime, socket: &Path) -> Result<(), Error> {
    static IMPORTING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let ensured = async {
        let _alone = IMPORTING.lock().await;
        if runtime.image(NAME).await?.is_none() {
            super::import::import(socket, build()?.as_slice(), None).await?;
            // containerd's CRI service learns of it a moment later.
            while runtime.image(NAME).await?.is_none() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    };
    tokio::time::timeout(RUNTIME_CALL_MAX, ensured).await.map_err(|_| RuntimeError::Timeout)?
}
