//! A lock has at most one live holder.
//!
//! A session definitely holds a lock once its acquire request is acknowledged. That certainty ends when the session
//! starts to release the lock, or when the session may have expired.

use std::collections::BTreeMap;

use tokio::time::Instant;

/// Tracks, for each lock, the session that is known for certain to hold it.
#[derive(Default)]
pub struct LockChecker {
    holders: BTreeMap<String, Holder>,
}

struct Holder {
    session: String,
    since: Instant,
    /// The earliest time at which the session may expire.
    alive_until: Instant,
}

impl LockChecker {
    /// Records that an acquire sent at `sent_at` was granted at `now`. The session lives at least until `alive_until`.
    ///
    /// # Errors
    /// Another session definitely held the lock for the whole interval from `sent_at` to `now`.
    pub fn record_acquired(
        &mut self,
        lock: &str,
        session: &str,
        sent_at: Instant,
        now: Instant,
        alive_until: Instant,
    ) -> Result<(), String> {
        let other = self.holders.get(lock).filter(|holder| holder.session != session);
        let verdict = match other {
            Some(holder) if holder.since < sent_at && now < holder.alive_until => {
                Err(format!("lock: {lock} was granted to {session} while {} held it", holder.session))
            }
            _ => Ok(()),
        };
        let holder = Holder { session: session.to_owned(), since: now, alive_until };
        self.holders.insert(lock.to_owned(), holder);
        verdict
    }

    /// Records that the session was renewed and lives at least until `alive_until`.
    pub fn record_renewal(&mut self, session: &str, alive_until: Instant) {
        let held = self.holders.values_mut().filter(|holder| holder.session == session);
        held.for_each(|holder| holder.alive_until = holder.alive_until.max(alive_until));
    }

    /// Records that the session has started to release its locks.
    pub fn record_release_started(&mut self, session: &str) {
        self.holders.retain(|_, holder| holder.session != session);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_lock_invariant_is_violated_only_if_two_holders_definitely_overlap() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let held = || {
            let mut locks = LockChecker::default();
            locks.record_acquired("l", "a", at(0), at(1), at(10)).unwrap();
            locks
        };

        assert!(held().record_acquired("l", "b", at(2), at(3), at(12)).is_err());
        assert!(held().record_acquired("l", "b", at(9), at(10), at(19)).is_ok(), "its session may have expired");
        let mut renewed = held();
        renewed.record_renewal("a", at(15));
        assert!(renewed.record_acquired("l", "b", at(9), at(10), at(19)).is_err());
        let mut ended = held();
        ended.record_release_started("a");
        assert!(ended.record_acquired("l", "b", at(2), at(3), at(12)).is_ok());
    }
}
