//! Writes the files of `bench compare`: ratios with their spread, scaling, charts and raw values.
//!
//! A ratio is taken within one round; a ratio of medians would compare different moments of a noisy
//! machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;

use anyhow::Context as _;

use super::figure::{Figure, Value};
use super::growth::{self, SERIES};
use super::loads::{LEADER_LOSS, Load, RECOVERY};
use super::{Compare, Storage, charts};
use crate::stats::median;
use crate::suite::results::{NO_RATIOS, Results, range};

/// A setup: where the data is, and how many members.
pub(super) type Setup = (Storage, usize);

/// Both programs, as findings name them.
pub(super) const PROGRAMS: [&str; 2] = ["etcd", "kijabi"];

/// The loads so far, and the whole report of each turn.
#[derive(Debug, Default)]
pub(super) struct Measurements {
    /// In the order in which they were measured.
    pub(super) loads: BTreeMap<Setup, Vec<Load>>,
    pub(super) records: Vec<Record>,
}

/// An element of `values.json`.
#[derive(Debug, serde::Serialize)]
pub(super) struct Record {
    pub(super) storage: Storage,
    pub(super) members: usize,
    pub(super) load: String,
    pub(super) program: &'static str,
    pub(super) round: usize,
    pub(super) value: Value,
}

impl Measurements {
    /// The values of a program in all rounds.
    pub(super) fn values(
        &self,
        setup: Setup,
        id: &str,
        program: &str,
    ) -> impl Iterator<Item = &Value> {
        let records = self.records.iter().filter(move |it| (it.storage, it.members) == setup);
        records.filter(move |it| it.load == id && it.program == program).map(|it| &it.value)
    }
}

pub(super) fn section((storage, members): Setup) -> String {
    format!("{members} member(s), {}", storage.name())
}

/// Writes `report.md`, `values.json` and the charts.
pub(super) fn write(
    args: &Compare,
    results: &Results,
    measurements: &Measurements,
) -> anyhow::Result<()> {
    let mut text = String::from("# Kijabi's store beside etcd\n\n");
    let _ = writeln!(
        text,
        "Beside {} on the same machine in the same run, fsync on, defaults; each group of loads on \
         servers restarted, the two programs one right after the other, up to {} round(s). The \
         ratio is Kijabi ÷ etcd within a round; shown are the median of the rounds' ratios and the \
         lowest and the highest. The machine: {}. {}\n",
        results.versions["etcd"],
        args.rounds,
        results.machine,
        noise(measurements),
    );
    if results.hides_ratios {
        let _ = writeln!(text, "Ratios: {NO_RATIOS}.\n");
    }
    text.push_str("## Summary\n\n");
    write_header(&mut text, "setup | load");
    for (&setup, loads) in &measurements.loads {
        for load in loads {
            for row in &load.figures[..load.main] {
                let _ = write!(text, "| {}, {} ", setup.1, setup.0.name());
                text.push_str(&table_row(results, setup, &load.id, *row));
            }
        }
    }
    for (&setup, loads) in &measurements.loads {
        let _ = writeln!(text, "\n## {}\n", section(setup));
        write_header(&mut text, "load");
        for load in loads {
            for row in load.figures {
                text.push_str(&table_row(results, setup, &load.id, *row));
            }
        }
        text.push('\n');
        for name in charts::draw(args, measurements, setup)? {
            let _ = writeln!(text, "![{name}]({name}.svg)");
        }
    }
    write_scaling(&mut text, measurements);
    commands(&mut text, measurements);
    let path = args.out.join("report.md");
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    let mut records: Vec<_> = measurements.records.iter().collect();
    records.sort_by_key(|it| (it.storage, it.members, &it.load, it.program, it.round));
    let text = serde_json::to_value(records)?.to_string();
    let path = args.out.join("values.json");
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
}

fn write_header(text: &mut String, first: &str) {
    let first_columns = first.split('|').count();
    let _ = writeln!(
        text,
        "| {first} | figure | etcd | Kijabi | ratio | spread | rounds |\n|{}",
        "---|".repeat(first_columns + 6)
    );
}

