//! A worker drives one connection and schedules the clients that share it.
//!
//! In an open loop, latency counts from when an operation was due, even if it was sent later.
//! Otherwise a server's stall would be hidden (coordinated omission).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use kijabi_common::clock::{self, Instant};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;

use super::budget::Budget;
use super::dial::Dialer;
use super::latency::Latencies;
use super::pacer::Pacer;
use super::wire::{Connection, Event, Messages};
use super::workload::{Client, Step};

/// The delay after a failed request or a lost connection.
const ERROR_BACKOFF: Duration = Duration::from_millis(10);
/// The read buffer's size with few connections and with many.
const READ_BYTES: usize = 64 << 10;
const READ_BYTES_OF_MANY: usize = 8 << 10;
pub(super) const MANY_CONNECTIONS: usize = 256;

/// The phase of a run.
#[derive(Clone, Copy, Debug)]
pub(super) enum Phase {
    /// Connect and open watches.
    Waiting,
    /// Make load.
    Running(Schedule),
    /// Stop.
    Ended,
}

/// The times of a run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    pub(super) started: Instant,
    pub(super) measure_from: Instant,
    /// `None` runs until all clients have finished.
    pub(super) until: Option<Instant>,
    /// Seconds between two operations of the open loop.
    pub(super) interval: Option<f64>,
}

impl Schedule {
    /// An open loop measures what was due in time, and a closed loop what ended in time. Asking for
    /// both would lose an operation of each client, which weighs most on the slower store.
    fn measures(&self, due: Instant, ended: Instant) -> bool {
        if self.interval.is_some() {
            return due >= self.measure_from;
        }
        ended >= self.measure_from && self.until.is_none_or(|until| ended <= until)
    }
}

/// The counters of all workers.
#[derive(Debug)]
pub(super) struct Counters {
    pub(super) done: AtomicU64,
    pub(super) errors: AtomicU64,
    pub(super) first_error: Mutex<Option<String>>,
    pub(super) latencies: Latencies,
    /// Workers that are connected, and those whose clients have finished.
    pub(super) connected: AtomicUsize,
    pub(super) drained: AtomicUsize,
    pub(super) changed: tokio::sync::Notify,
    budget: Arc<Budget>,
}

impl Counters {
    pub(super) fn new(budget: Arc<Budget>) -> Self {
        Self {
            done: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            first_error: Mutex::new(None),
            latencies: Latencies::new(),
            connected: AtomicUsize::new(0),
            drained: AtomicUsize::new(0),
            changed: tokio::sync::Notify::new(),
            budget,
        }
    }

    fn failed(&self, reason: String) {
        self.errors.fetch_add(1, Ordering::Relaxed);
        self.first_error.lock().get_or_insert(reason);
        self.changed.notify_waiters();
    }
}

/// The role of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// It is measured.
    Measured,
    /// Watches from the start.
    Watcher,
    /// Watches from the end of the warm-up.
    LateWatcher,
}

/// A client and the state of its request.
pub(super) struct Slot {
    pub(super) client: Box<dyn Client>,
    pub(super) role: Role,
    pub(super) rng: SmallRng,
    /// Its open bidirectional stream.
    stream: Option<u32>,
    /// When the request in flight was due.
    due: Option<Instant>,
    /// A validation error in the response so far.
    invalid: Option<anyhow::Error>,
}

impl Slot {
    pub(super) fn new(client: Box<dyn Client>, role: Role, rng: SmallRng) -> Self {
        Self { client, role, rng, stream: None, due: None, invalid: None }
    }
}

/// A connection with its clients.
pub(super) struct Worker {
    /// Its number, for the histogram it records to and the endpoint it connects to.
    number: usize,
    /// Its index among the workers with measured clients, and how many those are.
    turns: (u64, u64),
    dialer: Dialer,
    slots: Vec<Slot>,
    idle: VecDeque<usize>,
    backing_off: VecDeque<(Instant, usize)>,
    late: Vec<usize>,
    /// Measured requests in flight.
    in_flight: usize,
    next_turn: u64,
    schedule: Option<Schedule>,
    counters: Arc<Counters>,
    read_bytes: usize,
    is_drained: bool,
    was_connected: bool,
}

/// When a worker must wake without socket activity.
enum Wakeup {
    Nothing,
    At(Instant),
}

impl Worker {
    pub(super) fn new(
        number: usize,
        turns: (u64, u64),
        many: bool,
        dialer: Dialer,
        slots: Vec<Slot>,
        counters: Arc<Counters>,
    ) -> Self {
        Self {
            number,
            turns,
            dialer,
            slots,
            idle: VecDeque::new(),
            backing_off: VecDeque::new(),
            late: Vec::new(),
            in_flight: 0,
            next_turn: turns.0,
            schedule: None,
            counters,
            read_bytes: if many { READ_BYTES_OF_MANY } else { READ_BYTES },
            is_drained: false,
            was_connected: false,
        }
    }

