//! Log outputs other than the console: a file and syslog.

use std::io::{self, Write};

use parking_lot::Mutex;

use super::journal::ConsoleFormat;
use super::log::{Level, LogOptions, format_log_line};
use super::log_file::LogFile;
use super::syslog::Syslog;
use crate::env::{Clock, SystemClock};

/// The configured outputs other than the console.
pub(super) struct Outputs {
    file: Option<LogFile>,
    syslog: Option<Syslog>,
}

impl Outputs {
    /// Opens the configured log file and syslog socket.
    ///
    /// # Errors
    /// An output can't be opened.
    pub(super) fn open(options: &LogOptions, clock: &dyn Clock) -> io::Result<Outputs> {
        let file = options.file.as_deref().map(|path| LogFile::open(path, options, clock)).transpose()?;
        let syslog = options.syslog.as_ref().map(Syslog::open).transpose()?;
        Ok(Outputs { file, syslog })
    }

    /// Returns a warning for the operator if syslog is unreachable.
    pub(super) fn startup_warning(&self) -> Option<String> {
        self.syslog.as_ref().and_then(Syslog::connection_warning)
    }

    /// Writes a line to each output.
    ///
    /// # Errors
    /// The file can't be written. The other outputs still receive the line.
    pub(super) fn write(&mut self, level: Level, text: &str, clock: &dyn Clock) -> Result<(), String> {
        let text = text.trim_start();
        if let Some(syslog) = &self.syslog {
            let is_json = text.starts_with('{');
            let without_time = text.split_once(' ').map_or(text, |(_, rest)| rest);
            syslog.write(level, if is_json { text } else { without_time });
        }
        match &mut self.file {
            Some(file) => file
                .write(text, clock)
                .map_err(|error| format!("could not write the log file {}: {error}", file.path().display())),
            None => Ok(()),
        }
    }
}

/// The log of a long-running command other than the agent. Writes to standard error and the configured outputs.
pub struct CliLogger {
    level: Level,
    outputs: Mutex<Outputs>,
}

impl CliLogger {
    /// Opens the configured outputs.
    ///
    /// # Errors
    /// An output cannot be opened.
    pub fn open(options: &LogOptions) -> io::Result<CliLogger> {
        let outputs = Outputs::open(options, &SystemClock)?;
        let complaint = outputs.startup_warning();
        let log = CliLogger { level: options.level, outputs: Mutex::new(outputs) };
        if let Some(text) = complaint {
            log.write(Level::Warn, "log", &text);
        }
        Ok(log)
    }

    /// Writes a message if its level is enabled.
    pub fn write(&self, level: Level, module: &str, message: &str) {
        if level > self.level {
            return;
        }
        let text = format_log_line(SystemClock.wall_ms(), level, module, message, Vec::new());
        write_stderr(level, &text);
        let mut outputs = self.outputs.lock();
        if let Err(reason) = outputs.write(level, &text, &SystemClock) {
            write_stderr(Level::Error, &format!("{reason}\n"));
        }
    }
}

/// Prints to standard error. Unlike `eprint!`, this does not panic if standard error is closed.
pub fn write_stderr(level: Level, text: &str) {
    let _ = io::stderr().write_all(ConsoleFormat::of(io::stderr()).apply(level, text).as_bytes());
}
