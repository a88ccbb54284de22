//! Signal handling for long-running commands. `SIGINT` and `SIGTERM` request shutdown. `SIGALRM`, `SIGIO`, `SIGUSR1`
//! and `SIGUSR2` are ignored.
//!
//! This module also forwards signals to a child process. Signals that are neither handled nor ignored keep their
//! default action.

use rustix::process::Signal;
use tokio::process::Child;
use tokio::signal::unix::{self, SignalKind};

use super::command::Failure;
use super::process_tree::ProcessTree;

/// The signals to ignore, which would otherwise terminate the process. Consul ignores them too, because Go's runtime
/// does.
const IGNORED_SIGNALS: [SignalKind; 4] =
    [SignalKind::alarm(), SignalKind::io(), SignalKind::user_defined1(), SignalKind::user_defined2()];

/// Keeps `SIGALRM`, `SIGIO`, `SIGUSR1` and `SIGUSR2` from ending the process. Needs a runtime.
///
/// # Errors
/// A handler cannot be installed.
pub fn ignore_unused_signals() -> std::io::Result<()> {
    // Install a handler and drop its stream. The handler stays installed, so the signal is ignored.
    IGNORED_SIGNALS.into_iter().try_for_each(|kind| unix::signal(kind).map(drop))
}

/// A listener for the shutdown signals.
pub struct Signals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
}

impl Signals {
    /// Installs the signal handlers. Call it inside [`Client::block_on`](super::client::Client::block_on).
    ///
    /// # Errors
    /// A handler cannot be installed.
    pub fn listen() -> Result<Signals, Failure> {
        let failed = |error| Failure::new(format!("could not install signal handlers: {error}"));
        let caught = |kind| unix::signal(kind).map_err(failed);
        ignore_unused_signals().map_err(failed)?;
        Ok(Signals { interrupt: caught(SignalKind::interrupt())?, terminate: caught(SignalKind::terminate())? })
    }

    /// Waits for the next shutdown signal.
    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.terminate.recv() => Signal::TERM,
        }
    }

    /// Runs a future until it completes or a shutdown signal arrives.
    ///
    /// # Errors
    /// Returns the signal as the error if a signal arrives before the future completes. The future is then dropped.
    pub(crate) async fn run_until_shutdown<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Signal> {
        tokio::select! {
            biased;
            signal = self.next() => Err(signal),
            value = future => Ok(value),
        }
    }
}

/// Sends a signal to a child and its descendants. Does nothing if the child has exited.
pub fn forward(program: &Child, signal: Signal) {
    if let Some(mut tree) = ProcessTree::of(program) {
        tree.signal(signal);
    }
}
