//! Resolves conflicts between two members that claim the same name or node ID.
//!
//! The current holder keeps the name or ID while it is reachable, so a conflict triggers a probe of the holder over UDP
//! and TCP. If a host was replaced or changed its address, the probe lets that host take over its old entry
//! immediately. Responses to pending joins are delayed until the probe ends.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::exchange::StreamPurpose;
use super::input::{Output, RequestId};
use super::machine::Gossip;
use super::member::Profile;
use super::membership::Conflict;
use super::table::{Slot, State};
use super::timers::Timer;
use super::wire::{Message, Request, Snapshot};
use agent_compat::time::Instant;

/// The maximum number of claims being checked at a time.
const PENDING_CLAIMS_MAX: usize = 64;

/// The maximum number of streams that wait for the outcome of one claim.
const WAITING_STREAMS_MAX: usize = 8;

/// The number of UDP pings sent to a holder, one per [`Timing::probe_timeout`](super::Timing::probe_timeout).
pub(super) const HOLDER_PINGS_MAX: u32 = 4;

/// A claim to the name or node ID of a live member.
#[derive(Debug)]
pub(super) struct IdentityClaim {
    /// The current holder's name.
    holder: Arc<str>,
    /// The claimant's latest profile.
    claimant: Arc<Profile>,
    incarnation: u64,
    /// Whether to broadcast the claimant's `Alive` message if the claim succeeds.
    spreads: bool,
    /// The claimant's state sync requests that have not been answered yet.
    waiting: Vec<(RequestId, Snapshot)>,
    asked: u32,
    /// Whether a UDP ping was acknowledged.
    is_answered: bool,
    /// Whether the TCP ping failed.
    is_stream_over: bool,
}

/// The pending claims, keyed by probe sequence number.
pub(super) type Claims = BTreeMap<u32, IdentityClaim>;

impl Gossip {
    /// Returns the member that holds the claimed name or ID, if that member can be probed.
    fn member_holding_claimed_identity(&self, conflict: &Conflict, claimant: &Profile) -> Option<Slot> {
        let holder = match conflict {
            Conflict::Name { .. } => self.table.find(&claimant.name),
            Conflict::Id { holder } => self.table.find(holder),
            Conflict::Network | Conflict::Full => None,
        };
        holder.filter(|slot| self.table.get(*slot).is_some_and(|entry| !self.is_me(&entry.profile.name)))
    }

    /// Starts probing the current holder of a name or ID that a broadcast assigns to another member. Returns whether a
    /// probe is in flight.
    pub(super) fn probe_claim_from_broadcast(
        &mut self,
        now: Instant,
        conflict: &Conflict,
        incarnation: u64,
        claimant: &Arc<Profile>,
        spreads: bool,
    ) -> bool {
        let Some(seq) = self.start_claim_probe(now, conflict, incarnation, claimant) else { return false };
        if let Some(claim) = self.claims.get_mut(&seq) {
            claim.spreads |= spreads;
        }
        true
    }

    /// Handles a state sync whose sender claims the name or ID of another member, by starting a probe of that member.
    /// Returns the sender's snapshot if the request must be answered immediately.
    pub(super) fn probe_claim_from_request(
        &mut self,
        now: Instant,
        conflict: &Conflict,
        request: RequestId,
        theirs: Snapshot,
    ) -> Option<Snapshot> {
        let Some(known) = theirs.members.iter().find(|known| known.profile.name == theirs.sender) else {
            return Some(theirs);
        };
        let (incarnation, claimant) = (known.incarnation, Arc::clone(&known.profile));
        let seq = self.start_claim_probe(now, conflict, incarnation, &claimant);
        match seq.and_then(|seq| self.claims.get_mut(&seq)) {
            Some(claim) if claim.waiting.len() < WAITING_STREAMS_MAX => {
                claim.spreads = true;
                claim.waiting.push((request, theirs));
                None
            }
            Some(_) | None => Some(theirs),
        }
    }

