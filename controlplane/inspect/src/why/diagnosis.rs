//! The diagnosis of an object: a verdict with its reasons, root causes and dependencies.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::Serialize;

use crate::limits;
use crate::objects::Health;

/// The root cause of a fault. Objects affected by the same cause share its key.
#[derive(Clone)]
pub(crate) struct Cause {
    /// Empty for the cluster.
    pub(crate) namespace: String,
    pub(super) key: String,
    pub(crate) reason: Reason,
}

#[derive(Clone, Serialize)]
pub(crate) struct Reason {
    pub(crate) text: String,
    pub(crate) details: Vec<String>,
    /// The command at the end of the text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) command: Option<String>,
    #[serde(skip)]
    pub(super) causes: Vec<Cause>,
}

impl Reason {
    pub(super) fn new(text: impl Into<String>) -> Self {
        Self::with(text, [])
    }

    pub(super) fn with(text: impl Into<String>, details: impl IntoIterator<Item = String>) -> Self {
        Self {
            text: text.into(),
            details: details.into_iter().collect(),
            command: None,
            causes: Vec::new(),
        }
    }

    pub(super) fn advising(self, command: String) -> Self {
        Self { text: format!("{}: {command}", self.text), command: Some(command), ..self }
    }

    /// Marks this reason as a root cause whose text needs no context.
    pub(super) fn root(self, namespace: &str) -> Self {
        let text = self.text.clone();
        self.root_as(namespace, text.clone(), text)
    }

    /// Marks this reason as a root cause, which a survey shows as `text`.
    pub(super) fn root_as(mut self, namespace: &str, key: String, text: String) -> Self {
        let reason = Self { text, causes: Vec::new(), ..self.clone() };
        self.causes = vec![Cause { namespace: namespace.to_owned(), key, reason }];
        self
    }

    /// Its text, and its details indented.
    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        std::iter::once(self.text.clone()).chain(self.details.iter().map(|it| format!("  {it}")))
    }

    /// The details, truncated for display.
    pub(crate) fn first_details(&self) -> Vec<String> {
        let more = self.details.len().saturating_sub(limits::DETAILS);
        let more = (more > 0).then(|| format!("and {more} more"));
        self.details.iter().take(limits::DETAILS).cloned().chain(more).collect()
    }
}

/// Worst first. In JSON it is `healthy`: false, null or true.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(into = "Option<bool>")]
pub(crate) enum Verdict {
    Unhealthy,
    /// Nothing wrong was found, but a rule or a permission is missing to confirm health.
    #[default]
    NotExamined,
    Healthy,
}

impl From<Verdict> for Option<bool> {
    fn from(verdict: Verdict) -> Self {
        (verdict != Verdict::NotExamined).then_some(verdict == Verdict::Healthy)
    }
}

/// Why a survey does not count an unhealthy object as a fault.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Exemption {
    /// It is starting or terminating.
    Transient,
    /// Its spec asks for this state.
    Intended,
}

/// Resource, namespace and name. Without a name, all of the resource.
pub(super) type Dependency = [String; 3];

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Diagnosis {
    #[serde(rename = "healthy")]
    pub(crate) verdict: Verdict,
    /// Follows the object's name in a sentence.
    pub(crate) summary: String,
    /// Whether the summary only says that the object could not be examined.
    #[serde(skip)]
    pub(super) is_placeholder: bool,
    pub(crate) reasons: Vec<Reason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) healthy_until: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_change: Option<Reason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) way_back: Option<Reason>,
    /// Whether undoing the last change is known not to help.
    #[serde(skip)]
    pub(super) undo_is_futile: bool,
    #[serde(skip)]
    pub(super) exemption: Option<Exemption>,
    #[serde(skip)]
    pub(super) needs: BTreeSet<Dependency>,
    /// Evidence that is too weak for a fault.
    #[serde(skip)]
    pub(super) hints: Vec<Cause>,
    #[serde(skip)]
    pub(super) is_outage: bool,
    /// Whether each source of evidence could be read.
    #[serde(rename = "examined")]
    pub(super) sources: BTreeMap<&'static str, bool>,
}

impl Diagnosis {
    pub(super) fn healthy(summary: impl Into<String>) -> Self {
        Self { verdict: Verdict::Healthy, summary: summary.into(), ..Self::default() }
    }

    pub(super) fn unhealthy(summary: impl Into<String>, reasons: Vec<Reason>) -> Self {
        Self { verdict: Verdict::Unhealthy, reasons, ..Self::healthy(summary) }
    }

