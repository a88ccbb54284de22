//! Forwards a run's log lines and output lines to the plugin log. Limits their number and length, and replaces control
//! characters.

use crate::command::CapturedOutput;
use crate::log::{LogLevel, LogLine, PluginLog};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use wasmtime_wasi::cli::{IsTerminal, StdoutStream};
use wasmtime_wasi::p2::{OutputStream, Pollable, StreamResult};

/// The maximum number of log lines per run.
const LINES_MAX: u64 = 64;
/// The maximum length of a line, in bytes. Longer lines are truncated.
const LINE_BYTES_MAX: usize = 1024;
/// The number of recent output lines kept to explain a guest's crash. It is enough for a traceback.
const RECENT_LINES_MAX: usize = 32;
/// The maximum total size of the recent output lines, in bytes. The lines must fit into a check's output.
const RECENT_OUTPUT_BYTES_MAX: usize = 3 * LINE_BYTES_MAX;
/// The maximum size of one write to standard output or error, in bytes.
pub(crate) const WRITE_BYTES_MAX: usize = 64 << 10;

/// The log of one run.
pub(crate) struct RunLog {
    log: Arc<dyn PluginLog>,
    plugin: Arc<str>,
    subject: Box<str>,
    state: Mutex<RunLogInner>,
}

#[derive(Default)]
struct RunLogInner {
    written: u64,
    dropped: u64,
    /// The highest log level among the lines that were dropped because the run had reached its line limit.
    dropped_level: Option<LogLevel>,
    last_printed: Vec<String>,
}

impl RunLog {
    pub(crate) fn new(log: Arc<dyn PluginLog>, plugin: Arc<str>, subject: &str) -> Arc<RunLog> {
        Arc::new(RunLog { log, plugin, subject: subject.into(), state: Mutex::default() })
    }

    /// Logs a line, unless the run has reached its line limit.
    pub(crate) fn write(&self, level: LogLevel, message: &str) {
        {
            let mut state = self.lock();
            if state.written >= LINES_MAX {
                state.dropped += 1;
                state.dropped_level = state.dropped_level.max(Some(level));
                return;
            }
            state.written += 1;
        }
        let message = sanitize_line(message);
        self.log.line(&LogLine { plugin: &self.plugin, subject: &self.subject, level, message: &message });
    }

    fn log_output_line(&self, line: &[u8]) {
        let line = String::from_utf8_lossy(line);
        let line = line.trim_end();
        if line.is_empty() {
            return;
        }
        {
            let recent = &mut self.lock().last_printed;
            recent.push(sanitize_line(line.trim_start()));
            while recent.len() > RECENT_LINES_MAX
                || recent.iter().map(String::len).sum::<usize>() > RECENT_OUTPUT_BYTES_MAX
            {
                recent.remove(0);
            }
        }
        self.write(LogLevel::Debug, line);
    }

    /// Logs the number of dropped lines and returns it. The message uses the highest level among the dropped lines.
    pub(crate) fn report_dropped_lines(&self) -> u64 {
        let (dropped, level) = {
            let state = self.lock();
            (state.dropped, state.dropped_level)
        };
        if let Some(level) = level {
            let message = format!("{dropped} more lines were dropped: the limit is {LINES_MAX} per run");
            self.log.line(&LogLine { plugin: &self.plugin, subject: &self.subject, level, message: &message });
        }
        dropped
    }

    /// Returns the most recent output lines, oldest first.
    pub(crate) fn recent_output_lines(&self) -> Vec<String> {
        self.lock().last_printed.clone()
    }

    fn lock(&self) -> MutexGuard<'_, RunLogInner> {
        self.state.lock()
    }
}

/// Truncates `text` to [`LINE_BYTES_MAX`] at a character boundary and replaces control characters, so that a plugin
/// can't forge log lines.
pub(crate) fn sanitize_line(text: &str) -> String {
    let end = text.floor_char_boundary(LINE_BYTES_MAX);
    text[..end].chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// A run's standard output or error, logged line by line at debug level.
#[derive(Clone)]
pub(crate) struct GuestOutput {
    lines: Arc<RunLog>,
    partial: Arc<Mutex<Vec<u8>>>,
    captured: Option<Arc<CapturedOutput>>,
}

impl GuestOutput {
    pub(crate) fn new(lines: Arc<RunLog>, captured: Option<Arc<CapturedOutput>>) -> GuestOutput {
        GuestOutput { lines, partial: Arc::default(), captured }
    }

    fn append_output(&self, bytes: &[u8]) {
        if let Some(captured) = &self.captured {
            captured.append(bytes);
            if captured.is_rendered_file {
                return;
            }
        }
        let mut partial = self.partial.lock();
        for piece in bytes.split_inclusive(|b| *b == b'\n') {
            let room = LINE_BYTES_MAX.saturating_sub(partial.len()).min(piece.len());
            partial.extend_from_slice(&piece[..room]);
            if piece.ends_with(b"\n") {
                self.lines.log_output_line(&partial);
                partial.clear();
            }
        }
    }
}

/// Flushes an unterminated last line when the run ends.
impl Drop for GuestOutput {
    fn drop(&mut self) {
        if let Some(partial) = Arc::get_mut(&mut self.partial) {
            let partial = std::mem::take(partial.get_mut());
            self.lines.log_output_line(&partial);
        }
    }
}

impl IsTerminal for GuestOutput {
    fn is_terminal(&self) -> bool {
        false
    }
}

impl StdoutStream for GuestOutput {
    fn async_stream(&self) -> Box<dyn tokio::io::AsyncWrite + Send + Sync> {
        Box::new(self.clone())
    }

    fn p2_stream(&self) -> Box<dyn OutputStream> {
        Box::new(self.clone())
    }
}

impl tokio::io::AsyncWrite for GuestOutput {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<std::io::Result<usize>> {
        self.append_output(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl OutputStream for GuestOutput {
    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        self.append_output(&bytes);
        Ok(())
    }

    fn flush(&mut self) -> StreamResult<()> {
        Ok(())
    }

    fn check_write(&mut self) -> StreamResult<usize> {
        Ok(WRITE_BYTES_MAX)
    }
}

impl Pollable for GuestOutput {
    fn ready<'life, 'future>(&'life mut self) -> Pin<Box<dyn Future<Output = ()> + Send + 'future>>
    where
        'life: 'future,
        Self: 'future,
    {
        Box::pin(std::future::ready(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct NoLog;

    impl PluginLog for NoLog {
        fn line(&self, _: &LogLine<'_>) {}
    }

    fn recent_lines(output: &str) -> Vec<String> {
        let log = RunLog::new(Arc::new(NoLog), "plugin".into(), "check");
        GuestOutput::new(log.clone(), None).append_output(output.as_bytes());
        log.recent_output_lines()
    }

    #[test]
    fn a_traceback_is_kept_even_if_the_plugin_exceeds_its_log_line_limit() {
        let output = format!("{}Traceback\n{}KeyError\n", "noise\n".repeat(100), "  File app.py\n".repeat(20));
        assert!(recent_lines(&output).contains(&"Traceback".to_owned()));
    }

    #[test]
    fn the_buffer_of_recent_lines_is_bounded() {
        assert_eq!(recent_lines(&"a\n".repeat(100)).len(), RECENT_LINES_MAX);
        assert_eq!(
            recent_lines(&format!("{}\n", "a".repeat(5000)).repeat(100)).concat().len(),
            RECENT_OUTPUT_BYTES_MAX
        );
    }
}
