//! `kijabi history --erase`: erases the history of an object and its dependents, and reports what
//! remains.

use std::collections::BTreeMap;
use std::io::Read as _;

use anyhow::{Context as _, bail, ensure};
use http::Method;
use serde::Deserialize;
use serde_json::json;

use crate::cli::History;
use crate::history_api::{Extent, Filter};
use crate::resources::Target;
use crate::session::{Session, code_of, with_query};
use crate::{limits, suggested, terminal, times, trash};

const ELSEWHERE: &str = "old values remain in backups until you delete them, in the store's earlier \
    revisions for about ten minutes, and in its files until later writes replace them, which has no \
    time limit: change a password that has leaked";
const DEPENDENTS: &str = "its dependents keep their past, which may hold copies of its fields";
const OTHERS: &str =
    "unrelated objects with the same value keep their past: --erase-text finds them";
const NOT_SEARCHED: &str = "not searched: Secrets that exist, compressed data such as Helm's release \
    records, volumes and logs";

/// Numbers of objects by resource.
type Counts = BTreeMap<String, usize>;

#[derive(Deserialize)]
struct Outcome {
    erased: Counts,
    #[serde(default)]
    existing: Counts,
    /// Secrets that were removed from the trash.
    #[serde(default)]
    trash: usize,
    /// Resource, namespace and name of the live objects that still contain the text.
    #[serde(default)]
    holders: Vec<[String; 3]>,
    #[serde(rename = "continue")]
    next: Option<String>,
}

/// Erases the history of every object that contained a string, in one namespace or in all.
pub(crate) async fn text(
    session: &Session,
    namespace: &str,
    text: &str,
    args: &History,
) -> anyhow::Result<()> {
    let mut text = text.to_owned();
    if text == "-" {
        ensure!(args.yes, "a text on standard input needs --yes");
        let input = std::io::read_to_string(std::io::stdin().take(limits::TEXT_BYTES));
        input.context("cannot read the text")?.trim_end_matches(['\r', '\n']).clone_into(&mut text);
    }
    let scope =
        if namespace.is_empty() { "the cluster" } else { &format!("namespace {namespace}") };
    if !args.yes {
        session.confirm(&format!(
            "Erase the past of every object in {scope} that had this text, for good?"
        ))?;
    }
    let (body, mut erased, mut token) =
        (json!({"text": text}).to_string(), Counts::new(), String::new());
    let last = loop {
        let path =
            with_query("/history/changes", &[("namespace", namespace), ("continue", &token)]);
        let answer =
            session.send(Method::DELETE, &path, "application/json", body.clone().into()).await?;
        let mut page: Outcome = serde_json::from_slice(&answer)?;
        for (resource, count) in &page.erased {
            *erased.entry(resource.clone()).or_default() += count;
        }
        let Some(next) = page.next.take() else { break page };
        token = next;
    };
    ensure_recording(session).await?;
    let holder = |[resource, namespace, name]: &[String; 3]| {
        let place = if namespace.is_empty() { "" } else { " in namespace " };
        format!(
            "{resource}/{name}{place}{namespace} has the text now: change or delete it and erase again"
        )
    };
    let mut notes: Vec<String> = last.holders.iter().map(holder).collect();
    notes.extend(trash_notes(session, Some(namespace), last.trash).await);
    notes.extend([NOT_SEARCHED, ELSEWHERE].map(str::to_owned));
    if args.display.is_json() {
        return terminal::print_json(
            &json!({"objects": erased, "holders": last.holders, "notes": notes}),
        );
    }
    terminal::print_line(&if erased.is_empty() {
        format!("No earlier state in {scope} has this text.")
    } else {
        format!("The past with this text in {scope} is erased: {}.", listed(&erased))
    })?;
    notes.iter().try_for_each(|note| terminal::print_line(&format!("Note: {note}")))
}

async fn ensure_recording(session: &Session) -> anyhow::Result<()> {
    match Extent::fetch(session).await?.stop() {
        Some(stop) => bail!("not erased yet: {stop}; repeat the command when it records again"),
        None => Ok(()),
    }
}

/// Notes on what was removed from the trash, and what it still holds for a namespace.
async fn trash_notes(session: &Session, namespace: Option<&str>, removed: usize) -> Vec<String> {
    let mut notes =
        Vec::from_iter((removed > 0).then(|| format!("Secrets removed from the trash: {removed}")));
    let Some(namespace) = namespace else { return notes };
    let left = trash::Contents::fetch(session, &[("namespace", namespace)])
        .await
        .unwrap_or_default()
        .items;
    if let Some(end) = left.iter().map(|item| item.expires).max() {
        let scope = if namespace.is_empty() { "-A" } else { &format!("-n {namespace}") };
        let (count, end) = (left.len(), times::show(end));
        let command = suggested::kijabi(format!("trash {scope}"));
        notes.push(format!("the trash keeps {count} other items until {end}: {command}"));
    }
    notes
}

pub(crate) async fn run(session: &Session, target: &Target, args: &History) -> anyhow::Result<()> {
    ensure!(!target.name.is_empty(), "--erase takes one object, such as {target}NAME");
    let name = target.in_full();
    if !args.yes {
        let others = match (args.no_dependents, target.is("namespaces")) {
            (true, _) => "",
            (false, true) => ", and of all that was in it,",
            (false, false) => ", and of all that it owned,",
        };
        session.confirm(&format!("Erase the past of {name}{others} for good?"))?;
    }
    let filter = Filter::of(target);
    let mut parameters = filter.selection().to_vec();
    parameters.extend((!args.no_dependents).then_some(("dependents", "true")));
    let path = with_query("/history/changes", &parameters);
    let body = match session.send(Method::DELETE, &path, "application/json", Vec::new()).await {
        Err(error) if code_of(&error) == Some(404) => {
            bail!("nothing was erased: the history has no {name}")
        }
        body => body?,
    };
    let Outcome { erased, existing, trash, .. } = serde_json::from_slice(&body)?;
    ensure_recording(session).await?;
    let mut notes = Vec::new();
    if !existing.is_empty() {
        notes.push(format!(
            "these exist and keep their present content: {}. If one has the value, as an old \
             revision may, change or delete it and erase again",
            listed(&existing)
        ));
    }
    let scope = if target.is("namespaces") { &target.name } else { &target.namespace };
    notes.extend(
        trash_notes(session, Some(scope.as_str()).filter(|it| !it.is_empty()), trash).await,
    );
    notes.extend(args.no_dependents.then(|| DEPENDENTS.to_owned()));
    notes.extend([OTHERS, ELSEWHERE].map(str::to_owned));
    if args.display.is_json() {
        return terminal::print_json(
            &json!({"erased": target.to_string(), "objects": erased, "existing": existing, "notes": notes}),
        );
    }
    terminal::print_line(&if erased.is_empty() {
        format!("There was no past of {name} left to erase.")
    } else {
        format!("The past of {name} is erased: {}.", listed(&erased))
    })?;
    notes.iter().try_for_each(|note| terminal::print_line(&format!("Note: {note}")))
}

fn listed(counts: &Counts) -> String {
    let parts = counts.iter().map(|(resource, count)| format!("{resource} ({count})"));
    parts.collect::<Vec<_>>().join(", ")
}
