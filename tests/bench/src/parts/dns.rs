//! Benchmarks DNS over UDP: A and SRV queries for a small and a large service.

use std::io;

use crate::dns::{A, SRV, run_dns_load};
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::parts::catalog::register_instances;
use crate::report::Figure;
use crate::subject::{Mode, ProcessUnderTest};

/// The report line for A queries with 3 instances.
pub const A_3_INSTANCES_LINE: &str = "DNS A, 3 instances";
/// The report line for SRV queries with 3 instances.
pub const SRV_3_INSTANCES_LINE: &str = "DNS SRV, 3 instances";
/// The report line for A queries with 50 instances.
pub const A_50_INSTANCES_LINE: &str = "DNS A, 50 instances";
/// The report line for SRV queries with 50 instances.
pub const SRV_50_INSTANCES_LINE: &str = "DNS SRV, 50 instances";

const CLIENTS: usize = 64;
const SMALL_SERVICE_NAME: &str = "small.service.consul";
const LARGE_SERVICE_NAME: &str = "large.service.consul";
const QUERY_SCENARIOS: [(&str, &str, u16); 4] = [
    (A_3_INSTANCES_LINE, SMALL_SERVICE_NAME, A),
    (SRV_3_INSTANCES_LINE, SMALL_SERVICE_NAME, SRV),
    (A_50_INSTANCES_LINE, LARGE_SERVICE_NAME, A),
    (SRV_50_INSTANCES_LINE, LARGE_SERVICE_NAME, SRV),
];

/// Runs the four DNS loads in sequence on one process. For `SystemKind::Limit` (the echo server), runs only one load
/// and reports its result for all four.
pub fn measure_dns_queries(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    // Shorten the loads, because each run has four of them and this benchmark should take less than two minutes.
    let plan = LoadPlan { clients: CLIENTS, warm_up: options.warm_up / 2, length: options.length * 2 / 3 };
    if kind == SystemKind::Limit {
        let mut subject = ProcessUnderTest::start(options, kind, Mode::Quick)?;
        subject.wait_until("/", |_| true)?;
        let outcome = run_dns_load(plan, &subject, SMALL_SERVICE_NAME, A)?.require_no_errors()?;
        return Ok(QUERY_SCENARIOS.iter().flat_map(|(line, ..)| outcome.figures(line)).collect());
    }
    let subject = ProcessUnderTest::start_and_wait(options, kind, Mode::Quick)?;
    register_instances(&subject, "small", 3)?;
    register_instances(&subject, "large", 50)?;
    let mut figures = Vec::new();
    for (line, name, kind) in QUERY_SCENARIOS {
        figures.extend(run_dns_load(plan, &subject, name, kind)?.require_no_errors()?.figures(line));
    }
    Ok(figures)
}
