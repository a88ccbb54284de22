//! The signals and the watchdog timer of the service's main process.

use std::io;

use agent_runtime::notify::{ServiceManager, ServiceState};
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::Interval;

/// The handlers of SIGHUP, SIGINT, SIGTERM and SIGUSR1.
pub(crate) struct Signals {
    hangup: unix::Signal,
    interrupt: unix::Signal,
    terminate: unix::Signal,
    user1: unix::Signal,
}

impl Signals {
    pub fn listen() -> io::Result<Signals> {
        agent_cli::signals::ignore_unused_signals()?;
        Ok(Signals {
            hangup: signal(SignalKind::hangup())?,
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            user1: signal(SignalKind::user_defined1())?,
        })
    }

    /// Waits for any of the signals.
    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.terminate.recv() => Signal::TERM,
            _ = self.hangup.recv() => Signal::HUP,
            _ = self.user1.recv() => Signal::USR1,
        }
    }

    /// Waits for SIGINT or SIGTERM. Other signals stay pending.
    pub async fn stop_requested(&mut self) {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

/// Resolves when a watchdog notification is due. Never resolves if there is no watchdog.
pub(crate) async fn watchdog_tick(beats: &mut Option<Interval>) {
    match beats {
        Some(beats) => _ = beats.tick().await,
        None => std::future::pending().await,
    }
}

/// Reports readiness, and sends heartbeats until `work` is done. The wait may take days, and a service manager kills a
/// process that takes too long to start.
pub(crate) async fn wait_as_ready_service<T>(manager: &ServiceManager, work: impl Future<Output = T>) -> T {
    manager.notify_state(ServiceState::Ready);
    let mut work = Box::pin(work);
    let mut beats = manager.watchdog_interval();
    loop {
        tokio::select! {
            biased;
            result = &mut work => return result,
            () = watchdog_tick(&mut beats) => manager.notify_state(ServiceState::Beat),
        }
    }
}
