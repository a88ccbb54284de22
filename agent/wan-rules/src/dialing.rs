//! Decides which servers to open WAN connections to.
//!
//! There are three kinds of targets: configured addresses, the local servers whose names sort after this server's name,
//! and the addresses of federated datacenters. An address of a federated datacenter, even a configured one, is dialed
//! only while [`super::topology`] needs it. The caller dials the targets and reports the outcome of each attempt.

mod entry;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_core::datacenters::DatacenterRecord;

use self::entry::{Attempt, Demand, DialPhase, Entry};
use super::datacenter_of;
use super::pool::DatacenterExclusionFn;
use super::redial::{DELAY_MIN, RedialBackoff};
pub use super::redial::{KNOCK_TIMEOUT, Knock};
use agent_core::Instant;
use agent_core::backoff::with_jitter;
use agent_core::ca::invitation::{self, Invitation, InvitationError};
use agent_core::split_mix::SplitMix64;

use super::topology::DatacenterLinks;

/// The default WAN port.
pub const PORT: u16 = 8302;

/// The time between the starts of two attempts to reach one datacenter. The first often makes the second unnecessary.
const ATTEMPT_SPACING: Duration = Duration::from_millis(750);

/// The limit on concurrent handshakes with federated datacenters. On a thin uplink, more would all time out.
const HANDSHAKES_MAX: usize = 4;

/// The error of an address at which no handshake was tried, because it has not answered a knock.
pub const NO_ANSWER_ERROR: &str = "the server does not respond";

/// A federated datacenter, and the current connections to it.
#[derive(Clone, Debug)]
pub struct RemoteDatacenter {
    /// The name.
    pub name: String,
    /// The durable record.
    pub record: DatacenterRecord,
    /// The connections.
    pub links: DatacenterLinks,
}

/// A server to dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialTarget {
    /// An IP address or DNS name, with an optional port.
    pub address: String,
    /// The invitation to present.
    pub invitation: Option<Invitation>,
}

/// An attempt that is due.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DialStep {
    /// Open a connection, and call [`DialSchedule::record_outcome`].
    Handshake(Box<DialTarget>),
    /// Test whether a server listens at the address, and call [`DialSchedule::record_knock`].
    Knock(String, Knock),
}

impl DialStep {
    /// The address to try.
    pub fn address(&self) -> &str {
        match self {
            DialStep::Handshake(target) => &target.address,
            DialStep::Knock(address, _) => address,
        }
    }
}

/// The reason why a target is dialed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DialReason {
    /// `retry_join_wan`: retried for as long as the agent runs.
    Configured,
    /// `join -wan`: the address is kept for redialing only if the first attempt succeeds.
    Operator,
    /// The target is a local server or belongs to a federated datacenter. It is retried for as long as that is so.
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

/// Tracks the servers that this server must stay connected to, and when to dial each of them.
#[derive(Clone, Debug)]
pub struct DialSchedule {
    entries: Vec<Entry>,
    /// When the next attempt to reach each datacenter may start.
    next_attempts: BTreeMap<String, Instant>,
    retry_interval: Duration,
    random: SplitMix64,
}

impl DialSchedule {
    /// Creates an empty schedule. `retry_interval` is the longest delay after an unanswered attempt.
    pub fn new(retry_interval: Duration, seed: u64) -> DialSchedule {
        DialSchedule {
            entries: Vec::new(),
            next_attempts: BTreeMap::new(),
            retry_interval,
            random: SplitMix64::new(seed),
        }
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
        // A datacenter can be excluded from the WAN pool, for example after its removal. Record the target's
        // datacenter, so that the target is not dialed while that is the case. Do not record it for `join -wan`: an
        // operator is waiting for the result, so the attempt must always be made.
        let inviter = target.invitation.as_ref().filter(|_| origin != DialReason::Operator);
        let datacenter = inviter.map(|invitation| invitation.datacenter.clone());
        match self.entries.iter_mut().find(|entry| entry.target.address == target.address) {
            Some(_) if origin == DialReason::Members => {}
            Some(entry) => {
                entry.is_awaited = origin == DialReason::Operator;
                entry.target.invitation = target.invitation.or(entry.target.invitation.take());
                (entry.datacenter, entry.backoff) = (datacenter, RedialBackoff::default());
                entry.hasten(Instant::START);
                if entry.phase == DialPhase::Suspended {
                    entry.phase = DialPhase::Waiting(Instant::START);
                }
                if entry.origin == DialReason::Members {
                    entry.origin = origin;
                }
            }
            None if origin == DialReason::Members => {
                // After a simultaneous start, the servers must not all dial the same addresses first.
                let position = self.random.next_below(self.entries.len() + 1);
                self.entries.insert(position, Entry::new(target, origin, datacenter));
            }
            None => self.entries.push(Entry::new(target, origin, datacenter)),
        }
    }

