//! Lists the figures in which lictor is more than 5% worse than the baseline, and marks the differences that may be
//! noise.

use crate::options::SystemKind;
use crate::parts::{fleet, mesh_http};
use crate::report::{CONNECTION_COUNT, GENERATOR_CPU, Metric, RATE, Report, Row, median, print_table, range};
use crate::targets;

/// The amount by which lictor's median may be worse than the baseline's median, as a fraction of the baseline's median.
const TOLERANCE: f64 = 0.05;

/// The metrics that describe the run, and not the agent.
const NEUTRAL_METRICS: [Metric; 3] = [GENERATOR_CPU, CONNECTION_COUNT, fleet::MOVED_SITES];

/// How strong the evidence is that a worse median is a regression and not noise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Evidence {
    SeparateRanges,
    OneRound,
    OverlappingRanges,
}

/// Prints the table of regressions, if a baseline was measured. Returns false if any figure with a performance target
/// has regressed. A regression does not affect the return value if lictor's range of values overlaps the baseline's
/// range.
pub fn print(report: &Report) -> bool {
    let is_about_agent = |row: &&Row| !NEUTRAL_METRICS.contains(&row.metric) && row.line != mesh_http::HAPROXY_LINE;
    let (mut compared, mut rows, mut passed) = (0, Vec::new(), true);
    for row in report.rows().iter().filter(is_about_agent) {
        let Some((ours, theirs)) = row.values(SystemKind::Lictor).zip(row.values(SystemKind::Baseline)) else {
            continue;
        };
        compared += 1;
        let Some(evidence) = find_regression(row.metric, ours, theirs) else { continue };
        let has_target = targets::has_target(row.line, row.metric);
        passed &= !has_target || evidence == Evidence::OverlappingRanges;
        let verdict = match evidence {
            Evidence::SeparateRanges => "WORSE: ranges do not overlap",
            Evidence::OneRound => "WORSE in one round: repeat it",
            Evidence::OverlappingRanges => "may be noise: ranges overlap",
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

/// Returns `None` unless our median is worse by more than the tolerance. Higher is better for rates, and lower is
/// better for all other metrics.
fn find_regression(metric: Metric, ours: &[f64], theirs: &[f64]) -> Option<Evidence> {
    let sign = if metric.unit == RATE.unit { -1.0 } else { 1.0 };
    let is_worse = sign * (median(ours) - median(theirs)) > TOLERANCE * median(theirs).abs();
    let ((our_least, our_most), (their_least, their_most)) = (range(ours), range(theirs));
    let evidence = if ours.len().min(theirs.len()) == 1 {
        Evidence::OneRound
    } else if our_least > their_most || our_most < their_least {
        Evidence::SeparateRanges
    } else {
        Evidence::OverlappingRanges
    };
    is_worse.then_some(evidence)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::TIME;

    #[test]
    fn a_regression_is_classified_by_the_direction_of_the_metric_and_by_range_overlap() {
        let baseline = [98.0, 100.0, 102.0];
        assert_eq!(find_regression(RATE, &[89.0, 90.0, 91.0], &baseline), Some(Evidence::SeparateRanges));
        assert_eq!(find_regression(RATE, &[89.0, 90.0, 99.0], &baseline), Some(Evidence::OverlappingRanges));
        assert_eq!(find_regression(RATE, &[95.5, 96.0, 97.0], &baseline), None);
        assert_eq!(find_regression(TIME, &[89.0, 90.0, 91.0], &baseline), None);
        assert_eq!(find_regression(TIME, &[106.0], &[100.0]), Some(Evidence::OneRound));
        assert_eq!(find_regression(TIME, &[0.0], &[0.0]), None);
    }
}
