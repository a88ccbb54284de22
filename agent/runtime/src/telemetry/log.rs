//! Formats log lines as text or JSON, and writes them on one thread.
//!
//! The formats are Consul's: `2026-01-02T15:04:05.000Z [INFO]  agent: message: key=value`, or one JSON object per line
//! with `@level`, `@message`, `@module` and `@timestamp`. Lines go to standard output, a rotated file, syslog and
//! `/v1/agent/monitor`. A slow output never blocks the agent: lines are dropped, counted and reported.

use std::fmt::{self, Write as _};
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;

use agent_core::trace::TRACE_TARGET_SUFFIX;
use agent_monitor_rules::diagnostics::recent_log::LineOrigin;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Map, Value};
use tokio::sync::mpsc::error::TrySendError;
use tracing::field::{Field, Visit};
use tracing::span::{self, Attributes, Id};
use tracing::subscriber::Interest;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

use super::journal::ConsoleFormat;
use super::outputs::Outputs;
use super::syslog::SyslogOptions;
use crate::crash_log;
use crate::env::Clock;

/// The capacity of the writer thread's queue. New lines are dropped when the queue is full.
const WRITER_QUEUE_LINES_MAX: usize = 4096;

/// The queue capacity per monitor subscriber, as in Consul. New lines are dropped when the queue is full.
const SUBSCRIBER_QUEUE_LINES_MAX: usize = 512;

/// A log level, ordered from least to most verbose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Something failed.
    Error,
    /// Something is unexpected, but still works.
    Warn,
    /// Events of interest to operators.
    Info,
    /// Details for troubleshooting.
    Debug,
    /// Everything.
    Trace,
}

impl Level {
    /// Parses a level from a flag or file, ignoring case. `err` is Consul's old name for `error`.
    pub fn parse(text: &str) -> Option<Level> {
        match text.to_ascii_uppercase().as_str() {
            "TRACE" => Some(Level::Trace),
            "DEBUG" => Some(Level::Debug),
            "INFO" => Some(Level::Info),
            "WARN" => Some(Level::Warn),
            "ERR" | "ERROR" => Some(Level::Error),
            _ => None,
        }
    }

    /// The level of an event or span. A `DEBUG` event or span is treated as `Trace` if its target ends with
    /// `TRACE_TARGET_SUFFIX`; see [`mod@agent_core::trace`].
    fn of(metadata: &Metadata<'_>) -> Level {
        match *metadata.level() {
            tracing::Level::ERROR => Level::Error,
            tracing::Level::WARN => Level::Warn,
            tracing::Level::INFO => Level::Info,
            tracing::Level::DEBUG if metadata.target().ends_with(TRACE_TARGET_SUFFIX) => Level::Trace,
            tracing::Level::DEBUG => Level::Debug,
            tracing::Level::TRACE => Level::Trace,
        }
    }

    /// The level in brackets, padded so that messages line up.
    fn tag(self) -> &'static str {
        match self {
            Level::Error => "[ERROR]",
            Level::Warn => "[WARN] ",
            Level::Info => "[INFO] ",
            Level::Debug => "[DEBUG]",
            Level::Trace => "[TRACE]",
        }
    }

    fn lowercase_name(self) -> &'static str {
        match self {
            Level::Error => "error",
            Level::Warn => "warn",
            Level::Info => "info",
            Level::Debug => "debug",
            Level::Trace => "trace",
        }
    }
}

/// The log level and outputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogOptions {
    /// The least important level that is written.
    pub level: Level,
    /// Whether to write one JSON object per line.
    pub json: bool,
    /// The path for additional output to log files. Each file's name is derived from this path and the file's creation
    /// time. A path that ends in `/` is a directory.
    pub file: Option<PathBuf>,
    /// The file name stem to use when only a directory is given.
    pub stem: String,
    /// The size in bytes after which a new file is started; zero for never.
    pub rotate_bytes: u64,
    /// The age in milliseconds after which a new file is started; zero for never.
    pub rotate_ms: u64,
    /// The number of old files to keep. A negative number keeps only the current file, and zero keeps all files.
    pub rotate_files_max: i64,
    /// The options for also sending lines to the local syslog daemon.
    pub syslog: Option<SyslogOptions>,
}

