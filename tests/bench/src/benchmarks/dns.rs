//! Benchmarks DNS over UDP: A and SRV queries for a small and a large service.

use std::io;

use crate::benchmarks::catalog::register_instances;
use crate::dns::{A, SRV, run_dns_load};
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, ProcessUnderTest};
use crate::report::Figure;

/// The report label for queries of type A. The service has 3 instances.
pub const SMALL_SERVICE_A_QUERY_LABEL: &str = "DNS A, 3 instances";
/// The report label for queries of type SRV. The service has 3 instances.
pub const SMALL_SERVICE_SRV_QUERY_LABEL: &str = "DNS SRV, 3 instances";
/// The report label for queries of type A. The service has 50 instances.
pub const LARGE_SERVICE_A_QUERY_LABEL: &str = "DNS A, 50 instances";
/// The report label for queries of type SRV. The service has 50 instances.
pub const LARGE_SERVICE_SRV_QUERY_LABEL: &str = "DNS SRV, 50 instances";

const CLIENTS: usize = 64;
const SMALL_SERVICE_DNS_NAME: &str = "small.service.consul";
const LARGE_SERVICE_DNS_NAME: &str = "large.service.consul";
const QUERY_SCENARIOS: [(&str, &str, u16); 4] = [
    (SMALL_SERVICE_A_QUERY_LABEL, SMALL_SERVICE_DNS_NAME, A),
    (SMALL_SERVICE_SRV_QUERY_LABEL, SMALL_SERVICE_DNS_NAME, SRV),
    (LARGE_SERVICE_A_QUERY_LABEL, LARGE_SERVICE_DNS_NAME, A),
    (LARGE_SERVICE_SRV_QUERY_LABEL, LARGE_SERVICE_DNS_NAME, SRV),
];

/// Runs the four `QUERY_SCENARIOS` in sequence on one process.
///
/// For `SystemKind::Limit`, the process is a plain UDP echo server. Only one scenario runs against that server, and the
/// result is reported for all four.
pub fn measure_dns_queries(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    // Use a shorter warm-up and measurement than usual, so that this benchmark takes less than two minutes despite its
    // four scenarios.
    let plan = LoadPlan { clients: CLIENTS, warm_up: options.warm_up / 2, length: options.length * 2 / 3 };
    if kind == SystemKind::Limit {
        let mut subject = ProcessUnderTest::start(options, kind, LaunchMode::FastRaft)?;
        subject.wait_for_response("/", |_| true)?;
        let outcome = run_dns_load(plan, &subject, SMALL_SERVICE_DNS_NAME, A)?.require_no_errors()?;
        return Ok(QUERY_SCENARIOS.iter().flat_map(|(line, ..)| outcome.figures(line)).collect());
    }
    let subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    register_instances(&subject, "small", 3)?;
    register_instances(&subject, "large", 50)?;
    let mut figures = Vec::new();
    for (line, name, kind) in QUERY_SCENARIOS {
        figures.extend(run_dns_load(plan, &subject, name, kind)?.require_no_errors()?.figures(line));
    }
    Ok(figures)
}
