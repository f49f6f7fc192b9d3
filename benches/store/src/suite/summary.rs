//! Ranks the loads of a run by their ratios to the peer, the worst first.

use std::fmt;

use super::results::{Figure, Metric, Results, number, range};
use crate::stats::median;
use crate::table::Table;

/// A load is behind if a ratio is worse than 1 by more than this.
const TOLERANCE: f64 = 0.1;
pub(super) const RULE: &str = "A load is behind with under 0.9 of the peer's rate, with over 1.1 of its \
CPU time or of a quiet client's p99, or if it fails or loses a lease.";
pub(super) const COLUMNS: [(Metric, &str); 4] = [
    (Metric::Rate, "rate"),
    (Metric::Cpu, "CPU"),
    (Metric::Latency, "p99"),
    (Metric::Memory, "memory"),
];

/// The figures of a load that the peer has run.
pub(super) struct Load<'a> {
    section: &'a str,
    pub(super) name: &'a str,
    figures: Vec<&'a Figure>,
}

/// A ratio as a factor that is above 1 where Kijabi is ahead.
pub(super) fn advantage(metric: Metric, ratio: f64) -> f64 {
    if metric == Metric::Rate { ratio } else { ratio.recip() }
}

impl Load<'_> {
    fn figure(&self, metric: Metric) -> Option<&Figure> {
        self.figures.iter().copied().find(|it| it.meaning.metric == Some(metric))
    }

    pub(super) fn ratio(&self, metric: Metric) -> Option<f64> {
        median(self.figure(metric)?.ratios())
    }

    pub(super) fn failure(&self) -> Option<&'static str> {
        if self.figures.iter().all(|it| it.ours.values.is_empty()) {
            return Some("failed");
        }
        (range(&self.figure(Metric::Lost)?.ours.values).1 > 0.0).then_some("lost leases")
    }

    fn judged(&self) -> impl Iterator<Item = (Metric, f64)> {
        let metrics = [Metric::Rate, Metric::Cpu, Metric::Latency].into_iter();
        metrics.filter_map(|metric| Some((metric, self.ratio(metric)?)))
    }

    pub(super) fn is_behind(&self) -> bool {
        let is_worse = |(metric, ratio)| match metric {
            Metric::Rate => ratio < 1.0 - TOLERANCE,
            _ => ratio > 1.0 + TOLERANCE,
        };
        self.failure().is_some() || self.judged().any(is_worse)
    }

    fn least_advantage(&self) -> f64 {
        let start = if self.failure().is_some() { 0.0 } else { f64::INFINITY };
        self.judged().map(|(metric, ratio)| advantage(metric, ratio)).fold(start, f64::min)
    }

    pub(super) fn cells(&self) -> [String; 4] {
        COLUMNS.map(|(metric, _)| {
            let is_bound = self.figure(metric).is_some_and(Figure::is_generator_bound);
            let mark = if is_bound { "*" } else { "" };
            self.ratio(metric).map(|it| number(it) + mark).unwrap_or_default()
        })
    }
}

pub(super) struct Summary<'a> {
    pub(super) loads: Vec<Load<'a>>,
    /// One for each section with several loads; the largest first.
    pub(super) headlines: Vec<String>,
}

impl<'a> Summary<'a> {
    pub(super) fn of(results: &'a Results) -> Self {
        let mut loads: Vec<Load<'_>> = Vec::new();
        for figure in results.figures.iter().filter(|it| !it.peer.values.is_empty()) {
            let (section, Some(name)) = (figure.section.as_str(), figure.load()) else { continue };
            match loads.iter_mut().find(|it| (it.section, it.name) == (section, name)) {
                Some(load) => load.figures.push(figure),
                None => loads.push(Load { section, name, figures: vec![figure] }),
            }
        }
        loads.sort_by(|a, b| a.least_advantage().total_cmp(&b.least_advantage()));
        if results.hides_ratios {
            loads.retain(|it| it.failure().is_some());
            return Self { loads, headlines: Vec::new() };
        }
        let of_section = |figures: &[Figure]| -> Vec<_> {
            loads.iter().filter(|it| it.section == figures[0].section).collect()
        };
        let mut sections: Vec<_> =
            results.sections().map(of_section).filter(|it| it.len() > 1).collect();
        sections.sort_by_key(|it| std::cmp::Reverse(it.len()));
        let headlines = sections.iter().map(|it| headline(it)).collect();
        Self { loads, headlines }
    }
}

