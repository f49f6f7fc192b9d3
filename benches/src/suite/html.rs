//! The report: one HTML file that needs no script and no other file.

use maud::{DOCTYPE, Markup, PreEscaped, html};

use super::results::{Figure, GENERATOR_NOTE, Results, Series, number, range};
use crate::chart;
use crate::compare::median;

const STYLE: &str = "body{font:15px/1.5 system-ui,sans-serif;max-width:70em;margin:2em auto;padding:0 1em}\
table{border-collapse:collapse;width:100%}th,td{padding:.25em .6em;border-bottom:1px solid #ddd;text-align:right}\
th:first-child,td:first-child{text-align:left}dt{float:left;clear:left;width:14em;color:#555}\
.ours{color:#006ec8;fill:#006ec8}.peer{color:#5a5a5a;fill:#5a5a5a}.problems{background:#fff3d6;padding:.6em 2em}\
.charts svg{width:49%;min-width:22em;height:auto}";
const SPREAD_WIDTH: f64 = 160.0;

pub(super) fn report(results: &Results) -> anyhow::Result<String> {
    let sections = results.sections().map(|it| section(results.subject(), it));
    let sections = sections.collect::<anyhow::Result<Vec<_>>>()?;
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head { meta charset="utf-8"; title { "Kijabi benchmarks" } style { (PreEscaped(STYLE)) } }
            body {
                h1 { "Kijabi benchmarks" }
                dl {
                    dt { "date" } dd { (results.date) }
                    dt { "command" } dd { code { (results.command) } }
                    dt { "machine" } dd { (results.machine) }
                    @for (program, version) in &results.versions { dt { (program) } dd { (version) } }
                }
                @if !results.problems.is_empty() {
                    ul.problems { @for problem in &results.problems { li { (problem) } } }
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

fn section(subject: &str, figures: &[Figure]) -> anyhow::Result<Markup> {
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
                th {} th.ours { (subject) } th.peer { (figures[0].peer.program) }
                th { "ratio" } th { "range" } th { "better" } th { "rounds" }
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
        div.charts { @for svg in charts { (PreEscaped(svg)) } }
    })
}

fn spread(figure: &Figure) -> Markup {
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