fn table_row(results: &Results, setup: Setup, load: &str, row: Figure) -> String {
    let (section, label) = (section(setup), format!("{load} | {}", row.unit()));
    let Some(figure) = results.figures.iter().find(|it| it.is(&section, &row.name(load))) else {
        return format!("| {label} | - | - | - |  | 0 |\n");
    };
    let [theirs, ours] = [&figure.peer, &figure.ours]
        .map(|it| median(it.values.iter().copied()).map_or_else(|| "-".into(), formatted));
    let ratios = figure.ratios();
    let (low, high) = range(&ratios);
    let rounds = figure.ours.values.len().min(figure.peer.values.len());
    let ratio = median(ratios)
        .map_or_else(|| "- | ".into(), |it| format!("{it:.2} | {low:.2} to {high:.2}"));
    format!("| {label} | {theirs} | {ours} | {ratio} | {rounds} |\n")
}

/// How cost grows, in words.
fn write_scaling(text: &mut String, measurements: &Measurements) {
    text.push_str(
        "\n## How cost grows\n\nThe exponent of the power of n that fits the medians best.\n\n\
         | what | setup | n | etcd | Kijabi |\n|---|---|---|---|---|\n",
    );
    for &setup in measurements.loads.keys() {
        for series in &SERIES {
            let lines =
                PROGRAMS.map(|program| growth::points(measurements, setup, series, program));
            let [Some(theirs), Some(ours)] = [&lines[0], &lines[1]].map(growth::exponent) else {
                continue;
            };
            let (first, last) = (lines[1][0].0, lines[1][lines[1].len() - 1].0);
            let _ = writeln!(
                text,
                "| {}, {} | {} | {first} to {last} {} | {} | {} |",
                series.title,
                series.figure.unit(),
                growth::heading(setup, series),
                series.axis,
                growth::words(theirs),
                growth::words(ours),
            );
        }
    }
}

/// The command line that reproduces each load.
fn commands(text: &mut String, measurements: &Measurements) {
    text.push_str("\n## The command of each load\n\n| load | command |\n|---|---|\n");
    let mut formatted = BTreeSet::new();
    for load in measurements.loads.values().flatten() {
        if formatted.insert(&load.id) {
            let command = match load.line.as_str() {
                RECOVERY | LEADER_LOSS => format!("`kijabi bench compare --only=\"{}\"`", load.id),
                line => format!("`kijabi bench {line}`"),
            };
            let _ = writeln!(text, "| {} | {command} |", load.id);
        }
    }
}

/// Notes on other processes' load, and on where the generator may have been the bottleneck.
fn noise(measurements: &Measurements) -> String {
    let reports = || {
        measurements.records.iter().filter_map(|Record { load, program, value, .. }| match value {
            Value::Report(report) => Some((load, program, report)),
            Value::Seconds(_) => None,
        })
    };
    let others = median(reports().map(|(.., report)| report.others_cores)).unwrap_or(0.0);
    let mut text = format!("Others used {others:.2} cores meanwhile (median).");
    let busy: BTreeSet<String> = reports()
        .filter(|(.., report)| report.is_generator_bound())
        .map(|(load, program, _)| format!("{load} ({program})"))
        .collect();
    if !busy.is_empty() {
        let busy: Vec<String> = busy.into_iter().collect();
        let _ =
            write!(text, " The load generator itself was at its limit in: {}.", busy.join("; "));
    }
    text
}

fn formatted(value: f64) -> String {
    if value >= 100.0 {
        format!("{value:.0}")
    } else if value >= 0.1 {
        format!("{value:.2}")
    } else {
        format!("{value:.4}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::results::{Sample, Side};

    #[test]
    fn a_ratio_is_taken_within_a_round_and_judged_by_its_median() {
        let mut results = Results::new();
        let (row, setup) = (Figure::Seconds, (Storage::Disk, 1));
        for (side, values) in [(Side::Peer, [1.0, 10.0, 2.0]), (Side::Ours, [0.4, 3.0, 1.8])] {
            let samples = values.map(|it| Sample::cost(row.name("r"), it));
            results.add(&section(setup), side, "", samples.into());
        }
        let line = table_row(&results, setup, "r", row);
        let expected = "| r | s | 2.00 | 1.80 | 0.40 | 0.30 to 0.90 | 3 |\n";
        assert_eq!(line, expected);
    }
}
