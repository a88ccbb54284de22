//! The leader's timer for session TTLs.
//!
//! Deadlines exist only in the leader's memory. As in Consul, a session expires after twice its TTL without a renewal.
//! A new leader does not know the last renewal, so it starts with a new timer.
//!
//! The timer counts only the time in which clients could renew. It ticks every second while it has sessions. If a tick
//! is late, the process was paused, and the delay does not count.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::Instant;
use crate::state::tables::{Session, SessionId};

/// The longest time between two ticks. A failed attempt to destroy an expired session is repeated at the next tick.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// How late a tick can be on a host that runs normally.
const TICK_DELAY_MAX: Duration = Duration::from_millis(100);

/// A session expires if it is not renewed within this multiple of its TTL.
const TTL_MULTIPLIER: u32 = 2;

/// Tracks the deadline of each session that has a TTL.
#[derive(Debug, Default)]
pub struct SessionTimer {
    ticked_at: Instant,
    /// The time that was counted up to `ticked_at`. Deadlines refer to this clock.
    counted: Duration,
    deadlines: BTreeMap<SessionId, Duration>,
    by_deadline: BTreeSet<(Duration, SessionId)>,
    /// The sessions that the leader has decided to destroy.
    expired: BTreeSet<SessionId>,
}

impl SessionTimer {
    /// Starts the TTL of a session.
    pub fn track(&mut self, now: Instant, session: &Session) {
        self.forget(&session.id);
        if session.ttl_ms > 0 {
            let deadline =
                self.counted_until(now) + Duration::from_millis(session.ttl_ms).saturating_mul(TTL_MULTIPLIER);
            self.deadlines.insert(session.id.clone(), deadline);
            self.by_deadline.insert((deadline, session.id.clone()));
        }
    }

    /// Restarts the TTL of a session. Returns false if the session has expired, because its end may be in the log.
    ///
    /// A session that is not tracked yet needs no deadline: its whole TTL is still to come.
    #[must_use]
    pub fn renew(&mut self, now: Instant, session: &Session) -> bool {
        if self.deadlines.contains_key(&session.id) {
            self.track(now, session);
        }
        !self.expired.contains(&session.id)
    }

    /// Stops tracking a session that has ended.
    pub fn forget(&mut self, id: &SessionId) {
        self.expired.remove(id);
        if let Some(deadline) = self.deadlines.remove(id) {
            self.by_deadline.remove(&(deadline, id.clone()));
        }
    }

    /// Counts the time since the last tick if the leader `accepts_renewals`. Returns the sessions to destroy.
    pub fn tick(&mut self, now: Instant, accepts_renewals: bool) -> Vec<SessionId> {
        if accepts_renewals {
            self.counted = self.counted_until(now);
        }
        self.ticked_at = now;
        while let Some((_, id)) = self.by_deadline.first().filter(|(deadline, _)| *deadline <= self.counted).cloned() {
            self.forget(&id);
            self.expired.insert(id);
        }
        self.expired.iter().cloned().collect()
    }

    /// The time of the next tick.
    pub fn deadline(&self) -> Option<Instant> {
        let remaining = self.by_deadline.first().map(|(deadline, _)| deadline.saturating_sub(self.counted));
        let wait = remaining.or_else(|| self.expired.first().map(|_| TICK_INTERVAL))?;
        Some(self.ticked_at + wait.clamp(TICK_DELAY_MAX, TICK_INTERVAL))
    }

    fn counted_until(&self, now: Instant) -> Duration {
        self.counted + now.saturating_since(self.ticked_at).min(TICK_INTERVAL + TICK_DELAY_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instant_at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    fn session(ttl_seconds: u64) -> Session {
        Session { id: "a".into(), ttl_ms: ttl_seconds * 1000, ..Session::default() }
    }

    fn timer_with_session(ttl_seconds: u64) -> SessionTimer {
        let mut timer = SessionTimer::default();
        timer.track(instant_at(0), &session(ttl_seconds));
        timer
    }

    /// Ticks on time until a session expires, and returns that time.
    fn expiry(timer: &mut SessionTimer) -> Instant {
        loop {
            let now = timer.deadline().unwrap();
            if !timer.tick(now, true).is_empty() {
                return now;
            }
        }
    }

    #[test]
    fn a_session_expires_after_twice_its_ttl() {
        assert_eq!(expiry(&mut timer_with_session(10)), instant_at(20));
    }

    #[test]
    fn renewal_restarts_the_timer() {
        let mut timer = timer_with_session(10);
        assert!((1..15).all(|second| timer.tick(instant_at(second), true).is_empty()));
        assert!(timer.renew(instant_at(15), &session(10)));
        assert_eq!(expiry(&mut timer), instant_at(35));
    }

    #[test]
    fn a_pause_does_not_count() {
        let mut timer = timer_with_session(10);
        assert!(timer.tick(instant_at(100), true).is_empty());
        assert_eq!(expiry(&mut timer) + TICK_DELAY_MAX, instant_at(119));
    }

    #[test]
    fn time_without_a_quorum_does_not_count() {
        let mut timer = timer_with_session(10);
        assert!((1..=100).all(|second| timer.tick(instant_at(second), false).is_empty()));
        assert_eq!(expiry(&mut timer), instant_at(120));
    }

    #[test]
    fn an_expired_session_cannot_be_renewed_and_is_destroyed_until_it_is_gone() {
        let mut timer = timer_with_session(10);
        expiry(&mut timer);
        assert!(!timer.renew(instant_at(20), &session(10)));
        assert_eq!(expiry(&mut timer), instant_at(21));
        timer.forget(&session(10).id);
        assert_eq!(timer.deadline(), None);
    }

    #[test]
    fn sessions_without_ttl_never_expire() {
        assert_eq!(timer_with_session(0).deadline(), None);
    }
}
