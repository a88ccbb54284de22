//! Passes an agent's standard error on, and keeps its end. A release that cannot be loaded, or that fails before its
//! log is open, explains the failure only there.

use std::io::{self, PipeWriter, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use agent_runtime::telemetry::{Level, write_stderr};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

const KEPT_BYTES_MAX: usize = 600;

/// How long to wait for the rest of the output. A process that the agent has started may keep the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);

/// The standard error of one agent process.
pub(super) struct ErrorOutput {
    kept: Arc<Mutex<Vec<u8>>>,
    ended: oneshot::Receiver<()>,
}

impl ErrorOutput {
    /// Starts a thread that copies from the returned pipe, so that a stuck log does not stop the supervisor.
    pub fn start() -> io::Result<(ErrorOutput, PipeWriter)> {
        let (mut reader, writer) = io::pipe()?;
        let (end, ended) = oneshot::channel();
        let output = ErrorOutput { kept: Arc::default(), ended };
        let kept = Arc::clone(&output.kept);
        std::thread::Builder::new().stack_size(64 << 10).spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = reader.read(&mut buffer) {
                let mut kept = kept.lock();
                kept.extend(&buffer[..length]);
                let excess = kept.len().saturating_sub(KEPT_BYTES_MAX);
                kept.drain(..excess);
                drop(kept);
                let _ = io::stderr().write_all(&buffer[..length]);
            }
            drop(end);
        })?;
        Ok((output, writer))
    }

    /// Returns the end of the output, on one line.
    pub async fn finish(self) -> String {
        let _ = timeout(DRAIN_TIMEOUT, self.ended).await;
        String::from_utf8_lossy(&self.kept.lock()).split_whitespace().collect::<Vec<_>>().join(" ")
    }
}

/// Prints a message of the supervisor. Unlike `eprintln!`, this does not panic if the log is full or closed.
pub(crate) fn print_error(message: &str) {
    write_stderr(Level::Error, &format!("==> {message}\n"));
}
