//! Makes new images survive a power cut.
//!
//! containerd syncs the record of an unpacked layer but not its files. After a power cut within the
//! next half minute the image would be there with empty files, and never be fetched again.

use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// Held by the sync that runs.
static TURN: Mutex<()> = Mutex::new(());
/// Whether one waits for its turn; it covers all images so far.
static IS_QUEUED: AtomicBool = AtomicBool::new(false);

/// Syncs the images' file system in the background, if `socket` is that of the agent's own containerd.
pub(crate) fn sync_soon(socket: &Path) {
    let Ok(root) = File::open(socket.with_file_name("root")) else { return };
    if IS_QUEUED.swap(true, Ordering::AcqRel) {
        return;
    }
    let _task = kijabi_common::tasks::blocking(move || {
        let _turn = TURN.lock();
        IS_QUEUED.store(false, Ordering::Release);
        if let Err(error) = rustix::fs::syncfs(root) {
            tracing::warn!(%error, "new images were not synced to the disk");
        }
    });
}
