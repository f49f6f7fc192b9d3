//! Lets a long computation share its thread with other tasks.

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kijabi_common::clock::{self, Instant};

use crate::base::limits::TURN_TIME_MAX;

/// The time since a task last yielded.
#[derive(Debug)]
pub(crate) struct Turn(Instant);

impl Turn {
    pub(crate) fn begin() -> Self {
        Self(clock::now())
    }

    /// Yields to the other tasks and to I/O if the turn is over. Cancel safe.
    pub(crate) async fn yield_if_over(&mut self) {
        if self.0.elapsed() < TURN_TIME_MAX {
            return;
        }
        // A plain `yield_now` ends at the next poll, and hyper polls a body whenever its connection
        // has made progress. In the set it has a waker of its own, which only the scheduler calls.
        FuturesUnordered::from_iter([tokio::task::yield_now()]).next().await;
        *self = Self::begin();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_turn_that_is_over_waits_for_the_scheduler_however_often_it_is_polled() {
        let mut turn = Turn::begin();
        assert!(poll!(pin!(turn.yield_if_over())).is_ready());
        tokio::time::advance(TURN_TIME_MAX).await;
        {
            let mut yielded = pin!(turn.yield_if_over());
            for _ in 0..3 {
                assert!(poll!(&mut yielded).is_pending());
            }
            yielded.await;
        }
        assert!(poll!(pin!(turn.yield_if_over())).is_ready());
    }
}
