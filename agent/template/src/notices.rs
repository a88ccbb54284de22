//! Logs query failures without flooding the log. Also logs which data is missing while a child process is waiting to
//! start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent_render::Dependency;
use agent_runtime::telemetry::Level;
use tokio::time::Instant;

use super::runner::LogCallback;

/// The delay before missing data is logged. Every dependency is briefly missing until its first query returns.
const MISSING_DATA_LOG_DELAY: Duration = Duration::from_secs(2);

/// The maximum number of dependencies that one log message names.
const LOGGED_DEPENDENCIES_MAX: usize = 5;

/// The state that keeps a session from flooding the log with query failures and missing data.
pub struct SessionLogState {
    report: LogCallback,
    /// The recently logged causes of failures, each with the time at which the failed query is retried.
    rounds: BTreeMap<String, Instant>,
    /// The missing data of each template.
    missing: BTreeMap<usize, Vec<Dependency>>,
    waiting_due: Option<Instant>,
}

impl SessionLogState {
    /// Creates an empty log state that writes its messages to `report`.
    pub fn new(report: &LogCallback) -> SessionLogState {
        SessionLogState {
            report: Arc::clone(report),
            rounds: BTreeMap::new(),
            missing: BTreeMap::new(),
            waiting_due: None,
        }
    }

    /// Logs a failed query, which is retried after `wait`. The first failure is logged as a warning. Further failures
    /// with the same cause are logged at debug level until `wait` has elapsed.
    pub fn log_failed_query(&mut self, dependency: &Dependency, reason: &str, wait: Duration) {
        let now = Instant::now();
        self.rounds.retain(|_, end| *end > now);
        // Use only the last part of a query's error as the cause. The earlier parts may contain the URL, which differs
        // for each key.
        let cause = match dependency {
            Dependency::File { .. } | Dependency::Vault(_) => reason,
            _ => reason.rsplit(": ").next().unwrap_or(reason),
        };
        let mut level = Level::Debug;
        if !self.rounds.contains_key(cause) {
            self.rounds.insert(cause.to_owned(), now + wait);
            level = Level::Warn;
        }
        (self.report)(level, &format!("{dependency}: {reason} (retrying in {wait:?})"));
    }

    /// Records which templates lack data, and which have been rendered.
    pub fn track_missing_data(&mut self, waiting: &[(usize, Vec<Dependency>)], rendered: impl Iterator<Item = usize>) {
        for place in rendered {
            self.missing.remove(&place);
        }
        for (place, missing) in waiting {
            if self.missing.insert(*place, missing.clone()).as_ref() != Some(missing) {
                self.waiting_due.get_or_insert_with(|| Instant::now() + MISSING_DATA_LOG_DELAY);
            }
        }
    }

    /// Returns when to call [`SessionLogState::log_missing_data`].
    pub fn missing_data_log_deadline(&self) -> Option<Instant> {
        self.waiting_due
    }

    /// Logs the names of the missing dependencies that keep the child process from starting.
    pub fn log_missing_data(&mut self) {
        self.waiting_due = None;
        let missing: BTreeSet<&Dependency> = self.missing.values().flatten().collect();
        if missing.is_empty() {
            return;
        }
        let mut names =
            missing.iter().take(LOGGED_DEPENDENCIES_MAX).map(ToString::to_string).collect::<Vec<_>>().join(", ");
        if missing.len() > LOGGED_DEPENDENCIES_MAX {
            names = format!("{names} and {} more", missing.len() - LOGGED_DEPENDENCIES_MAX);
        }
        (self.report)(Level::Warn, &format!("the child process has not started: templates are waiting for {names}"));
    }
}
