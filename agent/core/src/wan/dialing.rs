//! Decides which servers to open WAN connections to.
//!
//! There are three kinds of targets: each configured address, a second server in that address's datacenter, and each
//! local server whose name sorts after this server's name. The caller dials the targets and reports the outcome of each
//! attempt.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::Server;
use super::pool::DatacenterExclusionFn;
use super::redial::{DELAY_MIN, RedialBackoff};
use crate::Instant;
use crate::backoff::with_jitter;
use crate::ca::invitation::{self, Invitation, InvitationError};
use crate::split_mix::SplitMix64;

/// The number of servers to connect to in one remote datacenter.
const CONNECTIONS_PER_DATACENTER: usize = 2;

/// A server to dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialTarget {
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
    /// The target is a member of the LAN or WAN pool. It is retried for as long as that member is alive.
    Members,
}

/// The result of a connection attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DialOutcome {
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
enum DialPhase {
    Waiting(Instant),
    Dialing,
    Connected,
    /// The target is not dialed, because its datacenter is excluded from the WAN pool.
    Suspended,
}

#[derive(Clone, Debug)]
struct Entry {
    target: DialTarget,
    origin: DialReason,
    phase: DialPhase,
    /// The server that last accepted a connection at this address.
    server: Option<Arc<str>>,
    /// The datacenter at this address, if it is known.
    datacenter: Option<String>,
    backoff: RedialBackoff,
    /// When the last connection was lost.
    lost_at: Option<Instant>,
    last_error: Option<String>,
}

