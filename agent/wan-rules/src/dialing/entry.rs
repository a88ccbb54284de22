//! One address of the dial schedule: whether it is needed, and when and how it is tried next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;

use super::{DialReason, DialStep, DialTarget, RemoteDatacenter, with_port};
use crate::redial::{RedialBackoff, bystander_delay, optional_delay, unproven_delay};
use crate::topology::DialNeed;

/// How long an outage must last before an address that has always failed is tried again.
pub(super) const UNPROVEN_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The kinds of attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    Knock,
    /// A handshake at an address that has just answered a knock.
    AfterKnock,
    /// Any other handshake.
    Blind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DialPhase {
    Waiting(Instant),
    Trying(Attempt),
    Connected,
    /// The target is not dialed, because its datacenter is excluded from the WAN pool.
    Suspended,
}

/// Whether a connection to a target is wanted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Demand {
    /// The target is a local server, or its datacenter is not known yet.
    Always,
    /// The target's datacenter has enough connections.
    None,
    Needed {
        datacenter: String,
        need: DialNeed,
        since: Instant,
        /// When the turn of this pair of datacenters begins.
        turn_at: Instant,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub demand: Demand,
    /// Whether an operator waits for the next attempt.
    pub is_awaited: bool,
    /// Whether an operator has given the address, or a local server has ever connected to it.
    pub is_proven: bool,
    /// Whether the last attempt was a knock, and was answered.
    pub has_answered: bool,
    /// The time of the first failure since the last connection.
    pub failing_since: Option<Instant>,
    pub target: DialTarget,
    pub origin: DialReason,
    pub phase: DialPhase,
    /// The server that last accepted a connection at this address.
    pub server: Option<Arc<str>>,
    /// The datacenter at this address, if it is known.
    pub datacenter: Option<String>,
    pub backoff: RedialBackoff,
    /// When the last connection was lost.
    pub lost_at: Option<Instant>,
    pub last_error: Option<String>,
}

impl Entry {
    /// Creates an entry that is due.
    pub fn new(target: DialTarget, origin: DialReason, datacenter: Option<String>) -> Entry {
        Entry {
            demand: Demand::Always,
            is_awaited: origin == DialReason::Operator,
            is_proven: origin != DialReason::Members,
            has_answered: false,
            failing_since: None,
            target,
            origin,
            phase: DialPhase::Waiting(Instant::START),
            server: None,
            datacenter,
            backoff: RedialBackoff::default(),
            lost_at: None,
            last_error: None,
        }
    }

    /// Whether a server or a datacenter is unreachable without this connection.
    pub fn is_essential(&self) -> bool {
        matches!(self.demand, Demand::Always | Demand::Needed { need: DialNeed { is_urgent: true, .. }, .. })
    }

    /// Whether no other server can be relied on to find the target.
    pub fn is_watched(&self) -> bool {
        matches!(self.demand, Demand::Always | Demand::Needed { need: DialNeed { is_watcher: true, .. }, .. })
    }

    /// Makes the next attempt due by `at`. The result of a knock in flight would be outdated, and is ignored.
    pub fn hasten(&mut self, at: Instant) {
        match self.phase {
            DialPhase::Waiting(until) => self.phase = DialPhase::Waiting(at.min(until)),
            DialPhase::Trying(Attempt::Knock) => self.phase = DialPhase::Waiting(at),
            _ => {}
        }
    }

    /// Updates the demand from the datacenters that have this address. `datacenters` is the number of all remote ones.
    pub fn update_demand(&mut self, now: Instant, owners: &[&RemoteDatacenter], datacenters: usize) {
        let address = with_port(&self.target.address);
        self.is_proven = self.is_proven
            || owners.iter().flat_map(|owner| &owner.record.dialed).any(|dialed| with_port(dialed) == address);
        let needs =
            owners.iter().filter_map(|owner| Some((owner.links.need(&address, self.server.as_deref())?, owner)));
        let Some((need, owner)) = needs.max_by_key(|(need, owner)| (*need, &owner.name)) else {
            return self.demand = Demand::None;
        };
        let mut turn_at = if need.is_watcher { now } else { now + owner.links.turn_among(datacenters) };
        let is_worth_retrying = match self.demand {
            Demand::Needed { need: before, .. } if before == need => return,
            Demand::Needed { need: before, turn_at: earlier, .. } => {
                if (need.is_urgent, need.is_watcher) == (before.is_urgent, before.is_watcher) {
                    turn_at = earlier;
                }
                need.is_urgent != before.is_urgent || need.is_watcher && !before.is_watcher || need.life > before.life
            }
            Demand::None => need.is_urgent || self.is_proven,
            Demand::Always => false,
        };
        self.demand = Demand::Needed { datacenter: owner.name.clone(), need, since: now, turn_at };
        if !is_worth_retrying {
            return;
        }
        self.hasten(if self.is_proven { now } else { now + UNPROVEN_RETRY_DELAY });
        if let DialPhase::Waiting(_) = self.phase {
            (self.last_error, self.lost_at) = (None, Some(now));
            if self.is_proven || need.is_watcher {
                (self.backoff, self.failing_since) = (RedialBackoff::default(), None);
            }
        }
    }

    /// `has_room` says whether another handshake may follow its knock.
    pub fn next_dial_at(&self, next_attempts: &BTreeMap<String, Instant>, has_room: bool) -> Option<Instant> {
        let DialPhase::Waiting(until) = self.phase else { return None };
        match &self.demand {
            Demand::Always => Some(until),
            Demand::None => None,
            Demand::Needed { datacenter, need, since, turn_at } => {
                let at = until.max(*since.max(turn_at) + need.delay);
                if self.has_answered {
                    has_room.then_some(at)
                } else {
                    Some(at).max(next_attempts.get(datacenter).copied())
                }
            }
        }
    }

    /// `has_room` says whether another handshake may start without a knock.
    pub fn start_attempt(&mut self, now: Instant, has_room: bool) -> DialStep {
        let attempt = match std::mem::take(&mut self.has_answered) {
            true => Attempt::AfterKnock,
            false if !self.backoff.needs_knock(now) && (has_room || self.demand == Demand::Always) => Attempt::Blind,
            false => Attempt::Knock,
        };
        self.phase = DialPhase::Trying(attempt);
        match attempt {
            Attempt::Knock => {
                let knock = self.backoff.knock(self.failing_for(now), self.is_watched());
                DialStep::Knock(self.target.address.clone(), knock)
            }
            Attempt::AfterKnock | Attempt::Blind => DialStep::Handshake(Box::new(self.target.clone())),
        }
    }

    pub fn failing_for(&self, now: Instant) -> Duration {
        self.failing_since.map_or(Duration::ZERO, |since| now.saturating_since(since))
    }

    /// Counts a failure other than a rejection, and returns the shortest delay that may follow it.
    pub fn delay_after_failure(&mut self, now: Instant, retry_interval: Duration) -> Duration {
        self.backoff.delay_after_failure(retry_interval, self.lost_at.map(|lost_at| now.saturating_since(lost_at)))
    }

    /// Extends the delay after a failure if the next attempt is unlikely to help.
    pub fn extend_delay(&mut self, now: Instant, mut delay: Duration) -> Duration {
        let failing_for = now.saturating_since(*self.failing_since.get_or_insert(now));
        if !self.is_essential() {
            return optional_delay(failing_for);
        }
        if !self.is_watched() {
            delay = delay.max(bystander_delay(failing_for));
        }
        match self.demand {
            Demand::Needed { since, .. } if !self.is_proven => delay.max(unproven_delay(now.saturating_since(since))),
            _ => delay,
        }
    }
}
