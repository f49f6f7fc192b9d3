//! Line charts in SVG. Both axes are logarithmic, because loads and latencies grow by factors.

use anyhow::anyhow;
use plotters::prelude::*;

const SIZE: (u32, u32) = (720, 420);
/// The colour of the peer's figures.
pub const PEER: RGBColor = RGBColor(90, 90, 90);
/// The colour of Kijabi's figures.
pub const OURS: RGBColor = RGBColor(0, 110, 200);

pub(crate) struct Line<'a> {
    pub(crate) name: &'a str,
    pub(crate) color: RGBColor,
    pub(crate) points: &'a [(f64, f64)],
}

pub(crate) fn lines(title: &str, x: &str, lines: &[Line<'_>]) -> anyhow::Result<String> {
    let all = || lines.iter().flat_map(|line| line.points);
    let bounds = |of: fn(&(f64, f64)) -> f64| {
        let low = all().map(of).fold(f64::INFINITY, f64::min).max(1e-6);
        let high = all().map(of).fold(f64::NEG_INFINITY, f64::max).max(low);
        (low / 1.2)..(high * 1.2)
    };
    let mut svg = String::new();
    let mut drawing = || -> Result<(), Box<dyn std::error::Error>> {
        let root = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        root.fill(&WHITE)?;
        let mut chart = ChartBuilder::on(&root)
            .caption(title, ("sans-serif", 18))
            .margin(12)
            .x_label_area_size(40)
            .y_label_area_size(70)
            .build_cartesian_2d(
                bounds(|point| point.0).log_scale(),
                bounds(|point| point.1).log_scale(),
            )?;
        chart.configure_mesh().x_desc(x).light_line_style(RGBColor(235, 235, 235)).draw()?;
        for line in lines {
            let style = line.color.stroke_width(2);
            chart
                .draw_series(LineSeries::new(line.points.iter().copied(), style).point_size(3))?
                .label(line.name)
                .legend(move |(x, y)| PathElement::new(vec![(x, y), (x + 20, y)], style));
        }
        let mut legend = chart.configure_series_labels();
        legend.position(SeriesLabelPosition::UpperLeft);
        legend.background_style(WHITE).border_style(BLACK).draw()?;
        Ok(root.present()?)
    };
    drawing().map_err(|error| anyhow!("cannot draw {title}: {error}"))?;
    Ok(svg)
}
