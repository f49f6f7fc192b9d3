//! `kijabi bench diff`: which figures of two results differ by more than their noise.

use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::Serialize;

use super::results::{FORMAT, Figure, Results, number, range};
use crate::load::{Common, unused_flags};
use crate::stats::median;
use crate::table::{Table, for_stdout};

/// Fewer rounds do not show the noise.
const ROUNDS_MIN: usize = 3;
/// A smaller change counts as none.
const CHANGE_MIN: f64 = 0.05;
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Arguments of `kijabi bench diff`.
#[derive(Clone, Debug, clap::Args)]
pub struct Diff {
    /// The JSON file of the earlier run.
    before: PathBuf,
    /// That of the later one.
    after: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "&str")]
enum Verdict {
    Better,
    Worse,
    Noise,
    TooFewRounds,
    OtherMachine,
    OtherRate,
    Missing,
}

#[derive(Serialize)]
struct Row<'a> {
    section: &'a str,
    figure: &'a str,
    /// Whether ratios to the peer are compared, and not Kijabi's own values.
    is_ratio: bool,
    before: Option<f64>,
    after: Option<f64>,
    verdict: Verdict,
}

impl Diff {
    pub(crate) fn run(&self, common: &Common) -> anyhow::Result<()> {
        unused_flags::warn("diff", |flag| flag == "json");
        let (before, after) = (read(&self.before)?, read(&self.after)?);
        let rows = compare(&before, &after);
        anyhow::ensure!(
            rows.iter().any(|it| it.verdict != Verdict::Missing),
            "the two results have no figure in common"
        );
        let text = if common.json {
            serde_json::to_string_pretty(&rows)? + "\n"
        } else {
            for_stdout(&table(&rows))
        };
        std::io::stdout().write_all(text.as_bytes())?;
        let worse = rows.iter().filter(|it| it.verdict == Verdict::Worse).count();
        anyhow::ensure!(worse == 0, "{worse} of {} figures are worse", rows.len());
        Ok(())
    }
}

fn read(path: &Path) -> anyhow::Result<Results> {
    let reading = || {
        let file = std::io::BufReader::new(std::fs::File::open(path)?.take(FILE_BYTES_MAX));
        let value: serde_json::Value = serde_json::from_reader(file)?;
        anyhow::ensure!(
            value["format"] == FORMAT,
            "its format is {}, not {FORMAT}",
            value["format"]
        );
        Ok(serde_json::from_value(value)?)
    };
    reading().with_context(|| format!("{} is not a result of `bench suite`", path.display()))
}

fn compare<'a>(before: &'a Results, after: &'a Results) -> Vec<Row<'a>> {
    let find = |results: &'a Results, like: &Figure| {
        results.figures.iter().find(|it| it.is(&like.section, &like.meaning.name))
    };
    let mut peers = before.versions.iter().filter(|it| it.0 != before.subject());
    let has_same_peers =
        peers.all(|(name, version)| after.versions.get(name).is_none_or(|it| it == version));
    let added = after.figures.iter().filter(|it| find(before, it).is_none());
    let row = |figure: &'a Figure| {
        let pair = [before, after].map(|results| find(results, figure));
        let ratios = pair.map(|it| it.map(Figure::ratios).unwrap_or_default());
        let [one, other] = pair.map(|it| it.map(|it| &it.peer.program));
        let is_ratio =
            has_same_peers && one == other && ratios.iter().all(|it| it.len() >= ROUNDS_MIN);
        let own = pair.map(|it| it.map(|it| it.ours.values.clone()).unwrap_or_default());
        let [old, new] = if is_ratio { ratios } else { own };
        // The offered rates are shares of a peak, and each run has its own.
        let has_other_rate = matches!(
            pair.map(|it| it.and_then(Figure::offered)),
            [Some(old), Some(new)] if (new - old).abs() > old * CHANGE_MIN
        );
        let verdict = match verdict(&old, &new, figure.meaning.higher_is_better) {
            Verdict::Missing => Verdict::Missing,
            _ if !is_ratio && before.machine != after.machine => Verdict::OtherMachine,
            _ if !is_ratio && has_other_rate => Verdict::OtherRate,
            verdict => verdict,
        };
        let (section, figure) = (&figure.section, &figure.meaning.name);
        Row { section, figure, is_ratio, before: median(old), after: median(new), verdict }
    };
    before.figures.iter().chain(added).map(row).collect()
}

