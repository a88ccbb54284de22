//! Decides when repeated failures to read a dependency become an error. The error is reported on each template that
//! uses the dependency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_api::template_state::DataError;
use agent_core::doctor::DataFault;
use agent_render::Dependency;
use tokio::time::Instant;

use super::watcher::{DependencyError, Update};

/// Returns how long reads of a dependency may fail before the failure is reported as an error.
fn grace_period(fault: DataFault) -> Duration {
    match fault {
        // Report the failure at once, because a file is not read again until it changes.
        DataFault::File => Duration::ZERO,
        DataFault::Denied | DataFault::Vault => Duration::from_secs(3),
        // Wait long enough that a leader election or a server restart is not reported as an error.
        DataFault::Unavailable => Duration::from_secs(60),
    }
}

struct FailureStreak {
    fault: DataFault,
    since: Instant,
    /// The error to report. It is `None` until a read fails after the grace period.
    error: Option<DataError>,
}

/// The dependencies whose last read failed.
#[derive(Default)]
pub struct DataErrors(BTreeMap<Arc<Dependency>, FailureStreak>);

impl DataErrors {
    /// Records the result of an attempt to read a dependency.
    pub fn observe(&mut self, update: &Update, now: Instant) {
        match update {
            Update::Known(dependency, _) | Update::Recovered(dependency) => _ = self.0.remove(dependency),
            Update::Failed(dependency, reason, _) | Update::RetriesExhausted(dependency, reason) => {
                self.record_failure(dependency, reason, now);
            }
        }
    }

    fn record_failure(&mut self, dependency: &Arc<Dependency>, reason: &DependencyError, now: Instant) {
        let fault = match **dependency {
            Dependency::Vault(_) => DataFault::Vault,
            Dependency::File { .. } => DataFault::File,
            _ if reason.is_denial => DataFault::Denied,
            _ => DataFault::Unavailable,
        };
        let streak = self.0.entry(Arc::clone(dependency)).or_insert(FailureStreak { fault, since: now, error: None });
        if streak.fault != fault {
            (streak.fault, streak.since) = (fault, now);
        }
        if now - streak.since >= grace_period(fault) {
            streak.error = Some(DataError { fault, message: format!("{dependency}: {reason}") });
        }
    }

    /// Removes the dependencies that no template reads anymore.
    pub fn retain(&mut self, is_read: impl Fn(&Dependency) -> bool) {
        self.0.retain(|dependency, _| is_read(dependency));
    }

    /// The dependencies that have failed for too long, each with its last error.
    pub fn errors(&self) -> impl Iterator<Item = (&Dependency, &DataError)> {
        self.0.iter().filter_map(|(dependency, streak)| Some((&**dependency, streak.error.as_ref()?)))
    }
}

#[cfg(test)]
mod tests {
    use agent_render::Value;

    use super::*;

    #[test]
    fn a_read_failure_becomes_an_error_only_after_the_grace_period() {
        let key = Arc::new(Dependency::Key { path: "k".to_owned(), datacenter: String::new() });
        let failed = |is_denial| {
            Update::Failed(Arc::clone(&key), DependencyError { text: "no".to_owned(), is_denial }, Duration::ZERO)
        };
        let (mut errors, start) = (DataErrors::default(), Instant::now());
        for (second, update, expected) in [
            (0, failed(false), None),
            (59, failed(false), None),
            (60, failed(true), None),
            (63, failed(true), Some(DataFault::Denied)),
            (64, Update::Known(Arc::clone(&key), Value::Nil), None),
            (70, failed(false), None),
            (130, failed(false), Some(DataFault::Unavailable)),
            (131, Update::Recovered(Arc::clone(&key)), None),
        ] {
            errors.observe(&update, start + Duration::from_secs(second));
            assert_eq!(errors.errors().next().map(|(_, error)| error.fault), expected, "at {second} s");
        }
    }
}
