//! The outcome of scheduled backups, as metrics.

use std::time::Duration;

use agent_runtime::telemetry::exposition::Gauge;
use tokio::time::Instant;

/// The status of scheduled backups, which the backup loop publishes after each run.
#[derive(Clone, Copy, Debug)]
pub struct BackupStatus {
    /// When `age` was measured.
    pub measured_at: Instant,
    /// The age of the last good backup. The age restarts from zero whenever a run finds that the backup still matches
    /// the server's state.
    pub age: Duration,
    /// The Raft index of the last good backup; zero if there is none.
    pub index: u64,
    /// The number of consecutive failed runs.
    pub failures: u32,
}

impl BackupStatus {
    /// Returns the status as gauges.
    pub fn gauges(&self) -> [Gauge; 3] {
        [
            ("backup.age", (self.age + self.measured_at.elapsed()).as_secs()),
            ("backup.index", self.index),
            ("backup.failures", self.failures.into()),
        ]
        .map(|(name, value)| Gauge { name: name.into(), labels: Vec::new(), value: value as f64 })
    }
}