    pub(super) fn unknown(why: &str, reasons: Vec<Reason>) -> Self {
        let summary = format!("was not examined: {why}");
        Self { reasons, summary, is_placeholder: true, ..Self::default() }
    }

    pub(super) fn intended(self) -> Self {
        Self { exemption: Some(Exemption::Intended), ..self }
    }

    pub(crate) fn is_intended(&self) -> bool {
        self.exemption == Some(Exemption::Intended)
    }

    /// Names something on which the object's health depends, and which is not known.
    pub(super) fn not_examined(&mut self, what: &str) {
        self.verdict = self.verdict.min(Verdict::NotExamined);
        let text = format!("not examined: {what}");
        if self.reasons.iter().all(|it| it.text != text) {
            self.reasons.push(Reason::new(text));
        }
    }

    pub(super) fn note_sources(&mut self, sources: &BTreeMap<&'static str, bool>) {
        for (source, was_read) in sources {
            *self.sources.entry(source).or_insert(true) &= was_read;
        }
    }

    /// One line on what a verdict without a fault rests on.
    pub(crate) fn coverage(&self) -> Option<String> {
        let names = |was_read: bool| {
            self.sources.iter().filter(move |it| *it.1 == was_read).map(|it| *it.0)
        };
        let read = ["status"].into_iter().chain(names(true)).collect::<Vec<_>>().join(", ");
        let unread = names(false).collect::<Vec<_>>().join(", ");
        let gap = if unread.is_empty() { "" } else { "; not available: " };
        (!self.is_unhealthy()).then(|| format!("examined: {read}{gap}{unread}"))
    }

    pub(super) fn fault(&mut self, reason: Reason) {
        (self.verdict, self.exemption) = (Verdict::Unhealthy, None);
        self.reasons.push(reason);
    }

    pub(super) fn need(&mut self, resource: &str, namespace: &str, name: &str) {
        self.needs.insert([resource, namespace, name].map(str::to_owned));
    }

    /// Adds an unhealthy component's diagnosis as one reason, without changing the verdict.
    pub(super) fn mention(&mut self, label: &str, mut part: Self) {
        self.needs.append(&mut part.needs);
        self.undo_is_futile |= part.undo_is_futile;
        if !part.is_healthy() {
            let details = part.reasons.iter().flat_map(Reason::lines);
            let reason = Reason::with(format!("{label} {}", part.summary), details);
            self.reasons.push(Reason { causes: part.causes().cloned().collect(), ..reason });
        }
    }

    /// Like `mention`, for a required component, whose verdict propagates.
    pub(super) fn include(&mut self, label: &str, part: Self) {
        if part.is_unhealthy() && (!self.is_unhealthy() || part.exemption.is_none()) {
            self.exemption = part.exemption;
        }
        self.verdict = self.verdict.min(part.verdict);
        self.mention(label, part);
    }

    /// Makes the object itself the root cause of a fault that has no other cause and no exemption.
    pub(super) fn or_root_cause(mut self, namespace: &str, label: &str) -> Self {
        if self.is_unhealthy() && self.exemption.is_none() && self.causes().next().is_none() {
            if self.reasons.is_empty() {
                self.reasons.push(Reason::new("no rule found the cause"));
            }
            let details = self.reasons.iter().flat_map(Reason::lines);
            self.reasons[0].causes =
                Reason::with(format!("{label} {}", self.summary), details).root(namespace).causes;
        }
        self
    }

    pub(crate) fn all_reasons(&self) -> impl Iterator<Item = &Reason> {
        self.reasons.iter().chain(&self.last_change).chain(&self.way_back)
    }

    pub(super) fn causes(&self) -> impl Iterator<Item = &Cause> {
        self.reasons.iter().flat_map(|reason| &reason.causes)
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.verdict == Verdict::Healthy
    }

    pub(crate) fn is_unhealthy(&self) -> bool {
        self.verdict == Verdict::Unhealthy
    }

    /// Its colour, wherever it is shown.
    pub(crate) fn health(&self) -> Health {
        match self.verdict {
            Verdict::Unhealthy if self.exemption.is_some() && self.causes().next().is_none() => {
                Health::Waiting
            }
            Verdict::Unhealthy => Health::Bad,
            Verdict::NotExamined => Health::Done,
            Verdict::Healthy => Health::Good,
        }
    }
}
