//! `kijabi history --erase`: erases the past of an object and its dependents, and says what remains.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use http::Method;
use serde::Deserialize;
use serde_json::json;

use crate::cli::History;
use crate::past::{Extent, Filter};
use crate::resources::Target;
use crate::session::{Session, code_of, with_query};
use crate::terminal;

const ELSEWHERE: &str = "old values remain in backups, in the store's files, and in any other \
    object that had them: change a password that has leaked";

/// Numbers of objects by resource.
type Counts = BTreeMap<String, usize>;

#[derive(Deserialize)]
struct Outcome {
    erased: Counts,
    existing: Counts,
}

pub(crate) async fn run(session: &Session, target: &Target, args: &History) -> anyhow::Result<()> {
    ensure!(!target.name.is_empty(), "--erase takes one object, such as {target}NAME");
    let name = target.in_full();
    if !args.yes {
        let others = if target.is("namespaces") { "was in it" } else { "it owned" };
        terminal::confirm(&format!(
            "Erase the past of {name}, and of all that {others}, for good?"
        ))?;
    }
    let filter = Filter::of(target);
    let mut parameters = filter.selection().to_vec();
    parameters.push(("dependents", "true"));
    let path = with_query("/history/changes", &parameters);
    let body = match session.send(Method::DELETE, &path, "application/json", Vec::new()).await {
        Err(error) if code_of(&error) == Some(404) => {
            bail!("nothing was erased: the history has no {name}")
        }
        body => body?,
    };
    let older = "this API server erases no dependents: repeat the command after its upgrade";
    let Outcome { erased, existing } = serde_json::from_slice(&body).ok().context(older)?;
    if let Some(stop) = Extent::of(session).await?.stop() {
        bail!("not erased yet: {stop}; repeat the command when it records again");
    }
    let mut notes = Vec::new();
    if !existing.is_empty() {
        notes.push(format!(
            "these exist and keep their present content: {}. If one has the value, as an old \
             revision may, change or delete it and erase again",
            listed(&existing)
        ));
    }
    notes.push(ELSEWHERE.to_owned());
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
