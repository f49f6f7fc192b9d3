//! The figures of a run. Their JSON is what `bench diff` reads, also of older versions.

use std::collections::BTreeMap;
use std::fmt;

use kijabi_common::clock;
use serde::{Deserialize, Serialize};

use crate::load::unused_flags;
use crate::stats::median;
use crate::table::Table;

pub(super) const FORMAT: u32 = 1;
/// The key in `versions` of a store that was given with `--endpoints`.
pub(super) const REMOTE: &str = "the store";
/// The same for the store of `--beside`.
pub(super) const BESIDE: &str = "the other store";
/// The name of the program of `--previous`.
pub(super) const PREVIOUS: &str = "the previous release";
pub(super) const GENERATOR_NOTE: &str = "the load generator was the limit";
pub(super) const NO_RATIOS: &str =
    "none, because a debug build is many times slower than a release";

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Results {
    pub(super) format: u32,
    pub(super) date: String,
    pub(super) command: String,
    pub(super) machine: String,
    /// The disk and the load generators. Unlike `machine`, these differ between comparable runs.
    #[serde(default)]
    pub(super) conditions: BTreeMap<String, String>,
    pub(super) versions: BTreeMap<String, String>,
    pub(super) problems: Vec<String>,
    pub(super) figures: Vec<Figure>,
    /// Each new figure inherits this.
    #[serde(skip)]
    pub(super) hides_ratios: bool,
}

/// Whose turn it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// Kijabi's.
    Ours,
    /// That of the program to compare with.
    Peer,
}

/// Describes a figure.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Meaning {
    pub(super) name: String,
    pub(super) higher_is_better: bool,
    /// For a point of a chart of latency: its title, and the offered puts a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) point: Option<(String, f64)>,
    /// The offered gets a second, for their latency.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) offered_gets: Option<f64>,
    /// For a figure of the summary: its load, and what it says of that.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub(super) load: Option<String>,
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub(super) metric: Option<Metric>,
}

/// What a figure of the summary says of its load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Metric {
    /// Operations a second.
    Rate,
    /// CPU time.
    Cpu,
    /// CPU time of the servers and their client together.
    Total,
    /// The time in which a member applies an operation.
    Apply,
    /// The time until an answer.
    Latency,
    /// Resident memory.
    Memory,
    /// The factor by which CPU time grows with ten times the size.
    Growth,
    /// What was lost.
    Lost,
    /// Space on the disk, or bytes written to it.
    Disk,
}

/// One value of one turn.
pub struct Sample {
    pub(super) meaning: Meaning,
    pub(super) value: f64,
    pub(super) is_generator_bound: bool,
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Figure {
    pub(super) section: String,
    #[serde(flatten)]
    pub(super) meaning: Meaning,
    pub(super) ours: Series,
    pub(super) peer: Series,
    /// Whether a debug build measured it, so that a ratio to the peer would mislead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    hides_ratio: bool,
}

/// The values of one program, by round.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Series {
    pub(super) program: String,
    pub(super) values: Vec<f64>,
    pub(super) is_generator_bound: bool,
}

impl Sample {
    /// Makes it a figure of the summary.
    pub fn of(mut self, load: &str, metric: Metric) -> Self {
        (self.meaning.load, self.meaning.metric) = (Some(load.to_owned()), Some(metric));
        self
    }

    /// A value for which higher is better.
    pub fn rate(name: impl Into<String>, value: f64, is_generator_bound: bool) -> Self {
        let meaning = Meaning { name: name.into(), higher_is_better: true, ..Meaning::default() };
        Self { meaning, value, is_generator_bound }
    }

    /// A value for which lower is better.
    pub fn cost(name: impl Into<String>, value: f64) -> Self {
        let meaning = Meaning { name: name.into(), ..Meaning::default() };
        Self { meaning, value, is_generator_bound: false }
    }
}

impl Results {
    pub(super) fn new() -> Self {
        let now =
            jiff::Timestamp::from_second((clock::wall_ms() / 1_000) as i64).unwrap_or_default();
        Self {
            format: FORMAT,
            date: now.to_string(),
            command: format!("kijabi {}", unused_flags::public_arguments().join(" ")),
            machine: super::hardware::machine(),
            conditions: BTreeMap::new(),
            versions: BTreeMap::new(),
            problems: Vec::new(),
            figures: Vec::new(),
            hides_ratios: false,
        }
    }

    /// Makes every report show only values, and say why.
    pub(super) fn hide_ratios(&mut self) {
        self.hides_ratios = true;
        self.conditions.insert("ratios".into(), NO_RATIOS.into());
    }

