//! Resolves conflicts between two members that claim the same name or node ID.
//!
//! The holder is the member that has the name or ID now. The claimant is the member that wants it. The holder keeps the
//! name or ID while it is reachable, so a conflict triggers a probe of the holder over UDP and TCP. Responses to
//! pending joins are delayed until the probe ends.
//!
//! If the probe shows that the holder is gone, the claimant takes over immediately. This is how a host gets its old
//! entry back after it was replaced or changed its address.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::exchange::StreamPurpose;
use super::input::{Output, RequestId};
use super::machine::Gossip;
use super::member::MemberProfile;
use super::membership::AdmissionConflict;
use super::table::{MemberSlot, MemberState};
use super::timers::Timer;
use super::wire::{Message, Request, StateSnapshot};
use agent_compat::time::Instant;

/// The maximum number of name or node ID conflicts that are being resolved at a time.
const IDENTITY_CLAIMS_MAX: usize = 64;

/// The maximum number of state sync requests that may wait for one conflict to be resolved.
const WAITING_SYNC_REQUESTS_MAX: usize = 8;

/// The number of UDP pings sent to the member that holds a contested name or ID, one per
/// [`Timing::probe_timeout`](super::Timing::probe_timeout).
pub(super) const PINGS_PER_CLAIM_MAX: u32 = 4;

/// A claim to the name or node ID of a live member.
#[derive(Debug)]
pub(super) struct IdentityClaim {
    /// The name of the member that currently holds the contested name or ID.
    holder: Arc<str>,
    /// The member that claims the name or ID, as it last described itself.
    claimant: Arc<MemberProfile>,
    incarnation: u64,
    /// Whether to broadcast the claimant's `Alive` message if the claim succeeds.
    spreads: bool,
    /// The state sync requests from the claiming member. They are answered when the conflict is resolved.
    waiting: Vec<(RequestId, StateSnapshot)>,
    asked: u32,
    /// Whether a UDP ping was acknowledged.
    is_answered: bool,
    /// Whether the TCP ping has ended without an ack: its stream failed or could not be opened.
    is_stream_over: bool,
}

/// The pending claims, keyed by probe sequence number.
pub(super) type IdentityClaims = BTreeMap<u32, IdentityClaim>;

impl Gossip {
    /// Returns the member that holds the claimed name or ID, if that member can be probed.
    fn find_conflicting_member(&self, conflict: &AdmissionConflict, claimant: &MemberProfile) -> Option<MemberSlot> {
        let holder = match conflict {
            AdmissionConflict::Name { .. } => self.table.find(&claimant.name),
            AdmissionConflict::Id { holder } => self.table.find(holder),
            AdmissionConflict::Network | AdmissionConflict::Full | AdmissionConflict::Version { .. } => None,
        };
        holder.filter(|slot| self.table.get(*slot).is_some_and(|entry| !self.is_me(&entry.profile.name)))
    }

    /// Handles a broadcast in which `claimant` uses the name or ID of another member, by starting a probe of that
    /// member. Returns whether a probe is in flight.
    pub(super) fn handle_conflicting_broadcast(
        &mut self,
        now: Instant,
        conflict: &AdmissionConflict,
        incarnation: u64,
        claimant: &Arc<MemberProfile>,
        spreads: bool,
    ) -> bool {
        let Some(seq) = self.probe_conflicting_member(now, conflict, incarnation, claimant) else { return false };
        if let Some(claim) = self.claims.get_mut(&seq) {
            claim.spreads |= spreads;
        }
        true
    }

    /// Handles a state sync request from a member that wants the name or ID of another member. Starts a probe to find
    /// out whether that other member is still there.
    ///
    /// `theirs` is the sender's state, from the request. Normally the request is queued until the probe ends, and the
    /// result is `None`. If the request cannot be queued, `theirs` is handed back, and the caller must respond
    /// immediately.
    pub(super) fn handle_conflicting_sync(
        &mut self,
        now: Instant,
        conflict: &AdmissionConflict,
        request: RequestId,
        theirs: StateSnapshot,
    ) -> Option<StateSnapshot> {
        let Some(known) = theirs.members.iter().find(|known| known.profile.name == theirs.sender) else {
            return Some(theirs);
        };
        let incarnation = known.incarnation;
        let claimant = Arc::clone(&known.profile);
        let seq = self.probe_conflicting_member(now, conflict, incarnation, &claimant);
        match seq.and_then(|seq| self.claims.get_mut(&seq)) {
            Some(claim) if claim.waiting.len() < WAITING_SYNC_REQUESTS_MAX => {
                claim.spreads = true;
                claim.waiting.push((request, theirs));
                None
            }
            Some(_) | None => Some(theirs),
        }
    }