/// The median of the loads' ratios, with the range of that median over the rounds.
fn median_load(loads: &[&Load<'_>], metric: Metric) -> Option<String> {
    let overall = number(median(loads.iter().filter_map(|it| it.ratio(metric)))?);
    let ratios: Vec<_> =
        loads.iter().filter_map(|it| it.figure(metric)).map(Figure::ratios).collect();
    let of_round = |round: usize| median(ratios.iter().filter_map(|it| it.get(round).copied()));
    let rounds: Vec<_> = (0..).map_while(of_round).collect();
    let (low, high) = range(&rounds);
    Some(match rounds.len() {
        1 => overall,
        _ => format!("{overall} ({} to {})", number(low), number(high)),
    })
}

fn headline(loads: &[&Load<'_>]) -> String {
    let (worst, behind) = (loads[0], loads.iter().filter(|it| it.is_behind()).count());
    let peer = &worst.figures[0].peer.program;
    let mut sentences =
        vec![format!("{}: behind {peer} on {behind} of {}.", worst.section, loads.len())];
    let medians = [Metric::Rate, Metric::Cpu].map(|metric| median_load(loads, metric));
    if let [Some(rate), Some(cpu)] = medians {
        sentences.push(format!("The median load has {rate} times its rate at {cpu} of its CPU."));
    }
    let growth = |it: &Load<'_>| median(it.figure(Metric::Growth)?.ours.values.iter().copied());
    let factors = loads.iter().filter_map(|it| Some((growth(it)?, it.name)));
    if let Some((factor, name)) = factors.max_by(|a, b| a.0.total_cmp(&b.0)) {
        sentences.push(format!(
            "With ten times the keys, revisions, leases or watches, an operation costs at most {} times as much ({name}).",
            number(factor)
        ));
    }
    sentences.join(" ")
}

impl fmt::Display for Summary<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.loads.is_empty() {
            return Ok(());
        }
        self.headlines.iter().try_for_each(|line| writeln!(f, "{line}\n"))?;
        let columns = COLUMNS.map(|it| it.1);
        let mut table =
            Table::new([&["Kijabi ÷ peer, the worst first"][..], &columns, &[""]].concat());
        for load in &self.loads {
            let verdict = load.failure().unwrap_or(if load.is_behind() { "behind" } else { "" });
            table.row(load.name, load.cells().into_iter().chain([verdict.to_owned()]));
        }
        fmt::Display::fmt(&table, f)?;
        writeln!(f, "\n{RULE}\n")
    }
}

#[cfg(test)]
mod tests {
    use super::super::results::{Sample, Side};
    use super::*;

    #[test]
    fn the_worst_ratio_ranks_a_load_and_a_failure_is_worst() {
        let mut results = Results::new();
        for (load, metric, ours, peer) in [
            ("fast", Metric::Rate, Some(4.0), Some(1.0)),
            ("level", Metric::Rate, Some(0.95), Some(1.0)),
            ("costly", Metric::Rate, Some(2.0), Some(1.0)),
            ("costly", Metric::Cpu, Some(3.0), Some(2.0)),
            ("broken", Metric::Rate, None, Some(1.0)),
            ("lossy", Metric::Lost, Some(1.0), Some(9.0)),
            ("alone", Metric::Rate, Some(1.0), None),
        ] {
            for (side, value) in [(Side::Ours, ours), (Side::Peer, peer)] {
                let sample = |it| Sample::cost(format!("{load} {metric:?}"), it).of(load, metric);
                results.add("store", side, "etcd", value.map(sample).into_iter().collect());
            }
        }
        let summary = Summary::of(&results);
        let names: Vec<_> = summary.loads.iter().map(|it| it.name).collect();
        assert_eq!(names, ["broken", "lossy", "costly", "level", "fast"]);
        let expected = "store: behind etcd on 3 of 5. The median load has 2.00 times its rate at 1.50 of its CPU.";
        assert_eq!(summary.headlines, [expected]);
    }

    #[test]
    fn no_report_of_a_debug_build_has_a_ratio() {
        for is_debug_build in [false, true] {
            let mut results = Results::new();
            if is_debug_build {
                results.hide_ratios();
            }
            for (side, value) in [(Side::Ours, 22.0), (Side::Peer, 100.0)] {
                let sample = |load| Sample::rate(load, value, false).of(load, Metric::Rate);
                results.add("store", side, "etcd", vec![sample("puts"), sample("gets")]);
            }
            let saved = serde_json::to_string(&results).unwrap();
            let saved: Results = serde_json::from_str(&saved).unwrap();
            let page = super::super::html::report(&results).unwrap();
            for text in [format!("{}{results}", Summary::of(&results)), saved.to_string(), page] {
                assert!(text.contains("22.0"), "{text}");
                assert_eq!(text.contains("0.22"), !is_debug_build, "{text}");
                assert_eq!(text.contains("a debug build"), is_debug_build, "{text}");
            }
            assert_eq!(Summary::of(&results).loads.is_empty(), is_debug_build);
        }
    }
}
