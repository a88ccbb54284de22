//! The agent's table of recurring failures. The rules are in [`agent_monitor_rules::doctor::faults`].

use std::fmt::Display;

use agent_core::Instant;
use agent_core::peer_version::{OutdatedPeer, check_peer_version};
pub use agent_monitor_rules::doctor::faults::FaultKind;
use agent_monitor_rules::doctor::faults::{Fault, FaultCounts};
use parking_lot::Mutex;

/// Counts the failures of all subsystems.
#[derive(Debug)]
pub struct Faults {
    started: tokio::time::Instant,
    counts: Mutex<FaultCounts>,
}

impl Faults {
    pub(crate) fn new(started: tokio::time::Instant) -> Faults {
        Faults { started, counts: Mutex::default() }
    }

    fn now(&self) -> Instant {
        Instant::from_start(self.started.elapsed())
    }

    /// Counts a failure. Neither text may contain a secret. Returns whether it is the first of a series.
    pub fn record(&self, kind: FaultKind, subject: &dyn Display, cause: &dyn Display) -> bool {
        let subject = subject.to_string();
        let cause = cause.to_string();
        self.counts.lock().record(self.now(), kind, &subject, &cause)
    }

    /// Ends a series. It is cheap while there is none of that kind.
    pub fn clear(&self, kind: FaultKind, subject: &dyn Display) {
        let mut counts = self.counts.lock();
        if counts.has_any(kind) {
            counts.clear(kind, &subject.to_string());
        }
    }

    /// Checks the version of a peer that has proved its name, and keeps the finding about it current.
    ///
    /// # Errors
    /// The peer is too old.
    pub fn check_peer_version(&self, name: &str, version: Option<&str>) -> Result<(), OutdatedPeer> {
        check_peer_version(name, version)
            .inspect(|()| self.clear(FaultKind::OutdatedPeer, &name))
            .inspect_err(|refusal| _ = self.record(FaultKind::OutdatedPeer, &name, refusal))
    }

    /// The series that are long enough to report.
    pub fn lasting(&self) -> Vec<Fault> {
        self.counts.lock().lasting(self.now())
    }
}
