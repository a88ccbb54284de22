//! Schedules the retries of failed template commands, and of failed writes.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_compat::go::format_io_error;
use rustix::io::Errno;
use tokio::time::Instant;

use super::consul::RetryPolicy;

const BACKOFF: RetryPolicy =
    RetryPolicy { attempts: 0, backoff: Duration::from_secs(2), max_backoff: Duration::from_secs(300) };

/// Returns whether the error message of a failed write names a temporary cause, such as a full disk. Other failures,
/// such as a failed check command or a reload that was rolled back, must not be retried.
pub fn is_temporary_write_error(reason: &str) -> bool {
    let causes = [Errno::NOSPC, Errno::DQUOT, Errno::ROFS, Errno::IO, Errno::MFILE, Errno::NFILE];
    let reason = reason.to_lowercase();
    causes.into_iter().any(|cause| reason.contains(&format_io_error(&cause.into()).to_lowercase()))
}

/// The retry schedule, by template index. A template has an entry if its command or write has failed since its file
/// last changed.
#[derive(Default)]
pub struct RetrySchedule(BTreeMap<usize, RetryState>);

struct RetryState {
    count: u64,
    retry_at: Instant,
}

impl RetrySchedule {
    /// Records the result of a template's command or write.
    pub fn record_result(&mut self, place: usize, succeeded: bool) {
        let count = self.0.remove(&place).map_or(1, |failure| failure.count + 1);
        if let Some(delay) = BACKOFF.delay_after_failures(count).filter(|_| !succeeded) {
            self.0.insert(place, RetryState { count, retry_at: Instant::now() + delay });
        }
    }

    /// The time of the next retry.
    pub fn next_retry_time(&self) -> Option<Instant> {
        self.0.values().map(|failure| failure.retry_at).min()
    }

    /// Returns the positions of the templates whose command or write must be retried now.
    pub fn due_templates(&self) -> Vec<usize> {
        let now = Instant::now();
        self.0.iter().filter(|(_, failure)| failure.retry_at <= now).map(|(place, _)| *place).collect()
    }
}
