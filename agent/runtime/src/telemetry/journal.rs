//! Gives systemd's journal the priority of each line, so that `journalctl -p warning` finds the warnings.
//!
//! The journal reads the priority from a prefix such as `<4>`, which it removes. See `sd-daemon(3)`.

use std::borrow::Cow;
use std::os::fd::AsFd;

use super::log::Level;

/// How lines are written to one output stream. The default adds no prefix.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConsoleFormat {
    is_journal: bool,
}

impl ConsoleFormat {
    /// Finds out whether `stream` leads to the journal. A child process inherits `JOURNAL_STREAM` even if its output is
    /// redirected, so the variable identifies the stream.
    pub fn of(stream: impl AsFd) -> ConsoleFormat {
        let identity = rustix::fs::fstat(stream).map(|found| format!("{}:{}", found.st_dev, found.st_ino)).ok();
        ConsoleFormat { is_journal: identity.is_some() && identity == std::env::var("JOURNAL_STREAM").ok() }
    }

    /// Returns `text` as it must be written.
    pub fn apply(self, level: Level, text: &str) -> Cow<'_, str> {
        let prefix = match level {
            _ if !self.is_journal => return Cow::Borrowed(text),
            Level::Error => "<3>",
            Level::Warn => "<4>",
            Level::Info => "<6>",
            Level::Debug | Level::Trace => "<7>",
        };
        text.split_inclusive('\n').flat_map(|line| [prefix, line]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_for_the_journal_has_its_priority() {
        assert_eq!(ConsoleFormat { is_journal: true }.apply(Level::Warn, "a\n<0>b\n"), "<4>a\n<4><0>b\n");
        assert_eq!(ConsoleFormat::of(tempfile::tempfile().unwrap()).apply(Level::Warn, "a\n"), "a\n");
    }
}
