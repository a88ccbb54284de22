//! The leader's timer for session TTLs.
//!
//! Deadlines exist only in the leader's memory. As in Consul, a session expires after twice its TTL without a renewal.
//! A new leader does not know the last renewal, so it restarts every timer. Destroying an expired session can fail and
//! is retried every [`DESTROY_RETRY_DELAY`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::Instant;
use crate::state::tables::{Session, SessionId};

/// Time between two attempts to destroy an expired session.
pub const DESTROY_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A session expires if it is not renewed within this multiple of its TTL.
const TTL_MULTIPLIER: u32 = 2;

/// A session and its TTL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionLease {
    /// The session.
    pub id: SessionId,
    /// The TTL in milliseconds; zero means that the session never expires.
    pub ttl_ms: u64,
}

impl SessionLease {
    /// Returns a session's ID and TTL.
    pub fn of(session: &Session) -> SessionLease {
        SessionLease { id: session.id.clone(), ttl_ms: session.ttl_ms }
    }
}

/// An event that the leader reports to the timer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// This server became the leader. Carries all sessions.
    BecameLeader(Vec<SessionLease>),
    /// This server is no longer the leader, so it expires nothing.
    LostLeadership,
    /// The full current list of sessions, for callers that do not know which sessions changed. Unlisted sessions are
    /// dropped, and known sessions keep their deadlines.
    Sessions(Vec<SessionLease>),
    /// The leader has observed a session. The timer starts tracking the session, or keeps its deadline if it tracks the
    /// session already.
    SessionSeen(SessionLease),
    /// A client renewed a session.
    Renewed(SessionId),
    /// A session was destroyed.
    Gone(SessionId),
    /// Time has passed.
    Tick,
}

/// An action for the leader to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Destroy this session, which was not renewed in time.
    Expire(SessionId),
}

/// The timer that tracks the deadline of each session. On a follower, the timer is empty and ignores all inputs except
/// [`Input::BecameLeader`].
#[derive(Debug, Default)]
pub struct SessionTimer {
    leading: bool,
    sessions: BTreeMap<SessionId, Timer>,
    due: BTreeSet<(Instant, SessionId)>,
}

#[derive(Clone, Copy, Debug)]
struct Timer {
    grace: Duration,
    at: Instant,
}

impl SessionTimer {
    /// Handles one input and returns the expired sessions, earliest first.
    pub fn step(&mut self, now: Instant, input: Input) -> Vec<Output> {
        match input {
            Input::BecameLeader(leases) => {
                *self = SessionTimer { leading: true, ..SessionTimer::default() };
                for lease in leases {
                    self.track(now, lease);
                }
            }
            Input::LostLeadership => *self = SessionTimer::default(),
            Input::Sessions(leases) => self.track_all(now, leases),
            Input::SessionSeen(lease) => self.track(now, lease),
            Input::Renewed(id) => {
                if let Some(timer) = self.sessions.get(&id).copied() {
                    self.arm(id, Timer { at: now + timer.grace, ..timer });
                }
            }
            Input::Gone(id) => self.disarm(&id),
            Input::Tick => {}
        }
        self.expire_due_sessions(now)
    }

    /// Returns the latest time at which to call [`SessionTimer::step`] again, and the reason for that deadline.
    pub fn deadline(&self) -> Option<(Instant, &'static str)> {
        self.due.first().map(|(at, _)| (*at, "waiting for the next session TTL to expire"))
    }

    fn track(&mut self, now: Instant, lease: SessionLease) {
        if self.leading && lease.ttl_ms > 0 && !self.sessions.contains_key(&lease.id) {
            let grace = Duration::from_millis(lease.ttl_ms).saturating_mul(TTL_MULTIPLIER);
            self.arm(lease.id, Timer { grace, at: now + grace });
        }
    }

    fn track_all(&mut self, now: Instant, leases: Vec<SessionLease>) {
        let living: BTreeSet<&SessionId> = leases.iter().map(|lease| &lease.id).collect();
        let gone: Vec<SessionId> = self.sessions.keys().filter(|id| !living.contains(id)).cloned().collect();
        for id in gone {
            self.disarm(&id);
        }
        for lease in leases {
            self.track(now, lease);
        }
    }