impl LogOptions {
    /// Options for text output at `level`, to the console only.
    pub fn console(level: Level, stem: &str) -> LogOptions {
        LogOptions {
            level,
            json: false,
            file: None,
            stem: stem.to_owned(),
            rotate_bytes: 0,
            rotate_ms: 0,
            rotate_files_max: 0,
            syslog: None,
        }
    }
}

/// A handle to the process's log, for changing its level and subscribing to it.
#[derive(Clone)]
pub struct LogStream {
    shared: Arc<LogStreamState>,
}

struct LogStreamState {
    clock: Arc<dyn Clock>,
    level: AtomicU8,
    /// The most verbose level that the console or any subscriber needs. The level is cached, so that one atomic load is
    /// enough to check whether a line is enabled.
    most: AtomicU8,
    json: bool,
    writer: mpsc::SyncSender<WriterMessage>,
    dropped: AtomicU64,
    followers: Mutex<Vec<LogSubscriber>>,
}

struct LogSubscriber {
    level: Level,
    json: bool,
    lines: tokio::sync::mpsc::Sender<String>,
}

enum WriterMessage {
    Text(Level, String),
    /// Text for the console only, not for the log file.
    Console(String),
    /// Saves the most recent log lines for use in a crash report.
    SaveCrashLog,
    /// Writes all earlier lines, then reports completion on the enclosed channel.
    Flush(mpsc::Sender<()>),
}

impl LogStream {
    /// Installs the log for this process. Call once, before the first event.
    ///
    /// # Errors
    /// The log file can't be opened, or a log is already installed.
    pub fn install(options: &LogOptions, clock: Arc<dyn Clock>) -> io::Result<LogStream> {
        let (stream, layer) = LogStream::build(options, clock, Box::new(io::stdout()))?;
        let subscriber = tracing_subscriber::registry().with(layer);
        tracing::subscriber::set_global_default(subscriber).map_err(io::Error::other)?;
        Ok(stream)
    }

    fn build(
        options: &LogOptions,
        clock: Arc<dyn Clock>,
        console: Box<dyn io::Write + Send>,
    ) -> io::Result<(LogStream, LogLayer)> {
        let outputs = Outputs::open(options, &*clock)?;
        let (writer, lines) = mpsc::sync_channel(WRITER_QUEUE_LINES_MAX);
        let shared = Arc::new(LogStreamState {
            clock: Arc::clone(&clock),
            level: AtomicU8::new(options.level as u8),
            most: AtomicU8::new(options.level as u8),
            json: options.json,
            writer,
            dropped: AtomicU64::new(0),
            followers: Mutex::new(Vec::new()),
        });
        if let Some(text) = outputs.startup_warning() {
            let record = shared.warning(text);
            shared.write(WriterMessage::Text(record.level, record.to_line(options.json, "    ")));
        }
        let writer = Writer { console, format: ConsoleFormat::of(io::stdout()), outputs, clock };
        thread::Builder::new().name("log".to_owned()).stack_size(128 * 1024).spawn(move || writer.run(&lines))?;
        Ok((LogStream { shared: Arc::clone(&shared) }, LogLayer { shared }))
    }

    /// Changes the log level.
    pub fn set_level(&self, level: Level) {
        self.shared.level.store(level as u8, Ordering::Relaxed);
        self.shared.update_max_level(&mut self.shared.subscribers());
    }

    /// Subscribes to lines at `level` and above. Dropping the receiver unsubscribes.
    pub fn subscribe_to_lines(&self, level: Level, json: bool) -> tokio::sync::mpsc::Receiver<String> {
        let (lines, receiver) = tokio::sync::mpsc::channel(SUBSCRIBER_QUEUE_LINES_MAX);
        let mut followers = self.shared.subscribers();
        followers.push(LogSubscriber { level, json, lines });
        self.shared.update_max_level(&mut followers);
        drop(followers);
        receiver
    }

