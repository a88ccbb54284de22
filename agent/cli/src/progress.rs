//! A progress line on standard error, for commands that may take long. Nothing is drawn unless standard error is a
//! terminal.

use std::io::{self, IsTerminal, Read, Write};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

/// How often the progress line is drawn. A command that finishes within this interval shows no progress line.
const REDRAW_INTERVAL: Duration = Duration::from_millis(500);

/// A guard that keeps the progress line on the screen. Dropping the guard erases the line.
pub struct ProgressLine(Option<(SyncSender<()>, JoinHandle<()>)>);

/// A handle for updating the progress line. Clones update the same line.
#[derive(Clone, Default)]
pub struct Progress(Arc<Mutex<ProgressPhase>>);

#[derive(Default)]
struct ProgressPhase {
    label: &'static str,
    done: u64,
    /// The total units of work; zero if unknown.
    total: u64,
}

impl Progress {
    /// Starts to draw the progress line, if standard error is a terminal.
    pub fn start_drawing() -> (Progress, ProgressLine) {
        let progress = Progress::default();
        let drawing = io::stderr().is_terminal().then(|| {
            let (tx, rx) = sync_channel(0);
            let progress = progress.clone();
            (tx, std::thread::spawn(move || progress.draw(&rx)))
        });
        (progress, ProgressLine(drawing))
    }

    /// Starts a phase of `total` units of work. Pass zero if the total is unknown.
    pub fn start(&self, label: &'static str, total: u64) {
        *self.phase() = ProgressPhase { label, done: 0, total };
    }

    /// Adds `units` to the amount of finished work. Returns whether the phase is complete.
    pub fn advance(&self, units: usize) -> bool {
        let mut phase = self.phase();
        phase.done += units as u64;
        phase.done == phase.total
    }

    /// Starts a phase that consists of reading `file`.
    pub fn track_file_read<'a>(&'a self, label: &'static str, file: &'a std::fs::File) -> impl Read + 'a {
        self.start(label, file.metadata().map_or(0, |metadata| metadata.len()));
        ProgressReader(file, self)
    }

    fn phase(&self) -> MutexGuard<'_, ProgressPhase> {
        self.0.lock()
    }

    /// Redraws the progress line until `stop` is closed. Write errors are ignored: a closed terminal must not stop the
    /// command.
    fn draw(&self, stop: &Receiver<()>) {
        let mut elapsed = Duration::ZERO;
        let mut width = 0;
        while stop.recv_timeout(REDRAW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            elapsed += REDRAW_INTERVAL;
            let line = self.phase().format_progress_line(elapsed);
            width = line.len().max(width);
            let _ = write!(io::stderr(), "\r{line:width$}");
        }
        if width > 0 {
            let _ = write!(io::stderr(), "\r{:width$}\r", "");
        }
    }
}

impl ProgressPhase {
    fn format_progress_line(&self, elapsed: Duration) -> String {
        let percent = (self.done.min(self.total) * 100).checked_div(self.total);
        let percent = percent.map(|percent| format!(" {percent}%")).unwrap_or_default();
        format!("{}{percent} ({}s)", self.label, elapsed.as_secs())
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.0.take() {
            drop(stop);
            // Ignore the result, because a panic in the drawing thread has already been reported.
            let _ = thread.join();
        }
    }
}

struct ProgressReader<'a, R>(R, &'a Progress);

impl<R: Read> Read for ProgressReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|count| _ = self.1.advance(*count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentage_is_shown_if_the_total_is_known() {
        for (total, expected) in [(0, "Uploading (3s)"), (200, "Uploading 25% (3s)"), (10, "Uploading 100% (3s)")] {
            assert_eq!(
                ProgressPhase { label: "Uploading", done: 50, total }.format_progress_line(Duration::from_secs(3)),
                expected
            );
        }
    }
}