    /// Updates the dial targets. `local` has the addresses to dial in this datacenter.
    pub fn set_members(&mut self, now: Instant, local: &BTreeSet<String>, remote: &[RemoteDatacenter]) {
        // Datacenters behind NAT may advertise the same private address.
        let mut owners: BTreeMap<String, Vec<&RemoteDatacenter>> = BTreeMap::new();
        for datacenter in remote {
            for address in datacenter.links.addresses().chain(datacenter.record.all_addresses().cloned()) {
                owners.entry(with_port(&address)).or_default().push(datacenter);
            }
        }
        self.next_attempts.retain(|_, at| *at > now);
        self.entries.retain(|entry| {
            let address = &entry.target.address;
            entry.origin != DialReason::Members || local.contains(address) || owners.contains_key(address)
        });
        let known: BTreeSet<String> = self.entries.iter().map(|entry| with_port(&entry.target.address)).collect();
        for address in local.iter().chain(owners.keys().filter(|address| !known.contains(*address))) {
            self.insert(DialTarget { address: address.clone(), invitation: None }, DialReason::Members);
        }
        for entry in &mut self.entries {
            let mut owners = owners.get(&with_port(&entry.target.address)).cloned().unwrap_or_default();
            owners.extend(remote.iter().find(|datacenter| Some(&datacenter.name) == entry.datacenter.as_ref()));
            if owners.is_empty() || entry.is_awaited || local.contains(&entry.target.address) {
                entry.demand = Demand::Always;
            } else {
                entry.update_demand(now, &owners, remote.len());
            }
        }
    }

    /// The last error of each target that is essential but not connected, by address.
    pub fn failures(&self) -> BTreeMap<String, String> {
        self.entries
            .iter()
            .filter(|entry| entry.is_essential())
            .filter_map(|entry| Some((entry.target.address.clone(), entry.last_error.clone()?)))
            .collect()
    }

    /// The server at this address, if it was connected at the last call of [`DialSchedule::take_due_targets`].
    pub fn connected_server(&self, address: &str) -> Option<&str> {
        self.entries
            .iter()
            .find(|entry| entry.target.address == address && entry.phase == DialPhase::Connected)?
            .server
            .as_deref()
    }

    /// Resets the backoff of the essential targets, and makes them due now. Called when this server has a new
    /// certificate, with which a failed attempt may succeed.
    pub fn retry_now(&mut self) {
        for entry in self.entries.iter_mut().filter(|entry| entry.is_essential()) {
            entry.backoff = RedialBackoff::default();
            entry.hasten(Instant::START);
        }
    }

    /// The attempts to start now, given the connected servers.
    pub fn take_due_targets(
        &mut self,
        now: Instant,
        connected: &BTreeSet<Arc<str>>,
        is_excluded: DatacenterExclusionFn<'_>,
    ) -> Vec<DialStep> {
        // Try failed and unproven targets last.
        self.entries.compact_sort_by_key(|entry| {
            (if let DialPhase::Waiting(until) = entry.phase { Some(until) } else { None }, !entry.is_proven)
        });
        let mut due = Vec::new();
        let mut answered = self.count_in_flight(Attempt::AfterKnock);
        let mut blind = self.count_in_flight(Attempt::Blind);
        for entry in self.entries.iter_mut().filter(|entry| !matches!(entry.phase, DialPhase::Trying(_))) {
            if entry.datacenter.as_deref().is_some_and(is_excluded) {
                (entry.phase, entry.last_error) = (DialPhase::Suspended, None);
            } else if entry.server.as_ref().is_some_and(|server| connected.contains(server)) {
                // A connection to the target is open. It counts even if the remote server was the one that dialed.
                (entry.phase, entry.last_error, entry.backoff) = (DialPhase::Connected, None, RedialBackoff::default());
                (entry.is_awaited, entry.has_answered) = (false, false);
            } else if entry.phase == DialPhase::Connected {
                entry.lost_at = Some(now);
                entry.phase = DialPhase::Waiting(now + with_jitter(DELAY_MIN / 2, self.random.next_u64()));
            } else {
                if entry.phase == DialPhase::Suspended {
                    entry.phase = DialPhase::Waiting(now);
                }
                if entry.next_dial_at(&self.next_attempts, answered < HANDSHAKES_MAX).is_none_or(|at| at > now) {
                    continue;
                }
                // Blind handshakes may all be unanswered, so they hold up none that follows an answered knock.
                due.push(entry.start_attempt(now, answered + blind < HANDSHAKES_MAX));
                if let Demand::Needed { datacenter, .. } = &entry.demand {
                    self.next_attempts.insert(datacenter.clone(), now + ATTEMPT_SPACING);
                    answered += usize::from(entry.phase == DialPhase::Trying(Attempt::AfterKnock));
                    blind += usize::from(entry.phase == DialPhase::Trying(Attempt::Blind));
                }
            }
        }
        due
    }