    /// Starts a probe of the holder unless one is in flight, and returns its sequence number. Returns `None` if the
    /// holder cannot be probed, or if a different claimant is already pending.
    fn start_claim_probe(
        &mut self,
        now: Instant,
        conflict: &Conflict,
        incarnation: u64,
        claimant: &Arc<Profile>,
    ) -> Option<u32> {
        let holder =
            Arc::clone(&self.table.get(self.member_holding_claimed_identity(conflict, claimant)?)?.profile.name);
        if let Some((seq, claim)) = self.claims.iter_mut().find(|(_, claim)| claim.holder == holder) {
            let is_same = claim.claimant.name == claimant.name
                && claim.claimant.id == claimant.id
                && claim.claimant.address == claimant.address;
            if is_same && claimant.revision > claim.claimant.revision {
                (claim.claimant, claim.incarnation) = (Arc::clone(claimant), incarnation);
            }
            return is_same.then_some(*seq);
        }
        if self.claims.len() >= PENDING_CLAIMS_MAX {
            return None;
        }
        let seq = self.next_sequence_number();
        let claim = IdentityClaim {
            holder: Arc::clone(&holder),
            claimant: Arc::clone(claimant),
            incarnation,
            spreads: false,
            waiting: Vec::new(),
            asked: 0,
            is_answered: false,
            is_stream_over: false,
        };
        self.claims.insert(seq, claim);
        self.ping_holder(now, seq);
        if let Some(to) = self.table.find(&holder).and_then(|slot| self.address_of(slot)) {
            let request = Request::Ping { target: holder, source: self.my_name(), messages: Vec::new() };
            let is_open = self.open_stream(to, StreamPurpose::Holder(seq), &request);
            if let Some(claim) = self.claims.get_mut(&seq) {
                claim.is_stream_over = !is_open;
            }
        }
        Some(seq)
    }

    /// Pings the holder again, or settles the claim if the holder has had enough time to respond.
    pub(super) fn ping_holder(&mut self, now: Instant, seq: u32) {
        let Some(claim) = self.claims.get_mut(&seq) else { return };
        if claim.asked >= HOLDER_PINGS_MAX || (claim.is_stream_over && claim.asked > 0) {
            let is_there = claim.is_answered;
            return self.settle_claim(now, seq, is_there);
        }
        claim.asked += 1;
        let target = Arc::clone(&claim.holder);
        if let Some(to) = self.table.find(&target).and_then(|slot| self.address_of(slot)) {
            self.send(to, &[Message::Ping { seq, target, source: self.my_name() }]);
        }
        self.timers.set(Timer::Claim(seq), now + self.config.timing.probe_timeout);
    }

    /// Handles a UDP ack and returns whether it belongs to a claim. The ack does not prove that the holder is alive: it
    /// may come from the claimant, if the claimant's host still has the holder's address.
    pub(super) fn handle_holder_ack(&mut self, seq: u32) -> bool {
        let claim = self.claims.get_mut(&seq);
        claim.map(|claim| claim.is_answered = true).is_some()
    }

    /// Handles the holder's TCP ack, which carries the responding agent's current profile revision.
    pub(super) fn handle_holder_stream_ack(&mut self, now: Instant, seq: u32, messages: &[Vec<u8>]) {
        let Some(claim) = self.claims.get(&seq) else { return };
        // If the holder has the claimant's node ID and the ack has the claimant's revision, then the holder and the
        // claimant are one agent with two addresses.
        let has_moved =
            self.table.find_by_node_id(claim.claimant.id).is_some_and(|entry| entry.profile.name == claim.holder);
        let is_its_life = |message: &[u8]| {
            matches!(Message::decode(message), Some(Message::Alive { name, revision, .. })
                if name == claim.claimant.name && revision == claim.claimant.revision)
        };
        let is_claimant = has_moved && messages.iter().any(|message| is_its_life(message));
        self.settle_claim(now, seq, !is_claimant);
    }

