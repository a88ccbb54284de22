//! Benchmarks the startup time of a development agent and of a new durable server.

use std::io;

use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, ProcessUnderTest};
use crate::report::{Figure, TIME};

/// The report label for the time until an agent started with `-dev` has a leader.
pub const DEV_STARTUP_LABEL: &str = "start of -dev to a leader";
/// The report label for the time until a new server with a data directory accepts its first write.
pub const NEW_SERVER_STARTUP_LABEL: &str = "new server to its first PUT";

/// Measures the startup of a development agent and of a durable server, with the default timing settings.
pub fn measure_startup(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let dev = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::Dev)?;
    let leads = dev.started.elapsed();
    drop(dev);
    let mut durable = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::Durable)?;
    durable.caller.put("/v1/kv/first", b"write")?;
    let wrote = durable.started.elapsed();
    let figure = |line, value: std::time::Duration| Figure { line, metric: TIME, value: value.as_secs_f64() * 1e3 };
    Ok(vec![figure(DEV_STARTUP_LABEL, leads), figure(NEW_SERVER_STARTUP_LABEL, wrote)])
}
