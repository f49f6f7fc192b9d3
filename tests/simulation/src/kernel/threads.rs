//! The scheduler: which thread runs, and what the others wait for.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU32, Ordering};

use rand::RngExt as _;
use rustix::thread::futex;

use super::{Event, HEAP, Kernel, MICROSECOND, MILLISECOND, with};

/// What a thread can wait for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// Nothing but its deadline.
    Time,
    /// A futex or a condition variable.
    Address(usize),
    Poll(usize),
    /// A change of this machine's disk.
    Disk(usize),
    /// The end of this thread.
    End(usize),
}

#[derive(Default)]
pub(super) struct Threads {
    all: Vec<Thread>,
    running: usize,
    waiting: BTreeSet<(Key, usize)>,
    /// The latest thread with each `pthread_t`.
    handles: BTreeMap<usize, usize>,
}

struct Thread {
    process: usize,
    turn: &'static Turn,
    /// Counts its waits, so that the deadline of one that has ended is ignored.
    wait: u64,
    has_ended: bool,
}

/// What a thread really sleeps on while others run.
#[derive(Default)]
pub struct Turn(AtomicU32);

impl Turn {
    fn give(&self) {
        self.0.store(1, Ordering::Release);
        futex::wake(&self.0, futex::Flags::PRIVATE, 1).expect("a valid futex");
    }

    fn take(&self) {
        while self.0.swap(0, Ordering::Acquire) == 0 {
            // It fails if the turn has come meanwhile.
            let _ = futex::wait(&self.0, futex::Flags::PRIVATE, 0, None);
        }
    }
}

impl Kernel {
    /// The process of the running thread.
    pub fn process(&self) -> usize {
        self.threads.all[self.threads.running].process
    }

    pub fn count_threads(&self, process: usize) -> usize {
        self.threads.all.iter().filter(|it| it.process == process && !it.has_ended).count()
    }

    pub(super) fn add_thread(&mut self, process: usize) -> usize {
        let turn = Box::leak(Box::default());
        self.threads.all.push(Thread { process, turn, wait: 0, has_ended: false });
        self.threads.all.len() - 1
    }

    /// Adds a thread to the running process. `create` starts the real one, which must call
    /// [`begin`] first, and returns its handle.
    pub fn spawn(&mut self, create: impl FnOnce(&'static Turn) -> usize) {
        let thread = self.add_thread(self.process());
        self.threads.handles.insert(create(self.threads.all[thread].turn), thread);
        self.schedule_thread(self.now, Event::Run { thread, wait: 0 });
    }

    /// The drawn delay decides the order of threads that are ready together.
    pub(super) fn schedule_thread(&mut self, ready: u64, event: Event) {
        let machine = |thread: usize| self.processes[self.threads.all[thread].process].machine;
        let (rarity, long) = match event {
            Event::Run { thread, .. } if self.machines[machine(thread)].is_busy => (6, 30),
            _ => (100, 3),
        };
        let is_long = self.random.random_ratio(1, rarity);
        let most = if is_long { long * MILLISECOND } else { 30 * MICROSECOND };
        let at = ready.saturating_add(self.random.random_range(MICROSECOND..most));
        self.schedule(at, event);
    }

    pub fn is_awaited(&self, key: Key) -> bool {
        self.first_waiting(key).is_some()
    }

    fn first_waiting(&self, key: Key) -> Option<usize> {
        self.threads.waiting.range((key, 0)..=(key, usize::MAX)).next().map(|it| it.1)
    }

    /// Returns how many it woke.
    pub fn wake(&mut self, key: Key, most: usize) -> usize {
        for woken in 0..most {
            let Some(thread) = self.first_waiting(key) else { return woken };
            self.threads.waiting.remove(&(key, thread));
            let waiter = &mut self.threads.all[thread];
            waiter.wait += 1;
            let wait = waiter.wait;
            self.schedule_thread(self.now, Event::Run { thread, wait });
        }
        most
    }

    /// Lets time pass until some thread can run.
    fn next_turn(&mut self) -> &'static Turn {
        loop {
            let Reverse((at, _, event)) = self.events.pop().expect("the clients have timers");
            self.now = self.now.max(at);
            match event {
                Event::Arrive(socket) => self.arrive(socket),
                Event::Run { thread, wait } if self.threads.all[thread].wait == wait => {
                    let Thread { process, turn, .. } = self.threads.all[thread];
                    if let Some(held) = &mut self.processes[process].paused {
                        held.push(event);
                        continue;
                    }
                    self.threads.running = thread;
                    return turn;
                }
                Event::Run { .. } => {}
            }
        }
    }
}

/// Blocks the running thread; `false` if the deadline, in true time, came before a wake.
pub fn wait(key: Key, deadline: Option<u64>) -> bool {
    let (thread, own, next) = with(|kernel| {
        let thread = kernel.threads.running;
        let waiter = &mut kernel.threads.all[thread];
        waiter.wait += 1;
        let (own, wait) = (waiter.turn, waiter.wait);
        kernel.threads.waiting.insert((key, thread));
        if let Some(deadline) = deadline {
            kernel.schedule_thread(deadline, Event::Run { thread, wait });
        }
        (thread, own, kernel.next_turn())
    });
    if !std::ptr::eq(own, next) {
        next.give();
        own.take();
    }
    with(|kernel| !kernel.threads.waiting.remove(&(key, thread)))
}

/// Sleeps for a span of true time.
pub fn sleep(span: u64) {
    wait(Key::Time, Some(with(|kernel| kernel.now) + span));
}

pub fn begin(turn: &Turn) {
    turn.take();
    join_process(with(|kernel| kernel.process()));
}

/// Moves the running thread to another process.
pub fn join_process(process: usize) {
    HEAP.set(Some(with(|kernel| {
        kernel.threads.all[kernel.threads.running].process = process;
        kernel.processes[process].heap
    })));
}

pub fn end() {
    HEAP.set(None);
    let next = with(|kernel| {
        let thread = kernel.threads.running;
        kernel.threads.all[thread].has_ended = true;
        kernel.wake(Key::End(thread), usize::MAX);
        kernel.next_turn()
    });
    next.give();
}

pub fn await_end(handle: usize) {
    let thread = with(|kernel| kernel.threads.handles[&handle]);
    if !with(|kernel| kernel.threads.all[thread].has_ended) {
        wait(Key::End(thread), None);
    }
}
