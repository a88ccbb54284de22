//! Applies alive, suspect and failed messages to the member table.
//!
//! Precedence follows SWIM (Das et al., 2002, section 4.2). A higher incarnation wins. At the same incarnation, suspect
//! overrides alive, and failed overrides both. Only a member itself increments its incarnation. This module also
//! validates names, node IDs and addresses.

use std::net::SocketAddr;
use std::sync::Arc;

use super::delay::ROUND_TRIPS_PER_EXCHANGE;
use super::input::{Diagnostic, Event};
use super::machine::Gossip;
use super::member::{MemberProfile, Tags};
use super::queue::BroadcastSubject;
use super::suspicion::Suspicion;
use super::table::{Entry, LOCAL_SLOT, MemberSlot, MemberState};
use super::timers::Timer;
use super::wire::{MEMBERS_MAX, Message};
use agent_compat::time::Instant;

/// The maximum amount by which one message may advance an incarnation: about a century in milliseconds. A larger jump
/// could leave a member with no higher incarnation to use in a refutation.
const INCARNATION_JUMP_MAX: u64 = 1 << 42;

/// The reason a member is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum AdmissionConflict {
    /// The name belongs to a live member at another address.
    Name { holder: SocketAddr },
    /// The node ID belongs to a live member.
    Id { holder: Arc<str> },
    /// The address is outside the allowed networks.
    Network,
    /// There are too many members.
    Full,
    /// The member's version is too old.
    Version { reason: String },
}

impl Gossip {
    /// Handles an `Alive` message. `spreads` selects whether to rebroadcast the message, and is false if the rest of
    /// the pool already has the information.
    pub(super) fn handle_alive(
        &mut self,
        now: Instant,
        name: &Arc<str>,
        incarnation: u64,
        revision: u64,
        profile: Option<Arc<MemberProfile>>,
        spreads: bool,
    ) {
        if self.is_me(name) {
            return self.handle_alive_for_local_member(now, incarnation, profile.as_deref());
        }
        if self.is_excluded_from_pool(name) {
            return;
        }
        if let Some(profile) = &profile {
            let known = self.table.find(name).and_then(|slot| self.table.get(slot));
            // A higher incarnation at another address or with another ID is no evidence that the known member is alive.
            let is_outdated = |entry: &Entry| {
                let is_same_node = profile.id == entry.profile.id && profile.address == entry.profile.address;
                profile.revision <= entry.profile.revision && (incarnation <= entry.incarnation || !is_same_node)
            };
            if known.is_some_and(is_outdated) || self.is_profile_from_before_rename(profile) {
                // Ignore this outdated message. It describes the member's old address, the member's old name, or a
                // previous holder of the name.
                return;
            }
            self.retire_former_name(now, profile);
            if let Some(conflict) = self.find_reason_to_reject_member(now, profile) {
                if !self.handle_conflicting_broadcast(now, &conflict, incarnation, profile, spreads) {
                    self.record_rejected_member(name, profile.address, conflict);
                }
                return;
            }
        }
        match self.table.find(name) {
            Some(slot) => self.update_alive_member(now, slot, incarnation, revision, profile, spreads),
            // Add the unknown member only if the message includes `profile`, with the member's address, ID and tags.
            // Otherwise wait for the next full state sync to supply them.
            None => profile.into_iter().for_each(|profile| self.add_alive_member(now, profile, incarnation, spreads)),
        }
    }

    fn add_alive_member(&mut self, now: Instant, profile: Arc<MemberProfile>, incarnation: u64, spreads: bool) {
        let name = Arc::clone(&profile.name);
        let entry = Entry::new(profile, incarnation, MemberState::Alive, now);
        let slot = self.table.insert(entry, &mut self.rng);
        if let Some(intent) = self.intents.take_intent(&name)
            && let Some(entry) = self.table.get_mut(slot)
        {
            entry.time = intent.time;
            entry.leaving = intent.leaves;
        }
        if spreads {
            self.broadcast_alive(now, slot, true);
        }
        self.emit_member_event(slot, Event::MemberUp);
        self.start_periodic_timers(now);
    }