/// Tracks the servers that this server must stay connected to, and when to dial each of them.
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

    /// Schedules an address, or the addresses in an invitation, to be dialed immediately. Returns the addresses.
    ///
    /// # Errors
    /// The invitation is malformed.
    pub fn add_address_or_invitation(
        &mut self,
        text: &str,
        origin: DialReason,
    ) -> Result<Vec<String>, InvitationError> {
        let is_invitation = invitation::looks_like_invitation(text);
        let invitation = is_invitation.then(|| Invitation::parse(text)).transpose()?;
        let addresses = invitation.as_ref().map_or_else(|| vec![text.to_owned()], Invitation::wan_addresses);
        for address in &addresses {
            self.insert(DialTarget { address: address.clone(), invitation: invitation.clone() }, origin);
        }
        Ok(addresses)
    }

    fn insert(&mut self, target: DialTarget, origin: DialReason) {
        let phase = DialPhase::Waiting(Instant::START);
        // A datacenter can be excluded from the WAN pool, for example after its removal. Record the target's
        // datacenter, so that the target is not dialed while that is the case. Do not record it for `join -wan`: an
        // operator is waiting for the result, so the attempt must always be made.
        let inviter = target.invitation.as_ref().filter(|_| origin != DialReason::Operator);
        let datacenter = inviter.map(|invitation| invitation.datacenter.clone());
        match self.entries.iter_mut().find(|entry| entry.target.address == target.address) {
            Some(_) if origin == DialReason::Members => {}
            Some(entry) => {
                entry.target.invitation = target.invitation.or(entry.target.invitation.take());
                (entry.datacenter, entry.backoff) = (datacenter, RedialBackoff::default());
                if matches!(entry.phase, DialPhase::Waiting(_) | DialPhase::Suspended) {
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

    /// Updates the dial targets after a change of gossip membership.
    ///
    /// `local` has the addresses to dial in this datacenter. `remote` has the live servers of other datacenters, by
    /// address. Most of those are not dialed. For each datacenter that this server has already connected to, one more
    /// server is picked from `remote` as a standby.
    pub fn set_members(&mut self, local: &BTreeSet<String>, remote: &BTreeMap<String, Server>) {
        self.entries.retain(|entry| {
            let address = &entry.target.address;
            entry.origin != DialReason::Members || local.contains(address) || remote.contains_key(address)
        });
        let local = local.iter().map(|address| DialTarget { address: address.clone(), invitation: None });
        for target in local.chain(self.choose_standby_servers(remote)) {
            self.insert(target, DialReason::Members);
        }
    }

    /// Chooses a second server to dial in each remote datacenter that this server has connected to. That server is a
    /// standby: it keeps the datacenter reachable if the first server fails.
    fn choose_standby_servers(&self, remote: &BTreeMap<String, Server>) -> Vec<DialTarget> {
        let is_target = |(address, server): &(&String, &Server)| {
            let matches =
                |entry: &Entry| entry.target.address == **address || entry.server.as_ref() == Some(&server.name);
            self.entries.iter().any(matches)
        };
        let mut targets: BTreeMap<&str, DialTarget> = BTreeMap::new();
        for entry in &self.entries {
            let Some(first) = remote.values().find(|server| Some(&server.name) == entry.server.as_ref()) else {
                continue;
            };
            let candidates = || remote.iter().filter(|(_, server)| server.datacenter == first.datacenter);
            if candidates().filter(is_target).count() < CONNECTIONS_PER_DATACENTER
                && let Some((address, _)) = candidates().find(|candidate| !is_target(candidate))
            {
                let target = DialTarget { address: address.clone(), invitation: entry.target.invitation.clone() };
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
        self.entries.iter().any(|entry| entry.target.address == address && entry.phase == DialPhase::Connected)
    }

    /// Resets the backoff of every target, and makes waiting targets due now. Called when this server has a new
    /// certificate, with which a failed attempt may succeed.
    pub fn retry_now(&mut self) {
        for entry in &mut self.entries {
            entry.backoff = RedialBackoff::default();
            if let DialPhase::Waiting(until) = &mut entry.phase {
                *until = Instant::START;
            }
        }
    }

    /// The targets to dial now, given the connected servers. Report each result to [`DialSchedule::record_outcome`].
    pub fn take_due_targets(
        &mut self,
        now: Instant,
        connected: &BTreeSet<Arc<str>>,
        is_excluded: DatacenterExclusionFn<'_>,
    ) -> Vec<DialTarget> {
        let mut due = Vec::new();
        for entry in self.entries.iter_mut().filter(|entry| entry.phase != DialPhase::Dialing) {
            if entry.datacenter.as_deref().is_some_and(is_excluded) {
                (entry.phase, entry.last_error) = (DialPhase::Suspended, None);
            } else if entry.server.as_ref().is_some_and(|server| connected.contains(server)) {
                // A connection to the target is open. It counts even if the remote server was the one that dialed.
                (entry.phase, entry.last_error, entry.backoff) = (DialPhase::Connected, None, RedialBackoff::default());
            } else if entry.phase == DialPhase::Connected {
                entry.lost_at = Some(now);
                entry.phase = DialPhase::Waiting(now + with_jitter(DELAY_MIN / 2, self.random.next_u64()));
            } else if entry.next_dial_at().is_none_or(|until| until <= now) {
                entry.phase = DialPhase::Dialing;
                due.push(entry.target.clone());
            }
        }
        due
    }

    /// When the next target is due.
    pub fn deadline(&self) -> Option<Instant> {
        self.entries.iter().filter_map(Entry::next_dial_at).min()
    }

    /// Records the result of an attempt. Returns whether the result is a new error, which the caller logs.
    pub fn record_outcome(&mut self, now: Instant, address: &str, outcome: DialOutcome) -> bool {
        let Some(position) = self.entries.iter().position(|entry| entry.target.address == address) else { return true };
        let entry = &mut self.entries[position];
        let is_single_attempt = entry.origin == DialReason::Operator && entry.server.is_none();
        let (delay, error) = match outcome {
            DialOutcome::Connected(server) => {
                (entry.phase, entry.server, entry.last_error) = (DialPhase::Connected, Some(server), None);
                return false;
            }
            DialOutcome::OwnAddress => {
                self.entries.remove(position);
                return false;
            }
            _ if is_single_attempt => {
                self.entries.remove(position);
                return true;
            }
            DialOutcome::Excluded(datacenter) => {
                (entry.phase, entry.datacenter) = (DialPhase::Waiting(now + DELAY_MIN), Some(datacenter));
                return false;
            }
            DialOutcome::Rejected(error) => (entry.backoff.delay_after_rejection(self.retry_interval), error),
            DialOutcome::Failed(error) => {
                let outage = entry.lost_at.map(|lost_at| now.saturating_since(lost_at));
                (entry.backoff.delay_after_failure(self.retry_interval, outage), error)
            }
        };
        entry.phase = DialPhase::Waiting(now + with_jitter(delay, self.random.next_u64()));
        entry.last_error.replace(error) != entry.last_error
    }
}

impl Entry {
    fn next_dial_at(&self) -> Option<Instant> {
        if let DialPhase::Waiting(until) = self.phase { Some(until) } else { None }
    }
}

#[cfg(test)]
mod tests;
