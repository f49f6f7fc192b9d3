//! Queues all keys of a controller after a relist, and periodically.
//!
//! An object that came and went between a watch and the next list leaves no event.

use std::time::Duration;

use futures::future::select_all;
use kijabi_common::backoff::jitter;
use tokio::sync::watch;

const PERIOD: Duration = Duration::from_secs(10 * 60);
/// Caches relist together after an outage. Those within this time cause one resync.
const BATCH_PERIOD: Duration = Duration::from_secs(1);

/// Calls `queue_all` for as long as the caches behind `listed`, at least one, exist.
pub(crate) async fn run(mut listed: Vec<watch::Receiver<bool>>, queue_all: impl Fn()) {
    for cache in &mut listed {
        if cache.wait_for(|listed| *listed).await.is_err() {
            return;
        }
    }
    loop {
        let relist = select_all(listed.iter_mut().map(|cache| Box::pin(cache.changed())));
        if let Ok((Err(_), ..)) = tokio::time::timeout(jitter(PERIOD, 1.0..2.0), relist).await {
            return;
        }
        tokio::time::sleep(BATCH_PERIOD).await;
        listed.iter_mut().for_each(watch::Receiver::mark_unchanged);
        queue_all();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn keys_are_queued_after_a_later_list_and_without_one() {
        let ((cache, listed), calls) = (watch::channel(false), Cell::new(0));
        let lists = async {
            for expected in [0, 1] {
                cache.send_replace(true);
                tokio::time::sleep(BATCH_PERIOD * 2).await;
                assert_eq!(calls.get(), expected);
            }
            tokio::time::sleep(PERIOD * 2).await;
            assert_eq!(calls.get(), 2);
            drop(cache);
        };
        tokio::join!(run(vec![listed], || calls.set(calls.get() + 1)), lists);
    }
}