    fn update_alive_member(
        &mut self,
        now: Instant,
        slot: MemberSlot,
        incarnation: u64,
        revision: u64,
        profile: Option<Arc<MemberProfile>>,
        spreads: bool,
    ) {
        let Some(entry) = self.table.get_mut(slot) else { return };
        if !is_plausible_incarnation(entry.incarnation, incarnation) {
            return;
        }
        let fresh = profile.filter(|profile| profile.revision == revision && revision > entry.profile.revision);
        // Normally, only a higher incarnation marks a member as alive again. The exception is a member that has moved
        // to a new address, and is marked `is_missing` because its old address no longer responds. Its new incarnation
        // may arrive before the `MemberProfile` with the new address. So that profile also marks the member as alive,
        // although the incarnation is unchanged.
        let is_found = entry.is_missing && fresh.is_some() && incarnation == entry.incarnation;
        let is_newer = incarnation > entry.incarnation || is_found;
        if !is_newer && (fresh.is_none() || !entry.is_alive_or_suspect()) {
            return;
        }
        let was_living = entry.is_alive_or_suspect();
        let is_changed = fresh.is_some();
        if is_newer {
            entry.incarnation = incarnation;
            entry.suspicion = None;
            entry.is_missing = false;
            entry.leaving &= was_living;
            self.timers.cancel(Timer::Suspect(slot));
            if entry.state != MemberState::Alive {
                self.table.set_state(slot, MemberState::Alive, now);
            }
        }
        if let Some(profile) = fresh {
            self.table.set_profile(slot, profile);
        }
        if spreads {
            self.broadcast_alive(now, slot, is_changed);
        }
        if !was_living {
            self.emit_member_event(slot, Event::MemberUp);
            self.start_periodic_timers(now);
        } else if is_changed {
            self.emit_member_event(slot, Event::MemberChanged);
        }
    }

    /// Returns the live member that a `Suspect` or `Dead` message is about, or `None` if the message's incarnation is
    /// stale or implausible. If the message is about the local member, refutes the message and returns `None`.
    fn find_accused_member_or_refute(
        &mut self,
        now: Instant,
        name: &str,
        incarnation: u64,
        accuser: &Arc<str>,
    ) -> Option<MemberSlot> {
        if self.is_me(name) {
            self.refute(now, incarnation, accuser);
            return None;
        }
        let slot = self.table.find(name)?;
        let entry = self.table.get(slot)?;
        let is_current = incarnation >= entry.incarnation && is_plausible_incarnation(entry.incarnation, incarnation);
        (is_current && entry.is_alive_or_suspect()).then_some(slot)
    }

    /// Handles a `Suspect` message.
    pub(super) fn handle_suspect(&mut self, now: Instant, name: &str, incarnation: u64, accuser: &Arc<str>) {
        let Some(slot) = self.find_accused_member_or_refute(now, name, incarnation, accuser) else { return };
        let Some(entry) = self.table.get_mut(slot) else { return };
        if let Some(suspicion) = &mut entry.suspicion {
            if suspicion.confirm(accuser) {
                self.timers.set(Timer::Suspect(slot), suspicion.deadline());
                self.broadcast_suspicion(now, slot, accuser);
            }
            return;
        }
        let timing = self.config.timing;
        let members = self.table.live_count();
        let min = timing.suspicion_timeout_min(members);
        let max = timing.suspicion_timeout_max(members);
        let confirmations = timing.expected_confirmations(members);
        let suspicion = Suspicion::new(now, Arc::clone(accuser), min, max, confirmations);
        let deadline = suspicion.deadline();
        self.timers.set(Timer::Suspect(slot), deadline);
        self.table.set_state(slot, MemberState::Suspect, now);
        if let Some(entry) = self.table.get_mut(slot) {
            entry.incarnation = incarnation;
            entry.suspicion = Some(Box::new(suspicion));
        }
        self.counters.suspicions += 1;
        self.emit_diagnostic(Diagnostic::Suspected { name: name.to_owned() });
        self.broadcast_suspicion(now, slot, accuser);
        // Contact the suspected member directly, so that it can refute the suspicion. Normally, only the accuser does
        // this. In a very small pool, however, each member declares the failure without waiting for other members to
        // confirm it. So in such a pool, every member contacts the suspected member.
        if self.is_me(accuser) || confirmations == 0 {
            self.notify_suspected_member(slot, deadline.saturating_since(now));
        }
    }

