//! Decides which servers to open WAN connections to.
//!
//! There are three kinds of targets: each configured address, a second server in that address's datacenter, and each
//! local server whose name sorts after this server's name. The caller dials the targets and reports the outcome of each
//! attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::Server;
use super::pool::IsExcluded;
use super::redial::{DELAY_MIN, RedialBackoff};
use crate::Instant;
use crate::backoff::with_jitter;
use crate::ca::invitation::{self, Invitation, InvitationError};
use crate::split_mix::SplitMix64;

/// The number of servers to connect to in one remote datacenter.
const CONNECTIONS_PER_DATACENTER: usize = 2;

/// A server to dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// An IP address or DNS name, with an optional port.
    pub address: String,
    /// The invitation to present.
    pub invitation: Option<Invitation>,
}

/// The reason why a target is dialed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialReason {
    /// `retry_join_wan`: retried for as long as the agent runs.
    Configured,
    /// `join -wan`: the address is kept for redialing only if the first attempt succeeds.
    Operator,
    /// A member of the LAN or WAN pool: retried for as long as the member is alive.
    Members,
}

/// The result of a connection attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A connection to the server with this name is open.
    Connected(Arc<str>),
    /// The address is this server's own, as happens when all servers have the same configuration.
    OwnAddress,
    /// The address belongs to the named datacenter, which is excluded from the pool.
    Excluded(String),
    /// The remote server rejected the handshake.
    Rejected(String),
    /// The remote server did not respond, or could not be verified.
    Failed(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Waiting(Instant),
    Dialing,
    Connected,
    /// The target's datacenter is excluded.
    Suspended,
}

#[derive(Clone, Debug)]
struct Entry {
    target: Target,
    origin: DialReason,
    phase: Phase,
    /// The server that last accepted a connection at this address.
    server: Option<Arc<str>>,
    /// The datacenter at this address, if it is known.
    datacenter: Option<String>,
    backoff: RedialBackoff,
    /// When the last connection was lost.
    lost_at: Option<Instant>,
    last_error: Option<String>,
}

/// The connections that this server maintains.
#[derive(Clone, Debug)]
pub struct DialSchedule {
    entries: Vec<Entry>,
    retry_interval: Duration,
    random: SplitMix64,
}

impl DialSchedule {
    /// Creates an empty schedule. `retry_interval` is the longest delay after an unanswered attempt.
    pub fn new(retry_interval: Duration, seed: u64) -> DialSchedule {
        DialSchedule { entries: Vec::new(), retry_interval, random: SplitMix64::new(seed) }
    }

    /// Adds an address, or the addresses in an invitation, as targets that are due immediately. Returns the addresses.
    ///
    /// # Errors
    /// The invitation is malformed.
    pub fn add(&mut self, text: &str, origin: DialReason) -> Result<Vec<String>, InvitationError> {
        let is_invitation = invitation::looks_like_invitation(text);
        let invitation = is_invitation.then(|| Invitation::parse(text)).transpose()?;
        let addresses = invitation.as_ref().map_or_else(|| vec![text.to_owned()], Invitation::wan_addresses);
        for address in &addresses {
            self.insert(Target { address: address.clone(), invitation: invitation.clone() }, origin);
        }
        Ok(addresses)
    }

    fn insert(&mut self, target: Target, origin: DialReason) {
        let phase = Phase::Waiting(Instant::START);
        // For `join -wan`, an operator is waiting for the result. Ignore the invitation's datacenter in that case, so
        // that the attempt is made even if the datacenter is excluded.
        let inviter = target.invitation.as_ref().filter(|_| origin != DialReason::Operator);
        let datacenter = inviter.map(|invitation| invitation.datacenter.clone());
        match self.entries.iter_mut().find(|entry| entry.target.address == target.address) {
            Some(_) if origin == DialReason::Members => {}
            Some(entry) => {
                entry.target.invitation = target.invitation.or(entry.target.invitation.take());
                (entry.datacenter, entry.backoff) = (datacenter, RedialBackoff::default());
                if matches!(entry.phase, Phase::Waiting(_) | Phase::Suspended) {
                    entry.phase = phase;
                }
                if entry.origin == DialReason::Members {
                    entry.origin = origin;
                }
            }
            None => self.entries.push(Entry {
                target,
                origin,
                phase,
                server: None,
                datacenter,
                backoff: RedialBackoff::default(),
                lost_at: None,
                last_error: None,
            }),
        }
    }

    /// Updates the targets from the pool members. `local` has the addresses of the local servers to dial, and `remote`
    /// has the live remote servers by address.
    pub fn set_members(&mut self, local: &BTreeSet<String>, remote: &BTreeMap<String, Server>) {
        self.entries.retain(|entry| {
            let address = &entry.target.address;
            entry.origin != DialReason::Members || local.contains(address) || remote.contains_key(address)
        });
        let local = local.iter().map(|address| Target { address: address.clone(), invitation: None });
        for target in local.chain(self.standby_targets(remote)) {
            self.insert(target, DialReason::Members);
        }
    }