    /// Runs until the phase is [`Phase::Ended`]; a lost connection is made again.
    pub(super) async fn run(mut self, mut phase: watch::Receiver<Phase>) {
        for at in 0..self.slots.len() {
            if self.slots[at].role == Role::Measured {
                self.idle.push_back(at);
            }
        }
        while let Err(error) = self.connection(&mut phase).await {
            if !matches!(*phase.borrow(), Phase::Ended) {
                self.counters.failed(format!("{error:#}"));
            }
            tokio::select! {
                () = tokio::time::sleep(ERROR_BACKOFF) => {}
                _ = phase.wait_for(|phase| matches!(phase, Phase::Ended)) => return,
            }
        }
    }

    async fn connection(&mut self, phase: &mut watch::Receiver<Phase>) -> anyhow::Result<()> {
        let endpoint = self.dialer.endpoint(self.number).clone();
        let socket = self.dialer.connect(&endpoint).await?;
        let (mut reader, mut writer) = tokio::io::split(socket);
        let mut connection = self.dialer.connection(&endpoint);
        if !self.was_connected {
            self.was_connected = true;
            self.counters.connected.fetch_add(1, Ordering::Relaxed);
            self.counters.changed.notify_waiters();
        }
        let mut message = Vec::new();
        self.open_watches(&mut connection, &mut message);
        let mut buffer = vec![0; self.read_bytes];
        let mut pacer = None;
        loop {
            match *phase.borrow_and_update() {
                Phase::Waiting => {}
                Phase::Running(schedule) => self.schedule = Some(schedule),
                Phase::Ended => return Ok(()),
            }
            let next = self.send(&mut connection, &mut message);
            if let (Wakeup::At(_), None) = (&next, &pacer) {
                pacer = Some(Pacer::new().context("a timer")?);
            }
            let wait = async {
                match (&next, &mut pacer) {
                    (Wakeup::At(due), Some(pacer)) => pacer.until(*due).await,
                    _ => std::future::pending().await,
                }
            };
            let lost = tokio::select! {
                biased;
                wrote = writer.write(connection.pending()), if !connection.pending().is_empty() => {
                    match wrote {
                        Ok(bytes) => { connection.wrote(bytes); None }
                        Err(error) => Some(error.to_string()),
                    }
                }
                read = reader.read(&mut buffer) => match read {
                    Ok(0) => Some("the server closed the connection".to_owned()),
                    Ok(bytes) => {
                        let now = clock::now();
                        let mut sink = |slot: usize, event: Event<'_>| self.event(slot, event, now);
                        connection.receive(&buffer[..bytes], &mut sink).err().map(|it| it.to_string())
                    }
                    Err(error) => Some(error.to_string()),
                },
                waited = wait => waited.err().map(|error| error.to_string()),
                changed = phase.changed() => {
                    if changed.is_err() { return Ok(()) }
                    None
                }
            };
            if let Some(reason) = lost {
                let now = clock::now();
                connection.fail(&reason, &mut |slot, event| self.event(slot, event, now));
                anyhow::bail!("{reason}");
            }
        }
    }

    fn open_watches(&mut self, connection: &mut Connection, message: &mut Vec<u8>) {
        self.late.clear();
        for at in 0..self.slots.len() {
            match self.slots[at].role {
                Role::Measured => {}
                Role::Watcher => {
                    self.request(at, clock::now(), connection, message);
                }
                Role::LateWatcher => self.late.push(at),
            }
        }
    }

    /// Sends all that is due.
    fn send(&mut self, connection: &mut Connection, message: &mut Vec<u8>) -> Wakeup {
        let Some(schedule) = self.schedule else { return Wakeup::Nothing };
        let now = clock::now();
        let mut wake = None;
        let mut wake_at = |due: Instant| {
            wake = Some(wake.map_or(due, |wake: Instant| wake.min(due)));
        };
        if !self.late.is_empty() {
            if now >= schedule.measure_from {
                for at in std::mem::take(&mut self.late) {
                    self.request(at, now, connection, message);
                }
            } else {
                wake_at(schedule.measure_from);
            }
        }
        while let Some((until, at)) = self.backing_off.front().copied() {
            if until > now {
                wake_at(until);
                break;
            }
            self.backing_off.pop_front();
            self.idle.push_back(at);
        }
        let mut over = schedule.until.is_some_and(|until| now >= until);
        // A connection without traffic must also wake at the deadline.
        if let Some(until) = schedule.until.filter(|_| !over) {
            wake_at(until);
        }
        let takes_turns = self.turns.0 < self.turns.1;
        if let Some(interval) = schedule.interval.filter(|_| takes_turns) {
            over = false;
            loop {
                let due =
                    schedule.started + Duration::from_secs_f64(self.next_turn as f64 * interval);
                if schedule.until.is_some_and(|until| due >= until) {
                    over = true;
                    break;
                }
                if due > now {
                    wake_at(due);
                    break;
                }
                let Some(at) = self.idle.pop_front() else { break };
                self.next_turn += self.turns.1;
                self.request(at, due, connection, message);
            }
        } else if !over {
            while let Some(at) = self.idle.pop_front() {
                self.request(at, now, connection, message);
            }
        }
        let finished =
            schedule.until.is_none() && self.idle.is_empty() && self.backing_off.is_empty();
        if (over || finished) && self.in_flight == 0 && !self.is_drained {
            self.is_drained = true;
            self.counters.drained.fetch_add(1, Ordering::Relaxed);
            self.counters.changed.notify_waiters();
        }
        wake.map_or(Wakeup::Nothing, Wakeup::At)
    }

