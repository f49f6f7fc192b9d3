//! The members' logs: printed on request with the simulated time, and read for what no client sees.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Mutex;

use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::kernel::{SECOND, outside, with};
use crate::verdict::fail;

struct Seen {
    /// The machine that led in each term, of the first cluster and of the second.
    leaders: BTreeMap<(bool, u64), usize>,
    /// The first machine of a second cluster.
    second: usize,
    /// The machines whose files the schedule has damaged.
    damaged: BTreeSet<usize>,
    repairs: usize,
    snapshots: usize,
}

static SEEN: Mutex<Seen> = Mutex::new(Seen {
    leaders: BTreeMap::new(),
    second: usize::MAX,
    damaged: BTreeSet::new(),
    repairs: 0,
    snapshots: 0,
});

fn seen<T>(work: impl FnOnce(&mut Seen) -> T) -> T {
    outside(|| work(&mut SEEN.lock().expect("a panic ends the process")))
}

/// `shown` selects lines to print, besides the members' usual ones.
pub fn init(shown: Option<Targets>) {
    let reader = Reader { prints: shown.is_some() };
    let filter = shown.unwrap_or_default().with_target("kijabi", Level::INFO);
    tracing_subscriber::registry().with(reader).with(filter).init();
}

pub fn expect_damage(machine: usize) {
    seen(|seen| seen.damaged.insert(machine));
}

/// A new history uses terms again.
pub fn forget_terms() {
    seen(|seen| seen.leaders.clear());
}

/// The machines from this one on are a cluster of their own.
pub fn separate_terms_from(machine: usize) {
    seen(|seen| seen.second = machine);
}

/// What the members have been through.
pub fn summary() -> String {
    seen(|Seen { leaders, repairs, snapshots, .. }| {
        format!("{} leaders, {snapshots} snapshots installed, {repairs} repairs", leaders.len())
    })
}

struct Reader {
    prints: bool,
}

impl<S: Subscriber> Layer<S> for Reader {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let source = with(|kernel| {
            let process = &kernel.processes[kernel.process()];
            (!process.has_ended).then_some((process.machine, kernel.machines.len() - 1, kernel.now))
        });
        let Some((machine, members, now)) = source else { return };
        seen(|seen| {
            let mut line = String::new();
            event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
                let _ = match field.name() {
                    "message" => write!(line, " {value:?}"),
                    name => write!(line, " {name}={value:?}"),
                };
            });
            if self.prints {
                let who = if machine < members { format!("m{machine}") } else { "==".to_owned() };
                println!("{:9.4} {who}{line}", now as f64 / SECOND as f64);
            }
            seen.read(machine, &line);
        });
    }
}

impl Seen {
    fn read(&mut self, machine: usize, line: &str) {
        let fail = |rule| fail(rule, &format!("member {machine}:{line}"));
        if let Some((_, term)) = line.split_once("became leader at term ") {
            let term = term.parse().expect("the line ends with the term");
            if *self.leaders.entry((machine >= self.second, term)).or_insert(machine) != machine {
                fail("LEADER-1");
            }
        } else if line.contains("invariant violated") {
            fail("INVARIANT");
        } else if line.contains("data differs") || line.contains("has the same data") {
            fail("HASH");
        } else if line.contains("repairing this member") || line.contains("has lost log entries") {
            // A repair would hide that a crash has lost or spoilt something.
            if line.contains("this member") && !self.damaged.contains(&machine) {
                fail("REPAIR-1");
            }
        }
        self.repairs += usize::from(line.contains("the repair is complete"));
        self.snapshots += usize::from(line.contains("the snapshot is installed"));
    }
}
