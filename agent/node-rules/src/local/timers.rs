//! Named timers, each with at most one deadline.

use std::collections::{BTreeMap, BTreeSet};

use agent_core::Instant;
use agent_core::state::tables::CheckId;

/// The name of a timer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TimerId {
    /// A TTL check expires.
    Expire(CheckId),
    /// A check is due to be synced. Its sync was deferred because only its output changed.
    Flush(CheckId),
    /// A scan for services that have been critical for too long is due.
    Reap,
    /// The agent stops waiting for the first results of its checks.
    Startup,
}

/// The timers that are set, with their deadlines.
#[derive(Debug, Default)]
pub(super) struct Timers {
    by_time: BTreeSet<(Instant, TimerId)>,
    by_alarm: BTreeMap<TimerId, Instant>,
}

impl Timers {
    pub(super) fn set(&mut self, alarm: TimerId, at: Instant) {
        self.cancel(&alarm);
        self.by_alarm.insert(alarm.clone(), at);
        self.by_time.insert((at, alarm));
    }

    pub(super) fn cancel(&mut self, alarm: &TimerId) {
        if let Some(at) = self.by_alarm.remove(alarm) {
            self.by_time.remove(&(at, alarm.clone()));
        }
    }

    pub(super) fn is_set(&self, alarm: &TimerId) -> bool {
        self.by_alarm.contains_key(alarm)
    }

    /// Removes and returns the next timer that is due.
    pub(super) fn next_due(&mut self, now: Instant) -> Option<TimerId> {
        if self.by_time.first()?.0 > now {
            return None;
        }
        let (_, alarm) = self.by_time.pop_first()?;
        self.by_alarm.remove(&alarm);
        Some(alarm)
    }

    pub(super) fn deadline(&self) -> Option<(Instant, &'static str)> {
        let (at, alarm) = self.by_time.first()?;
        let reason = match alarm {
            TimerId::Expire(_) => "waiting for the next update of a TTL check",
            TimerId::Flush(_) => "waiting to write changed check output to the catalog",
            TimerId::Reap => "waiting to deregister services that stay critical for too long",
            TimerId::Startup => "waiting for the first results of its checks",
        };
        Some((*at, reason))
    }
}