    /// Writes text verbatim to the console only, for the startup banner.
    pub fn print(&self, text: &str) {
        self.shared.write(WriterMessage::Console(text.to_owned()));
    }

    /// Blocks until all queued lines have been written.
    pub fn flush(&self) {
        let (done, written) = mpsc::channel();
        if self.shared.writer.send(WriterMessage::Flush(done)).is_ok() {
            // An error means that the writer has exited, so there is nothing to wait for.
            let _ = written.recv();
        }
    }
}

impl LogStreamState {
    fn is_event_enabled(&self, level: Level, target: &str) -> bool {
        level as u8 <= self.most.load(Ordering::Relaxed) && is_logged_target(level, target)
    }

    fn subscribers(&self) -> MutexGuard<'_, Vec<LogSubscriber>> {
        self.followers.lock()
    }

    /// Removes closed subscribers and recomputes the most verbose level needed.
    fn update_max_level(&self, followers: &mut Vec<LogSubscriber>) {
        followers.retain(|follower| !follower.lines.is_closed());
        let wanted = followers.iter().map(|follower| follower.level as u8).max().unwrap_or(0);
        self.most.store(wanted.max(self.level.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    /// Creates a warning about the log itself.
    fn warning(&self, message: String) -> LogRecord {
        let fields = EventFields { message, pairs: Vec::new() };
        LogRecord { at_ms: self.clock.wall_ms(), level: Level::Warn, module: "agent".to_owned(), fields }
    }

    /// Sends a record to each subscriber whose level includes the record's level.
    fn send_to_subscribers(&self, record: &LogRecord) {
        let mut followers = self.subscribers();
        let mut gone = false;
        for follower in followers.iter().filter(|follower| record.level <= follower.level) {
            // Do not wait if a subscriber's queue is full: a slow subscriber misses the line.
            gone |= matches!(follower.lines.try_send(record.to_line(follower.json, "")), Err(TrySendError::Closed(_)));
        }
        if gone {
            self.update_max_level(&mut followers);
        }
    }

    fn add_to_recent_log(&self, record: &LogRecord, statement: &'static Metadata<'static>) {
        let origin = match record.level > Level::Info {
            true => LineOrigin::Verbose,
            false => LineOrigin::Statement(std::ptr::from_ref(statement).addr()),
        };
        if crash_log::push(origin, &record.text("")) {
            // Ignore a full queue, because the next save of the crash log will include this line.
            let _ = self.writer.try_send(WriterMessage::SaveCrashLog);
        }
    }

    fn write(&self, line: WriterMessage) {
        let dropped = self.dropped.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            let notice =
                self.warning(format!("{dropped} log lines were dropped because the log output could not keep up"));
            if self.writer.try_send(WriterMessage::Text(notice.level, notice.to_line(self.json, "    "))).is_err() {
                self.dropped.fetch_add(dropped, Ordering::Relaxed);
            }
        }
        if self.writer.try_send(line).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Whether to log an event from `target`. Filters out the developer logs of other crates: only their warnings and
/// errors are shown. For openraft, which warns about every ordinary election, only errors are shown.
fn is_logged_target(level: Level, target: &str) -> bool {
    // Log only errors from these libraries, because they warn about the behavior of peers, such as an unreachable
    // member or a client that disconnects.
    let is_talkative = ["openraft", "hickory"].iter().any(|library| target.starts_with(library));
    let least = if is_talkative { Level::Error } else { Level::Warn };
    target.starts_with("agent") || level <= least
}

struct LogLayer {
    shared: Arc<LogStreamState>,
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for LogLayer {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        let is_shown = metadata.is_event() || metadata.target().starts_with("agent");
        match is_shown && is_logged_target(Level::of(metadata), metadata.target()) {
            true => Interest::sometimes(),
            false => Interest::never(),
        }
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        self.shared.is_event_enabled(Level::of(metadata), metadata.target())
    }

    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = EventFields::default();
        attributes.record(&mut fields);
        if let Some(span) = context.span(id) {
            span.extensions_mut().insert(fields);
        }
    }

    fn on_record(&self, id: &Id, values: &span::Record<'_>, context: Context<'_, S>) {
        let mut fields = EventFields::default();
        values.record(&mut fields);
        if let Some(span) = context.span(id) {
            let mut extensions = span.extensions_mut();
            fields.inherit_span_fields(extensions.get_mut().map(|fields: &mut EventFields| &*fields));
            extensions.replace(fields);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let level = Level::of(event.metadata());
        let mut fields = EventFields::default();
        event.record(&mut fields);
        for span in context.event_scope(event).into_iter().flatten() {
            fields.inherit_span_fields(span.extensions().get());
        }
        let record = LogRecord {
            at_ms: self.shared.clock.wall_ms(),
            level,
            module: module_name_for_target(event.metadata().target()),
            fields,
        };
        if level as u8 <= self.shared.level.load(Ordering::Relaxed) {
            self.shared.add_to_recent_log(&record, event.metadata());
            self.shared.write(WriterMessage::Text(level, record.to_line(self.shared.json, "    ")));
        }
        self.shared.send_to_subscribers(&record);
    }
}

/// Maps an event's Rust module path to the module name that appears in the log line. For example, `agent_endpoints::kv`
/// becomes `agent.http`.
///
/// Operators filter logs by these names, so the names do not change when code moves in the source tree.
fn module_name_for_target(target: &str) -> String {
    let path: Vec<&str> = target.trim_end_matches(TRACE_TARGET_SUFFIX).split("::").collect();
    let name = match path[..] {
        ["agent_raft" | "openraft", ..] => "server.raft",
        ["agent_proxy", ..] | ["agent_daemon", "agent", "sidecars", ..] => "sidecar",
        ["agent_daemon", "agent", "watches", ..] => "watch",
        ["agent_daemon"]
        | ["agent_daemon", "agent" | "config", ..]
        | ["agent_local", "sync" | "persist" | "checks", ..]
        | ["agent_runtime", "mirrored", ..] => return "agent".to_owned(),
        ["agent_cluster", _, name @ ("servers" | "levels" | "propose" | "retry_join"), ..] => name,
        ["agent_uplink" | "agent_fleet", ..] => "wan",
        ["agent_cluster", "leader", ..] => "server",
        ["agent_cluster", "acl", ..] => "access",
        ["agent_cluster", "replication", ..] => "replicate",
        ["agent_cluster", "ca", ..] | ["agent_endpoints", "enrollment", ..] => "enrolment",
        ["agent_endpoints", "plugin", "fetch" | "files", ..] => "plugin_updates",
        ["agent_endpoints", name @ "agent_requests", ..] => name,
        ["agent_endpoints", ..] => "http",
        [name @ ("agent_cli" | "agent_dns" | "agent_template" | "agent_tls"), ..] => name.trim_start_matches("agent_"),
        ["agent_api" | "agent_cluster" | "agent_daemon" | "agent_local" | "agent_runtime", name, ..] => name,
        _ => return path.join("."),
    };
    format!("agent.{name}")
}

#[derive(Default)]
struct EventFields {
    message: String,
    pairs: Vec<(&'static str, String)>,
}

impl EventFields {
    /// Adds the fields of an enclosing span, except for names that are already present.
    fn inherit_span_fields(&mut self, around: Option<&EventFields>) {
        for (name, value) in around.into_iter().flat_map(|around| &around.pairs) {
            if self.pairs.iter().all(|(own, _)| own != name) {
                self.pairs.push((name, value.clone()));
            }
        }
    }
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            name => self.pairs.push((name, format!("{value:?}"))),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.message = value.to_owned(),
            name => self.pairs.push((name, value.to_owned())),
        }
    }
}

struct LogRecord {
    at_ms: u64,
    level: Level,
    module: String,
    fields: EventFields,
}

impl LogRecord {
    fn to_line(&self, json: bool, indent: &str) -> String {
        if json { self.json() } else { self.text(indent) }
    }

    fn text(&self, indent: &str) -> String {
        let LogRecord { at_ms, level, module, fields } = self;
        let mut line =
            format!("{indent}{} {} {module}: {}", format_timestamp(*at_ms), level.tag(), escape(&fields.message));
        for (place, (name, value)) in fields.pairs.iter().enumerate() {
            let quoted = value.is_empty()
                || value.contains(|c: char| c.is_whitespace() || c == '"' || c == '=' || c.is_control());
            let separator = if place == 0 { ":" } else { "" };
            // Writing to a String can't fail.
            let _ = if quoted {
                write!(line, "{separator} {name}={value:?}")
            } else {
                write!(line, "{separator} {name}={value}")
            };
        }
        line.push('\n');
        line
    }

    fn json(&self) -> String {
        let mut object = Map::new();
        object.insert("@level".to_owned(), self.level.lowercase_name().into());
        object.insert("@message".to_owned(), self.fields.message.as_str().into());
        object.insert("@module".to_owned(), self.module.as_str().into());
        object.insert("@timestamp".to_owned(), format_timestamp(self.at_ms).into());
        for (name, value) in &self.fields.pairs {
            object.insert((*name).to_owned(), value.as_str().into());
        }
        let mut line = Value::Object(object).to_string();
        line.push('\n');
        line
    }
}

/// Formats a line in the agent's log format, for commands that do not install a logger.
pub fn format_log_line(
    at_ms: u64,
    level: Level,
    module: &str,
    message: &str,
    pairs: Vec<(&'static str, String)>,
) -> String {
    let fields = EventFields { message: message.to_owned(), pairs };
    LogRecord { at_ms, level, module: module.to_owned(), fields }.text("")
}

/// Escapes line breaks to keep an event on one line, so that external input cannot forge another event.
fn escape(message: &str) -> String {
    message.replace('\n', "\\n").replace('\r', "\\r")
}

/// Formats a time in RFC 3339, in UTC and with milliseconds.
pub fn format_timestamp(at_ms: u64) -> String {
    let at_ms = i64::try_from(at_ms).unwrap_or(i64::MAX);
    let at = jiff::Timestamp::from_millisecond(at_ms).unwrap_or(jiff::Timestamp::UNIX_EPOCH);
    at.strftime("%Y-%m-%dT%H:%M:%S%.3fZ").to_string()
}

struct Writer {
    console: Box<dyn io::Write + Send>,
    format: ConsoleFormat,
    outputs: Outputs,
    clock: Arc<dyn Clock>,
}

impl Writer {
    fn run(mut self, lines: &mpsc::Receiver<WriterMessage>) {
        while let Ok(line) = lines.recv() {
            match line {
                WriterMessage::Text(level, text) => self.write(level, &text),
                WriterMessage::Console(text) => self.write_to_console(&text),
                WriterMessage::SaveCrashLog => crash_log::save(),
                WriterMessage::Flush(done) => {
                    // Ignore errors: the console may be closed, or the caller may have stopped waiting.
                    let _ = self.console.flush();
                    let _ = done.send(());
                }
            }
        }
    }

    fn write_to_console(&mut self, text: &str) {
        // A closed console must not stop the log file or the agent.
        let _ = self.console.write_all(text.as_bytes()).and_then(|()| self.console.flush());
    }

    fn write(&mut self, level: Level, text: &str) {
        self.write_to_console(&self.format.apply(level, text));
        if let Err(reason) = self.outputs.write(level, text, &*self.clock) {
            self.write_to_console(&self.format.apply(Level::Error, &format!("==> {reason}\n")));
        }
    }
}

#[cfg(test)]
mod tests;