    /// Marks a member as failed when its suspicion times out.
    pub(super) fn suspicion_expired(&mut self, now: Instant, slot: MemberSlot) {
        let Some(entry) = self.table.get(slot).filter(|entry| entry.state == MemberState::Suspect) else { return };
        // The delay is added only now, because it may have been measured during the suspicion.
        let delay = self.delay_of(slot) * ROUND_TRIPS_PER_EXCHANGE;
        let deadline = entry.suspicion.as_ref().map(|known| known.deadline() + delay);
        if let Some(later) = deadline.filter(|at| *at > now) {
            return self.timers.set(Timer::Suspect(slot), later);
        }
        let name = Arc::clone(&entry.profile.name);
        let incarnation = entry.incarnation;
        let accuser = self.my_name();
        self.handle_dead(now, &name, incarnation, &accuser);
    }

    /// Handles a `Dead` message. The named member has failed, or has left if the accuser is that member itself.
    pub(super) fn handle_dead(&mut self, now: Instant, name: &Arc<str>, incarnation: u64, accuser: &Arc<str>) {
        let Some(slot) = self.find_accused_member_or_refute(now, name, incarnation, accuser) else { return };
        let Some(entry) = self.table.get_mut(slot) else { return };
        let leaves = name == accuser || entry.leaving;
        entry.incarnation = incarnation;
        entry.suspicion = None;
        self.timers.cancel(Timer::Suspect(slot));
        self.table.set_state(slot, if leaves { MemberState::Left } else { MemberState::Failed }, now);
        let name = Arc::clone(name);
        let accuser = Arc::clone(accuser);
        self.broadcast(now, BroadcastSubject::Member(Arc::clone(&name)), &Message::Dead { name, incarnation, accuser });
        self.handle_departure(now, slot, leaves);
    }

    /// Emits the event and starts the timers for a member that failed or left.
    pub(super) fn handle_departure(&mut self, now: Instant, slot: MemberSlot, has_left: bool) {
        let (event, wait): (fn(_) -> Event, _) = if has_left {
            (Event::MemberLeft, self.config.tombstone_timeout)
        } else {
            self.counters.failures += 1;
            self.schedule_reconnect(now);
            (Event::MemberFailed, self.config.reconnect_timeout)
        };
        self.emit_member_event(slot, event);
        // Count `wait` from the time when the member departed, not from now. This agent may have learned of the
        // departure much later.
        let since = self.table.get(slot).map_or(now, |entry| entry.since);
        self.timers.set_if_earlier(Timer::Reap, (since + wait).max(now));
    }

    /// Replaces the local member's tags and broadcasts the change.
    pub(super) fn set_tags(&mut self, now: Instant, tags: Tags) {
        self.broadcast_new_revision(now, tags);
        self.emit_member_event(LOCAL_SLOT, Event::MemberChanged);
    }

    /// Increments the local incarnation, and broadcasts the local profile with that revision and with `tags`.
    fn broadcast_new_revision(&mut self, now: Instant, tags: Tags) {
        let me = self.table.local_entry_mut();
        me.incarnation = me.incarnation.saturating_add(1);
        let profile = MemberProfile { tags, revision: me.incarnation, ..(*me.profile).clone() };
        self.table.set_profile(LOCAL_SLOT, Arc::new(profile));
        self.broadcast_alive(now, LOCAL_SLOT, true);
    }

    /// Handles `theirs`, the profile that a peer has under the local member's name. If it belongs to an earlier run or
    /// to a departed host, and its revision prevents the peer from accepting the local profile, raises the local
    /// revision. A revision above the local incarnation is left to [`Self::refute`].
    pub(super) fn supersede_former_profile(&mut self, now: Instant, theirs: &MemberProfile, has_departed: bool) {
        let me = self.table.local_entry();
        let is_former = *theirs != *me.profile && (has_departed || !self.is_profile_of_another_node(theirs));
        if is_former && (me.profile.revision..=me.incarnation).contains(&theirs.revision) && !self.is_leaving() {
            self.broadcast_new_revision(now, me.profile.tags.clone());
        }
    }

