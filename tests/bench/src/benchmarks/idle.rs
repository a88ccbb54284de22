//! Measures the resource usage of an idle durable server.

use std::io;
use std::time::Duration;

use real::address::unique_address;

use crate::options::{Options, SystemKind};
use crate::process::drop_from_page_cache;
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest, Role};
use crate::report::{ANONYMOUS_MEMORY, CPU_PERCENT, Figure, Metric, RESIDENT_MEMORY, TOTAL_WRITTEN, bytes_to_mib};

/// The label of this benchmark's line in the report.
pub const IDLE_SERVER_LABEL: &str = "idle for 60 s";
/// The report label for an idle server that runs the `edge` binary, configured with `profile = "edge"`.
pub const IDLE_EDGE_SERVER_LABEL: &str = "idle edge server";
/// The resident memory in decimal megabytes, as in the documentation for small hosts.
pub const RESIDENT_MEGABYTES: Metric = Metric { name: "resident memory", unit: "MB" };

const IDLE_DURATION: Duration = Duration::from_secs(60);

/// Measures a server once it has settled. The servers of all systems under test are measured concurrently, because idle
/// processes do not affect each other.
pub fn measure_idle_server(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let subject = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::Durable)?;
    subject.wait_until_idle()?;
    let before = subject.usage()?;
    subject.caller.pause(IDLE_DURATION);
    let after = subject.usage()?;
    let figure = |metric, value| Figure { line: IDLE_SERVER_LABEL, metric, value };
    Ok(vec![
        figure(RESIDENT_MEMORY, bytes_to_mib(after.resident)),
        figure(ANONYMOUS_MEMORY, bytes_to_mib(after.anonymous)),
        figure(CPU_PERCENT, 100.0 * (after.cpu - before.cpu).as_secs_f64() / IDLE_DURATION.as_secs_f64()),
        figure(TOTAL_WRITTEN, (after.written - before.written) as f64 / 1024.0),
    ])
}

/// Measures the memory of a new server with the `edge` profile.
pub fn measure_idle_edge_server(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    drop_from_page_cache(&options.lictor)?;
    let role = Role::AloneWithArgs(vec!["-profile=edge".to_owned()]);
    let mut subject =
        ProcessUnderTest::start_with_address_and_role(unique_address(), role, &[], options, kind, LaunchMode::Durable)?;
    subject.wait_for_leadership()?;
    subject.pause(IDLE_DURATION);
    let usage = subject.usage()?;
    let figure = |metric, value| Figure { line: IDLE_EDGE_SERVER_LABEL, metric, value };
    Ok(vec![
        figure(RESIDENT_MEGABYTES, usage.resident as f64 / 1e6),
        figure(ANONYMOUS_MEMORY, bytes_to_mib(usage.anonymous)),
    ])
}
