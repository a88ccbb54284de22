//! Compares the cost of each fleet operation at the smallest and the largest fleet size of a run.
//!
//! The target is linear growth: four times as many sites may cost about four times as much. A page or a
//! summary should cost about the same at any size.

use crate::benchmarks::fleet::operate::{HUB_CPU_TIME, is_page_or_summary};
use crate::options::SystemKind;
use crate::report::{Metric, Report, Row, TIME, print_table};

/// The allowance for cache misses and noise. With 4 times as many sites, a cost may be up to 5 times as high.
const COST_GROWTH_TOLERANCE: f64 = 1.25;

const PAGE_COST_GROWTH_MAX: f64 = 2.0;

/// Prints how each fleet operation's time and CPU time grow with the number of sites, if several fleet sizes were
/// measured. Returns whether all of them met their targets.
pub fn print(report: &Report) -> bool {
    let Some(few) = report.rows().iter().filter_map(|row| row.sites).min() else { return true };
    let many = report.rows().iter().filter_map(|row| row.sites).max().unwrap_or(few);
    let growth_max = COST_GROWTH_TOLERANCE * many as f64 / few as f64;
    let is_cost =
        |row: &&Row| [TIME, HUB_CPU_TIME].contains(&row.metric) && report.row(row.line, HUB_CPU_TIME).is_some();
    let mut rows = Vec::new();
    let mut passed = true;
    for small in report.rows().iter().filter(|row| row.sites == Some(few)).filter(is_cost) {
        let Some(large) = report.row(small.line, small.metric).filter(|row| row.sites == Some(many) && many > few)
        else {
            continue;
        };
        let growth = |kind: SystemKind| Some(large.median(kind)? / small.median(kind)?);
        let ours = growth(SystemKind::Lictor);
        let baseline = growth(SystemKind::Baseline);
        let target = if is_page_or_summary(small.line) { PAGE_COST_GROWTH_MAX } else { growth_max };
        let is_met = ours.is_some_and(|growth| growth <= target);
        passed &= is_met;
        let Metric { name, unit } = small.metric;
        let [ours, baseline] = [ours, baseline].map(|growth| growth.map_or("–".to_owned(), |by| format!("{by:.2}")));
        let [before, after] = [small, large].map(|row| row.cell(SystemKind::Lictor));
        let verdict = if is_met { "met" } else { "NOT MET" };
        rows.push(format!("{} | {name}, {unit} | {before} | {after} | {ours} | {baseline} | {verdict}", small.line));
    }
    if !rows.is_empty() {
        println!("\n## growth with the fleet: at most {growth_max:.1} times, or {PAGE_COST_GROWTH_MAX} for pages");
        print_table(&format!("line | figure | {few} sites | {many} sites | ratio | baseline's ratio | verdict"), &rows);
    }
    passed
}
