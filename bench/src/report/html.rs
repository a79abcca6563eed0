//! `flotilla-bench html`: renders a JSON report as a self-contained HTML page with SVG charts.

use std::ops::Range;

use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::run::Run;
use super::saved::{SavedReport, Series};
use crate::args::Html;
use crate::runner::record::{LatencyStats, SecondStats};

/// Width and height of a chart, in pixels.
const SIZE: (u32, u32) = (960, 440);

/// One line of a chart.
pub(crate) struct Line {
    pub(crate) label: String,
    pub(crate) points: Vec<(f64, f64)>,
}

/// A labelled section of the x axis, such as a phase of a run.
pub(crate) struct Band {
    pub(crate) label: &'static str,
    pub(crate) x: Range<f64>,
}

/// The title and tick format of an axis.
pub(crate) struct Axis {
    pub(crate) title: &'static str,
    pub(crate) write: fn(&f64) -> String,
}

/// Latencies span several orders of magnitude, so the axis is logarithmic.
pub(crate) const LATENCY: Axis = Axis { title: "latency (ms, log scale)", write: |log| short(10_f64.powf(*log)) };

pub(crate) const THROUGHPUT: Axis = Axis { title: "throughput (operations/s)", write: |number| short(*number) };
pub(crate) const SECONDS: Axis = Axis { title: "time (s)", write: |number| short(*number) };
/// Percentiles are plotted by their number of nines: 90% at 1, 99% at 2, and so on.
const PERCENTILE: Axis = Axis {
    title: "percentile",
    write: |nines| {
        let share = 100.0 * (1.0 - 10_f64.powf(-nines));
        format!("{share:.*}", (nines - 2.0).ceil().max(0.0) as usize)
    },
};

/// Reads the report and writes the HTML page.
pub(crate) fn write(args: &Html) -> std::io::Result<bool> {
    let saved = SavedReport::read(&args.report)?;
    let environment = serde_json::to_string_pretty(&saved.environment)?;
    let page = page(&environment, &saved.series()).map_err(|error| std::io::Error::other(error.to_string()))?;
    crate::output::write_file(&args.html, page.as_bytes())?;
    Ok(true)
}

fn page(environment: &str, series: &[Series]) -> Result<String, Box<dyn std::error::Error>> {
    let throughputs = timelines(series, |second| Some(second.operations as f64));
    let latencies = timelines(series, |second| (second.operations > 0).then(|| log_ms(second.p99_us)));
    let mut plots = plot("Latency versus throughput", &THROUGHPUT, &LATENCY, &latency_curves(series), &[])?;
    plots += &plot("Latency percentiles", &PERCENTILE, &LATENCY, &percentiles(series), &[])?;
    plots += &plot("Throughput over time", &SECONDS, &THROUGHPUT, &throughputs, &[])?;
    plots += &plot("p99 latency over time", &SECONDS, &LATENCY, &latencies, &[])?;
    Ok(document("flotilla-bench", &plots, environment))
}

/// Returns a complete page. `title` and `body` are HTML, and `environment` is plain text.
pub(crate) fn document(title: &str, body: &str, environment: &str) -> String {
    let environment = escaped(environment);
    format!(
        "<!doctype html><meta charset=utf-8><title>{title}</title>\
         <style>body{{font:16px/1.4 sans-serif;margin:2em auto;max-width:{}px}}svg{{display:block}}\
         table{{border-collapse:collapse;width:100%}}\
         td,th{{border-bottom:1px solid #ddd;padding:.3em;text-align:right}}\
         tr>:first-child{{text-align:left}}</style>\
         <h1>{title}</h1>{body}<h2>Configuration and environment</h2><pre>{environment}</pre>\n",
        SIZE.0
    )
}

/// Escapes text for use as the content of an HTML element.
pub(crate) fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

/// Formats an axis label: two decimal places below 10, none from 10 upwards.
fn short(number: f64) -> String {
    if number >= 10.0 { format!("{number:.0}") } else { format!("{number:.2}") }
}

/// Converts microseconds to a position on the [`LATENCY`] axis.
pub(crate) fn log_ms(micros: u64) -> f64 {
    (micros.max(1) as f64 / 1e3).log10()
}

