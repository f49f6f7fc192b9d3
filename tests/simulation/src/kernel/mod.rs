//! The simulated operating system of all machines.
//!
//! Threads are real, but only one runs at a time: it goes on until it blocks, and then starts the
//! thread of the next event. Time passes only between events, and every choice is drawn from the seed.

pub mod capacity;
pub mod clock;
pub mod disk;
pub mod names;
pub mod poll;
pub mod storage;
pub mod tcp;
pub mod threads;

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::hash::DefaultHasher;
use std::path::PathBuf;
use std::sync::atomic::AtomicIsize;
use std::sync::{Mutex, PoisonError};

use kijabi_faults::oracle::{self, Conditions};
use rand::rngs::StdRng;

/// Times are nanoseconds since the simulation began.
pub const MICROSECOND: u64 = 1000;
pub const MILLISECOND: u64 = 1000 * MICROSECOND;
pub const SECOND: u64 = 1000 * MILLISECOND;

/// A value, or an `errno`.
pub type Outcome<T> = Result<T, i32>;

pub struct Kernel {
    pub now: u64,
    /// A hash of all that was sent, and when, and of the sizes of RocksDB's tables.
    pub trace: DefaultHasher,
    /// One for each member, and last the clients'.
    pub machines: Vec<Machine>,
    pub processes: Vec<Process>,
    random: StdRng,
    events: BinaryHeap<Reverse<(u64, u64, Event)>>,
    scheduled: u64,
    threads: threads::Threads,
    descriptors: poll::Descriptors,
    network: tcp::Network,
}

pub struct Machine {
    pub faults: oracle::Member,
    pub has_power: bool,
    /// Whether its threads often wait for a core.
    pub is_busy: bool,
    pub disk: disk::Disk,
    /// Bytes a second of each of its connections to members, in each direction.
    pub link_rate: Option<u64>,
    clock: clock::Clock,
}

pub struct Process {
    pub machine: usize,
    /// The threads of one that has ended run on until they notice, cut off from network and disk.
    pub has_ended: bool,
    /// Bytes that its threads have allocated in Rust.
    pub heap: &'static AtomicIsize,
    /// While it is paused, the events of its threads.
    paused: Option<Vec<Event>>,
    /// Apart from the kernel's, so that what a library takes for itself changes no schedule.
    entropy: StdRng,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A thread goes on, unless its wait has ended otherwise.
    Run { thread: usize, wait: u64 },
    /// The oldest segment on its way to this socket arrives.
    Arrive(usize),
}

static KERNEL: Mutex<Option<Kernel>> = Mutex::new(None);

thread_local! {
    /// The heap of the calling thread's process; `None` outside the simulation, and in the kernel.
    pub static HEAP: Cell<Option<&'static AtomicIsize>> = const { Cell::new(None) };
}

/// Whether the calling thread's calls to the C library are for the simulated kernel.
pub fn is_simulated() -> bool {
    HEAP.get().is_some()
}

/// Runs `work` on the real operating system.
pub fn outside<T>(work: impl FnOnce() -> T) -> T {
    let heap = HEAP.take();
    let result = work();
    HEAP.set(heap);
    result
}

pub fn with<T>(work: impl FnOnce(&mut Kernel) -> T) -> T {
    outside(|| {
        let mut kernel = KERNEL.lock().unwrap_or_else(PoisonError::into_inner);
        work(kernel.as_mut().expect("the kernel is booted"))
    })
}

/// Makes the calling thread the first one of the clients' process. Disks lie in the current directory.
pub fn boot(seed: u64, members: usize) {
    let mut random = kijabi_faults::generator(seed, 10);
    let machines = (0..=members).map(|number| Machine {
        faults: oracle::Member::default(),
        has_power: true,
        is_busy: false,
        disk: disk::Disk::new(PathBuf::from(format!("m{number}")), &mut random),
        link_rate: None,
        clock: clock::Clock::of(number),
    });
    let mut kernel = Kernel {
        now: 0,
        trace: DefaultHasher::new(),
        machines: machines.collect(),
        processes: Vec::new(),
        random,
        events: BinaryHeap::new(),
        scheduled: 0,
        threads: threads::Threads::default(),
        descriptors: poll::Descriptors::default(),
        network: tcp::Network::default(),
    };
    let clients = kernel.add_process(members);
    kernel.add_thread(clients);
    *KERNEL.lock().expect("nobody has used it") = Some(kernel);
    threads::join_process(clients);
}

impl Kernel {
    fn schedule(&mut self, at: u64, event: Event) {
        self.scheduled += 1;
        self.events.push(Reverse((at, self.scheduled, event)));
    }

    /// The machine of the running thread.
    fn here(&self) -> usize {
        self.processes[self.process()].machine
    }

    pub fn fill_random(&mut self, buffer: &mut [u8]) {
        let process = self.process();
        rand::RngExt::fill(&mut self.processes[process].entropy, buffer);
    }

    pub fn add_process(&mut self, machine: usize) -> usize {
        self.machines[machine].has_power = true;
        self.processes.push(Process {
            machine,
            has_ended: false,
            heap: Box::leak(Box::default()),
            paused: None,
            entropy: rand::SeedableRng::from_rng(&mut self.random),
        });
        self.processes.len() - 1
    }

    pub fn pause(&mut self, process: usize, pause: bool) {
        if pause {
            self.processes[process].paused.get_or_insert_default();
            return;
        }
        for event in self.processes[process].paused.take().unwrap_or_default() {
            self.schedule_thread(self.now, event);
        }
    }

    pub fn end_process(&mut self, process: usize) {
        if !std::mem::replace(&mut self.processes[process].has_ended, true) {
            self.pause(process, false);
            self.close_sockets(process);
            self.remount(self.processes[process].machine);
        }
    }

    pub fn cut_power(&mut self, machine: usize) {
        self.machines[machine].has_power = false;
        match self.processes.iter().position(|it| it.machine == machine && !it.has_ended) {
            Some(process) => self.end_process(process),
            None => self.remount(machine),
        }
    }

    pub fn impose(&mut self, conditions: &Conditions) {
        for (number, faults) in conditions.members.iter().enumerate() {
            let machine = &mut self.machines[number];
            machine.clock.set_rate(self.now, faults.clock_percent);
            machine.faults = faults.clone();
            self.wake(threads::Key::Disk(number), usize::MAX);
        }
        self.reset_refused();
    }
}
