//! A linearizability checker for the store, with further rules for stale reads and watches.
//!
//! A request without a response is indeterminate: it may take effect at any later time or never, so
//! it must stay in the history.

mod evidence;
mod history;
mod model;
mod search;
mod stale;
mod timeline;
mod watch;

#[cfg(test)]
mod tests;

pub use history::{
    Answer, Condition, Entry, Field, Key, Kv, Op, OpAnswer, Range, Refusal, Request,
};
pub(crate) use model::Model;
pub use model::State;
pub(crate) use search::search;
pub use search::{Blocked, Verdict};
pub use timeline::Event;
pub(crate) use timeline::Timeline;
pub use watch::{Seen, Watch, WatchKind};

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use evidence::Evidence;

/// A history and every watch on it.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Requests, in any order.
    pub entries: Vec<Entry>,
    /// Watches; those of one watcher in the order they were opened.
    pub watches: Vec<Watch>,
}

/// A violated guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Which rule: `LINEAR`, `STALE-1` to `STALE-4`, `W1` to `W14`, `OUT-OF-TIME`, or one of
    /// [`crate::oracle`].
    pub rule: &'static str,
    /// What was seen.
    pub what: String,
}

impl Display for Violation {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.what)
    }
}

impl Violation {
    fn new(rule: &'static str, what: impl Into<String>) -> Self {
        Self { rule, what: what.into() }
    }
}

/// How to search for a linearization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Uses the revisions in responses and watch events, so only indeterminate requests need a search.
    Placed,
    /// The unoptimised algorithm. Run on short histories to cross-check the optimisations.
    Plain,
}

/// Returns all violations. Exceeding `limit` is one too, because the history is then unverified.
pub fn check(history: &History, mode: Mode, limit: Duration) -> Vec<Violation> {
    let model = match mode {
        Mode::Placed => Model::placed(Evidence::of(history)),
        Mode::Plain => Model::plain(),
    };
    let order = match search(&model, &history.entries, limit) {
        Verdict::Legal(order) => order,
        Verdict::Illegal(blocked) => {
            return vec![Violation::new("LINEAR", blocked.explain(&history.entries))];
        }
        Verdict::OutOfTime(blocked) => {
            let far = blocked.map(|blocked| blocked.explain(&history.entries)).unwrap_or_default();
            let what = format!("no verdict within {limit:?}; {far}");
            return vec![Violation::new("OUT-OF-TIME", what)];
        }
    };
    let timeline = Timeline::new(&history.entries, &order);
    let mut violations = stale::check(&history.entries, &timeline);
    violations.extend(watch::check(&history.watches, &timeline));
    violations
}
