//! Decides when repeated failures to read a dependency become an error. The error is reported on each template that
//! uses the dependency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_api::template_state::DataError;
use agent_monitor_rules::doctor::TemplateReadFailure;
use agent_render::Dependency;
use tokio::time::Instant;

use super::key_names::KeyNames;
use super::watcher::{DependencyError, DependencyUpdate};

/// Returns how long reads of a dependency may fail before the failure is reported as an error.
fn grace_period(fault: TemplateReadFailure) -> Duration {
    match fault {
        // Report the failure at once, because a file is not read again until it changes.
        TemplateReadFailure::File => Duration::ZERO,
        TemplateReadFailure::Denied | TemplateReadFailure::Vault => Duration::from_secs(3),
        // Wait long enough that a leader election or a server restart is not reported as an error.
        TemplateReadFailure::Unavailable => Duration::from_secs(60),
    }
}

struct FailureStreak {
    fault: TemplateReadFailure,
    since: Instant,
    /// The latest error, once the reads have been failing for longer than the grace period. `None` until then.
    error: Option<DataError>,
}

/// The dependencies whose last read failed.
#[derive(Default)]
pub struct DataErrors {
    failing: BTreeMap<Arc<Dependency>, FailureStreak>,
    key_names: Arc<KeyNames>,
}

impl DataErrors {
    /// Creates a record without failures.
    pub fn new(key_names: Arc<KeyNames>) -> DataErrors {
        DataErrors { key_names, ..DataErrors::default() }
    }

    /// Records the result of an attempt to read a dependency.
    pub fn record_read_result(&mut self, update: &DependencyUpdate, now: Instant) {
        match update {
            DependencyUpdate::Known(dependency, _) | DependencyUpdate::Recovered(dependency) => {
                _ = self.failing.remove(dependency)
            }
            DependencyUpdate::Failed(dependency, reason, _)
            | DependencyUpdate::RetriesExhausted(dependency, reason) => {
                self.record_failure(dependency, reason, now);
            }
        }
    }

    fn record_failure(&mut self, dependency: &Arc<Dependency>, reason: &DependencyError, now: Instant) {
        let fault = match **dependency {
            Dependency::Vault(_) => TemplateReadFailure::Vault,
            Dependency::File { .. } => TemplateReadFailure::File,
            _ if reason.is_denial => TemplateReadFailure::Denied,
            _ => TemplateReadFailure::Unavailable,
        };
        let streak =
            self.failing.entry(Arc::clone(dependency)).or_insert(FailureStreak { fault, since: now, error: None });
        if streak.fault != fault {
            (streak.fault, streak.since) = (fault, now);
        }
        if now - streak.since >= grace_period(fault) {
            streak.error =
                Some(DataError { fault, message: self.key_names.describe_failure(dependency, &reason.text) });
        }
    }

    /// Removes the dependencies that no template reads anymore.
    pub fn retain(&mut self, is_read: impl Fn(&Dependency) -> bool) {
        self.failing.retain(|dependency, _| is_read(dependency));
    }

    /// The dependencies that have failed for too long, each with its last error.
    pub fn errors(&self) -> impl Iterator<Item = (&Dependency, &DataError)> {
        self.failing.iter().filter_map(|(dependency, streak)| Some((&**dependency, streak.error.as_ref()?)))
    }
}

#[cfg(test)]
mod tests {
    use agent_render::Value;

    use super::*;

    #[test]
    fn a_read_failure_is_reported_only_after_a_grace_period() {
        let key = Arc::new(Dependency::Key { path: "k".to_owned(), datacenter: String::new() });
        let failed = |is_denial| {
            DependencyUpdate::Failed(
                Arc::clone(&key),
                DependencyError { text: "no".to_owned(), is_denial },
                Duration::ZERO,
            )
        };
        let mut errors = DataErrors::default();
        let start = Instant::now();
        for (second, update, expected) in [
            (0, failed(false), None),
            (59, failed(false), None),
            (60, failed(true), None),
            (63, failed(true), Some(TemplateReadFailure::Denied)),
            (64, DependencyUpdate::Known(Arc::clone(&key), Value::Nil), None),
            (70, failed(false), None),
            (130, failed(false), Some(TemplateReadFailure::Unavailable)),
            (131, DependencyUpdate::Recovered(Arc::clone(&key)), None),
        ] {
            errors.record_read_result(&update, start + Duration::from_secs(second));
            assert_eq!(errors.errors().next().map(|(_, error)| error.fault), expected, "at {second} s");
        }
    }
}
