//! Prints the logs of all processes with the simulated time.

use std::fmt::Write as _;

use kijabi_simulation::kernel::{outside, with};
use tracing::field::Field;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::machine::{name_of, now};

/// The subscriber exists in any case, so that a replay with the log draws the same numbers.
pub(crate) fn init(shown: Option<Targets>) {
    let printer = Printer { is_on: shown.is_some() };
    let filter = shown.unwrap_or_default().with_target("kijabi", Level::INFO);
    tracing_subscriber::registry().with(printer).with(filter).init();
}

struct Printer {
    is_on: bool,
}

impl<S: Subscriber> Layer<S> for Printer {
    #[allow(clippy::print_stdout, reason = "the log is the output")]
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let machine = with(|kernel| {
            let process = &kernel.processes[kernel.process()];
            (self.is_on && !process.has_ended).then_some(process.machine)
        });
        let Some(machine) = machine else { return };
        outside(|| {
            let mut line = format!("{:8.3} {}", now().as_secs_f64(), name_of(machine));
            event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
                let _ = match field.name() {
                    "message" => write!(line, " {value:?}"),
                    name => write!(line, " {name}={value:?}"),
                };
            });
            println!("{line}");
        });
    }
}
