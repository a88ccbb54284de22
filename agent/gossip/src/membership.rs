//! Applies alive, suspect and failed messages to the member table.
//!
//! Precedence follows SWIM (Das et al., 2002, section 4.2). A higher incarnation wins. At the same incarnation, suspect
//! overrides alive, and failed overrides both. Only a member itself increments its incarnation. This module also
//! validates names, node IDs and addresses.

use std::net::SocketAddr;
use std::sync::Arc;

use super::input::{Diagnostic, Event};
use super::machine::Gossip;
use super::member::{Profile, Tags};
use super::queue::BroadcastSubject;
use super::suspicion::Suspicion;
use super::table::{Entry, LOCAL_SLOT, Slot, State};
use super::timers::Timer;
use super::wire::{MEMBERS_MAX, Message};
use agent_compat::time::Instant;

/// The maximum amount by which one message may advance an incarnation: about a century in milliseconds. A larger jump
/// could leave a member with no higher incarnation to use in a refutation.
const INCARNATION_JUMP_MAX: u64 = 1 << 42;

/// The reason a member is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Conflict {
    /// The name belongs to a live member at another address.
    Name { holder: SocketAddr },
    /// The node ID belongs to a live member.
    Id { holder: Arc<str> },
    /// The address is outside the allowed networks.
    Network,
    /// There are too many members.
    Full,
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
        profile: Option<Arc<Profile>>,
        spreads: bool,
    ) {
        if self.is_me(name) {
            return self.handle_own_alive(now, incarnation, profile.as_deref());
        }
        if self.is_excluded(name) {
            return;
        }
        if let Some(profile) = &profile {
            let known = self.table.find(name).and_then(|slot| self.table.get(slot));
            let is_memory =
                |entry: &Entry| incarnation <= entry.incarnation && profile.revision <= entry.profile.revision;
            if known.is_some_and(is_memory) || self.is_former_name(profile) {
                // Ignore this stale profile. It describes the member's old address, the member's old name, or a
                // previous holder of the name.
                return;
            }
            self.retire_former_name(now, profile);
            if let Some(conflict) = self.find_admission_conflict(now, profile) {
                if !self.probe_claim_from_broadcast(now, &conflict, incarnation, profile, spreads) {
                    self.record_rejected_member(name, profile.address, conflict);
                }
                return;
            }
        }
        match self.table.find(name) {
            Some(slot) => self.update_alive_member(now, slot, incarnation, revision, profile, spreads),
            // Without a profile, only the member's name is known. The profile arrives with the next full state sync.
            None => profile.into_iter().for_each(|profile| self.add_alive_member(now, profile, incarnation, spreads)),
        }
    }

    fn add_alive_member(&mut self, now: Instant, profile: Arc<Profile>, incarnation: u64, spreads: bool) {
        let name = Arc::clone(&profile.name);
        let entry = Entry::new(profile, incarnation, State::Alive, now);
        let slot = self.table.insert(entry, &mut self.rng);
        if let Some(intent) = self.intents.take(&name)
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
        slot: Slot,
        incarnation: u64,
        revision: u64,
        profile: Option<Arc<Profile>>,
        spreads: bool,
    ) {
        let Some(entry) = self.table.get_mut(slot) else { return };
        if !is_plausible_incarnation(entry.incarnation, incarnation) {
            return;
        }
        let fresh = profile.filter(|profile| profile.revision == revision && revision > entry.profile.revision);
        // If the member is marked as missing, accept its new profile even at the same incarnation. When a member
        // changes its address, its refutation may arrive before the profile with the new address.
        let is_found = entry.is_missing && fresh.is_some() && incarnation == entry.incarnation;
        let is_newer = incarnation > entry.incarnation || is_found;
        if !is_newer && (fresh.is_none() || !entry.is_living()) {
            return;
        }
        let was_living = entry.is_living();
        let is_changed = fresh.is_some();
        if is_newer {
            entry.incarnation = incarnation;
            entry.suspicion = None;
            entry.is_missing = false;
            entry.leaving &= was_living;
            self.timers.cancel(Timer::Suspect(slot));
            if entry.state != State::Alive {
                self.table.set_state(slot, State::Alive, now);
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

    /// Returns the live member that an accusation targets, or `None` if the accusation's incarnation is stale or
    /// implausible. If the target is the local member, refutes the accusation.
    fn refute_or_find_accused(
        &mut self,
        now: Instant,
        name: &str,
        incarnation: u64,
        accuser: &Arc<str>,
    ) -> Option<Slot> {
        if self.is_me(name) {
            self.refute(now, incarnation, accuser);
            return None;
        }
        let slot = self.table.find(name)?;
        let entry = self.table.get(slot)?;
        let is_current = incarnation >= entry.incarnation && is_plausible_incarnation(entry.incarnation, incarnation);
        (is_current && entry.is_living()).then_some(slot)
    }

    /// Handles a `Suspect` message.
    pub(super) fn handle_suspect(&mut self, now: Instant, name: &str, incarnation: u64, accuser: &Arc<str>) {
        let Some(slot) = self.refute_or_find_accused(now, name, incarnation, accuser) else { return };
        let Some(entry) = self.table.get_mut(slot) else { return };
        if let Some(suspicion) = &mut entry.suspicion {
            if suspicion.confirm(accuser) {
                self.timers.set(Timer::Suspect(slot), suspicion.deadline());
                self.broadcast_suspicion(now, slot, accuser);
            }
            return;
        }
        let (timing, members) = (self.config.timing, self.table.live_count());
        let (min, max) = (timing.suspicion_timeout_min(members), timing.suspicion_timeout_max(members));
        let confirmations = timing.expected_confirmations(members);
        let suspicion = Suspicion::new(now, Arc::clone(accuser), min, max, confirmations);
        let deadline = suspicion.deadline();
        self.timers.set(Timer::Suspect(slot), deadline);
        self.table.set_state(slot, State::Suspect, now);
        if let Some(entry) = self.table.get_mut(slot) {
            entry.incarnation = incarnation;
            entry.suspicion = Some(Box::new(suspicion));
        }
        self.counters.suspicions += 1;
        self.emit_diagnostic(Diagnostic::Suspected { name: name.to_owned() });
        self.broadcast_suspicion(now, slot, accuser);
        // Request a refutation from the suspected member if the local member is the accuser. In a tiny pool, make the
        // request even if another member is the accuser, because each member there declares a failure without waiting
        // for confirmations.
        if self.is_me(accuser) || confirmations == 0 {
            self.request_refutation(slot, deadline.saturating_since(now));
        }
    }

    /// Marks a member as failed when its suspicion times out.
    pub(super) fn suspicion_expired(&mut self, now: Instant, slot: Slot) {
        let Some(entry) = self.table.get(slot).filter(|entry| entry.state == State::Suspect) else { return };
        let (name, incarnation) = (Arc::clone(&entry.profile.name), entry.incarnation);
        let accuser = self.my_name();
        self.handle_dead(now, &name, incarnation, &accuser);
    }

    /// Handles a `Dead` message. The named member has failed, or has left if the accuser is that member itself.
    pub(super) fn handle_dead(&mut self, now: Instant, name: &Arc<str>, incarnation: u64, accuser: &Arc<str>) {
        let Some(slot) = self.refute_or_find_accused(now, name, incarnation, accuser) else { return };
        let Some(entry) = self.table.get_mut(slot) else { return };
        let leaves = name == accuser || entry.leaving;
        entry.incarnation = incarnation;
        entry.suspicion = None;
        self.timers.cancel(Timer::Suspect(slot));
        self.table.set_state(slot, if leaves { State::Left } else { State::Failed }, now);
        let (name, accuser) = (Arc::clone(name), Arc::clone(accuser));
        self.broadcast(now, BroadcastSubject::Member(Arc::clone(&name)), &Message::Dead { name, incarnation, accuser });
        self.handle_departure(now, slot, leaves);
    }

    /// Emits the event and starts the timers for a member that failed or left.
    pub(super) fn handle_departure(&mut self, now: Instant, slot: Slot, has_left: bool) {
        let (event, wait): (fn(_) -> Event, _) = if has_left {
            (Event::MemberLeft, self.config.tombstone_timeout)
        } else {
            self.counters.failures += 1;
            self.schedule_reconnect(now);
            (Event::MemberFailed, self.config.reconnect_timeout)
        };
        self.emit_member_event(slot, event);
        // Measure the retention from the departure time, because the member may have departed long before this agent
        // discovered it.
        let since = self.table.get(slot).map_or(now, |entry| entry.since);
        self.timers.set_no_later(Timer::Reap, (since + wait).max(now));
    }

    /// Replaces the local member's tags and broadcasts the change.
    pub(super) fn set_tags(&mut self, now: Instant, tags: Tags) {
        let me = self.table.me_mut();
        me.incarnation = me.incarnation.saturating_add(1);
        let profile = Profile { tags, revision: me.incarnation, ..(*me.profile).clone() };
        self.table.set_profile(LOCAL_SLOT, Arc::new(profile));
        self.broadcast_alive(now, LOCAL_SLOT, true);
        self.emit_member_event(LOCAL_SLOT, Event::MemberChanged);
    }

    /// Broadcasts that a member is alive. Includes the member's profile if the profile is new or is still queued for
    /// broadcast.
    pub(super) fn broadcast_alive(&mut self, now: Instant, slot: Slot, is_new: bool) {
        let Some(entry) = self.table.get(slot) else { return };
        let (name, incarnation) = (Arc::clone(&entry.profile.name), entry.incarnation);
        let subject = BroadcastSubject::Member(Arc::clone(&name));
        let carries = is_new || self.queue.has_profile_broadcast_for(&subject);
        let profile = carries.then(|| Arc::clone(&entry.profile));
        let revision = entry.profile.revision;
        self.broadcast(now, subject, &Message::Alive { name, incarnation, revision, profile });
    }

    fn broadcast_suspicion(&mut self, now: Instant, slot: Slot, accuser: &Arc<str>) {
        let Some(entry) = self.table.get(slot) else { return };
        let (name, incarnation) = (Arc::clone(&entry.profile.name), entry.incarnation);
        let subject = BroadcastSubject::Member(Arc::clone(&name));
        self.broadcast(now, subject, &Message::Suspect { name, incarnation, accuser: Arc::clone(accuser) });
    }

    fn handle_own_alive(&mut self, now: Instant, incarnation: u64, profile: Option<&Profile>) {
        let me = self.table.me();
        // A profile with a different node ID at the local address is not a conflict: it describes this node before the
        // node lost its data directory.
        let is_other = |theirs: &&Profile| theirs.id != me.profile.id && theirs.address != me.profile.address;
        if let Some(theirs) = profile.filter(is_other) {
            // A profile with a lower incarnation describes a previous holder of the name, so it is not a conflict.
            if incarnation >= me.incarnation {
                let (name, holder) = (self.my_name(), me.profile.address);
                self.record_rejected_member(&name, theirs.address, Conflict::Name { holder });
            }
            return;
        }
        // If the clock has moved backward, the pool may remember a higher incarnation from before a restart. Refute
        // that incarnation.
        if incarnation > me.incarnation {
            let name = self.my_name();
            self.refute(now, incarnation, &name);
        }
    }

    /// Whether an accusation targets an old incarnation of the local member. If so, some member has missed the
    /// refutation.
    pub(super) fn was_refuted(&self, name: &str, incarnation: u64) -> bool {
        self.is_me(name) && incarnation < self.table.me().incarnation
    }

    /// Returns the local member's current `Alive` message; `None` while it is leaving.
    pub(super) fn refutation(&self) -> Option<Message> {
        let me = self.table.me();
        let (name, incarnation, revision) = (self.my_name(), me.incarnation, me.profile.revision);
        (!self.is_leaving()).then_some(Message::Alive { name, incarnation, revision, profile: None })
    }

    /// Refutes an accusation by broadcasting a higher incarnation.
    pub(super) fn refute(&mut self, now: Instant, incarnation: u64, accuser: &Arc<str>) {
        let is_leaving = self.is_leaving();
        let me = self.table.me_mut();
        if is_leaving || incarnation < me.incarnation || !is_plausible_incarnation(me.incarnation, incarnation) {
            return;
        }
        let is_of_earlier_life = incarnation > me.incarnation;
        me.incarnation = incarnation.saturating_add(1);
        if is_of_earlier_life {
            // Raise the profile's revision too, so that it supersedes the profile that other members stored before this
            // agent restarted.
            let profile = Profile { revision: me.incarnation, ..(*me.profile).clone() };
            self.table.set_profile(LOCAL_SLOT, Arc::new(profile));
        }
        self.awareness.worsen(1);
        self.counters.refutations += 1;
        self.broadcast_alive(now, LOCAL_SLOT, is_of_earlier_life);
        self.emit_diagnostic(Diagnostic::Refuted { accuser: accuser.to_string() });
    }

    /// Returns the reason to reject a member with this profile, if any.
    pub(super) fn find_admission_conflict(&self, now: Instant, profile: &Profile) -> Option<Conflict> {
        if !self.config.allows_address(profile.address.ip()) {
            return Some(Conflict::Network);
        }
        if let Some(holder) = self.table.find_by_node_id(profile.id)
            && holder.is_living()
            && holder.profile.name != profile.name
        {
            return Some(Conflict::Id { holder: Arc::clone(&holder.profile.name) });
        }
        match self.table.find(&profile.name).and_then(|slot| self.table.get(slot)) {
            Some(known) if !self.can_take_over_name(now, known, profile) => {
                Some(Conflict::Name { holder: known.profile.address })
            }
            Some(_) => None,
            None => (self.table.len() >= MEMBERS_MAX).then_some(Conflict::Full),
        }
    }

    /// Whether the node with `profile` may take over the name of `known`, the current holder. A node at the holder's
    /// address may always do so, whatever its node ID. A node with the holder's ID may do so unless the holder is still
    /// alive at the old address. Any other node must wait until the holder has left, has been in the failed state for
    /// long enough, or has missed a probe.
    fn can_take_over_name(&self, now: Instant, known: &Entry, profile: &Profile) -> bool {
        let is_same = known.profile.id == profile.id;
        if known.profile.address == profile.address {
            return true;
        }
        match known.state {
            _ if known.is_missing => true,
            State::Alive => false,
            State::Suspect => is_same,
            State::Left => true,
            State::Failed => is_same || now.saturating_since(known.since) >= self.config.timing.reclaim_after,
        }
    }

    pub(super) fn record_rejected_member(&mut self, name: &str, theirs: SocketAddr, conflict: Conflict) {
        let name = name.to_owned();
        match conflict {
            Conflict::Name { holder } => {
                self.counters.name_conflicts += 1;
                self.emit_diagnostic_once(Diagnostic::NameConflict { name, ours: holder, theirs });
            }
            Conflict::Id { holder } => {
                self.counters.id_conflicts += 1;
                self.emit_diagnostic_once(Diagnostic::IdConflict { name, holder: holder.to_string() });
            }
            Conflict::Network => {
                self.counters.refused_network += 1;
                self.emit_diagnostic_once(Diagnostic::NotAllowed { address: theirs.ip() });
            }
            Conflict::Full => {
                self.counters.pool_full += 1;
                self.emit_diagnostic_once(Diagnostic::PoolFull { name });
            }
        }
    }

    pub(super) fn emit_member_event(&mut self, slot: Slot, event: fn(super::member::Member) -> Event) {
        if let Some(member) = self.table.get(slot).map(Entry::to_member) {
            self.emit(event(member));
        }
    }
}

fn is_plausible_incarnation(known: u64, claimed: u64) -> bool {
    claimed.saturating_sub(known) <= INCARNATION_JUMP_MAX
}
