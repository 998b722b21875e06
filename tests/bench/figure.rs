//! Prints named results for `tests/long.sh bench` to compare with `tests/bench/aims.tsv`.

/// Returns the median, minimum and maximum.
pub fn spread(runs: &[f64]) -> (f64, f64, f64) {
    let mut runs = runs.to_vec();
    runs.sort_by(f64::total_cmp);
    (runs[runs.len() / 2], runs[0], runs[runs.len() - 1])
}

/// Prints the result of a measurement over several runs.
pub fn figure(name: &str, runs: impl IntoIterator<Item = f64>) {
    let runs: Vec<f64> = runs.into_iter().collect();
    let (median, least, most) = spread(&runs);
    println!("figure\t{name}\t{median:.4}\t{least:.4}\t{most:.4}\t{}", runs.len());
}

/// Prints one point of a line, for `tests/bench/plot.py`.
#[allow(dead_code, reason = "most benchmarks have no plot")]
pub fn point(plot: &str, line: &str, x: f64, y: f64) {
    println!("point\t{plot}\t{line}\t{x:.0}\t{y:.2}");
}
