//! Measures the usage of mounted volumes, without hanging on an unresponsive file server.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use rustix::fs::StatVfs;
use tokio::sync::Semaphore;

/// How long a measurement is waited for, from its start.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(2);
/// Measurements that can hang at one time.
static THREADS: Semaphore = Semaphore::const_new(64);

/// The bytes and inodes of a volume.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Space {
    pub(crate) bytes: Amount,
    pub(crate) inodes: Amount,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Amount {
    pub(crate) total: u64,
    pub(crate) available: u64,
    pub(crate) used: u64,
}

impl From<&StatVfs> for Space {
    fn from(it: &StatVfs) -> Self {
        let blocks = [it.f_blocks, it.f_bavail, it.f_blocks.saturating_sub(it.f_bfree)];
        let [total, available, used] = blocks.map(|count| count.saturating_mul(it.f_frsize));
        let inodes = Amount {
            total: it.f_files,
            available: it.f_ffree,
            used: it.f_files.saturating_sub(it.f_ffree),
        };
        Self { bytes: Amount { total, available, used }, inodes }
    }
}

type Measurement = Shared<BoxFuture<'static, Option<Arc<StatVfs>>>>;

/// The measurements that have no answer so far, by mount point.
#[derive(Clone, Debug, Default)]
pub(super) struct Usage(Arc<Mutex<BTreeMap<PathBuf, Measurement>>>);

impl Usage {
    /// Callers share a measurement that is under way, so a mount that hangs takes one thread.
    pub(super) fn of(&self, place: PathBuf) -> Measurement {
        self.measure(place, |place| rustix::fs::statvfs(place).ok())
    }

    fn measure(
        &self,
        place: PathBuf,
        ask: impl FnOnce(&PathBuf) -> Option<StatVfs> + Send + 'static,
    ) -> Measurement {
        let pending = self.0.clone();
        let begin = |place: &PathBuf| {
            let place = place.clone();
            let answer = kijabi_common::tasks::detach("volume-usage", async move {
                let (turn, key) =
                    (tokio::time::timeout(WAIT_MAX, THREADS.acquire()).await, place.clone());
                let usage = match &turn {
                    Ok(_) => {
                        kijabi_common::tasks::blocking(move || ask(&place)).await.ok().flatten()
                    }
                    Err(_) => None,
                };
                pending.lock().remove(&key);
                usage.map(Arc::new)
            });
            tokio::time::timeout(WAIT_MAX, answer).map(|it| it.ok()?.ok()?).boxed().shared()
        };
        self.0.lock().entry(place).or_insert_with_key(begin).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_measurement_under_way_answers_all_who_ask() {
        let (usage, (release, held)) = (Usage::default(), std::sync::mpsc::channel::<()>());
        let first = usage.measure("/".into(), move |place| {
            held.recv().ok()?;
            rustix::fs::statvfs(place).ok()
        });
        let second = usage.measure("/".into(), |_| None);
        release.send(()).unwrap();
        assert!(Arc::ptr_eq(&first.await.unwrap(), &second.await.unwrap()));
        assert!(usage.measure("/".into(), |_| None).await.is_none(), "the answer is not kept");
    }
}
