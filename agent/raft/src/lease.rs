//! The lease under which a leader serves default reads without asking a quorum.
//!
//! A follower votes for no other candidate within its own [`RaftTiming::election_max`] after a leader's message
//! ([`crate::election`]). That time depends on the follower's `raft_multiplier`, so the follower states it in each
//! response.

use std::time::Duration;

use crate::RaftTiming;

/// The longest lease that a follower states. A server waits this long after a restart, because it may have stated that
/// lease under other settings. Later versions rely on this value.
pub(crate) const LEASE_MAX: Duration = Duration::from_millis(1_200);

/// The lease that a follower states, in milliseconds.
pub(crate) fn stated_lease_ms(timing: RaftTiming) -> u16 {
    u16::try_from(timing.election_max.min(LEASE_MAX).as_millis()).expect("the longest lease is short")
}

/// The part of a lease that a leader uses. The rest allows for a 25% difference in clock rates.
pub(crate) fn usable_part(lease: Duration) -> Duration {
    lease.min(LEASE_MAX) * 3 / 4
}
