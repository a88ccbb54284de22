//! Schedules the retries of failed template commands, and of failed writes.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::consul::RetryPolicy;

const BACKOFF: RetryPolicy =
    RetryPolicy { attempts: 0, backoff: Duration::from_secs(2), max_backoff: Duration::from_secs(300) };

/// Why a template's files are not up to date. The step that has failed decides whether to retry.
#[derive(Debug)]
pub struct WriteError {
    pub reason: String,
    /// Whether the same write must be attempted again.
    pub must_retry: bool,
}

impl WriteError {
    /// A file could not be written, or a command could not be started. That can change at any time.
    pub fn retried(reason: String) -> WriteError {
        WriteError { reason, must_retry: true }
    }

    /// A check, a reload or a health check has rejected the content, so only new content can help.
    pub fn rejected(reason: String) -> WriteError {
        WriteError { reason, must_retry: false }
    }

    pub fn with_context(self, context: &str) -> WriteError {
        WriteError { reason: format!("{context}: {}", self.reason), ..self }
    }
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