    fn expire_due_sessions(&mut self, now: Instant) -> Vec<Output> {
        let mut outputs = Vec::new();
        while let Some((at, id)) = self.due.first().cloned().filter(|(at, _)| *at <= now) {
            self.due.remove(&(at, id.clone()));
            if let Some(timer) = self.sessions.get(&id).copied() {
                self.arm(id.clone(), Timer { at: now + DESTROY_RETRY_DELAY, ..timer });
            }
            outputs.push(Output::Expire(id));
        }
        outputs
    }

    fn arm(&mut self, id: SessionId, timer: Timer) {
        if let Some(before) = self.sessions.insert(id.clone(), timer) {
            self.due.remove(&(before.at, id.clone()));
        }
        self.due.insert((timer.at, id));
    }

    fn disarm(&mut self, id: &SessionId) {
        if let Some(timer) = self.sessions.remove(id) {
            self.due.remove(&(timer.at, id.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instant_at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    fn lease(id: &str, ttl_seconds: u64) -> SessionLease {
        SessionLease { id: id.to_string(), ttl_ms: ttl_seconds * 1000 }
    }

    fn leader_timer_with_leases(leases: &[SessionLease]) -> SessionTimer {
        let mut timer = SessionTimer::default();
        assert_eq!(timer.step(instant_at(0), Input::BecameLeader(leases.to_vec())), []);
        timer
    }

    fn expected_expiry(id: &str) -> Vec<Output> {
        vec![Output::Expire(id.to_string())]
    }

    #[test]
    fn a_session_expires_after_twice_its_ttl() {
        let mut timer = leader_timer_with_leases(&[lease("a", 10)]);
        assert_eq!(timer.deadline().map(|(at, _)| at), Some(instant_at(20)));
        assert_eq!(timer.step(instant_at(19), Input::Tick), []);
        assert_eq!(timer.step(instant_at(20), Input::Tick), expected_expiry("a"));
    }

    #[test]
    fn renewal_restarts_the_timer() {
        let mut timer = leader_timer_with_leases(&[lease("a", 10)]);
        timer.step(instant_at(15), Input::Renewed("a".to_string()));
        assert_eq!(timer.step(instant_at(34), Input::Tick), []);
        assert_eq!(timer.step(instant_at(35), Input::Tick), expected_expiry("a"));
    }

    #[test]
    fn observing_a_known_session_again_does_not_extend_its_deadline() {
        let mut timer = leader_timer_with_leases(&[lease("a", 10)]);
        timer.step(instant_at(15), Input::SessionSeen(lease("a", 10)));
        assert_eq!(timer.deadline().map(|(at, _)| at), Some(instant_at(20)));
    }

    #[test]
    fn destroying_an_expired_session_is_retried_until_the_session_is_gone() {
        let mut timer = leader_timer_with_leases(&[lease("a", 10)]);
        timer.step(instant_at(20), Input::Tick);
        assert_eq!(timer.step(instant_at(21), Input::Tick), expected_expiry("a"));
        timer.step(instant_at(21), Input::Gone("a".to_string()));
        assert_eq!(timer.deadline(), None);
    }

    #[test]
    fn a_new_session_list_replaces_the_tracked_sessions() {
        let mut timer = leader_timer_with_leases(&[lease("a", 10), lease("b", 20)]);
        timer.step(instant_at(5), Input::Sessions(vec![lease("b", 20), lease("c", 10)]));
        assert_eq!(timer.step(instant_at(40), Input::Tick), [expected_expiry("c"), expected_expiry("b")].concat());
    }

    #[test]
    fn sessions_without_ttl_never_expire() {
        assert_eq!(leader_timer_with_leases(&[lease("a", 0)]).deadline(), None);
    }

    #[test]
    fn a_follower_expires_no_sessions() {
        let mut timer = leader_timer_with_leases(&[lease("a", 10)]);
        timer.step(instant_at(1), Input::LostLeadership);
        timer.step(instant_at(2), Input::SessionSeen(lease("b", 10)));
        assert_eq!((timer.deadline(), timer.step(instant_at(99), Input::Tick)), (None, vec![]));
    }

    #[test]
    fn a_new_leader_restarts_the_ttl_of_every_session() {
        let mut timer = leader_timer_with_leases(&[lease("a", 10)]);
        timer.step(instant_at(5), Input::LostLeadership);
        timer.step(instant_at(18), Input::BecameLeader(vec![lease("a", 10)]));
        assert_eq!(timer.deadline().map(|(at, _)| at), Some(instant_at(38)));
    }
}