    fn request(
        &mut self,
        at: usize,
        due: Instant,
        connection: &mut Connection,
        message: &mut Vec<u8>,
    ) {
        let slot = &mut self.slots[at];
        let mut messages = Messages::new(message);
        let Some(method) = slot.client.request(&mut slot.rng, &mut messages) else { return };
        if !self.counters.budget.allows(method, message.len()) {
            return;
        }
        let last = !method.stays_open();
        let sent = match slot.stream {
            Some(stream) if !last => connection.send(stream, message, false),
            _ => false,
        };
        if !sent {
            let stream = connection.open(at, method.path(), message, last);
            slot.stream = if last { None } else { Some(stream) };
        }
        if slot.role == Role::Measured {
            slot.due = Some(due);
            self.in_flight += 1;
        }
    }

    fn event(&mut self, at: usize, event: Event<'_>, now: Instant) {
        let slot = &mut self.slots[at];
        match event {
            Event::Message(bytes) => match slot.client.message(bytes, now) {
                Ok(Step::More) => {}
                Ok(Step::Done) => self.finished(at, Ok(()), now),
                Err(reason) => slot.invalid = Some(reason),
            },
            Event::Ended(result) => {
                slot.stream = None;
                let result = match slot.invalid.take() {
                    Some(reason) => Err(reason),
                    None => result.map_err(anyhow::Error::from),
                };
                if slot.role == Role::Measured {
                    self.finished(at, result, now);
                } else {
                    let reason =
                        result.err().map_or_else(|| "it ended".into(), |it| it.to_string());
                    self.counters.failed(format!("a watch: {reason}"));
                }
            }
        }
    }

    /// Records the end of a measured operation.
    fn finished(&mut self, at: usize, result: anyhow::Result<()>, now: Instant) {
        // A stream may also end between two operations.
        let Some(due) = self.slots[at].due.take() else { return };
        self.in_flight -= 1;
        let recorded = self.schedule.is_some_and(|schedule| schedule.measures(due, now));
        match result {
            Ok(()) => {
                self.idle.push_back(at);
                if recorded {
                    self.counters.done.fetch_add(1, Ordering::Relaxed);
                    self.counters.latencies.record(self.number, now - due);
                }
            }
            Err(reason) => {
                self.backing_off.push_back((now + ERROR_BACKOFF, at));
                if recorded {
                    self.counters.failed(reason.to_string());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::load::args::Common;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        common: Common,
    }

    #[test]
    fn a_closed_loop_of_slow_operations_has_its_true_rate() {
        let started = clock::now();
        let at = |ms: u64| started + Duration::from_millis(ms);
        let (measure_from, until) = (at(250), Some(at(1_250)));
        let schedule = Schedule { started, measure_from, until, interval: None };
        let measured = (0..5).filter(|it| schedule.measures(at(it * 500), at(it * 500 + 500)));
        assert_eq!(measured.count(), 2, "operations of half a second, for one second");
    }

    #[test]
    fn a_connection_without_clients_does_not_hold_up_the_end_of_an_open_loop() {
        let dialer = Dialer::new(&Line::parse_from(["bench"]).common, &Default::default()).unwrap();
        let counters = Arc::new(Counters::new(Arc::new(Budget::unlimited())));
        let mut worker = Worker::new(1, (1, 1), false, dialer, Vec::new(), counters.clone());
        let until = clock::now();
        let started = until - Duration::from_secs(1);
        let (until, interval) = (Some(until), Some(0.01));
        worker.schedule = Some(Schedule { started, measure_from: started, until, interval });
        worker.send(&mut Connection::new("member:2379", false), &mut Vec::new());
        assert_eq!(counters.drained.load(Ordering::Relaxed), 1);
    }
}
