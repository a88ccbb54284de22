//! The rules for forwarding a request: from a client agent to a server, and from a follower to the leader.
//!
//! A route declares its [`RouteNeeds`], which give a [`Policy`]. [`Attempts::next_step`] then decides where the request
//! goes, how long it waits, and when it fails. Each hop has one loop that carries out these steps.

mod attempts;
pub mod timeouts;

use std::time::Duration;

pub use attempts::{Attempt, Attempts, Outcome, Step, Target};

/// Whether a request may be sent again. `may_be_done` is true if a server may have applied it although no response
/// arrived. A write must never be applied twice.
pub fn is_retryable_request(may_be_done: bool, is_repeatable: bool) -> bool {
    is_repeatable || !may_be_done
}

/// How much a caller suffers from a slow server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// The caller waits.
    Normal,
    /// The caller may hold a lock, and gives up before any timeout of the agent. Its next request must find another server.
    Urgent,
    /// As `Urgent`, and a delay ends a session. The request is repeatable, and it and its response are small.
    Renewal,
}

/// What forwarding needs to know about a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteNeeds {
    /// Whether running the request twice is harmless.
    pub is_repeatable: bool,
    /// Whether a follower would have to ask the leader, and the result is small enough to come from there.
    pub needs_leader: bool,
    /// How much a slow server hurts.
    pub urgency: Urgency,
}

impl RouteNeeds {
    /// An ordinary read. Reads stay spread over the servers, because their results can be large.
    pub const READ: RouteNeeds = RouteNeeds { is_repeatable: true, needs_leader: false, urgency: Urgency::Normal };
    /// An ordinary write.
    pub const WRITE: RouteNeeds = RouteNeeds { is_repeatable: false, needs_leader: true, urgency: Urgency::Normal };

    /// The needs of a request whose time says nothing about the server: a blocking query, or one for another datacenter.
    #[must_use]
    pub const fn without_urgency(self) -> RouteNeeds {
        RouteNeeds { needs_leader: false, urgency: Urgency::Normal, ..self }
    }
}

/// How one request is forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Whether the request is sent again although a server may have processed it.
    pub is_repeatable: bool,
    /// Whether a client agent tries the leader first.
    pub needs_leader: bool,
    /// For how long the servers are tried again after all have failed.
    pub hold: Duration,
    /// When an attempt ends. `None` waits for as long as the server is alive.
    pub silence_timeout: Option<Duration>,
    /// When a server counts as slow, and what follows.
    pub slow_server: SlowServer,
}

/// What a request does about a slow server. A server that loses a race is avoided from then on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlowServer {
    /// Waits for it.
    Await,
    /// Waits for it, but lets later requests avoid it after this silence.
    AvoidAfterSilence(Duration),
    /// Also asks the next server after this silence. Only for a small, repeatable request.
    RaceAfterSilence(Duration),
    /// Asks all other servers after one round trip and this total time, because a lost packet holds up one connection.
    RaceAllAfterRoundTripAnd(Duration),
}

impl SlowServer {
    /// Whether several attempts can run at once.
    pub fn races(self) -> bool {
        matches!(self, SlowServer::RaceAfterSilence(_) | SlowServer::RaceAllAfterRoundTripAnd(_))
    }
}

impl Policy {
    /// Tries each server once, and waits for as long as it is alive. For a repeatable request whose caller retries.
    pub const ONE_ROUND: Policy = Policy {
        is_repeatable: true,
        needs_leader: false,
        hold: Duration::ZERO,
        silence_timeout: None,
        slow_server: SlowServer::Await,
    };

    /// For a DNS query. A silent server may be frozen, or may be waiting for another datacenter.
    pub const DNS: Policy = Policy {
        slow_server: SlowServer::RaceAfterSilence(timeouts::SLOW_DNS_SERVER_SILENCE),
        ..Policy::ONE_ROUND.with_silence_timeout(timeouts::BACKGROUND_RESPONSE_SILENCE)
    };

    /// The policy of an HTTP request.
    pub fn for_route(needs: RouteNeeds, hold: Duration, is_blocking: bool) -> Policy {
        let RouteNeeds { is_repeatable, needs_leader, urgency } = needs;
        Policy {
            is_repeatable,
            needs_leader,
            hold,
            silence_timeout: (is_repeatable && !is_blocking).then_some(timeouts::RESPONSE_SILENCE),
            slow_server: match urgency {
                Urgency::Normal => SlowServer::Await,
                Urgency::Urgent => SlowServer::AvoidAfterSilence(timeouts::SLOW_SERVER_SILENCE),
                Urgency::Renewal => SlowServer::RaceAllAfterRoundTripAnd(timeouts::RENEWAL_RACE_DELAY),
            },
        }
    }

    /// Ends an attempt after this silence.
    #[must_use]
    pub const fn with_silence_timeout(self, silence: Duration) -> Policy {
        Policy { silence_timeout: Some(silence), ..self }
    }
}
