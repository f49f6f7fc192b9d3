//! `kijabi blame`: each line of an object with the change that last set it.

use std::collections::HashSet;
use std::rc::Rc;

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::cli::Subject;
use crate::history_api::{Change, Changes, Extent, Filter, Operation};
use crate::terminal::{self, Screen, Tone};
use crate::yaml_lines::{self, Line};
use crate::{resources, suggested, times};

const AUTHOR_WIDTH: usize = 32;

type Blamed = (Line, Option<Rc<Change>>);

pub(crate) async fn run(args: Subject) -> anyhow::Result<()> {
    let (session, _, target) = resources::open(&args).await?;
    let extent = Extent::fetch(&session).await?;
    anyhow::ensure!(
        !target.is("secrets"),
        "the history keeps no content of Secrets; `{}` shows who wrote it",
        suggested::kijabi(format!("history {}", target.arguments()))
    );
    // Start from the history's newest state, which has the same API version as its changes.
    let mut changes = Changes::new(&session, Filter::of(&target));
    let mut next = changes.next().await?;
    let object = match next.as_ref().and_then(|it| it.after.as_ref().or(it.before.as_ref())) {
        Some(object) => Some(object.clone()),
        None => session.find(&target.path()).await?,
    };
    let object = object.with_context(|| format!("{} is not known", target.in_full()))?;
    if let Some(last) = next.as_ref().filter(|last| last.operation == Operation::Deleted) {
        terminal::remark(&format!("{target} was deleted at {}.", times::show(last.time)));
    }
    let lines = yaml_lines::lines(Some(&object));
    let mut lines: Vec<Blamed> = lines.into_iter().map(|line| (line, None)).collect();
    let is_open = |(line, change): &Blamed| line.value.is_some() && change.is_none();
    while let Some(change) = next.filter(|it| it.operation != Operation::Erased) {
        attribute(&mut lines, change);
        next = if lines.iter().any(is_open) { changes.next().await? } else { None };
    }
    if args.display.is_json() {
        let fields: Vec<Value> = lines.iter().filter_map(field).collect();
        return terminal::print_json(&json!({"object": target.to_string(), "fields": fields}));
    }
    print(&mut Screen::new(&args.display), &lines)?;
    if lines.iter().any(is_open) && changes.has_more() {
        terminal::remark("(older): set before the newest changes, which were all that was read");
    } else if lines.iter().any(is_open) {
        terminal::remark(&format!("(older): set before what is kept; {}", extent.text()));
    }
    Ok(())
}

/// Attributes to `change` the lines that it modified, unless they already have an author.
fn attribute(lines: &mut [Blamed], mut change: Change) {
    let before = yaml_lines::lines(change.before.take().as_ref());
    if change.after.take().is_none() {
        return;
    }
    let before: HashSet<_> = before.iter().map(|line| (&line.field, &line.value)).collect();
    let change = Rc::new(change);
    for (line, author) in lines {
        if line.value.is_some() && !before.contains(&(&line.field, &line.value)) {
            author.get_or_insert_with(|| change.clone());
        }
    }
}

fn field((line, change): &Blamed) -> Option<Value> {
    Some(json!({"field": &*line.field, "value": line.value.as_ref()?, "change": change.as_deref()}))
}

fn print(screen: &mut Screen, lines: &[Blamed]) -> anyhow::Result<()> {
    let author = |(line, change): &Blamed| match change {
        _ if line.value.is_none() => String::new(),
        None => "(older)".to_owned(),
        Some(change) if change.missing_since.is_some() => "(in a gap)".to_owned(),
        Some(change) if change.user.is_empty() => "(hidden)".to_owned(),
        Some(change) => change.author().trim_start_matches("system:serviceaccount:").to_owned(),
    };
    let width = lines.iter().map(|line| author(line).chars().count()).max();
    let width = width.unwrap_or(0).min(AUTHOR_WIDTH);
    for blamed in lines {
        let time = blamed.1.as_ref().map(|change| times::show(change.time)).unwrap_or_default();
        screen.put(Tone::Faint, format!("{time:<19.19}  "));
        screen.put(Tone::Yellow, format!("{:<width$}  ", author(blamed)));
        screen.line(Tone::Plain, &blamed.0.text);
    }
    screen.flush()
}
