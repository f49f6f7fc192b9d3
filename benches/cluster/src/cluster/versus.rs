//! Compares Kijabi with Kubernetes over alternating rounds, as a table and a chart.

use std::fmt;
use std::path::Path;

use anyhow::{Context as _, anyhow};
use kijabi_store_bench::chart;
use kijabi_store_bench::stats::median;
use plotters::prelude::*;
use serde::Serialize;

use super::report::Report;

const SIZE: (u32, u32) = (780, 300);
const SIDES: [(&str, RGBColor); 2] = [("Kijabi", chart::OURS), ("Kubernetes", chart::PEER)];

type Figure = (&'static str, fn(&Report) -> f64);

/// The chart has the first three.
const FIGURES: [Figure; 7] = [
    ("pods Ready a second", |it| it.rollout.ready_per_s),
    ("control plane's CPU a pod, ms", |it| it.control_plane().map(|it| it.cpu_ms_per_pod).sum()),
    ("its memory afterwards, MiB", |it| it.control_plane().map(|it| it.final_mib as f64).sum()),
    ("of that anonymous, MiB", |it| {
        it.control_plane().map(|it| it.final_anonymous_mib as f64).sum()
    }),
    ("its idle CPU, % of a core", |it| it.control_plane().map(|it| it.idle_cores * 100.0).sum()),
    ("its idle memory, MiB", |it| it.control_plane().map(|it| it.idle_mib as f64).sum()),
    ("idle writes to the block device, MB a day", |it| it.idle_device_bytes_per_s * 0.0864),
];

/// In each round, Kijabi's report and then Kubernetes'.
#[derive(Default, Serialize)]
pub(super) struct Versus {
    pub(super) rounds: Vec<[Report; 2]>,
}

impl Versus {
    fn median(&self, of: impl Fn(&[Report; 2]) -> f64) -> f64 {
        median(self.rounds.iter().map(of).collect::<Vec<_>>()).unwrap_or_default()
    }

    /// Draws the medians as bars, in SVG.
    pub(super) fn draw(&self, path: &Path) -> anyhow::Result<()> {
        let root = SVGBackend::new(path, SIZE).into_drawing_area();
        let drawing = || -> Result<(), Box<dyn std::error::Error + '_>> {
            root.fill(&WHITE)?;
            for (area, (title, figure)) in root.split_evenly((1, 3)).iter().zip(FIGURES) {
                let values = [0, 1].map(|side| self.median(|round| figure(&round[side])));
                let top = values[0].max(values[1]) * 1.15;
                let mut chart = ChartBuilder::on(area)
                    .caption(title, ("sans-serif", 16))
                    .margin(12)
                    .build_cartesian_2d(0.0..2.0, -top / 10.0..top)?;
                for ((left, value), (name, color)) in [0.1, 1.1].into_iter().zip(values).zip(SIDES)
                {
                    let bar = Rectangle::new([(left, 0.0), (left + 0.8, value)], color.filled());
                    chart.draw_series([bar])?;
                    let labels =
                        [(format!("{value:.1}"), value + top / 14.0), (name.into(), -top / 40.0)];
                    let font = ("sans-serif", 15);
                    chart.draw_series(labels.map(|(text, y)| Text::new(text, (left, y), font)))?;
                }
            }
            Ok(root.present()?)
        };
        drawing()
            .map_err(|error| anyhow!("{error}"))
            .with_context(|| format!("cannot draw {}", path.display()))
    }
}

impl fmt::Display for Versus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for round in &self.rounds {
            for ((name, _), report) in SIDES.iter().zip(round) {
                writeln!(f, "== {name}\n{report}")?;
            }
        }
        if cfg!(debug_assertions) {
            writeln!(
                f,
                "A debug build is many times slower than a release, so it gets no ratio.\n"
            )?;
        }
        writeln!(f, "| | Kijabi | Kubernetes | ratio |\n|---|---|---|---|")?;
        for (title, figure) in FIGURES {
            let [ours, theirs] = [0, 1].map(|side| {
                let values = self.rounds.iter().map(|it| format!("{:.1}", figure(&it[side])));
                values.collect::<Vec<_>>().join(", ")
            });
            let ratio = self.median(|[ours, theirs]| figure(ours) / figure(theirs));
            let ratio = if cfg!(debug_assertions) { "-".into() } else { format!("{ratio:.2}") };
            writeln!(f, "| {title} | {ours} | {theirs} | {ratio} |")?;
        }
        Ok(())
    }
}
