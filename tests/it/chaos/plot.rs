//! Plots the latency of a chaos run over time, with its faults shaded.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use plotters::coord::Shift;
use plotters::prelude::*;

use super::clients::Sample;

const SIZE: (u32, u32) = (1000, 540);
/// The axis of the latencies, in milliseconds.
const LATENCIES: Range<f64> = 0.3..20_000.0;
/// Each point of a line stands for the requests that began in this many milliseconds.
const BUCKET_MS: u128 = 500;
const SHADE: RGBColor = RGBColor(228, 228, 228);
const MEDIAN: RGBColor = RGBColor(0, 114, 178);
const SLOWEST: RGBColor = RGBColor(230, 159, 0);
const FAILED: RGBColor = RGBColor(200, 30, 30);

type Drawn = Result<(), Box<dyn Error>>;
/// Each fault's label and time.
type Faults = [(String, Range<Duration>)];

pub fn draw(file: &Path, samples: &[Sample], faults: &Faults) -> Drawn {
    let page = SVGBackend::new(file, SIZE).into_drawing_area();
    page.fill(&WHITE)?;
    let end = samples.iter().map(|sample| sample.to).max().unwrap_or_default();
    for (area, is_strong) in page.split_evenly((2, 1)).iter().zip([false, true]) {
        let samples: Vec<_> = samples.iter().filter(|it| it.is_strong == is_strong).collect();
        draw_panel(area, is_strong, &samples, faults, end.as_secs_f64())?;
    }
    Ok(page.present()?)
}

fn milliseconds(sample: &Sample) -> f64 {
    ((sample.to - sample.from).as_secs_f64() * 1e3).clamp(LATENCIES.start, LATENCIES.end)
}

fn draw_panel(
    area: &DrawingArea<SVGBackend<'_>, Shift>,
    is_strong: bool,
    samples: &[&Sample],
    faults: &Faults,
    end: f64,
) -> Drawn {
    let mut chart = ChartBuilder::on(area)
        .caption(if is_strong { "Strong keys" } else { "Local keys" }, ("sans-serif", 18))
        .margin(8)
        .margin_right(120)
        .x_label_area_size(36)
        .y_label_area_size(60)
        .build_cartesian_2d(0.0..end, LATENCIES.log_scale())?;
    chart.draw_series(faults.iter().map(|(_, during)| {
        let (from, to) = (during.start.as_secs_f64(), during.end.as_secs_f64());
        Rectangle::new([(from, LATENCIES.start), (to, LATENCIES.end)], SHADE.filled())
    }))?;
    for (at, (label, during)) in faults.iter().enumerate().filter(|_| !is_strong) {
        // The labels take turns, so that those of short faults do not overlap.
        let corner = (during.start.as_secs_f64(), LATENCIES.end / [1.1, 2.3, 4.8][at % 3]);
        chart.draw_series([Text::new(label.clone(), corner, ("sans-serif", 13))])?;
    }
    chart
        .configure_mesh()
        .disable_mesh()
        .x_desc("seconds")
        .y_desc("latency, ms")
        .x_label_formatter(&|seconds| format!("{seconds:.0}"))
        .y_label_formatter(&|ms| format!("{ms:.0}"))
        .label_style(("sans-serif", 14))
        .draw()?;
    for (percent, colour) in [(99, SLOWEST), (50, MEDIAN)] {
        for line in percentile_lines(samples, percent) {
            chart.draw_series(LineSeries::new(line, colour.stroke_width(2)))?;
        }
    }
    // A killed node refuses thousands of connections, and one dot says as much.
    let mut drawn = BTreeSet::new();
    for sample in samples.iter().filter(|sample| !sample.is_answered) {
        let point = (sample.from.as_secs_f64(), milliseconds(sample));
        let (x, y) = chart.backend_coord(&point);
        if drawn.insert((x / 4, y / 4)) {
            chart.draw_series([Circle::new(point, 2, FAILED.filled())])?;
        }
    }
    let legend = [("failed", FAILED), ("99th percentile", SLOWEST), ("median", MEDIAN)];
    for (y, (label, colour)) in (50..).step_by(22).zip(legend) {
        let x = i32::try_from(SIZE.0)? - 110;
        area.draw(&Circle::new((x, y + 5), 4, colour.filled()))?;
        area.draw(&Text::new(label, (x + 10, y), ("sans-serif", 15)))?;
    }
    Ok(())
}

/// Returns the lines of a percentile of the answered requests. They break where there are none.
fn percentile_lines(samples: &[&Sample], percent: usize) -> Vec<Vec<(f64, f64)>> {
    let mut buckets = BTreeMap::<_, Vec<_>>::new();
    for sample in samples.iter().filter(|sample| sample.is_answered) {
        buckets.entry(sample.from.as_millis() / BUCKET_MS).or_default().push(*sample);
    }
    let buckets: Vec<_> = buckets.into_iter().collect();
    let point = |(_, samples): &(u128, Vec<&Sample>)| {
        let mut latencies: Vec<_> = samples.iter().map(|sample| milliseconds(sample)).collect();
        latencies.sort_by(f64::total_cmp);
        (samples[samples.len() / 2].from.as_secs_f64(), latencies[latencies.len() * percent / 100])
    };
    buckets.chunk_by(|a, b| a.0 + 1 == b.0).map(|run| run.iter().map(point).collect()).collect()
}
