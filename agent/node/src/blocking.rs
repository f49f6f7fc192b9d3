//! Runs file work off the async threads.
//!
//! A call to a dead file server keeps its thread. The store shares the process's 512 blocking threads,
//! so the agent takes only a part of them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Threads for each of the two functions.
const THREADS_MAX: usize = 128;
/// Those that one mounted file system can take.
const MOUNT_THREADS_MAX: usize = 16;
/// Time for a user's file system to answer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs file work where it may block.
pub(crate) async fn blocking<T, F>(work: F) -> anyhow::Result<T>
where
    T: Send + 'static,
    F: FnOnce() -> anyhow::Result<T> + Send + 'static,
{
    static THREADS: Semaphore = Semaphore::const_new(THREADS_MAX);
    holding(THREADS.acquire().await, work).await
}

/// Makes a short call on a user's path, and gives up if it hangs. The call may still complete later.
/// A path takes one thread, however many pods ask for it, and a mount leaves threads for the others.
pub(crate) async fn on_user_path<T, F>(path: PathBuf, work: F) -> anyhow::Result<T>
where
    T: Send + 'static,
    F: FnOnce(&Path) -> anyhow::Result<T> + Send + 'static,
{
    static THREADS: Semaphore = Semaphore::const_new(THREADS_MAX);
    static BY_PATH: Shares = Shares(Mutex::new(BTreeMap::new()));
    static BY_MOUNT: Shares = Shares(Mutex::new(BTreeMap::new()));
    let mount = crate::mounts::point_above(&path)?;
    // Links on the root file system may lead to any other.
    let threads = if mount.parent().is_none() { THREADS_MAX } else { MOUNT_THREADS_MAX };
    let (turn, share) = (BY_PATH.of(path.clone(), 1), BY_MOUNT.of(mount, threads));
    let late = format!("the file system of {} does not respond", path.display());
    let call = async {
        let permits =
            (turn.acquire_owned().await, share.acquire_owned().await, THREADS.acquire().await);
        holding(permits, move || work(&path)).await
    };
    tokio::time::timeout(REPLY_TIMEOUT, call).await.map_err(|_| anyhow!(late))?
}

/// A semaphore for each path that is in use.
struct Shares(Mutex<BTreeMap<PathBuf, Arc<Semaphore>>>);

impl Shares {
    fn of(&self, path: PathBuf, permits: usize) -> Arc<Semaphore> {
        let mut all = self.0.lock();
        all.retain(|_, it| Arc::strong_count(it) > 1);
        all.entry(path).or_insert_with(|| Arc::new(Semaphore::new(permits))).clone()
    }
}

/// The thread keeps the permits, also when its caller has given up.
async fn holding<T: Send + 'static>(
    permits: impl Send + 'static,
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let thread = kijabi_common::tasks::blocking(move || {
        let outcome = work();
        drop(permits);
        outcome
    });
    thread.await?
}
