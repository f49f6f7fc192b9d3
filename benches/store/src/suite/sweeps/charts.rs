//! The charts of the report: how cost grows, and the distribution of latencies.

use anyhow::Context as _;

use super::Compare;
use super::figure::Value;
use super::growth::{self, Points, SERIES};
use super::report::{Measurements, PROGRAMS, Setup};
use crate::chart;
use crate::stats::median;

/// Loads whose latencies are drawn.
const LATENCIES: [&str; 3] =
    ["put, 64 clients", "put, 1000 clients", "puts at 70 % of etcd's peak"];

/// Draws the charts of a setup there is something for; returns their names.
pub(super) fn draw(
    args: &Compare,
    measurements: &Measurements,
    setup: Setup,
) -> anyhow::Result<Vec<String>> {
    let mut names = Vec::new();
    let file = |what: &str, unit: &str| {
        let text = format!("{what}-{unit}-{}-{}", setup.1, setup.0.name());
        let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
        let text: String = text.chars().map(plain).collect();
        text.split('-').filter(|part| !part.is_empty()).collect::<Vec<_>>().join("-")
    };
    for series in &SERIES {
        let lines = PROGRAMS.map(|program| growth::points(measurements, setup, series, program));
        let title = format!("{} ({})", series.title, series.figure.unit());
        let name = file(series.name, series.figure.unit());
        if lines.iter().all(|line| line.len() > 1) {
            plot(args, &name, &title, series.axis, &lines)?;
            names.push(name);
        }
    }
    for load in LATENCIES {
        let lines = PROGRAMS.map(|program| percentiles(measurements, setup, load, program));
        if lines.iter().all(|line| !line.is_empty()) {
            let name = file("latency", load);
            let title = format!("latency: {load} (ms)");
            plot(args, &name, &title, "one in so many is slower", &lines)?;
            names.push(name);
        }
    }
    Ok(names)
}

/// Tail latency: for each N, the latency that one request in N exceeds.
fn percentiles(
    measurements: &Measurements,
    setup: Setup,
    load: &str,
    program: &'static str,
) -> Points {
    let mut of_rounds: [Vec<f64>; 4] = Default::default();
    for value in measurements.values(setup, load, program) {
        let Value::Report(report) = value else { continue };
        let latency = &report.latency;
        let all = [latency.p50, latency.p90, latency.p99, latency.p999];
        for (rounds, micros) in of_rounds.iter_mut().zip(all) {
            rounds.push(micros as f64 / 1_000.0);
        }
    }
    let axis = [2.0, 10.0, 100.0, 1_000.0];
    axis.into_iter().zip(of_rounds).filter_map(|(x, rounds)| Some((x, median(rounds)?))).collect()
}

fn plot(
    args: &Compare,
    name: &str,
    title: &str,
    x: &str,
    lines: &[Points; 2],
) -> anyhow::Result<()> {
    let path = args.out.join(format!("{name}.svg"));
    let sides = PROGRAMS.into_iter().zip([chart::PEER, chart::OURS]).zip(lines);
    let lines: Vec<_> =
        sides.map(|((name, color), points)| chart::Line { name, color, points }).collect();
    std::fs::write(&path, chart::lines(title, x, &lines)?)
        .with_context(|| format!("cannot write {}", path.display()))
}
