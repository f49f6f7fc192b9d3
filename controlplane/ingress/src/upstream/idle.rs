//! The pool of idle backend connections.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use kijabi_common::clock::{self, Instant};
use kijabi_common::tasks;
use parking_lot::Mutex;

use crate::limits::IDLE_TIME;

/// Each with the time of its last use.
type Kept<C> = Vec<(Instant, C)>;

/// By address.
#[derive(Debug)]
pub(super) struct Idle<C> {
    kept: Mutex<BTreeMap<Arc<str>, Kept<C>>>,
    each_max: usize,
}

/// Whether a kept connection can take a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Ready,
    /// Its last exchange has not quite ended.
    Busy,
    Closed,
}

pub(super) trait Keep: Send + 'static {
    fn state(&self) -> State;
}

impl<C: Keep> Idle<C> {
    pub(super) fn new(each_max: usize) -> Arc<Self> {
        let idle = Arc::new(Self { kept: Mutex::default(), each_max });
        tasks::detach("ingress-idle-connections", Self::expire(Arc::downgrade(&idle)));
        idle
    }

    /// Takes the most recently used connection, so that surplus ones expire.
    pub(super) fn take(&self, address: &str) -> Option<C> {
        let mut kept = self.kept.lock();
        let all = kept.get_mut(address)?;
        let at = all.iter().rposition(|(_, it)| it.state() == State::Ready)?;
        Some(all.remove(at).1)
    }

    pub(super) fn put(&self, address: Arc<str>, connection: C) {
        if connection.state() == State::Closed {
            return;
        }
        let (now, mut kept) = (clock::now(), self.kept.lock());
        let all = kept.entry(address).or_default();
        if all.len() >= self.each_max {
            all.retain(|(_, it)| it.state() != State::Closed);
        }
        if all.len() < self.each_max {
            all.push((now, connection));
        }
    }

    async fn expire(idle: Weak<Self>) {
        loop {
            tokio::time::sleep(IDLE_TIME / 4).await;
            let Some(idle) = idle.upgrade() else { return };
            idle.kept.lock().retain(|_, all| {
                all.retain(|(used, it)| used.elapsed() < IDLE_TIME && it.state() != State::Closed);
                !all.is_empty()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Fake = Arc<Mutex<State>>;

    impl Keep for Fake {
        fn state(&self) -> State {
            *self.lock()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_ready_connections_are_taken_and_none_is_kept_for_ever() {
        let idle = Idle::new(2);
        let [first, second, third] = [(); 3].map(|()| Arc::new(Mutex::new(State::Ready)));
        let is_kept = |it: &Fake| Arc::strong_count(it) > 1;
        for connection in [&first, &second, &third] {
            idle.put("a".into(), connection.clone());
        }
        assert!(!is_kept(&third));
        assert!(idle.take("b").is_none());
        *second.lock() = State::Busy;
        assert!(Arc::ptr_eq(&idle.take("a").unwrap(), &first));
        assert!(idle.take("a").is_none());
        idle.put("a".into(), first.clone());
        *first.lock() = State::Closed;
        idle.put("a".into(), third.clone());
        assert!(is_kept(&second) && is_kept(&third) && !is_kept(&first));
        tokio::time::sleep(IDLE_TIME * 2).await;
        assert!(!is_kept(&second) && !is_kept(&third));
    }
}
