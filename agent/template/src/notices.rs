//! Logs query failures without flooding the log. Also logs which missing data keeps a child process from starting,
//! or a file from being updated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent_render::Dependency;
use agent_runtime::telemetry::Level;
use tokio::time::Instant;

use super::key_names::KeyNames;
use super::runner::LogCallback;

/// The delay before missing data is logged. Every dependency is briefly missing until its first query returns.
const MISSING_DATA_LOG_DELAY: Duration = Duration::from_secs(2);

/// The maximum number of dependencies that one log message names.
const LOGGED_DEPENDENCIES_MAX: usize = 5;

/// Limits how often the template runner logs query failures and missing data.
pub struct ThrottledLog {
    report: LogCallback,
    key_names: Arc<KeyNames>,
    /// For each recently logged failure cause, the time until which further warnings are suppressed. That time is the
    /// next retry of the query that caused the warning.
    suppressed_until: BTreeMap<String, Instant>,
    /// The missing data of each template.
    missing: BTreeMap<usize, Vec<Dependency>>,
    waiting_due: Option<Instant>,
}

impl ThrottledLog {
    /// Creates an empty log state that writes its messages to `report`.
    pub fn new(report: &LogCallback, key_names: Arc<KeyNames>) -> ThrottledLog {
        ThrottledLog {
            report: Arc::clone(report),
            key_names,
            suppressed_until: BTreeMap::new(),
            missing: BTreeMap::new(),
            waiting_due: None,
        }
    }

    /// Logs a failed query, which is retried after `wait`.
    ///
    /// The first failure with a given cause is logged as a warning. Other queries may fail with the same cause. Until
    /// `wait` has elapsed, those failures are logged at debug level.
    pub fn log_failed_query(&mut self, dependency: &Dependency, reason: &str, wait: Duration) {
        let now = Instant::now();
        self.suppressed_until.retain(|_, end| *end > now);
        // Use only the last part of a query's error as the cause. The earlier parts may contain the URL, which differs
        // for each key.
        let cause = match dependency {
            Dependency::File { .. } | Dependency::Vault(_) => reason,
            _ => reason.rsplit(": ").next().unwrap_or(reason),
        };
        let mut level = Level::Debug;
        if !self.suppressed_until.contains_key(cause) {
            self.suppressed_until.insert(cause.to_owned(), now + wait);
            level = Level::Warn;
        }
        let failure = self.key_names.describe_failure(dependency, reason);
        (self.report)(level, &format!("{failure} (retrying in {wait:?})"));
    }

    /// Records which templates lack data, and which have been rendered.
    pub fn track_missing_data<'a>(
        &mut self,
        waiting: impl Iterator<Item = &'a (usize, Vec<Dependency>)>,
        rendered: impl Iterator<Item = usize>,
    ) {
        for place in rendered {
            self.missing.remove(&place);
        }
        for (place, missing) in waiting {
            if self.missing.insert(*place, missing.clone()).as_ref() != Some(missing) {
                self.waiting_due.get_or_insert_with(|| Instant::now() + MISSING_DATA_LOG_DELAY);
            }
        }
    }

    /// Returns when to call [`ThrottledLog::log_missing_data`].
    pub fn next_log_time(&self) -> Option<Instant> {
        self.waiting_due
    }

    /// Logs the names of the missing dependencies.
    pub fn log_missing_data(&mut self, delays_child: bool) {
        self.waiting_due = None;
        let missing: BTreeSet<&Dependency> = self.missing.values().flatten().collect();
        if missing.is_empty() {
            return;
        }
        let mut names = missing
            .iter()
            .take(LOGGED_DEPENDENCIES_MAX)
            .map(|it| self.key_names.describe(it))
            .collect::<Vec<_>>()
            .join(", ");
        if missing.len() > LOGGED_DEPENDENCIES_MAX {
            names = format!("{names} and {} more", missing.len() - LOGGED_DEPENDENCIES_MAX);
        }
        let effect = if delays_child { "the child process has not started" } else { "files are not being updated" };
        (self.report)(Level::Warn, &format!("{effect}: templates are waiting for {names}"));
    }
}