/// Returns latency against throughput: a p50 and a p99 line for each kind of operation, with one point per run.
fn latency_curves(series: &[Series]) -> Vec<Line> {
    let mut lines: Vec<Line> = Vec::new();
    for Series { name, runs } in series {
        // Sort the runs, because a ramp does not try its rates in ascending order.
        let mut runs: Vec<&Run> = runs.iter().collect();
        runs.sort_by_key(|run| (run.clients, run.rate));
        for (run, latency) in runs.into_iter().flat_map(|run| run.kinds.iter().map(move |kind| (run, kind))) {
            for (quantile, micros) in [("p50", latency.p50_us), ("p99", latency.p99_us)] {
                let label = format!("{} {quantile}", run.label(name, latency));
                let point = (run.operations_per_second, log_ms(micros));
                match lines.iter_mut().find(|line| line.label == label) {
                    Some(line) => line.points.push(point),
                    None => lines.push(Line { label, points: vec![point] }),
                }
            }
        }
    }
    lines
}

fn percentiles(series: &[Series]) -> Vec<Line> {
    let points = |latency: &LatencyStats| {
        let quantiles = latency.quantiles.iter();
        quantiles.map(|(quantile, micros)| (-(1.0 - quantile).log10(), log_ms(*micros))).collect()
    };
    let runs = series.iter().flat_map(|series| series.runs.iter().map(move |run| (&series.name, run)));
    let kinds = runs.flat_map(|(name, run)| run.kinds.iter().map(move |kind| (name, run, kind)));
    kinds
        .map(|(name, run, kind)| Line {
            label: format!("{} {}", run.label(name, kind), run.load()),
            points: points(kind),
        })
        .collect()
}

/// Returns one line per run, with a point for each second for which `value` returns `Some`.
fn timelines(series: &[Series], value: fn(&SecondStats) -> Option<f64>) -> Vec<Line> {
    let runs = series.iter().flat_map(|series| series.runs.iter().map(move |run| (&series.name, run)));
    runs.map(|(name, run)| {
        let seconds = run.timeline.iter().enumerate();
        let points = seconds.filter_map(|(number, second)| Some((number as f64, value(second)?)));
        Line { label: format!("{name} {}", run.load()), points: points.collect() }
    })
    .collect()
}

/// Returns an axis range that covers `values`, with a margin because an empty range cannot be drawn.
fn span(values: impl Iterator<Item = f64>) -> Range<f64> {
    let (low, high) = values.fold((f64::MAX, f64::MIN), |(low, high), value| (low.min(value), high.max(value)));
    if low > high { 0.0..1.0 } else { low..high + ((high - low) * 0.05).max(0.01) }
}

/// Renders one chart as a heading, an SVG image and a legend.
pub(crate) fn plot(
    title: &str,
    x: &Axis,
    y: &Axis,
    lines: &[Line],
    bands: &[Band],
) -> Result<String, Box<dyn std::error::Error>> {
    let mut svg = String::new();
    {
        let points = || lines.iter().flat_map(|line| &line.points);
        let area = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
        let mut chart = ChartBuilder::on(&area)
            .margin(10)
            .margin_top(25)
            .margin_right(30)
            .x_label_area_size(45)
            .y_label_area_size(75)
            .build_cartesian_2d(span(points().map(|point| point.0)), span(points().map(|point| point.1)))?;
        chart
            .configure_mesh()
            .max_light_lines(1)
            .x_desc(x.title)
            .y_desc(y.title)
            .x_label_formatter(&x.write)
            .y_label_formatter(&y.write)
            .draw()?;
        for (band, opacity) in bands.iter().zip([0.0, 0.07].into_iter().cycle()) {
            let (x, y) = (&band.x, chart.y_range());
            chart.draw_series([Rectangle::new([(x.start, y.end), (x.end, y.start)], BLUE.mix(opacity).filled())])?;
            let style = TextStyle::from(("sans-serif", 16)).pos(Pos::new(HPos::Center, VPos::Bottom));
            area.draw_text(band.label, &style, chart.backend_coord(&(f64::midpoint(x.start, x.end), y.end)))?;
        }
        for (line, colour) in lines.iter().zip(colours()) {
            chart.draw_series(LineSeries::new(line.points.iter().copied(), colour).point_size(2))?;
        }
        area.present()?;
    }
    // Put the legend below the chart, where it cannot cover any lines.
    let names = lines.iter().zip(colours()).map(|(line, RGBColor(red, green, blue))| {
        format!("<span style='color:rgb({red},{green},{blue})'>&#9632;</span> {}&emsp;", escaped(&line.label))
    });
    Ok(format!("<h2>{title}</h2>{svg}<p>{}</p>", names.collect::<String>()))
}

/// Returns the line colours as an endless cycle.
fn colours() -> impl Iterator<Item = RGBColor> {
    (0..).map(|number| {
        let (red, green, blue) = Palette99::COLORS[number % Palette99::COLORS.len()];
        RGBColor(red, green, blue)
    })
}