    /// Starts a probe of the member whose name or ID `claimant` wants, and returns the probe's sequence number. A probe
    /// that is already in flight for the same claimant is reused.
    ///
    /// Returns `None` if the member cannot be probed, or is already being probed for a different claimant.
    fn probe_conflicting_member(
        &mut self,
        now: Instant,
        conflict: &AdmissionConflict,
        incarnation: u64,
        claimant: &Arc<MemberProfile>,
    ) -> Option<u32> {
        let holder = Arc::clone(&self.table.get(self.find_conflicting_member(conflict, claimant)?)?.profile.name);
        if let Some((seq, claim)) = self.claims.iter_mut().find(|(_, claim)| claim.holder == holder) {
            let is_same = claim.claimant.name == claimant.name
                && claim.claimant.id == claimant.id
                && claim.claimant.address == claimant.address;
            if is_same && claimant.revision > claim.claimant.revision {
                (claim.claimant, claim.incarnation) = (Arc::clone(claimant), incarnation);
            }
            return is_same.then_some(*seq);
        }
        if self.claims.len() >= IDENTITY_CLAIMS_MAX {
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
        self.ping_conflicting_member(now, seq);
        if let Some(to) = self.table.find(&holder).and_then(|slot| self.address_of(slot)) {
            let request = Request::Ping { target: holder, source: self.my_name(), messages: Vec::new() };
            let is_open = self.open_stream(to, StreamPurpose::Holder(seq), &request);
            if let Some(claim) = self.claims.get_mut(&seq) {
                claim.is_stream_over = !is_open;
            }
        }
        Some(seq)
    }

    /// Sends another UDP ping to the member that holds a contested name or ID. If that member has had enough time to
    /// respond, resolves the conflict instead.
    pub(super) fn ping_conflicting_member(&mut self, now: Instant, seq: u32) {
        let Some(claim) = self.claims.get_mut(&seq) else { return };
        if claim.asked >= PINGS_PER_CLAIM_MAX || (claim.is_stream_over && claim.asked > 0) {
            let is_there = claim.is_answered;
            return self.resolve_identity_claim(now, seq, is_there);
        }
        claim.asked += 1;
        let target = Arc::clone(&claim.holder);
        let delay = self.table.find(&target).map(|slot| self.delay_of(slot)).unwrap_or_default();
        if let Some(to) = self.table.find(&target).and_then(|slot| self.address_of(slot)) {
            self.send(to, &[Message::Ping { seq, target, source: self.my_name() }]);
        }
        self.timers.set(Timer::Claim(seq), now + self.config.timing.probe_timeout + delay);
    }

    /// Handles a UDP ack. Returns whether it answers a ping that was sent to resolve a name or ID conflict.
    ///
    /// The ack does not prove that the current holder of the name or ID is alive. The holder's address and the
    /// claimant's address may belong to the same host, so the claimant itself may have answered.
    pub(super) fn handle_udp_ack_for_claim(&mut self, seq: u32) -> bool {
        let claim = self.claims.get_mut(&seq);
        claim.map(|claim| claim.is_answered = true).is_some()
    }

    /// Handles the ack of a TCP ping that was sent to resolve a name or ID conflict. `messages` includes the
    /// responder's `Alive` message, with its current `MemberProfile::revision`.
    pub(super) fn handle_tcp_ack_for_claim(&mut self, now: Instant, seq: u32, messages: &[Vec<u8>]) {
        let Some(claim) = self.claims.get(&seq) else { return };
        // The ack may not mean that there are two members. A member can change its address and still be reachable at
        // the old one. It then looks like a claimant to its own entry, and also answers the ping to the holder.
        //
        // Recognize this case by two signs: the claimant has the holder's node ID, and the `Alive` message in the ack
        // has the claimant's name and `revision`.
        let has_moved =
            self.table.find_by_node_id(claim.claimant.id).is_some_and(|entry| entry.profile.name == claim.holder);
        let is_its_life = |message: &[u8]| {
            matches!(Message::decode(message), Some(Message::Alive { name, revision, .. })
                if name == claim.claimant.name && revision == claim.claimant.revision)
        };
        let is_claimant = has_moved && messages.iter().any(|message| is_its_life(message));
        self.resolve_identity_claim(now, seq, !is_claimant);
    }

    /// Records that the TCP ping to the holder of a contested name or ID failed. A UDP ack may still arrive.
    pub(super) fn handle_tcp_failure_for_claim(&mut self, seq: u32) {
        if let Some(claim) = self.claims.get_mut(&seq) {
            claim.is_stream_over = true;
        }
    }

    fn resolve_identity_claim(&mut self, now: Instant, seq: u32, is_there: bool) {
        let Some(claim) = self.claims.remove(&seq) else { return };
        self.timers.cancel(Timer::Claim(seq));
        let IdentityClaim { holder, claimant, incarnation, spreads, waiting, .. } = claim;
        if is_there {
            if let Some(conflict) = self.find_reason_to_reject_member(now, &claimant).filter(|_| waiting.is_empty()) {
                self.record_rejected_member(&claimant.name, claimant.address, conflict);
            }
            for (request, theirs) in waiting {
                match self.find_conflict_with_sender(now, &theirs) {
                    Some(conflict) => self.refuse_sender(request, &theirs, conflict),
                    None => self.respond_to_state_sync(now, request, theirs),
                }
            }
            return;
        }
        self.mark_conflicting_member_missing(now, &holder, incarnation, &claimant);
        let name = Arc::clone(&claimant.name);
        let revision = claimant.revision;
        self.handle_alive(now, &name, incarnation, revision, Some(claimant), spreads);
        for (request, theirs) in waiting {
            self.respond_to_state_sync(now, request, theirs);
        }
    }

    /// Frees the name and ID of the member `name` for `claimant`, after that member has failed to answer the probe. It
    /// does so by setting the member's `is_missing` flag. Normally it also declares the member dead.
    ///
    /// The claimant may have the same name and a higher `revision`, so that its profile replaces the old one. No `Dead`
    /// message is sent in that case. The message identifies a member only by name, so other members would mark the
    /// claimant as failed.
    fn mark_conflicting_member_missing(
        &mut self,
        now: Instant,
        name: &Arc<str>,
        incarnation: u64,
        claimant: &MemberProfile,
    ) {
        let Some(entry) = self.table.find(name).and_then(|slot| self.table.get_mut(slot)) else { return };
        entry.is_missing = true;
        let is_living = entry.is_alive_or_suspect();
        let known = entry.incarnation;
        let is_outbid = claimant.name == *name && incarnation >= known && claimant.revision > entry.profile.revision;
        if is_living && !is_outbid {
            let accuser = self.my_name();
            self.handle_dead(now, name, known, &accuser);
        }
    }

    /// Resets the number of pings sent to each holder of a contested name or ID. Called after this process has stalled,
    /// because it may have missed acks.
    pub(super) fn restart_pings_for_claims(&mut self) {
        self.claims.values_mut().for_each(|claim| claim.asked = 0);
    }

    /// Abandons all unresolved name and ID conflicts, because this member is leaving. State sync requests that are
    /// still waiting get no response: their streams are closed.
    pub(super) fn drop_identity_claims(&mut self) {
        let waiting = std::mem::take(&mut self.claims).into_values().flat_map(|claim| claim.waiting);
        self.outputs.extend(waiting.map(|(request, _)| Output::Close { request }));
    }

    /// If a member was renamed, finds the entry with the member's old name and marks that entry as left. The search
    /// uses the node ID, because each data directory has its own ID. If the old entry is still alive, its address must
    /// match too.
    pub(super) fn retire_former_name(&mut self, now: Instant, profile: &MemberProfile) {
        let Some(former) = self.table.find_by_node_id(profile.id) else { return };
        let name = Arc::clone(&former.profile.name);
        let incarnation = former.incarnation;
        let is_here = former.profile.address == profile.address && former.profile.revision < profile.revision;
        if name == profile.name || self.is_me(&name) {
            return;
        }
        match former.state {
            MemberState::Alive | MemberState::Suspect if is_here => {
                self.handle_dead(now, &name, incarnation, &name.clone())
            }
            MemberState::Failed => {
                if let Some(slot) = self.table.find(&name) {
                    self.mark_left(now, slot);
                }
            }
            MemberState::Alive | MemberState::Suspect | MemberState::Left => {}
        }
    }

    /// Whether this is a stale profile of a member that has since been renamed.
    pub(super) fn is_profile_from_before_rename(&self, profile: &MemberProfile) -> bool {
        self.table.find_by_node_id(profile.id).is_some_and(|holder| {
            holder.profile.name != profile.name
                && holder.profile.address == profile.address
                && holder.profile.revision >= profile.revision
        })
    }
}
