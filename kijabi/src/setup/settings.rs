//! `kijabi settings`: shows and changes the effective settings.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;
use kijabi_common::table::columns;
use kijabi_common::terminal::say;
use kijabi_lifecycle::backup::shared;
use kijabi_lifecycle::cluster::rollout::Slot;
use kijabi_lifecycle::machine::api;
use kijabi_lifecycle::machine::applied::Applied;
use kijabi_lifecycle::machine::configuration::Configuration;
use kijabi_lifecycle::machine::table::{self, Form, TABLE};
use kijabi_lifecycle::machine::values::{self, File, Values, show};
use serde::Serialize;
use serde_json::{Value, json};

use super::converge::{Reach, Request};
use super::{addons, from_flags, init};
use crate::cli::machine::{Init, Output};
use crate::cli::settings::{self as flags, Action, OF_COMMAND};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Line {
    name: String,
    value: String,
    /// `cluster`, `machine` or `default`.
    source: &'static str,
    /// The files that it names on this machine.
    paths: Vec<String>,
    /// The cluster's value, if this machine has another.
    of_cluster: Option<String>,
    /// What the files say, if they were edited since the start.
    after_restart: Option<String>,
}

pub(crate) async fn settings(args: flags::Settings) -> anyhow::Result<()> {
    match args.action {
        None => print(&args.data.data_dir, args.output).await,
        Some(Action::Set(args)) => set(*args).await,
        Some(Action::Unset { data, names, dry_run }) => {
            let now = Configuration::load(&data.data_dir)?;
            for name in &names {
                let (row, (flag, entry)) = (table::find(name)?, table::split(name));
                let more = if row.form == Form::Single { "" } else { ":NAME" };
                ensure!(
                    flag == row.name && entry.is_empty() == more.is_empty() && !name.contains('='),
                    "{name}: give it as {}{more}, as `kijabi settings` shows it",
                    row.name
                );
                if !now.values().contains_key(name) {
                    say(format_args!("[WARNING] {name} is not set on this machine"));
                }
            }
            change(&now, names.into_iter().map(|it| (it, Value::Null)).collect(), dry_run).await
        }
        Some(Action::Table) => {
            say(format_args!("{:#}", json!(TABLE.as_slice())));
            Ok(())
        }
    }
}

async fn set(mut args: Init) -> anyhow::Result<()> {
    for flag in args.machine.given.iter().filter(|it| !OF_COMMAND.contains(&it.as_str())) {
        ensure!(table::find(flag).is_ok(), "--{flag} is only for `kijabi init`");
    }
    args.machine.resolve()?;
    let now = Configuration::load(&args.machine.data.data_dir)?;
    let mut edits = from_flags::edits(&args.machine, Some(&args), &now).await?;
    // Each machine gets a copy, so that a file that was made for this command may be deleted.
    for item in edits.values_mut().filter_map(Value::as_array_mut).flatten() {
        if let Some(text) = File::of(item).and_then(|it| it.text) {
            *item = json!(File::new(String::new(), text));
        }
    }
    change(&now, edits, args.machine.dry_run).await
}

async fn change(now: &Configuration, edits: Values, dry_run: bool) -> anyhow::Result<()> {
    let (data, is_shared) = (&now.data, edits.keys().any(|it| table::is_of_cluster(it)));
    let detached = !kijabi_lifecycle::machine::service::has_unit(data);
    Request { data, edits, reach: Reach::Cluster, dry_run, detached }.run().await?;
    if is_shared && now.is_master() && !dry_run {
        api::until_done(async || init::publish(&api::client(data).await?, data, false).await)
            .await?;
        let new = Configuration::load(data)?.settings;
        let is_enabled = |name: &str| now.settings.disable.has(name) && !new.disable.has(name);
        addons::create(&api::client(data).await?, &new, is_enabled).await?;
    }
    Ok(())
}

