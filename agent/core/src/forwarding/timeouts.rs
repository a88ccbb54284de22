//! The times of a request's way from a client agent to the leader.
//!
//! A name that ends in `_SILENCE` counts from the last progress of a call, and grows with the measured round trip
//! (`runtime::silence`). Any other time is a total. The only setting, `rpc_hold_timeout`, is how long a request waits for
//! a server or a leader to exist. It never limits a response.

use std::time::Duration;

use crate::backoff::Backoff;

/// The longest round trip of the operating range. Assume it for a path that this agent cannot measure.
pub const SUPPORTED_ROUND_TRIP: Duration = Duration::from_secs(2);

/// A longer round trip is an outage, and not a property of the path. It caps every timeout that grows.
pub const ROUND_TRIP_MAX: Duration = Duration::from_secs(4);

/// A difference between two servers' round trips that is too small to prefer one of them.
pub const ROUND_TRIP_TOLERANCE: Duration = Duration::from_millis(300);

/// The delay after all servers or a connection attempt have failed. Its maximum is short, so that a restarted server is
/// reached before gossip reports it, and before the other voters consider it failed.
pub const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// When a caller stops waiting for a connection, and may try another server.
pub const CONNECT_WAIT_SILENCE: Duration = Duration::from_secs(3);

/// When the connection attempt itself ends. A later end would delay the recovery from a partition, because TCP doubles
/// the pause between its attempts.
pub const CONNECT_SILENCE: Duration = Duration::from_secs(6);

/// When a connection is pinged.
pub const PING_SILENCE: Duration = Duration::from_secs(10);

/// When a connection whose ping has no response is closed.
pub const PONG_SILENCE: Duration = Duration::from_secs(5);

/// When a DNS query also goes to the next server. Servers answer from memory.
pub const SLOW_DNS_SERVER_SILENCE: Duration = Duration::from_secs(1);

/// When a server is no longer preferred for urgent requests, and when cached data is used instead of its response. A
/// follower knows by then whether the leader is gone.
pub const SLOW_SERVER_SILENCE: Duration = Duration::from_secs(2);

/// How much later than expected the response to a renewal may be, before it is also sent on other connections.
pub const RENEWAL_RACE_DELAY: Duration = Duration::from_secs(1);

/// When a caller asks whether the server is still working on its request.
pub const STILL_WORKING_SILENCE: Duration = Duration::from_secs(5);

/// When a repeatable request moves on from a server that has not said that it is still working.
pub const RESPONSE_SILENCE: Duration = Duration::from_secs(10);

/// The same for a request for which no user waits: anti-entropy, or the refresh of a cached DNS answer.
pub const BACKGROUND_RESPONSE_SILENCE: Duration = Duration::from_secs(30);

/// How often a Raft message that has no response pings its connection.
pub const RAFT_PING_INTERVAL: Duration = Duration::from_secs(1);

/// How long a server waits for another datacenter before it answers a DNS query from its cache.
pub const DNS_CACHE_FALLBACK_DELAY: Duration = Duration::from_millis(750);

/// The longest wait for a DNS answer when a cached one exists. It ends before resolvers give up.
pub const FRESH_DNS_ANSWER_WAIT: Duration = Duration::from_millis(2_750);

/// A request that cannot be repeated goes straight to the leader only this soon after a response of the leader. Later,
/// a follower knows better whether the leader is alive, and holds the request during an election.
pub const LEADER_CONTACT_AGE_MAX: Duration = Duration::from_secs(1);

/// The usual time between two lookups of the leader, or two comparisons of servers. Only a request causes one.
pub const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

/// How long an unresponsive server stays at the end of a client agent's list. Consul's interval is at least 2 minutes.
pub const REBALANCE_INTERVAL: Duration = Duration::from_secs(120);

/// How often a server closes those of a client agent's extra connections that had no request since the last time.
pub const IDLE_CONNECTION_INTERVAL: Duration = Duration::from_secs(180);

const _: () = {
    const fn is_ordered(shorter: Duration, longer: Duration) -> bool {
        shorter.as_millis() < longer.as_millis()
    }
    assert!(is_ordered(SUPPORTED_ROUND_TRIP, ROUND_TRIP_MAX));
    assert!(is_ordered(SUPPORTED_ROUND_TRIP, CONNECT_WAIT_SILENCE), "the first packet has no measured round trip");
    assert!(is_ordered(CONNECT_WAIT_SILENCE, CONNECT_SILENCE), "an attempt outlives its caller");
    assert!(is_ordered(SLOW_SERVER_SILENCE, STILL_WORKING_SILENCE), "a ping must not hide a slow server");
    assert!(!is_ordered(RESPONSE_SILENCE, STILL_WORKING_SILENCE.saturating_add(PONG_SILENCE)), "the pong needs time");
    assert!(is_ordered(RESPONSE_SILENCE, BACKGROUND_RESPONSE_SILENCE));
    assert!(is_ordered(DNS_CACHE_FALLBACK_DELAY, SLOW_DNS_SERVER_SILENCE), "one server's cached answer is enough");
    assert!(is_ordered(SUPPORTED_ROUND_TRIP, FRESH_DNS_ANSWER_WAIT));
    assert!(is_ordered(LEADER_CONTACT_AGE_MAX, SLOW_SERVER_SILENCE));
    assert!(is_ordered(REBALANCE_INTERVAL, IDLE_CONNECTION_INTERVAL), "a probed server keeps its connection");
};