    /// Records that the TCP ping to a holder failed. A UDP ack may still arrive.
    pub(super) fn holder_stream_failed(&mut self, seq: u32) {
        if let Some(claim) = self.claims.get_mut(&seq) {
            claim.is_stream_over = true;
        }
    }

    fn settle_claim(&mut self, now: Instant, seq: u32, is_there: bool) {
        let Some(claim) = self.claims.remove(&seq) else { return };
        self.timers.cancel(Timer::Claim(seq));
        let IdentityClaim { holder, claimant, incarnation, spreads, waiting, .. } = claim;
        if is_there {
            if let Some(conflict) = self.find_admission_conflict(now, &claimant).filter(|_| waiting.is_empty()) {
                self.record_rejected_member(&claimant.name, claimant.address, conflict);
            }
            for (request, theirs) in waiting {
                match self.find_sender_conflict(now, &theirs) {
                    Some(conflict) => self.refuse_sender(request, &theirs, conflict),
                    None => self.respond_to_state_sync(now, request, theirs),
                }
            }
            return;
        }
        self.mark_holder_missing(now, &holder, incarnation, &claimant);
        let (name, revision) = (Arc::clone(&claimant.name), claimant.revision);
        self.handle_alive(now, &name, incarnation, revision, Some(claimant), spreads);
        for (request, theirs) in waiting {
            self.respond_to_state_sync(now, request, theirs);
        }
    }

    /// Marks an unreachable holder as missing, so that the claimant can take the holder's name or ID. Sends no `Dead`
    /// message if the claimant has the same name and supersedes the holder's entry. In that case, the message would
    /// make other members mark the claimant as failed.
    fn mark_holder_missing(&mut self, now: Instant, name: &Arc<str>, incarnation: u64, claimant: &Profile) {
        let Some(entry) = self.table.find(name).and_then(|slot| self.table.get_mut(slot)) else { return };
        entry.is_missing = true;
        let (is_living, known) = (entry.is_living(), entry.incarnation);
        let is_outbid = claimant.name == *name && incarnation >= known && claimant.revision > entry.profile.revision;
        if is_living && !is_outbid {
            let accuser = self.my_name();
            self.handle_dead(now, name, known, &accuser);
        }
    }

    /// Restarts the ping count after a local stall, during which acks may have been missed.
    pub(super) fn restart_holder_pings(&mut self) {
        self.claims.values_mut().for_each(|claim| claim.asked = 0);
    }

    /// Drops all pending claims and closes the streams that wait for them, because this member is leaving.
    pub(super) fn drop_claims(&mut self) {
        let waiting = std::mem::take(&mut self.claims).into_values().flat_map(|claim| claim.waiting);
        self.outputs.extend(waiting.map(|(request, _)| Output::Close { request }));
    }

    /// If a member was renamed, finds the entry with the member's old name and marks that entry as left. The search
    /// uses the node ID, because each data directory has its own ID. If the old entry is still alive, its address must
    /// match too.
    pub(super) fn retire_former_name(&mut self, now: Instant, profile: &Profile) {
        let Some(former) = self.table.find_by_node_id(profile.id) else { return };
        let (name, incarnation) = (Arc::clone(&former.profile.name), former.incarnation);
        let is_here = former.profile.address == profile.address && former.profile.revision < profile.revision;
        if name == profile.name || self.is_me(&name) {
            return;
        }
        match former.state {
            State::Alive | State::Suspect if is_here => self.handle_dead(now, &name, incarnation, &name.clone()),
            State::Failed => {
                if let Some(slot) = self.table.find(&name) {
                    self.mark_left(now, slot);
                }
            }
            State::Alive | State::Suspect | State::Left => {}
        }
    }

    /// Whether this is a stale profile of a member that has since been renamed.
    pub(super) fn is_former_name(&self, profile: &Profile) -> bool {
        self.table.find_by_node_id(profile.id).is_some_and(|holder| {
            holder.profile.name != profile.name
                && holder.profile.address == profile.address
                && holder.profile.revision >= profile.revision
        })
    }
}
