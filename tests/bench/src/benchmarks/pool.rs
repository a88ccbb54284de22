//! Measures 100 idle agents: 3 servers and 97 clients, each a real process.

use std::io;
use std::time::Duration;

use crate::cluster::{Cluster, SERVERS};
use crate::options::{Options, SystemKind};
use crate::process::ResourceUsage;
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{ANONYMOUS_MEMORY, CPU_PERCENT, Figure, Metric, RESIDENT_MEMORY, TOTAL_WRITTEN, bytes_to_mib};

/// The report label for servers.
pub const POOL_SERVER_LABEL: &str = "one of 3 servers in a pool of 100, idle for 60 s";
/// The report label for the resource usage of an idle client agent.
pub const POOL_CLIENT_LABEL: &str = "one of 97 clients, idle for 60 s";

const MEMBERS: usize = 100;
/// The delay after the last agent joins. It allows time for gossip to spread, for catalog writes, and for log
/// compaction.
const SETTLE_DELAY: Duration = Duration::from_secs(45);
const MEASUREMENT_DURATION: Duration = Duration::from_secs(60);

/// Measures the mean resource usage of the servers and of the clients.
pub fn measure_idle_pool(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut cluster = Cluster::start_and_wait(options, kind, LaunchMode::Durable, MEMBERS - SERVERS)?;
    let all_passing = |body: &[u8]| body.windows(12).filter(|part| part == b"\"serfHealth\"").count() == MEMBERS;
    cluster.servers[0].wait_for_response("/v1/health/state/passing", all_passing)?;
    cluster.servers[0].pause(SETTLE_DELAY);
    let look = |agents: &[ProcessUnderTest]| {
        agents.iter().map(ProcessUnderTest::usage).collect::<io::Result<Vec<ResourceUsage>>>()
    };
    let before = (look(&cluster.servers)?, look(&cluster.clients)?);
    cluster.servers[0].pause(MEASUREMENT_DURATION);
    let after = (look(&cluster.servers)?, look(&cluster.clients)?);
    let mut figures = mean_usage_figures(POOL_SERVER_LABEL, &before.0, &after.0);
    figures.extend(mean_usage_figures(POOL_CLIENT_LABEL, &before.1, &after.1));
    Ok(figures)
}

fn mean_usage_figures(line: &'static str, before: &[ResourceUsage], after: &[ResourceUsage]) -> Vec<Figure> {
    let mean = |of: &dyn Fn(&ResourceUsage, &ResourceUsage) -> f64| {
        before.iter().zip(after).map(|(before, after)| of(before, after)).sum::<f64>() / before.len() as f64
    };
    let figure = |metric: Metric, value| Figure { line, metric, value };
    vec![
        figure(RESIDENT_MEMORY, mean(&|_, after| bytes_to_mib(after.resident))),
        figure(ANONYMOUS_MEMORY, mean(&|_, after| bytes_to_mib(after.anonymous))),
        figure(
            CPU_PERCENT,
            mean(&|before, after| 100.0 * (after.cpu - before.cpu).as_secs_f64() / MEASUREMENT_DURATION.as_secs_f64()),
        ),
        figure(TOTAL_WRITTEN, mean(&|before, after| (after.written - before.written) as f64 / 1024.0)),
    ]
}
