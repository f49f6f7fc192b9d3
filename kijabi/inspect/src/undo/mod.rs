//! `kijabi undo`: shows a plan, asks, and carries it out with ordinary writes. It never deletes.

pub(crate) mod essence;
mod plan;

use anyhow::{Context as _, bail, ensure};
use http::Method;
use kijabi_model::look::Look as _;
use serde_json::{Value, json};

use self::essence::essence;
use self::plan::{Plan, Write};
use crate::cli::Undo;
use crate::objects::meta;
use crate::resources::{self, Catalog};
use crate::session::{Session, code_of, with_query};
use crate::terminal::{self, Screen, Tone};
use crate::{diff, limits, outline};

const NOT_INCLUDED: &str = "volume data and Secrets are not included";

pub(crate) async fn run(args: Undo) -> anyhow::Result<()> {
    let display = &args.subject.display;
    ensure!(!display.is_json() || args.yes || args.dry_run, "-o json needs --yes or --dry-run");
    let (session, catalog, target) = resources::open(&args.subject).await?;
    let mut plan = plan::make(&session, &catalog, &target, args.to.as_deref()).await?;
    plan.notes.push(NOT_INCLUDED.to_owned());
    let mut screen = Screen::new(display);
    if !display.is_json() {
        show(&mut screen, &plan)?;
    }
    if let [only] = plan.writes.as_slice() {
        let tried =
            Writer { session: &session, catalog: &catalog, dry_run: true }.write(only).await;
        tried.context("the write would be refused")?;
    }
    if !(args.yes || args.dry_run || plan.writes.is_empty()) {
        terminal::confirm("Write this?")?;
    }
    let writer = Writer { session: &session, catalog: &catalog, dry_run: false };
    let (mut results, mut failures) = (Vec::new(), 0);
    for write in &plan.writes {
        let outcome = if args.dry_run { Ok("planned") } else { writer.write(write).await };
        failures += usize::from(outcome.is_err());
        let (tone, result) = match outcome {
            Ok(done) => (Tone::Green, done.to_owned()),
            Err(error) => (Tone::Red, format!("failed: {error:#}")),
        };
        if display.is_json() {
            let (before, after) = write.sides();
            let object = write.target.to_string();
            results.push(
                json!({"object": object, "result": result, "before": before, "after": after}),
            );
        } else if !args.dry_run {
            screen.put(Tone::Plain, format!("{} ", write.target)).line(tone, result);
            screen.flush()?;
        }
    }
    if display.is_json() {
        let all = json!({"summary": plan.summary, "notes": plan.notes, "items": results});
        terminal::print_json(&all)?;
    }
    ensure!(failures == 0, "{failures} of {} writes failed", plan.writes.len());
    Ok(())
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

fn show(screen: &mut Screen, plan: &Plan) -> anyhow::Result<()> {
    screen.line(Tone::Bold, format!("Back to {}:", plan.summary));
    for write in &plan.writes {
        let (before, after) = write.sides();
        if before.is_none() && plan.writes.len() > 1 {
            screen.line(Tone::Green, format!("  + {}", write.target));
        } else {
            diff::print(screen, &diff::between(before.as_ref(), Some(&after)));
        }
    }
    if plan.writes.is_empty() {
        screen.line(Tone::Plain, "  nothing differs");
    }
    for note in &plan.notes {
        screen.line(Tone::Yellow, format!("Note: {note}"));
    }
    screen.flush()
}

struct Writer<'a> {
    session: &'a Session,
    catalog: &'a Catalog,
    dry_run: bool,
}

impl Writer<'_> {
    async fn send(&self, method: Method, path: &str, object: &Value) -> anyhow::Result<()> {
        let dry_run = if self.dry_run { "All" } else { "" };
        let path = with_query(path, &[("fieldManager", "kijabi-undo"), ("dryRun", dry_run)]);
        self.session.write(method, &path, Some(object)).await
    }

    async fn write(&self, write: &Write) -> anyhow::Result<&'static str> {
        match &write.current {
            Some(shown) => self.update(write, Some(shown)).await,
            None => self.create(write).await,
        }
    }

    /// Refuses if the object is no longer as it was `shown`.
    async fn update(&self, write: &Write, shown: Option<&Value>) -> anyhow::Result<&'static str> {
        let path = write.target.path();
        for _ in 0..limits::WRITE_ATTEMPTS {
            let current = self.session.get(&path).await?;
            let is_same = |shown: &Value| {
                meta(shown, "uid") == meta(&current, "uid") && essence(shown) == essence(&current)
            };
            ensure!(shown.is_none_or(is_same), "it has been changed since it was shown");
            match self.send(Method::PUT, &path, &essence::update(&current, &write.earlier)).await {
                Err(error) if code_of(&error) == Some(409) => {}
                written => return written.map(|()| "restored"),
            }
        }
        bail!("it keeps changing")
    }

    async fn create(&self, write: &Write) -> anyhow::Result<&'static str> {
        let (target, mut object) = (&write.target, essence::creation(&write.earlier));
        if target.is("persistentvolumeclaims") && write.earlier["spec"].has("volumeName") {
            object["spec"]["volumeName"] = write.earlier["spec"]["volumeName"].clone();
        }
        // The garbage collector would delete an object whose owners are all gone.
        let mut owners = Vec::new();
        for mut reference in object["metadata"].list("ownerReferences").to_vec() {
            if let Some(owner) = self.catalog.owner(&target.namespace, &reference)
                && let Some(owner) = self.session.find(&owner.path()).await?
            {
                reference["uid"] = meta(&owner, "uid").into();
                owners.push(reference);
            }
        }
        object["metadata"]["ownerReferences"] = owners.into();
        outline::remove_if_empty(&mut object, "/metadata", "ownerReferences");
        let Err(error) = self.send(Method::POST, &target.collection(), &object).await else {
            return Ok("created");
        };
        match code_of(&error) {
            // Its controller has made it for the new namespace a moment ago.
            Some(409) if target.is("serviceaccounts") && target.name == "default" => {
                self.update(write, None).await
            }
            Some(422) if target.is("services") => {
                let object = essence::without_allocations(&object);
                self.send(Method::POST, &target.collection(), &object).await?;
                Ok("created with a new address and node ports: the old ones are taken")
            }
            _ => Err(error),
        }
    }
}