    /// The name of what is measured.
    pub(super) fn subject(&self) -> &'static str {
        if self.versions.contains_key(REMOTE) { REMOTE } else { "Kijabi" }
    }

    pub(super) fn add(&mut self, section: &str, side: Side, program: &str, samples: Vec<Sample>) {
        for Sample { meaning, value, is_generator_bound } in samples {
            let known = self.figures.iter().position(|it| it.is(section, &meaning.name));
            let at = known.unwrap_or_else(|| {
                let (ours, peer) = Default::default();
                let (section, hides_ratio) = (section.to_owned(), self.hides_ratios);
                self.figures.push(Figure { section, meaning, ours, peer, hides_ratio });
                self.figures.len() - 1
            });
            let series = self.figures[at].side(side);
            program.clone_into(&mut series.program);
            series.values.extend(value.is_finite().then_some(value));
            series.is_generator_bound |= is_generator_bound;
        }
    }

    /// Drops one side's values of the figures that `is_affected` picks, given with their positions.
    pub(super) fn discard(&mut self, side: Side, is_affected: impl Fn(usize, &Figure) -> bool) {
        for (_, figure) in
            self.figures.iter_mut().enumerate().filter(|(at, it)| is_affected(*at, it))
        {
            *figure.side(side) = Series::default();
        }
    }

    pub(super) fn sections(&self) -> impl Iterator<Item = &[Figure]> {
        self.figures.chunk_by(|one, next| one.section == next.section)
    }
}

impl Figure {
    pub(super) fn is(&self, section: &str, name: &str) -> bool {
        self.section == section && self.meaning.name == name
    }

    pub(super) fn load(&self) -> Option<&str> {
        self.meaning.load.as_deref()
    }

    /// For a latency, the operations a second that both sides were offered.
    pub(super) fn offered(&self) -> Option<f64> {
        self.meaning.point.as_ref().map(|it| it.1).or(self.meaning.offered_gets)
    }

    pub(super) fn is_generator_bound(&self) -> bool {
        self.ours.is_generator_bound || self.peer.is_generator_bound
    }

    fn side(&mut self, side: Side) -> &mut Series {
        if side == Side::Ours { &mut self.ours } else { &mut self.peer }
    }

    /// Ours over the peer's, for each round in which both ran.
    pub(super) fn ratios(&self) -> Vec<f64> {
        let pairs = self.ours.values.iter().zip(&self.peer.values).filter(|_| !self.hides_ratio);
        pairs.map(|(ours, theirs)| ours / theirs).filter(|it| it.is_finite()).collect()
    }

    /// The headings of the cells that follow the two medians.
    pub(super) fn ratio_headings(&self) -> &'static [&'static str] {
        if self.hides_ratio { &[] } else { &["ratio", "range"] }
    }

    /// Our median, the peer's, and the median of the ratios with their range.
    pub(super) fn cells(&self) -> Vec<String> {
        let marked = |series: &Series| {
            let mark = if series.is_generator_bound { "*" } else { "" };
            median(series.values.iter().copied()).map(number).unwrap_or_default() + mark
        };
        let ratios = self.ratios();
        let (low, high) = range(&ratios);
        let spread = (ratios.len() > 1).then(|| format!("{} to {}", number(low), number(high)));
        let ratio = median(ratios).map(number).unwrap_or_default();
        let mut cells = vec![marked(&self.ours), marked(&self.peer)];
        if !self.hides_ratio {
            cells.extend([ratio, spread.unwrap_or_default()]);
        }
        cells
    }
}

/// The peer of a section, if it has any value there.
pub(super) fn peer_of(figures: &[Figure]) -> Option<&str> {
    figures.iter().map(|it| it.peer.program.as_str()).find(|it| !it.is_empty())
}

pub(super) fn range(values: &[f64]) -> (f64, f64) {
    let widen = |(low, high): (f64, f64), it: &f64| (low.min(*it), high.max(*it));
    values.iter().fold((f64::INFINITY, f64::NEG_INFINITY), widen)
}

/// With two or three significant digits, or as a whole number.
pub(super) fn number(value: f64) -> String {
    let decimals = [100.0, 10.0, 0.1].iter().filter(|it| value > 0.0 && value < **it).count();
    format!("{value:.decimals$}")
}

/// A [`Table`] for each section.
impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for figures in self.sections() {
            let (section, peer) = (&figures[0].section, peer_of(figures).unwrap_or("no peer"));
            let sides = [section.as_str(), self.subject(), peer];
            let mut table = Table::new([&sides[..], figures[0].ratio_headings()].concat());
            for figure in figures {
                table.row(&figure.meaning.name, figure.cells());
            }
            fmt::Display::fmt(&table, f)?;
            writeln!(f)?;
        }
        if self.figures.iter().any(Figure::is_generator_bound) {
            writeln!(f, "* {GENERATOR_NOTE}")?;
        }
        self.conditions.iter().try_for_each(|(name, text)| writeln!(f, "{name}: {text}\n"))?;
        self.problems.iter().try_for_each(|problem| writeln!(f, "problem: {problem}"))
    }
}
