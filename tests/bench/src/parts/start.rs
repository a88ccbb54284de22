//! Benchmarks the startup time of a development agent and of a new durable server.

use std::io;

use crate::options::{Options, SystemKind};
use crate::report::{Figure, TIME};
use crate::subject::{Mode, ProcessUnderTest};

/// The report line for the development agent.
pub const DEV_STARTUP_LINE: &str = "start of -dev to a leader";
/// The report line for the durable server.
pub const DURABLE_STARTUP_LINE: &str = "new server to its first PUT";

/// Measures the startup of a development agent and of a durable server, with the default timing settings.
pub fn measure_startup(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let dev = ProcessUnderTest::start_and_wait(options, kind, Mode::Dev)?;
    let leads = dev.started.elapsed();
    drop(dev);
    let mut durable = ProcessUnderTest::start_and_wait(options, kind, Mode::Durable)?;
    durable.caller.put("/v1/kv/first", b"write")?;
    let wrote = durable.started.elapsed();
    let figure = |line, value: std::time::Duration| Figure { line, metric: TIME, value: value.as_secs_f64() * 1e3 };
    Ok(vec![figure(DEV_STARTUP_LINE, leads), figure(DURABLE_STARTUP_LINE, wrote)])
}
