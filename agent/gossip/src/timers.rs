//! The timers of the gossip state machine. Each timer has one deadline; setting a timer again replaces its deadline.

use std::collections::{BTreeMap, BTreeSet};

use super::table::MemberSlot;
use agent_compat::time::Instant;

/// A scheduled action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Timer {
    /// Send queued broadcasts.
    Gossip,
    /// Evaluate the previous probe and start the next.
    Probe,
    /// The direct probe timed out: probe indirectly.
    ProbeTimeout,
    /// A probe on behalf of another member timed out.
    Relay(u32),
    /// A suspicion timed out: mark the member as failed.
    Suspect(MemberSlot),
    /// Start a full state sync.
    Exchange,
    /// Try to reach a failed member.
    Reconnect,
    /// Remove failed and left members whose retention has expired.
    Reap,
    /// The leave timeout expired.
    Leave,
    /// Resend a keyring query to unresponsive members, or complete it.
    Keys(u64),
    /// Send another ping to the member that holds a contested name or ID, or decide which member gets that name or ID.
    Claim(u32),
}

impl Timer {
    fn description(self) -> &'static str {
        match self {
            Timer::Gossip => "waiting to send the next gossip broadcast",
            Timer::Probe => "waiting to send the next gossip ping to a member",
            Timer::ProbeTimeout => "waiting for a member to answer a ping",
            Timer::Relay(_) => "waiting for a member to answer a relayed ping",
            Timer::Suspect(_) => "waiting to mark an unresponsive member as failed",
            Timer::Exchange => "waiting for the next full sync of the member list",
            Timer::Reconnect => "waiting to reconnect to a failed member",
            Timer::Reap => "waiting to remove departed members from the member list",
            Timer::Leave => "waiting for this agent to finish leaving the cluster",
            Timer::Keys(_) => "waiting for members to answer a keyring request",
            Timer::Claim(_) => "checking whether another member still uses a conflicting node name",
        }
    }
}

/// All timers.
#[derive(Debug, Default)]
pub(super) struct Timers {
    due: BTreeSet<(Instant, Timer)>,
    at: BTreeMap<Timer, Instant>,
}

impl Timers {
    pub(super) fn set(&mut self, timer: Timer, at: Instant) {
        self.cancel(timer);
        self.at.insert(timer, at);
        self.due.insert((at, timer));
    }

    /// Sets a timer, unless it is already set to expire no later than `at`.
    pub(super) fn set_if_earlier(&mut self, timer: Timer, at: Instant) {
        if self.at.get(&timer).is_none_or(|set| *set > at) {
            self.set(timer, at);
        }
    }

    pub(super) fn is_set(&self, timer: Timer) -> bool {
        self.at.contains_key(&timer)
    }

    pub(super) fn cancel(&mut self, timer: Timer) {
        if let Some(at) = self.at.remove(&timer) {
            self.due.remove(&(at, timer));
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Timers::default();
    }

    /// Removes and returns the earliest expired timer.
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<Timer> {
        let (at, timer) = *self.due.first()?;
        if at > now {
            return None;
        }
        self.cancel(timer);
        Some(timer)
    }

    pub(super) fn next_deadline(&self) -> Option<(Instant, &'static str)> {
        self.due.first().map(|(at, timer)| (*at, timer.description()))
    }
}