    /// Whether both the ID and the address of `profile` differ from the local ones. A different ID at the local address
    /// is just this node's old ID, from before it lost its data directory.
    fn is_profile_of_another_node(&self, profile: &MemberProfile) -> bool {
        let me = &self.table.local_entry().profile;
        profile.id != me.id && profile.address != me.address
    }

    /// Broadcasts that a member is alive. If `is_new` is set, the message includes the member's `MemberProfile` (its
    /// ID, address and tags).
    ///
    /// This broadcast replaces any queued one about the same member. If the queued one includes the `MemberProfile`, so
    /// does this one.
    pub(super) fn broadcast_alive(&mut self, now: Instant, slot: MemberSlot, is_new: bool) {
        let Some(entry) = self.table.get(slot) else { return };
        let name = Arc::clone(&entry.profile.name);
        let incarnation = entry.incarnation;
        let subject = BroadcastSubject::Member(Arc::clone(&name));
        let carries = is_new || self.queue.has_queued_member_profile(&subject);
        let profile = carries.then(|| Arc::clone(&entry.profile));
        let revision = entry.profile.revision;
        self.broadcast(now, subject, &Message::Alive { name, incarnation, revision, profile });
    }

    fn broadcast_suspicion(&mut self, now: Instant, slot: MemberSlot, accuser: &Arc<str>) {
        let Some(entry) = self.table.get(slot) else { return };
        let name = Arc::clone(&entry.profile.name);
        let incarnation = entry.incarnation;
        let subject = BroadcastSubject::Member(Arc::clone(&name));
        self.broadcast(now, subject, &Message::Suspect { name, incarnation, accuser: Arc::clone(accuser) });
    }

    fn handle_alive_for_local_member(&mut self, now: Instant, incarnation: u64, profile: Option<&MemberProfile>) {
        let me = self.table.local_entry();
        if let Some(theirs) = profile.filter(|theirs| self.is_profile_of_another_node(theirs)) {
            // Report a conflict only if the other node's incarnation is at least as high as the local one. A lower
            // incarnation belongs to a node that had this name earlier.
            if incarnation >= me.incarnation {
                let name = self.my_name();
                let holder = me.profile.address;
                self.record_rejected_member(&name, theirs.address, AdmissionConflict::Name { holder });
            }
            return;
        }
        // The first incarnation after a start comes from the wall clock. If that clock has moved backward, the pool may
        // remember a higher incarnation from before the restart. Refute that incarnation.
        if incarnation > me.incarnation {
            let name = self.my_name();
            self.refute(now, incarnation, &name);
        }
    }

    /// Whether a `Suspect` or `Dead` message is about an old incarnation of the local member, and so has already been
    /// refuted. Such a message shows that some member has missed the refutation.
    pub(super) fn was_refuted(&self, name: &str, incarnation: u64) -> bool {
        self.is_me(name) && incarnation < self.table.local_entry().incarnation
    }

    /// Returns the message that refutes a suspicion of the local member: an `Alive` message with its current
    /// incarnation. Returns `None` while the member is leaving.
    pub(super) fn refutation(&self) -> Option<Message> {
        let me = self.table.local_entry();
        let name = self.my_name();
        let incarnation = me.incarnation;
        let revision = me.profile.revision;
        (!self.is_leaving()).then_some(Message::Alive { name, incarnation, revision, profile: None })
    }