async fn print(data: &Path, output: Output) -> anyhow::Result<()> {
    let (now, applied) = (Configuration::load(data)?, Applied::load(data));
    let (data, mut notes) = (&now.data, Vec::new());
    let mut cluster = applied.document.clone().map(|it| it.values);
    if now.is_master() {
        let read = async { Slot::open(data).await.ok()?.read().await.ok()? };
        if let Ok(Some(rollout)) = tokio::time::timeout(api::VERIFY_TIMEOUT, read).await {
            notes.extend(
                rollout.queue.first().map(|it| format!("A change is under way, now at {it}.")),
            );
            notes.extend(
                rollout.failure.map(|why| format!("The last change was taken back; it {why}")),
            );
            notes.extend(
                shared::schedule(data)
                    .await
                    .map(|it| format!("Backups go to {} every {}.", it.folder, it.every)),
            );
            cluster = Some(rollout.settings.values);
        } else {
            notes.push("The cluster's settings cannot be read; these are the last that this machine knows.".into());
        }
    }
    notes.extend(
        applied
            .failure
            .iter()
            .map(|(_, why)| format!("New settings have failed on this machine: {why}")),
    );
    let lines = lines(&now, &applied, cluster.as_ref());
    if let Output::Json = output {
        say(format_args!("{:#}", json!({"settings": lines, "notes": notes})));
        return Ok(());
    }
    let mut rows = vec![["SETTING", "FROM", "VALUE"].map(String::from).into()];
    for Line { name, value, source, paths, of_cluster, after_restart } in lines {
        let mut words = vec![value];
        words.extend(paths.iter().map(|it| format!("at {it}")));
        words.extend(of_cluster.map(|it| format!("[the cluster's: {it}]")));
        words.extend(after_restart.map(|it| format!("[after a restart: {it}]")));
        rows.push(vec![name, source.into(), words.join(" ")]);
    }
    say(format_args!("{}", columns(&rows, 2, 0..0).join("\n")));
    if !notes.is_empty() {
        say(format_args!("\n{}", notes.join("\n")));
    }
    Ok(())
}

fn lines(now: &Configuration, applied: &Applied, cluster: Option<&Values>) -> Vec<Line> {
    let (mut saved, defaults) = (now.values(), Configuration::defaults());
    // A missing file changes nothing, because its cached copy stands in.
    let mut missing = applied.cached(&saved);
    missing.retain(|name, _| !values::has_files(values::get(&saved, name)));
    saved.extend(missing);
    let mut in_force = applied.started_with.clone().unwrap_or_else(|| saved.clone());
    // A machine follows its address without a new process.
    in_force.insert("node-ip".into(), json!(now.settings.node_ip));
    let names = [&saved, &in_force].into_iter().chain(cluster).flat_map(Values::keys);
    let mut names: BTreeSet<&str> = names.map(String::as_str).collect();
    let rows = TABLE.into_iter().filter(|it| now.is_master() || it.is_for_workers());
    names.extend(rows.filter(|it| it.form == Form::Single).map(|it| it.name));
    let line = |name: &str| {
        let (row, value) = (table::find(name).ok()?, values::get(&in_force, name));
        let other =
            |of: &Values| (!values::has(of, name, value)).then(|| show(values::get(of, name)));
        let cluster = cluster.filter(|_| table::is_of_cluster(name));
        let of_cluster = cluster.and_then(other);
        let default = defaults
            .pointer(row.place)
            .filter(|it| value.is_null() && row.form == Form::Single && **it != json!([]));
        let files = values::items(value).iter().filter_map(File::of);
        Some(Line {
            name: name.to_owned(),
            value: show(default.unwrap_or(value)),
            source: match of_cluster {
                None if value.is_null() => "default",
                None if cluster.is_some() || row.is_described() => "cluster",
                _ => "machine",
            },
            paths: files
                .map(|it| values::local(&it.path, &now.data).display().to_string())
                .collect(),
            of_cluster,
            after_restart: other(&saved),
        })
    };
    names.into_iter().filter_map(line).collect()
}