    fn count_in_flight(&self, attempt: Attempt) -> usize {
        let limited = self.entries.iter().filter(|entry| entry.demand != Demand::Always);
        limited.filter(|entry| entry.phase == DialPhase::Trying(attempt)).count()
    }

    /// When the next target is due.
    pub fn deadline(&self) -> Option<Instant> {
        let has_room = self.count_in_flight(Attempt::AfterKnock) < HANDSHAKES_MAX;
        self.entries.iter().filter_map(|entry| entry.next_dial_at(&self.next_attempts, has_room)).min()
    }

    /// Records the result of a knock. Returns whether [`NO_ANSWER_ERROR`] is a new error, which the caller logs.
    pub fn record_knock(&mut self, now: Instant, address: &str, has_answered: bool) -> bool {
        let mut knocking = self.entries.iter_mut().filter(|entry| entry.phase == DialPhase::Trying(Attempt::Knock));
        let Some(entry) = knocking.find(|entry| entry.target.address == address) else { return false };
        if has_answered {
            (entry.phase, entry.has_answered) = (DialPhase::Waiting(now), true);
            return false;
        }
        let delay = entry.delay_after_failure(now, self.retry_interval);
        let delay = with_jitter(entry.extend_delay(now, delay), self.random.next_u64());
        entry.phase = DialPhase::Waiting(now + delay.saturating_sub(KNOCK_TIMEOUT).max(DELAY_MIN));
        let is_first_error = entry.last_error.is_none();
        entry.last_error.get_or_insert_with(|| NO_ANSWER_ERROR.to_owned());
        is_first_error && entry.is_essential()
    }

    /// Records the result of a handshake. Returns whether the result is a new error, which the caller logs.
    pub fn record_outcome(&mut self, now: Instant, address: &str, outcome: DialOutcome) -> bool {
        let Some(position) = self.entries.iter().position(|entry| entry.target.address == address) else {
            return false;
        };
        let entry = &mut self.entries[position];
        let is_single_attempt = entry.origin == DialReason::Operator && entry.server.is_none();
        entry.is_awaited = false;
        let (delay, error) = match outcome {
            DialOutcome::Connected(server) => {
                (entry.is_proven, entry.failing_since) = (true, None);
                if entry.origin != DialReason::Members {
                    entry.datacenter = Some(datacenter_of(&server).to_owned());
                }
                (entry.phase, entry.server, entry.last_error) = (DialPhase::Connected, Some(server), None);
                return false;
            }
            DialOutcome::OwnAddress if entry.origin == DialReason::Members => (
                entry.backoff.delay_after_rejection(self.retry_interval),
                "the address leads to this server or its hub".to_owned(),
            ),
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
                let failing_for = entry.failing_for(now);
                let is_watched = entry.is_watched();
                entry.backoff.start_knocking(now, failing_for, is_watched);
                (entry.delay_after_failure(now, self.retry_interval), error)
            }
        };
        let delay = entry.extend_delay(now, delay);
        entry.phase = DialPhase::Waiting(now + with_jitter(delay, self.random.next_u64()));
        entry.last_error.replace(error) != entry.last_error && entry.is_essential()
    }
}

/// Adds the default port to an IP address without one.
fn with_port(address: &str) -> String {
    address.parse().map_or_else(|_| address.to_owned(), |ip| SocketAddr::new(ip, PORT).to_string())
}

#[cfg(test)]
mod tests;
