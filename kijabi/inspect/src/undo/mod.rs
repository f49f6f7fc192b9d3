//! `kijabi undo`: shows a plan, asks, and carries it out with ordinary writes. It never deletes.

mod earlier;
pub(crate) mod essence;
mod plan;
mod revert;
mod volumes;
mod writer;

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use self::essence::essence;
use self::plan::{Plan, Write};
use self::writer::Writer;
use crate::cli::Undo;
use crate::diff;
use crate::resources::{self, CLAIMS, DEFINITIONS, Resource, Target};
use crate::terminal::{self, Screen, Tone};

const NOT_INCLUDED: &str = "volume data and Secrets are not included";
const AT_RISK: &str = "the volumes are not safe yet: delete no pod and remove no finalizer";

pub(crate) async fn run(args: Undo) -> anyhow::Result<()> {
    let display = &args.subject.display;
    ensure!(!display.is_json() || args.yes || args.dry_run, "-o json needs --yes or --dry-run");
    let (session, mut catalog, target) = resources::open(&args.subject).await?;
    let mut plan = plan::make(&session, &catalog, &target, args.to.as_deref()).await?;
    if plan.next.is_none() && plan.rescues.is_empty() {
        plan.notes.push(NOT_INCLUDED.to_owned());
    }
    for write in plan.writes.iter().filter(|it| it.target.is(DEFINITIONS)) {
        catalog.add(Resource::defined_by(&write.earlier));
    }
    let (screen, items) = (Screen::new(display), display.is_json().then(Vec::new));
    let mut report =
        Report { screen, items, failures: 0, is_planned: args.dry_run, named: &target };
    if !display.is_json() {
        show(&mut report.screen, &plan, &target)?;
    }
    let trial = Writer { session: &session, catalog: &catalog, dry_run: true };
    if let [only] = plan.writes.as_slice() {
        trial.write(only).await.context("the write would be refused")?;
    }
    let steps = plan.rescues.len() + plan.writes.len();
    if !(args.yes || args.dry_run || steps == 0) {
        terminal::confirm("Write this?")?;
    }
    let outcome = carry_out(&Writer { dry_run: false, ..trial }, &plan, &mut report).await;
    if let Some(items) = &report.items {
        terminal::print_json(
            &json!({"summary": plan.summary, "notes": plan.notes, "items": items}),
        )?;
    }
    outcome?;
    ensure!(report.failures == 0, "{} of {steps} writes failed", report.failures);
    match plan.next {
        Some(_) if args.dry_run && steps > 0 => {
            bail!("{target} is still being deleted, and {AT_RISK}")
        }
        Some(next) => bail!("{target} is still being deleted, which cannot be cancelled. {next}"),
        None => Ok(()),
    }
}

async fn carry_out(
    writer: &Writer<'_>,
    plan: &Plan,
    report: &mut Report<'_>,
) -> anyhow::Result<()> {
    for rescue in &plan.rescues {
        let sides = (Some(rescue.shown.clone()), rescue.applied_to(&rescue.shown));
        report.step(&rescue.target, sides, writer.rescue(rescue)).await?;
    }
    ensure!(report.failures == 0, "nothing else was written, and {AT_RISK}");
    let mut claims = Vec::new();
    for write in &plan.writes {
        let is_written = report.step(&write.target, write.sides(), writer.write(write)).await?;
        if is_written && write.current.is_none() && write.target.is(CLAIMS) {
            claims.push(write);
        }
    }
    for claim in claims {
        writer.adopt(claim).await.with_context(|| format!("{} lacks its owner", claim.target))?;
    }
    Ok(())
}

/// The results of the steps: printed at once, or collected for JSON.
struct Report<'a> {
    screen: Screen,
    items: Option<Vec<Value>>,
    failures: usize,
    /// Whether steps are listed without being taken.
    is_planned: bool,
    named: &'a Target,
}

impl Report<'_> {
    /// Takes a step; whether it was written.
    async fn step(
        &mut self,
        target: &Target,
        (before, after): (Option<Value>, Value),
        writing: impl Future<Output = anyhow::Result<String>>,
    ) -> anyhow::Result<bool> {
        let outcome = if self.is_planned { Ok("planned".to_owned()) } else { writing.await };
        let is_written = outcome.is_ok() && !self.is_planned;
        self.failures += usize::from(outcome.is_err());
        let (tone, result) = match outcome {
            Ok(done) => (Tone::Green, done),
            Err(error) => (Tone::Red, format!("failed: {error:#}")),
        };
        if let Some(items) = &mut self.items {
            let object = target.to_string();
            items.push(
                json!({"object": object, "result": result, "before": before, "after": after}),
            );
        } else if !self.is_planned {
            self.screen.put(Tone::Plain, label(target, self.named) + " ").line(tone, result);
            self.screen.flush()?;
        }
        Ok(is_written)
    }
}

/// With its namespace, unless that follows from the object that the user `named`.
fn label(target: &Target, named: &Target) -> String {
    if named.namespace.is_empty() && !named.is("namespaces") {
        target.in_full()
    } else {
        target.to_string()
    }
}

impl Write {
    /// What is there and what will be, for showing.
    fn sides(&self) -> (Option<Value>, Value) {
        match &self.current {
            Some(current) => {
                (Some(essence(current)), essence(&essence::update(current, &self.earlier)))
            }
            None => (None, essence::creation(&self.earlier)),
        }
    }
}

fn show(screen: &mut Screen, plan: &Plan, named: &Target) -> anyhow::Result<()> {
    screen.line(Tone::Bold, format!("Back to {}:", plan.summary));
    for rescue in &plan.rescues {
        screen.line(Tone::Green, format!("  ~ {}: to be {}", rescue.target, rescue.text()));
    }
    for write in &plan.writes {
        let (before, after) = write.sides();
        if before.is_none() && plan.writes.len() > 1 {
            screen.line(Tone::Green, format!("  + {}", label(&write.target, named)));
        } else {
            diff::print(screen, &diff::between(before.as_ref(), Some(&after)));
        }
    }
    if plan.writes.is_empty() && plan.rescues.is_empty() && plan.next.is_none() {
        screen.line(
            Tone::Plain,
            if plan.is_partial { "  nothing to write" } else { "  nothing differs" },
        );
    }
    for note in &plan.notes {
        screen.line(Tone::Yellow, format!("Note: {note}"));
    }
    screen.flush()
}
