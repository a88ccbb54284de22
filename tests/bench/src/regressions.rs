//! Lists the figures in which lictor is more than 5% worse than the baseline, and marks the differences that may be
//! noise.

use crate::benchmarks::{fleet, mesh_http};
use crate::options::SystemKind;
use crate::report::{CONNECTION_COUNT, LOAD_GENERATOR_CPU, Metric, RATE, Report, Row, median, print_table, range};
use crate::targets;

/// The amount by which lictor's median may be worse than the baseline's median, as a fraction of the baseline's median.
const TOLERANCE: f64 = 0.05;

/// The metrics that describe the run, and not the agent.
const METRICS_NOT_COMPARED: [Metric; 3] = [LOAD_GENERATOR_CPU, CONNECTION_COUNT, fleet::MOVED_SITES];

/// How strong the evidence is that a worse median is a regression and not noise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RegressionEvidence {
    SeparateRanges,
    OneRound,
    OverlappingRanges,
}

/// Prints the table of regressions, if an earlier version of lictor (the baseline) was measured too. Returns false if a
/// measurement with a performance target has regressed.
///
/// A benchmark can be repeated, which gives a range of results for each version. If the two ranges overlap, the
/// regression may be noise, so it does not affect the return value.
pub fn print_and_check(report: &Report) -> bool {
    let is_about_agent =
        |row: &&Row| !METRICS_NOT_COMPARED.contains(&row.metric) && row.line != mesh_http::HAPROXY_LABEL;
    let mut compared = 0;
    let mut rows = Vec::new();
    let mut passed = true;
    for row in report.rows().iter().filter(is_about_agent) {
        let Some((ours, theirs)) = row.values(SystemKind::Lictor).zip(row.values(SystemKind::Baseline)) else {
            continue;
        };
        compared += 1;
        let Some(evidence) = find_regression(row.metric, ours, theirs) else { continue };
        let has_target = targets::has_performance_target(row.line, row.metric);
        passed &= !has_target || evidence == RegressionEvidence::OverlappingRanges;
        let verdict = match evidence {
            RegressionEvidence::SeparateRanges => "WORSE: ranges do not overlap",
            RegressionEvidence::OneRound => "WORSE in one round: repeat it",
            RegressionEvidence::OverlappingRanges => "may be noise: ranges overlap",
        };
        let cells = [
            row.label(),
            format!("{}, {}", row.metric.name, row.metric.unit),
            row.cell(SystemKind::Lictor),
            row.cell(SystemKind::Baseline),
            row.ratio_cell(SystemKind::Baseline),
            (if has_target { "yes" } else { "no" }).to_owned(),
            verdict.to_owned(),
        ];
        rows.push(cells.join(" | "));
    }
    if compared > 0 {
        println!("\n## more than 5% worse than the baseline: {} of {compared} figures", rows.len());
        print_table("line | figure | lictor | baseline | lictor / baseline | has a target | verdict", &rows);
    }
    passed
}

/// Compares lictor's values (`ours`) with the baseline's (`theirs`). A regression means that lictor's median is worse
/// by more than `TOLERANCE`. Higher is better for rates, and lower is better for all other metrics.
///
/// Returns `None` if there is no regression. Otherwise, the result indicates whether the regression may be noise.
fn find_regression(metric: Metric, ours: &[f64], theirs: &[f64]) -> Option<RegressionEvidence> {
    let sign = if metric.unit == RATE.unit { -1.0 } else { 1.0 };
    let is_worse = sign * (median(ours) - median(theirs)) > TOLERANCE * median(theirs).abs();
    let (our_least, our_most) = range(ours);
    let (their_least, their_most) = range(theirs);
    let evidence = if ours.len().min(theirs.len()) == 1 {
        RegressionEvidence::OneRound
    } else if our_least > their_most || our_most < their_least {
        RegressionEvidence::SeparateRanges
    } else {
        RegressionEvidence::OverlappingRanges
    };
    is_worse.then_some(evidence)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::TIME;

    #[test]
    fn a_lower_rate_or_a_longer_time_than_the_baseline_is_a_regression() {
        let baseline = [98.0, 100.0, 102.0];
        assert_eq!(find_regression(RATE, &[89.0, 90.0, 91.0], &baseline), Some(RegressionEvidence::SeparateRanges));
        assert_eq!(find_regression(RATE, &[89.0, 90.0, 99.0], &baseline), Some(RegressionEvidence::OverlappingRanges));
        assert_eq!(find_regression(RATE, &[95.5, 96.0, 97.0], &baseline), None);
        assert_eq!(find_regression(TIME, &[89.0, 90.0, 91.0], &baseline), None);
        assert_eq!(find_regression(TIME, &[106.0], &[100.0]), Some(RegressionEvidence::OneRound));
        assert_eq!(find_regression(TIME, &[0.0], &[0.0]), None);
    }
}
