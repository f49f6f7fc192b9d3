//! Descriptors that are not files, and edge-triggered epoll, as far as tokio uses it.

use std::collections::BTreeMap;

use super::threads::{self, Key};
use super::{Kernel, MILLISECOND, with};

/// No real descriptor is so high. Numbers are not used again.
const FIRST: i32 = 1 << 24;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Object {
    Poll(usize),
    /// An eventfd, by which another thread interrupts a poll.
    Waker(usize),
    Socket(usize),
}

#[derive(Default)]
pub(super) struct Descriptors {
    objects: Vec<Object>,
    /// For each poll, the objects that have changed since it last returned.
    polls: Vec<Vec<Object>>,
    /// The poll that watches each object, and its token there.
    watched: BTreeMap<Object, (usize, u64)>,
}

/// `None` for a real descriptor.
pub fn object(descriptor: i32) -> Option<Object> {
    let number = usize::try_from(descriptor.checked_sub(FIRST)?).ok()?;
    with(|kernel| kernel.descriptors.objects.get(number).copied())
}

impl Kernel {
    pub fn add_descriptor(&mut self, object: Object) -> i32 {
        self.descriptors.objects.push(object);
        FIRST + self.descriptors.objects.len() as i32 - 1
    }

    pub fn add_poll(&mut self) -> i32 {
        self.descriptors.polls.push(Vec::new());
        self.add_descriptor(Object::Poll(self.descriptors.polls.len() - 1))
    }

    pub fn add_waker(&mut self) -> i32 {
        self.add_descriptor(Object::Waker(self.descriptors.objects.len()))
    }

    pub fn watch(&mut self, poll: usize, object: Object, token: u64) {
        self.descriptors.watched.insert(object, (poll, token));
        self.notify(object);
    }

    pub fn unwatch(&mut self, object: Object) {
        self.descriptors.watched.remove(&object);
    }

    pub fn notify(&mut self, object: Object) {
        if let Some(&(poll, _)) = self.descriptors.watched.get(&object)
            && !self.descriptors.polls[poll].contains(&object)
        {
            self.descriptors.polls[poll].push(object);
            self.wake(Key::Poll(poll), 1);
        }
    }
}

/// Waits for changes, and fills `events` with them. Returns how many there are.
pub fn wait(poll: usize, timeout_ms: Option<u64>, events: &mut [libc::epoll_event]) -> usize {
    let deadline = with(|kernel| {
        // Even a poll that need not wait takes time, or a busy thread would stop the clock.
        let is_ready = !kernel.descriptors.polls[poll].is_empty();
        if is_ready { Some(kernel.now) } else { Some(kernel.after(timeout_ms? * MILLISECOND)) }
    });
    threads::wait(Key::Poll(poll), deadline);
    with(|kernel| {
        let mut count = 0;
        while count < events.len()
            && let Some(object) = kernel.descriptors.polls[poll].pop()
        {
            let Some(&(_, token)) = kernel.descriptors.watched.get(&object) else { continue };
            let flags = match object {
                Object::Socket(socket) => kernel.readiness(socket),
                Object::Poll(_) | Object::Waker(_) => libc::EPOLLIN,
            };
            events[count] = libc::epoll_event { events: flags as u32, u64: token };
            count += usize::from(flags != 0);
        }
        count
    })
}
