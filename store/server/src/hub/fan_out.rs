//! The tasks that notify and wake streams when there are too many for the apply loop.
//!
//! A crowd is the many streams that watch one range. Crowds have a task of their own, so that other
//! streams wait neither for their turn nor for their pause.

use std::sync::Arc;
use std::time::Duration;

use kijabi_common::clock;
use kijabi_store_base::limits::WATCH_FAN_OUT_INLINE_MAX;

use super::Hub;
use super::subscriptions::StreamNotifier;
use crate::base::limits::WATCH_CROWD_PAUSE_MAX;

/// The timer would stretch a shorter pause to this.
const TIMER_TICK: Duration = Duration::from_millis(1);

impl Hub {
    /// Notifies streams of published revisions, and wakes those outside crowds.
    pub(crate) async fn run_fan_out(self: Arc<Self>) {
        loop {
            self.fan_out_needed.notified().await;
            let to_wake = {
                let mut streams = self.streams.write();
                streams.notify(&self.ring);
                self.hand_over_crowds(&streams);
                streams.subscriptions.take_to_wake()
            };
            wake_in_turns(&to_wake).await;
        }
    }

    /// Wakes the notified crowds, and then pauses for as long as that took. A response costs both
    /// sides far more than an event, so busy crowds are served faster with fewer, larger ones.
    pub(crate) async fn run_crowds(self: Arc<Self>) {
        loop {
            self.crowds_notified.notified().await;
            let to_wake = std::mem::take(&mut self.streams.write().subscriptions.crowds_to_wake);
            let began = clock::now();
            wake_in_turns(&to_wake).await;
            let took = clock::now() - began;
            if took >= TIMER_TICK {
                tokio::time::sleep(took.min(WATCH_CROWD_PAUSE_MAX)).await;
            }
        }
    }
}

/// Yields between chunks, so that other tasks, such as the next write, are not starved. The woken
/// streams run meanwhile, so this takes about as long as their work.
async fn wake_in_turns(streams: &[Arc<StreamNotifier>]) {
    for chunk in streams.chunks(WATCH_FAN_OUT_INLINE_MAX) {
        for stream in chunk {
            stream.wake();
        }
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::{Context, Wake, Waker};

    use kijabi_machine::KeyRange;

    use super::*;
    use crate::hub::Registration;
    use crate::hub::tests::revision;

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    struct Watcher {
        stream: Registration,
        woken: Arc<Woken>,
    }

    impl Watcher {
        fn new(hub: &Arc<Hub>, key: &[u8]) -> Self {
            let watcher = Self { stream: hub.register(0), woken: Arc::default() };
            watcher.stream.subscribe(KeyRange::of(key, b""));
            watcher.wait();
            watcher
        }

        fn wait(&self) {
            let waker = Waker::from(Arc::clone(&self.woken));
            assert!(self.stream.poll_pending(&Context::from_waker(&waker)).is_pending());
        }

        /// How many revisions it fetches. Like a stream, it does so only if it was woken.
        fn receive(&self) -> usize {
            if !self.woken.0.swap(false, Ordering::Relaxed) {
                return 0;
            }
            let count = self.stream.fetch(usize::MAX).revisions.len();
            self.wait();
            count
        }
    }

    /// A crowd that watches `a` and one stream that watches `b`.
    struct Scene {
        hub: Arc<Hub>,
        tasks: Pin<Box<dyn Future<Output = ((), ())>>>,
        crowd: Vec<Watcher>,
        lone: Watcher,
    }

    impl Scene {
        /// The scene right after a round for the crowd that took `round`.
        async fn after(round: Duration) -> Self {
            let hub = Hub::new(1);
            let fan_out = Arc::clone(&hub).run_fan_out();
            let tasks = Box::pin(futures::future::join(fan_out, Arc::clone(&hub).run_crowds()));
            let crowd = (0..=WATCH_FAN_OUT_INLINE_MAX).map(|_| Watcher::new(&hub, b"a")).collect();
            let lone = Watcher::new(&hub, b"b");
            let mut scene = Self { hub, tasks, crowd, lone };
            scene.put("a");
            scene.poll();
            tokio::time::advance(round).await;
            scene.assert_crowd_receives(1);
            scene
        }

        fn put(&self, key: &str) {
            self.hub.publish(&[revision(self.hub.published() + 1, key)]);
        }

        fn poll(&mut self) {
            assert!(self.tasks.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }

        #[track_caller]
        fn assert_crowd_receives(&mut self, revisions: usize) {
            (0..4).for_each(|_| self.poll());
            for watcher in &self.crowd {
                assert_eq!(watcher.receive(), revisions);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_pauses_as_long_as_its_round_took_and_then_gets_all_events_at_once() {
        for (round_ms, pause_ms) in [(3, 3), (500, 8)] {
            let mut scene = Scene::after(Duration::from_millis(round_ms)).await;
            for _ in 0..pause_ms {
                scene.put("a");
                scene.assert_crowd_receives(0);
                tokio::time::advance(TIMER_TICK).await;
            }
            scene.assert_crowd_receives(pause_ms);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_quick_round_has_no_pause() {
        let mut scene = Scene::after(TIMER_TICK / 2).await;
        scene.put("a");
        scene.assert_crowd_receives(1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lone_watcher_does_not_wait_for_the_pause_of_a_crowd() {
        let mut scene = Scene::after(WATCH_CROWD_PAUSE_MAX).await;
        scene.put("a");
        scene.put("b");
        scene.assert_crowd_receives(0);
        assert_eq!(scene.lone.receive(), 1);
    }
}
