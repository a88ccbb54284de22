//! Signal handling for long-running commands: two signals request shutdown, and a few are ignored.
//!
//! Also forwards signals to a child process. All other signals keep their default action.

use rustix::process::Signal;
use tokio::process::Child;
use tokio::signal::unix::{self, SignalKind};

use super::command::Failure;
use super::process_tree::ProcessTree;

/// What would end us and must not: Go's runtime, and so Consul, ignores these.
const IGNORED: [SignalKind; 4] =
    [SignalKind::alarm(), SignalKind::io(), SignalKind::user_defined1(), SignalKind::user_defined2()];

/// What asks a command to end.
pub struct Signals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
}

impl Signals {
    /// Listens from now on, inside [`Client::wait_for`](super::client::Client::wait_for).
    ///
    /// # Errors
    /// The system refuses.
    pub fn listen() -> Result<Signals, Failure> {
        let caught = |kind| {
            unix::signal(kind).map_err(|error| Failure::new(format!("could not install signal handlers: {error}")))
        };
        for kind in IGNORED {
            // What has been caught once is so for good, heard or not.
            drop(caught(kind)?);
        }
        Ok(Signals { interrupt: caught(SignalKind::interrupt())?, terminate: caught(SignalKind::terminate())? })
    }

    /// Waits for the next.
    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.terminate.recv() => Signal::TERM,
        }
    }

    /// What a future gives.
    ///
    /// # Errors
    /// The signal that came first. The future is dropped.
    pub async fn until_shutdown<T>(&mut self, future: impl Future<Output = T>) -> Result<T, Signal> {
        tokio::select! {
            biased;
            signal = self.next() => Err(signal),
            value = future => Ok(value),
        }
    }
}

/// Sends a signal to a program and to all that it has started; who has ended does not hear it.
pub fn forward(program: &Child, signal: Signal) {
    if let Some(mut tree) = ProcessTree::of(program) {
        tree.signal(signal);
    }
}