/// A change counts if the ranges of the rounds do not overlap, and the medians are further apart than
/// either range is wide.
fn verdict(before: &[f64], after: &[f64], higher_is_better: bool) -> Verdict {
    let [Some(old), Some(new)] = [before, after].map(|it| median(it.iter().copied())) else {
        return Verdict::Missing;
    };
    if before.len().min(after.len()) < ROUNDS_MIN {
        return Verdict::TooFewRounds;
    }
    let (one, other) = (range(before), range(after));
    let noise = (one.1 - one.0).max(other.1 - other.0).max(old * CHANGE_MIN);
    if (new - old).abs() <= noise || one.0 <= other.1 && other.0 <= one.1 {
        Verdict::Noise
    } else if (new > old) == higher_is_better {
        Verdict::Better
    } else {
        Verdict::Worse
    }
}

fn table(rows: &[Row<'_>]) -> Table {
    let mut table = Table::new(["figure", "before", "after", "verdict"]);
    for row in rows {
        let kind = if row.is_ratio { " (ratio)" } else { "" };
        let [before, after] = [row.before, row.after].map(|it| it.map(number).unwrap_or_default());
        let (Row { section, figure, .. }, verdict) = (row, <&str>::from(row.verdict));
        table.row(format!("{section}: {figure}{kind}"), [before, after, verdict.to_owned()]);
    }
    table
}

impl From<Verdict> for &str {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Better => "better",
            Verdict::Worse => "worse",
            Verdict::Noise => "within the noise",
            Verdict::TooFewRounds => "too few rounds",
            Verdict::OtherMachine => "not comparable: another machine",
            Verdict::OtherRate => "not comparable: another offered rate",
            Verdict::Missing => "in one result only",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::results::{Sample, Side};
    use super::*;

    #[test]
    fn only_a_change_beyond_the_noise_counts() {
        let before = [100.0, 104.0, 98.0];
        for (after, expected) in [
            (&[120.0, 118.0, 123.0][..], Verdict::Better),
            (&[80.0, 82.0, 79.0], Verdict::Worse),
            (&[80.0, 82.0, 99.0], Verdict::Noise),
            (&[80.0, 50.0, 90.0], Verdict::Noise),
            (&[104.5, 104.5, 104.5], Verdict::Noise),
            (&[10.0, 10.0], Verdict::TooFewRounds),
            (&[], Verdict::Missing),
        ] {
            assert_eq!(verdict(&before, after, true), expected, "{after:?}");
        }
        assert_eq!(verdict(&before, &[80.0, 82.0, 79.0], false), Verdict::Better);
    }

    #[test]
    fn latencies_are_compared_only_at_the_same_offered_rate() {
        let results = |offered: f64, p99: f64| {
            let mut results = Results::new();
            for _ in 0..ROUNDS_MIN {
                let mut sample = Sample::cost("at 50 % of its peak", p99);
                sample.meaning.point = Some(("p99".into(), offered));
                results.add("store", Side::Ours, "", vec![sample]);
            }
            results
        };
        for (offered, expected) in [(1_020.0, Verdict::Worse), (2_000.0, Verdict::OtherRate)] {
            assert_eq!(
                compare(&results(1_000.0, 1.0), &results(offered, 2.0))[0].verdict,
                expected
            );
        }
    }

    #[test]
    fn a_slower_machine_cancels_out_only_beside_the_same_peer() {
        let results = |speed: f64, machine: &str, etcd: &str| {
            let mut results = Results { machine: machine.into(), ..Results::new() };
            results.versions.insert("etcd".into(), etcd.into());
            for (side, value) in [(Side::Ours, 200.0), (Side::Peer, 100.0)].repeat(3) {
                results.add("store", side, "", vec![Sample::rate("puts", value * speed, false)]);
            }
            results
        };
        let before = results(1.0, "one", "3.7");
        for (after, expected) in [
            (results(0.5, "other", "3.7"), Verdict::Noise),
            (results(0.5, "other", "3.4"), Verdict::OtherMachine),
            (results(0.5, "one", "3.4"), Verdict::Worse),
        ] {
            assert_eq!(compare(&before, &after)[0].verdict, expected);
        }
    }
}
