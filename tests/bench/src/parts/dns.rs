//! Benchmarks DNS over UDP: A and SRV queries for a small and a large service.

use std::io;

use crate::dns::{A, SRV, run_dns_load};
use crate::load::LoadPlan;
use crate::options::{Kind, Options};
use crate::parts::catalog::register_instances;
use crate::report::Figure;
use crate::subject::{Mode, ProcessUnderTest};

/// The report line for A queries with 3 instances.
pub const A_3: &str = "DNS A, 3 instances";
/// The report line for SRV queries with 3 instances.
pub const SRV_3: &str = "DNS SRV, 3 instances";
/// The report line for A queries with 50 instances.
pub const A_50: &str = "DNS A, 50 instances";
/// The report line for SRV queries with 50 instances.
pub const SRV_50: &str = "DNS SRV, 50 instances";

const CLIENTS: usize = 64;
const SMALL: &str = "small.service.consul";
const LARGE: &str = "large.service.consul";
const LINES: [(&str, &str, u16); 4] = [(A_3, SMALL, A), (SRV_3, SMALL, SRV), (A_50, LARGE, A), (SRV_50, LARGE, SRV)];

/// Runs the four DNS loads in sequence on one process. The echo baseline is measured once for all four loads.
pub fn measure_dns_queries(options: &Options, kind: Kind) -> io::Result<Vec<Figure>> {
    // Each run has four loads, so shorten them to keep the part under two minutes.
    let plan = LoadPlan { clients: CLIENTS, warm_up: options.warm_up / 2, length: options.length * 2 / 3 };
    if kind == Kind::Limit {
        let mut subject = ProcessUnderTest::start(options, kind, Mode::Quick)?;
        subject.wait_until("/", |_| true)?;
        let outcome = run_dns_load(plan, &subject, SMALL, A)?.require_no_errors()?;
        return Ok(LINES.iter().flat_map(|(line, ..)| outcome.figures(line)).collect());
    }
    let subject = ProcessUnderTest::start_and_wait(options, kind, Mode::Quick)?;
    register_instances(&subject, "small", 3)?;
    register_instances(&subject, "large", 50)?;
    let mut figures = Vec::new();
    for (line, name, kind) in LINES {
        figures.extend(run_dns_load(plan, &subject, name, kind)?.require_no_errors()?.figures(line));
    }
    Ok(figures)
}
