//! The sandbox ("pause") image, whose one process keeps a pod's namespaces alive.
//!
//! Its program is `pause/pause.c`, which is built into this one, so no registry is needed.

pub use super::busybox::find as busybox;
use super::{File, Spec};
use crate::Error;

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
