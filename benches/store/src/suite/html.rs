//! The report: one HTML file that needs no script and no other file.

use maud::{DOCTYPE, Html, html};

use super::results::{Figure, GENERATOR_NOTE, Results, Series, number, peer_of, range};
use super::summary::{COLUMNS, Load, RULE, Summary, advantage};
use crate::chart;
use crate::stats::median;

const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;max-width:70em;margin:2em auto;padding:0 1em}\
table{border-collapse:collapse;width:100%}th,td{padding:.25em .6em;border-bottom:1px solid #ddd;text-align:right}\
th:first-child,td:first-child{text-align:left}dt{float:left;clear:left;width:14em;color:#555}\
.ours{color:#006ec8;fill:#006ec8}.peer{color:#5a5a5a;fill:#5a5a5a}.problems{background:#fff3d6;padding:.6em 2em}\
.charts svg{width:49%;min-width:22em;height:auto}\
.ratios{font-size:13px;margin-bottom:2em}.ratios td{padding:0 .6em;border-color:#f0f0f0;white-space:nowrap}\
.ratios svg{display:block;margin-left:auto}.behind{background:#fde8e6}";
/// Of the columns of the summary.
const COLORS: [&str; 4] = ["#006ec8", "#d97400", "#8e44ad", "#888"];
const RATIO_WIDTH: f64 = 480.0;
/// The chart of ratios spans 2 to the power of this in each direction.
const DOUBLINGS: i32 = 5;
const SPREAD_WIDTH: f64 = 160.0;

pub(super) fn report(results: &Results) -> anyhow::Result<String> {
    let sections = results.sections().map(|it| section(results.subject(), it));
    let sections = sections.collect::<anyhow::Result<Vec<_>>>()?;
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head { meta charset="utf-8"; title { "Kijabi benchmarks" } style { (Html::from_already_escaped_const(STYLE)) } }
            body {
                h1 { "Kijabi benchmarks" }
                @if !results.problems.is_empty() {
                    ul.problems { @for problem in &results.problems { li { (problem) } } }
                }
                (ratios(&Summary::of(results)))
                dl {
                    dt { "date" } dd { (results.date) }
                    dt { "command" } dd { code { (results.command) } }
                    dt { "machine" } dd { (results.machine) }
                    @for (name, text) in &results.conditions { dt { (name) } dd { (text) } }
                    @for (program, version) in &results.versions { dt { (program) } dd { (version) } }
                }
                p {
                    "Values are medians of rounds in which the programs took turns. The ratio is the "
                    "median of the rounds' ratios. Each dot is a round, on an axis that begins at zero. "
                    "A * means that " (GENERATOR_NOTE) "."
                }
                @for section in sections { (section) }
            }
        }
    };
    Ok(page.into_string())
}

/// The chart of all ratios: a row for each load, on a logarithmic axis.
fn ratios(summary: &Summary<'_>) -> Html {
    html! {
        @for headline in &summary.headlines { p { b { (headline) } } }
        @if !summary.loads.is_empty() {
            p { "Numbers are Kijabi ÷ peer. Bars to the right are in Kijabi's favour. " (RULE) }
            table.ratios {
                tr {
                    th { "the worst first" }
                    @for ((_, name), color) in COLUMNS.iter().zip(COLORS) {
                        th style={ "color:" (color) } { (name) }
                    }
                    th { svg width=(RATIO_WIDTH) height="18" text-anchor="middle" {
                        @for (factor, label) in
                            [(0.0625, "16× worse"), (0.25, "4×"), (1.0, "level"), (4.0, "4×"), (16.0, "16× better")]
                        {
                            text x=(position(factor)) y="14" { (label) }
                        }
                    } }
                }
                @for load in &summary.loads {
                    tr.behind[load.is_behind()] {
                        td { (load.name) @if let Some(failure) = load.failure() { ": " b { (failure) } } }
                        @for cell in load.cells() { td { (cell) } }
                        td { (bars(load)) }
                    }
                }
            }
        }
    }
}

fn position(advantage: f64) -> f64 {
    let offset = (advantage.log2() / f64::from(DOUBLINGS)).clamp(-1.0, 1.0);
    ((1.0 + offset) * RATIO_WIDTH / 2.0).round()
}

fn bars(load: &Load<'_>) -> Html {
    let ends = COLUMNS.iter().zip(COLORS).filter_map(|((metric, _), color)| {
        Some((position(advantage(*metric, load.ratio(*metric)?)), color))
    });
    html! {
        svg width=(RATIO_WIDTH) height="20" {
            @for power in 1 - DOUBLINGS..DOUBLINGS {
                path d={ "M" (position(2_f64.powi(power))) " 0v20" }
                    stroke=(if power == 0 { "#333" } else { "#ddd" }) {}
            }
            @for (row, (end, color)) in ends.enumerate() {
                path d={ "M" (position(1.0)) " " (5 + 4 * row) "H" (end) } stroke=(color) stroke-width="4" {}
            }
        }
    }
}

fn section(subject: &str, figures: &[Figure]) -> anyhow::Result<Html> {
    let mut titles: Vec<_> =
        figures.iter().filter_map(|it| Some(&it.meaning.point.as_ref()?.0)).collect();
    titles.sort();
    titles.dedup();
    let charts = titles.iter().map(|title| latency(title, figures));
    let charts = charts.collect::<anyhow::Result<Vec<_>>>()?;
    Ok(html! {
        h2 { (figures[0].section) }
        table {
            tr {
                th {} th.ours { (subject) } th.peer { (peer_of(figures).unwrap_or_default()) }
                @for heading in figures[0].ratio_headings() { th { (*heading) } }
                th { "better" } th { "rounds" }
            }
            @for figure in figures {
                tr {
                    td { (figure.meaning.name) }
                    @for cell in figure.cells() { td { (cell) } }
                    td { @if figure.meaning.higher_is_better { "higher" } @else { "lower" } }
                    td { (spread(figure)) }
                }
            }
        }
        div.charts { @for svg in charts { (Html::from_already_escaped(svg)) } }
    })
}

fn spread(figure: &Figure) -> Html {
    let top = range(&figure.ours.values).1.max(range(&figure.peer.values).1).max(f64::MIN_POSITIVE);
    html! {
        svg width=(SPREAD_WIDTH + 8.0) height="20" {
            path d="M4 0v20" stroke="#bbb" {}
            @for (series, class, y) in [(&figure.ours, "ours", 6), (&figure.peer, "peer", 14)] {
                @for value in &series.values {
                    circle class=(class) cx=(format!("{:.1}", 4.0 + value / top * SPREAD_WIDTH))
                        cy=(y) r="3" opacity="0.6" { title { (number(*value)) } }
                }
            }
        }
    }
}

fn latency(title: &str, figures: &[Figure]) -> anyhow::Result<String> {
    type Of = fn(&Figure) -> &Series;
    let sides: [(Of, _); 2] = [(|it| &it.ours, chart::OURS), (|it| &it.peer, chart::PEER)];
    let points = sides.map(|(of, _)| -> Vec<_> {
        let point = |figure: &Figure| {
            let (_, offered) = figure.meaning.point.as_ref().filter(|it| it.0 == title)?;
            Some((*offered, median(of(figure).values.iter().copied())?))
        };
        figures.iter().filter_map(point).collect()
    });
    let lines = sides.into_iter().zip(&points).filter(|(_, points)| !points.is_empty());
    let lines: Vec<_> = lines
        .map(|((of, color), points)| chart::Line { name: &of(&figures[0]).program, color, points })
        .collect();
    if lines.is_empty() {
        Ok(String::new())
    } else {
        chart::lines(title, "offered puts a second", &lines)
    }
}
