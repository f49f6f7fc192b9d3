//! Prints a plan and the results of its steps: as they happen, or at the end as JSON.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::planning::plan::{Plan, released_finalizers};
use super::planning::steps::Step;
use crate::cli::Undo;
use crate::desired::{desired_state, differs};
use crate::diff;
use crate::objects::referred;
use crate::resources::Target;
use crate::session::Session;
use crate::terminal::{self, Screen, Tone};

#[derive(Default)]
pub(super) struct Report {
    screen: Screen,
    /// The cluster, as a line of text and for JSON.
    heading: String,
    cluster: Value,
    summary: String,
    notes: Vec<String>,
    /// What was not restored, each with a suggested next step.
    pub(super) unresolved: Vec<String>,
    /// Only for JSON.
    items: Option<Vec<Value>>,
    /// The namespace that the user named, which labels omit.
    pub(super) namespace: String,
    said: HashSet<String>,
    /// The steps that have succeeded.
    pub(super) written: HashSet<String>,
}

/// A step's colour, its sign, and what follows the object's name.
fn entry(step: Step<'_>) -> Option<(Tone, char, String)> {
    let change = |text: String| (Tone::Green, '~', text);
    Some(match step {
        Step::Rescue(it) => change(format!(": to be {}", it.text())),
        Step::Detach(it) => {
            let owner = referred(&it.owner);
            change(format!(": stays, detached from {owner} until that is created again"))
        }
        Step::Release((target, object)) => {
            let names = released_finalizers(target, object).join(", ");
            (Tone::Yellow, '~', format!(": to lose finalizer {names} until it is created again"))
        }
        Step::Write(it) if it.current.is_some() => change(String::new()),
        Step::Write(_) => (Tone::Green, '+', String::new()),
        Step::Attach(it) => change(format!(": to be attached to {}", referred(&it.owner))),
        Step::Revive(_) => (Tone::Green, '+', ", with its data".into()),
        Step::Remove(_) => (Tone::Red, '-', ": to be deleted".into()),
        Step::Adopt(_) => return None,
    })
}

impl Report {
    pub(super) fn new(args: &Undo, session: &Session) -> Self {
        let (screen, items) = (Screen::new(&args.display), args.display.is_json().then(Vec::new));
        let cluster = json!({"server": session.server, "context": session.context});
        Self { screen, heading: session.heading(), cluster, items, ..Self::default() }
    }

    fn label(&self, target: &Target) -> String {
        if target.namespace == self.namespace { target.to_string() } else { target.in_full() }
    }

    /// Prints to stderr, once per text.
    pub(super) fn remark(&mut self, text: &str) {
        if self.said.insert(text.into()) {
            terminal::remark(text);
        }
    }

    /// Whether it has a step or a note that no earlier plan had.
    pub(super) fn is_new(&mut self, plan: &Plan) -> bool {
        let known = self.said.len();
        self.said.extend(plan.notes.iter().chain([&plan.summary]).cloned());
        self.said.extend(plan.steps().into_iter().filter_map(|step| {
            let content: Value = match step {
                Step::Write(it) if it.current.iter().all(|now| differs(now, &it.earlier)) => {
                    // Only what it changes: a program may keep writing to the rest.
                    let now = it.current.as_ref().map(desired_state).unwrap_or_default();
                    let changed = diff::values([&now, &desired_state(&it.earlier)]);
                    changed.iter().map(|(field, sides)| json!([**field, sides])).collect()
                }
                Step::Write(_) => return None,
                Step::Remove(it) => desired_state(&it.1),
                _ => Value::Null,
            };
            Some(format!("{}{}{content}", step.target().path(), entry(step)?.2))
        }));
        self.said.len() > known
    }

    pub(super) fn show(&mut self, plan: &Plan) -> anyhow::Result<()> {
        let notes = plan.notes.iter().cloned().chain(plan.state_note());
        if self.items.is_some() {
            self.summary.clone_from(&plan.summary);
            self.notes.extend(notes);
            return Ok(());
        }
        self.screen.line(Tone::Plain, &self.heading);
        self.screen.line(Tone::Bold, format!("Back to {}:", plan.summary));
        let (steps, is_single) = (plan.steps(), plan.writes.len() == 1 && plan.is_of_object);
        for &step in &steps {
            let sides = if let Step::Write(it) = step { Some(it.sides()) } else { None };
            let sides = sides.filter(|(old, new)| old.as_ref().map_or(is_single, |it| it != new));
            if let Some((tone, sign, rest)) = entry(step).filter(|_| !is_single || sides.is_none())
            {
                self.screen.line(tone, format!("  {sign} {}{rest}", self.label(step.target())));
            }
            if let Some((before, after)) = sides {
                diff::print(&mut self.screen, &diff::between(before.as_ref(), Some(&after)));
            }
        }
        if steps.is_empty() && plan.terminating.is_empty() {
            let text = if plan.is_partial { "  nothing to write" } else { "  nothing differs" };
            self.screen.line(Tone::Plain, text);
        }
        for note in notes {
            self.screen.line(Tone::Yellow, format!("Note: {note}"));
        }
        self.screen.flush()
    }

    /// Reports the result of a step, unless an earlier round had the same.
    pub(super) fn record(&mut self, step: Step<'_>, end: Result<&str, &str>) -> anyhow::Result<()> {
        let (target, rest) = (step.target(), entry(step).map(|it| it.2));
        let (tone, result) = match (end, rest) {
            (Ok(done), Some(rest)) if self.written.insert(target.path() + &rest + done) => {
                (Tone::Green, done.to_owned())
            }
            (Ok(_), _) => return Ok(()),
            (Err(error), _) => (Tone::Red, format!("failed: {error}")),
        };
        if let Some(items) = &mut self.items {
            let (before, after) = match step {
                Step::Rescue(it) => (Some(it.shown.clone()), it.applied_to(&it.shown)),
                Step::Write(it) => it.sides(),
                _ => (None, Value::Null),
            };
            items.push(json!({
                "object": target.to_string(), "namespace": target.namespace,
                "result": result, "before": before, "after": after,
            }));
        } else if result != "planned" {
            self.screen.put(Tone::Plain, self.label(target) + " ").line(tone, result);
        }
        self.screen.flush()
    }

    pub(super) fn finish(&self) -> anyhow::Result<()> {
        let Self { cluster, summary, notes, items: Some(items), unresolved, .. } = self else {
            return Ok(());
        };
        let all = json!({
            "cluster": cluster, "summary": summary, "notes": notes,
            "items": items, "unresolved": unresolved,
        });
        if summary.is_empty() { Ok(()) } else { terminal::print_json(&all) }
    }
}
