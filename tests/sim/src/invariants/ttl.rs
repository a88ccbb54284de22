//! A session lives for at least its TTL after a renewal, and expires within twice the TTL plus some slack.

use std::time::Duration;

use tokio::time::Instant;

/// A session must expire within twice its TTL plus this margin. The margin allows for two attempts to destroy the
/// session, a slow disk and network delays.
const EXPIRY_TOLERANCE: Duration = Duration::from_secs(4);

/// The TTL checker, which is stateless.
pub struct SessionTtlChecker;

/// A session that the client stops renewing, so that it expires.
#[derive(Clone, Debug)]
pub struct TrackedSession {
    /// The session ID.
    pub session: String,
    /// The session's TTL.
    pub ttl: Duration,
    /// When the last acknowledged renewal was sent. The TTL timer restarted no earlier than this.
    pub renewal_sent_at: Instant,
    /// When the last renewal attempt ended, whether or not it was acknowledged. Even an unacknowledged attempt may have
    /// restarted the TTL timer.
    pub renewal_ended_at: Instant,
}

impl SessionTtlChecker {
    /// Checks the result of a session lookup that was sent at `sent_at`. `booted` is the time of the agent's last
    /// start. The check needs that time, because starting the agent resets the TTL timer.
    ///
    /// # Errors
    /// The session expired too early or lived too long.
    pub fn check_lookup(
        &self,
        left: &TrackedSession,
        booted: Instant,
        sent_at: Instant,
        now: Instant,
        exists: bool,
    ) -> Result<(), String> {
        let TrackedSession { session, ttl, renewal_sent_at, renewal_ended_at } = left;
        if !exists && now < *renewal_sent_at + *ttl {
            return Err(format!("ttl: session {session} ended {:?} after its renewal", now - *renewal_sent_at));
        }
        let last = booted.max(*renewal_ended_at);
        if exists && sent_at > last + 2 * *ttl + EXPIRY_TOLERANCE {
            return Err(format!("ttl: session {session} still lives {:?} after its renewal", sent_at - last));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_must_last_at_least_its_ttl_and_at_most_twice_its_ttl() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let ttl = Duration::from_secs(10);
        let left = TrackedSession { session: "s".into(), ttl, renewal_sent_at: start, renewal_ended_at: at(1) };
        let looked = |booted_s, now_s, exists| {
            SessionTtlChecker.check_lookup(&left, at(booted_s), at(now_s), at(now_s), exists).is_ok()
        };

        assert!(looked(0, 9, true) && !looked(0, 9, false), "before its TTL");
        assert!(looked(0, 15, true) && looked(0, 15, false), "between");
        assert!(!looked(0, 26, true) && looked(0, 26, false), "after twice its TTL");
        assert!(looked(10, 26, true), "a new leader gave it a new period");
    }
}
