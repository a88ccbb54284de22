//! Prints agent logs with the simulation time and the agent's name. Disabled unless `LOG` is set.

use std::cell::RefCell;
use std::fmt::{Debug, Write};

use agent_core::trace::TRACE_TARGET_SUFFIX;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

thread_local! {
    static LOG_PREFIX: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Sends all agents' logs to standard error if `LOG` is set. `LOG=debug` includes debug lines.
pub fn init_logging() {
    if let Ok(level) = std::env::var("LOG") {
        let least = if level == "debug" { Level::DEBUG } else { Level::INFO };
        // Another test in this process may have installed the subscriber already.
        let _ = tracing::subscriber::set_global_default(StderrSubscriber { least });
    }
}

/// Sets the agent name and time that prefix subsequent log lines.
pub fn set_log_prefix(name: &str, us: u64) {
    if tracing::dispatcher::has_been_set() {
        LOG_PREFIX.set(format!("{us:>12} µs  {name:<6}"));
    }
}

struct StderrSubscriber {
    least: Level,
}

impl Subscriber for StderrSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let target = metadata.target();
        *metadata.level() <= self.least && target.starts_with("agent") && !target.ends_with(TRACE_TARGET_SUFFIX)
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        LOG_PREFIX.with_borrow(|speaker| eprintln!("{speaker} {}{}", line.message, line.fields));
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let written = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
        written.expect("writing to a text never fails");
    }
}