    /// Returns a second server to dial in each datacenter that this server has dialed, as a standby in case the first
    /// server fails.
    fn standby_targets(&self, remote: &BTreeMap<String, Server>) -> Vec<Target> {
        let is_target = |(address, server): &(&String, &Server)| {
            let matches =
                |entry: &Entry| entry.target.address == **address || entry.server.as_ref() == Some(&server.name);
            self.entries.iter().any(matches)
        };
        let mut targets: BTreeMap<&str, Target> = BTreeMap::new();
        for entry in &self.entries {
            let Some(first) = remote.values().find(|server| Some(&server.name) == entry.server.as_ref()) else {
                continue;
            };
            let candidates = || remote.iter().filter(|(_, server)| server.datacenter == first.datacenter);
            if candidates().filter(is_target).count() < CONNECTIONS_PER_DATACENTER
                && let Some((address, _)) = candidates().find(|candidate| !is_target(candidate))
            {
                let target = Target { address: address.clone(), invitation: entry.target.invitation.clone() };
                targets.insert(&first.datacenter, target);
            }
        }
        targets.into_values().collect()
    }

    /// The last error of each target that is not connected, by address.
    pub fn failures(&self) -> BTreeMap<String, String> {
        self.entries
            .iter()
            .filter_map(|entry| Some((entry.target.address.clone(), entry.last_error.clone()?)))
            .collect()
    }

    /// Whether the server at this address was connected at the last call of [`DialSchedule::take_due_targets`].
    pub fn is_connected(&self, address: &str) -> bool {
        self.entries.iter().any(|entry| entry.target.address == address && entry.phase == Phase::Connected)
    }

    /// Cancels all delays, because this server has a new certificate.
    pub fn retry_now(&mut self) {
        for entry in &mut self.entries {
            entry.backoff = RedialBackoff::default();
            if let Phase::Waiting(until) = &mut entry.phase {
                *until = Instant::START;
            }
        }
    }

    /// The targets to dial now, given the connected servers. Report each result to [`DialSchedule::record_outcome`].
    pub fn take_due_targets(
        &mut self,
        now: Instant,
        connected: &BTreeSet<Arc<str>>,
        is_excluded: IsExcluded<'_>,
    ) -> Vec<Target> {
        let mut due = Vec::new();
        for entry in self.entries.iter_mut().filter(|entry| entry.phase != Phase::Dialing) {
            if entry.datacenter.as_deref().is_some_and(is_excluded) {
                (entry.phase, entry.last_error) = (Phase::Suspended, None);
            } else if entry.server.as_ref().is_some_and(|server| connected.contains(server)) {
                // Mark the target as connected even without dialing, because the remote server may have opened the
                // connection.
                (entry.phase, entry.last_error, entry.backoff) = (Phase::Connected, None, RedialBackoff::default());
            } else if entry.phase == Phase::Connected {
                entry.lost_at = Some(now);
                entry.phase = Phase::Waiting(now + with_jitter(DELAY_MIN / 2, self.random.next_u64()));
            } else if entry.deadline().is_none_or(|until| until <= now) {
                entry.phase = Phase::Dialing;
                due.push(entry.target.clone());
            }
        }
        due
    }

    /// When the next target is due.
    pub fn deadline(&self) -> Option<Instant> {
        self.entries.iter().filter_map(Entry::deadline).min()
    }

    /// Records the result of an attempt. Returns whether the result is a new error, which the caller logs.
    pub fn record_outcome(&mut self, now: Instant, address: &str, outcome: Outcome) -> bool {
        let Some(position) = self.entries.iter().position(|entry| entry.target.address == address) else { return true };
        let entry = &mut self.entries[position];
        let is_single_attempt = entry.origin == DialReason::Operator && entry.server.is_none();
        let (delay, error) = match outcome {
            Outcome::Connected(server) => {
                (entry.phase, entry.server, entry.last_error) = (Phase::Connected, Some(server), None);
                return false;
            }
            Outcome::OwnAddress => {
                self.entries.remove(position);
                return false;
            }
            _ if is_single_attempt => {
                self.entries.remove(position);
                return true;
            }
            Outcome::Excluded(datacenter) => {
                (entry.phase, entry.datacenter) = (Phase::Waiting(now + DELAY_MIN), Some(datacenter));
                return false;
            }
            Outcome::Rejected(error) => (entry.backoff.delay_after_rejection(self.retry_interval), error),
            Outcome::Failed(error) => {
                let outage = entry.lost_at.map(|lost_at| now.saturating_since(lost_at));
                (entry.backoff.delay_after_failure(self.retry_interval, outage), error)
            }
        };
        entry.phase = Phase::Waiting(now + with_jitter(delay, self.random.next_u64()));
        entry.last_error.replace(error) != entry.last_error
    }
}

impl Entry {
    fn deadline(&self) -> Option<Instant> {
        if let Phase::Waiting(until) = self.phase { Some(until) } else { None }
    }
}

#[cfg(test)]
mod tests;
