//! Log outputs other than the console: a file and syslog.

use std::io::{self, Write};
use std::sync::{Mutex, PoisonError};

use super::log::{Level, LogOptions, line};
use super::log_file::LogFile;
use super::syslog::Syslog;
use crate::env::{Clock, SystemClock};

/// What is configured beside the console.
pub(super) struct Outputs {
    file: Option<LogFile>,
    syslog: Option<Syslog>,
}

impl Outputs {
    /// Begins the file.
    ///
    /// # Errors
    /// It can't be begun.
    pub(super) fn open(options: &LogOptions, clock: &dyn Clock) -> io::Result<Outputs> {
        let file = options.file.as_deref().map(|path| LogFile::open(path, options, clock)).transpose()?;
        let syslog = options.syslog.as_ref().map(Syslog::open).transpose()?;
        Ok(Outputs { file, syslog })
    }

    /// What an operator should know of them.
    pub(super) fn complaint(&self) -> Option<String> {
        self.syslog.as_ref().and_then(Syslog::complaint)
    }

    /// Writes a line to each.
    ///
    /// # Errors
    /// The file can't be written; the others have the line.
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

/// The log of a command that runs on without an agent: standard error, and what is configured beside it.
pub struct CommandLog {
    level: Level,
    outputs: Mutex<Outputs>,
}

impl CommandLog {
    /// Opens what is configured.
    ///
    /// # Errors
    /// An output cannot be opened.
    pub fn open(options: &LogOptions) -> io::Result<CommandLog> {
        let outputs = Outputs::open(options, &SystemClock)?;
        let complaint = outputs.complaint();
        let log = CommandLog { level: options.level, outputs: Mutex::new(outputs) };
        if let Some(text) = complaint {
            log.write(Level::Warn, "log", &text);
        }
        Ok(log)
    }

    /// Writes a message, if it is important enough.
    pub fn write(&self, level: Level, module: &str, message: &str) {
        if level > self.level {
            return;
        }
        let text = line(SystemClock.wall_ms(), level, module, message, Vec::new());
        show(&text);
        let mut outputs = self.outputs.lock().unwrap_or_else(PoisonError::into_inner);
        if let Err(reason) = outputs.write(level, &text, &SystemClock) {
            show(&format!("{reason}\n"));
        }
    }
}

/// Prints to standard error, which may be closed: `eprint!` would end the program then.
fn show(text: &str) {
    let _ = io::stderr().write_all(text.as_bytes());
}