    /// Refutes an accusation by broadcasting a higher incarnation.
    pub(super) fn refute(&mut self, now: Instant, incarnation: u64, accuser: &Arc<str>) {
        let is_leaving = self.is_leaving();
        let me = self.table.local_entry_mut();
        if is_leaving || incarnation < me.incarnation || !is_plausible_incarnation(me.incarnation, incarnation) {
            return;
        }
        let is_of_earlier_life = incarnation > me.incarnation;
        me.incarnation = incarnation.saturating_add(1);
        if is_of_earlier_life {
            // Other members still have this agent's `MemberProfile` from before its restart. They replace a profile
            // only with one that has a higher `revision`, so raise `revision` to the new incarnation.
            let profile = MemberProfile { revision: me.incarnation, ..(*me.profile).clone() };
            self.table.set_profile(LOCAL_SLOT, Arc::new(profile));
        }
        self.awareness.worsen(1);
        self.counters.refutations += 1;
        self.broadcast_alive(now, LOCAL_SLOT, is_of_earlier_life);
        self.emit_diagnostic(Diagnostic::Refuted { accuser: accuser.to_string() });
    }

    /// Returns the reason to reject a member with this profile, if any.
    pub(super) fn find_reason_to_reject_member(
        &self,
        now: Instant,
        profile: &MemberProfile,
    ) -> Option<AdmissionConflict> {
        if !self.config.allows_address(profile.address.ip()) {
            return Some(AdmissionConflict::Network);
        }
        if let Some(reason) = (self.config.refuse_version)(&profile.name, &profile.tags) {
            return Some(AdmissionConflict::Version { reason });
        }
        if let Some(holder) = self.table.find_by_node_id(profile.id)
            && holder.is_alive_or_suspect()
            && holder.profile.name != profile.name
        {
            return Some(AdmissionConflict::Id { holder: Arc::clone(&holder.profile.name) });
        }
        match self.table.find(&profile.name).and_then(|slot| self.table.get(slot)) {
            Some(known) if !self.can_take_over_name(now, known, profile) => {
                Some(AdmissionConflict::Name { holder: known.profile.address })
            }
            Some(_) => None,
            None => (self.table.len() >= MEMBERS_MAX).then_some(AdmissionConflict::Full),
        }
    }

    /// Whether the node with `profile` may take over the name of `known`, the current holder. A node at the holder's
    /// address may always do so, whatever its node ID. A node with the holder's ID may do so unless the holder is still
    /// alive at the old address. Any other node must wait until the holder has left, has been in the failed state for
    /// long enough, or has missed a probe.
    fn can_take_over_name(&self, now: Instant, known: &Entry, profile: &MemberProfile) -> bool {
        let is_same = known.profile.id == profile.id;
        if known.profile.address == profile.address {
            return true;
        }
        match known.state {
            _ if known.is_missing => true,
            MemberState::Alive => false,
            MemberState::Suspect => is_same,
            MemberState::Left => true,
            MemberState::Failed => is_same || now.saturating_since(known.since) >= self.config.timing.reclaim_after,
        }
    }

    pub(super) fn record_rejected_member(&mut self, name: &str, theirs: SocketAddr, conflict: AdmissionConflict) {
        let name = name.to_owned();
        match conflict {
            AdmissionConflict::Name { holder } => {
                self.counters.name_conflicts += 1;
                self.emit_diagnostic_once(Diagnostic::NameConflict { name, ours: holder, theirs });
            }
            AdmissionConflict::Id { holder } => {
                self.counters.id_conflicts += 1;
                self.emit_diagnostic_once(Diagnostic::IdConflict { name, holder: holder.to_string() });
            }
            AdmissionConflict::Network => {
                self.counters.refused_network += 1;
                self.emit_diagnostic_once(Diagnostic::NotAllowed { address: theirs.ip() });
            }
            AdmissionConflict::Version { reason } => {
                self.emit_diagnostic_once(Diagnostic::OutdatedMember { name, reason })
            }
            AdmissionConflict::Full => {
                self.counters.pool_full += 1;
                self.emit_diagnostic_once(Diagnostic::PoolFull { name });
            }
        }
    }

    pub(super) fn emit_member_event(&mut self, slot: MemberSlot, event: fn(super::member::Member) -> Event) {
        if let Some(member) = self.table.get(slot).map(Entry::to_member) {
            self.emit(event(member));
        }
    }
}

fn is_plausible_incarnation(known: u64, claimed: u64) -> bool {
    claimed.saturating_sub(known) <= INCARNATION_JUMP_MAX
}
