//! Graceful leave, force-leave, exclusion and reaping.
//!
//! An intent is a message that announces a join or a leave. Intents carry a Lamport time, so a stale intent cannot
//! affect a member that has rejoined. The agent tries to reconnect to a failed member, but not to a member that left.
//! Departed members are reaped after a timeout, or immediately when pruned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::exchange::StreamPurpose;
use super::input::Event;
use super::lamport::LamportTime;
use super::machine::Gossip;
use super::member::MemberProfile;
use super::queue::BroadcastSubject;
use super::table::{Entry, LOCAL_SLOT, MemberSlot, MemberState};
use super::timers::Timer;
use super::wire::{Message, Request, SyncedMemberState};
use agent_compat::time::Instant;

/// The maximum number of join and leave intents that are buffered for unknown members. Also the maximum number of
/// remembered names of pruned members.
const BUFFERED_INTENTS_MAX: usize = 1024;

/// How long a pruned name is remembered, so that a peer that missed the prune cannot reintroduce the member.
const PRUNED_NAME_RETENTION: Duration = Duration::from_secs(24 * 3600);

/// The progress of the local member's graceful leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaveState {
    /// Not leaving.
    No,
    /// The leave is being broadcast.
    Announcing,
    /// The leave is complete.
    Done,
}

/// An announcement that a member joins or leaves. It is buffered until that member is known.
#[derive(Clone, Copy, Debug)]
pub(super) struct JoinOrLeaveIntent {
    pub(super) time: LamportTime,
    pub(super) leaves: bool,
}

#[derive(Debug)]
struct PrunedMember {
    profile: Arc<MemberProfile>,
    time: LamportTime,
    since: Instant,
}

/// Records about members that are not in the member table: their buffered join and leave announcements, and the names
/// that were pruned or excluded.
#[derive(Debug, Default)]
pub(super) struct NonMemberRecords {
    unknown: BTreeMap<Arc<str>, JoinOrLeaveIntent>,
    pruned: BTreeMap<Arc<str>, PrunedMember>,
    /// The lowercase names of the members to keep out of the member table. Set with [`super::Input::Exclude`].
    excluded: BTreeSet<String>,
}

impl NonMemberRecords {
    /// Removes and returns the join or leave announcement that was buffered for the member `name`.
    pub(super) fn take_intent(&mut self, name: &str) -> Option<JoinOrLeaveIntent> {
        self.unknown.remove(name)
    }

    /// Buffers a join or leave announcement for the member `name`, if it is newer than the buffered one and there is
    /// capacity. Returns whether it was stored.
    fn buffer_intent_if_newer(&mut self, name: &Arc<str>, intent: JoinOrLeaveIntent) -> bool {
        let is_news = self.unknown.get(name).is_none_or(|known| known.time < intent.time);
        if is_news && (self.unknown.len() < BUFFERED_INTENTS_MAX || self.unknown.contains_key(name)) {
            self.unknown.insert(Arc::clone(name), intent);
            return true;
        }
        false
    }

    fn record_pruned_member(&mut self, now: Instant, profile: Arc<MemberProfile>, time: LamportTime) {
        self.pruned.retain(|_, member| now.saturating_since(member.since) < PRUNED_NAME_RETENTION);
        if self.pruned.len() < BUFFERED_INTENTS_MAX {
            self.pruned.insert(Arc::clone(&profile.name), PrunedMember { profile, time, since: now });
        }
    }
}

impl Gossip {
    pub(super) fn is_leaving(&self) -> bool {
        self.leaving != LeaveState::No
    }

    /// Starts a graceful leave.
    pub(super) fn leave(&mut self, now: Instant) {
        if self.leaving == LeaveState::Announcing {
            return;
        }
        self.leaving = LeaveState::Announcing;
        let time = self.clock.tick();
        let name = self.my_name();
        let me = self.table.local_entry_mut();
        (me.leaving, me.time) = (true, time);
        let incarnation = me.incarnation;
        if self.table.live_count() <= 1 {
            return self.finish_leaving();
        }
        let intent = Message::Intent { name: Arc::clone(&name), time, leaves: true, prune: false };
        let dead = Message::Dead { name: Arc::clone(&name), incarnation, accuser: Arc::clone(&name) };
        // Datagrams may be lost or blocked, so also notify one member over a stream. That member then relays the leave.
        let listener = self.table.choose_random_members(1, &mut self.rng, |_, entry| entry.state == MemberState::Alive);
        if let Some(to) = listener.first().and_then(|slot| self.address_of(*slot)) {
            let messages = vec![intent.encode(), dead.encode()];
            self.open_stream(to, StreamPurpose::Deliver, &Request::Deliver { messages });
        }
        self.broadcast(now, BroadcastSubject::Intent(Arc::clone(&name)), &intent);
        self.broadcast(now, BroadcastSubject::Member(name), &dead);
        self.timers.set(Timer::Leave, now + self.config.timing.leave_timeout);
    }

    /// Completes the leave once its broadcast has been retransmitted enough times.
    pub(super) fn finish_leaving_if_announced(&mut self, _now: Instant) {
        if self.leaving == LeaveState::Announcing
            && !self.queue.has_broadcast_for(&BroadcastSubject::Member(self.my_name()))
        {
            self.finish_leaving();
        }
    }

    pub(super) fn finish_leaving(&mut self) {
        self.leaving = LeaveState::Done;
        self.timers.clear();
        self.drop_identity_claims();
        self.emit(Event::LeftPool);
    }

    /// Marks a failed member as left.
    pub(super) fn force_leave(&mut self, now: Instant, name: &str, prune: bool) {
        if !self.is_me(name) && self.table.find(name).is_some() {
            let time = self.clock.tick();
            self.handle_join_or_leave_intent(now, &name.into(), time, true, prune);
        }
    }

    /// Replaces the set of members that this agent ignores, and removes them from its member table. Nothing is
    /// broadcast, because an excluded member that is still running could refute any message about itself.
    pub(super) fn set_excluded_members(&mut self, now: Instant, names: BTreeSet<String>) {
        self.intents.excluded = names;
        let members = self.table.other_members().filter(|(_, entry)| self.is_excluded_from_pool(&entry.profile.name));
        for slot in members.map(|(slot, _)| slot).collect::<Vec<_>>() {
            self.table.set_state(slot, MemberState::Left, now);
            self.remove_member(slot);
        }
    }

    pub(super) fn is_excluded_from_pool(&self, name: &str) -> bool {
        !self.intents.excluded.is_empty() && self.intents.excluded.contains(&name.to_lowercase())
    }

    /// Handles a join, leave or force-leave intent.
    pub(super) fn handle_join_or_leave_intent(
        &mut self,
        now: Instant,
        name: &Arc<str>,
        time: LamportTime,
        leaves: bool,
        prune: bool,
    ) {
        self.clock.witness(time);
        if self.is_me(name) {
            return self.handle_intent_for_local_member(now, time, leaves);
        }
        let message = Message::Intent { name: Arc::clone(name), time, leaves, prune };
        let Some(slot) = self.table.find(name) else {
            if self.intents.buffer_intent_if_newer(name, JoinOrLeaveIntent { time, leaves }) {
                self.broadcast(now, BroadcastSubject::Intent(Arc::clone(name)), &message);
            }
            return;
        };
        let Some(entry) = self.table.get_mut(slot).filter(|entry| entry.time < time) else { return };
        entry.time = time;
        match (entry.state, leaves) {
            (MemberState::Alive | MemberState::Suspect, leaves) => entry.leaving = leaves,
            (MemberState::Failed, true) => self.mark_left(now, slot),
            (MemberState::Left | MemberState::Failed, _) => {}
        }
        self.broadcast(now, BroadcastSubject::Intent(Arc::clone(name)), &message);
        if let Some(entry) = self.table.get(slot).filter(|entry| leaves && prune && entry.state == MemberState::Left) {
            self.intents.record_pruned_member(now, Arc::clone(&entry.profile), time);
            self.remove_member(slot);
        }
    }

    /// Handles a peer's report that a failed member was forced to leave.
    pub(super) fn handle_forced_leave(&mut self, now: Instant, name: &str, time: LamportTime) {
        let slot = self.table.find(name).filter(|slot| *slot != LOCAL_SLOT);
        let is_news = |entry: &Entry| entry.state == MemberState::Failed && entry.time < time;
        if let Some(slot) = slot.filter(|slot| self.table.get(*slot).is_some_and(is_news)) {
            if let Some(entry) = self.table.get_mut(slot) {
                entry.time = time;
            }
            self.mark_left(now, slot);
        }
    }

    /// Adds a newly discovered member that has already failed or left. This agent can then list, retry and reap that
    /// member, as its peers do.
    pub(super) fn add_departed_member(
        &mut self,
        now: Instant,
        profile: Arc<MemberProfile>,
        incarnation: u64,
        state: SyncedMemberState,
        time: LamportTime,
        age_s: u32,
    ) {
        let age = Duration::from_secs(age_s.into());
        let has_left = state == SyncedMemberState::Left;
        let keep = if has_left { self.config.tombstone_timeout } else { self.config.reconnect_timeout };
        // Skip a member that peers are about to reap. Otherwise, state syncs would keep adding it back.
        let is_unwelcome = age >= keep.mul_f64(0.95) || self.find_reason_to_reject_member(now, &profile).is_some();
        if is_unwelcome || self.is_excluded_from_pool(&profile.name) || self.was_pruned(now, &profile.name, time) {
            return;
        }
        // An `Instant` cannot represent a time before this agent started. If the member departed earlier, use the start
        // time instead. This agent then removes the member later than its peers do.
        let since = Instant::from_start(now.since_start().saturating_sub(age));
        let state = if has_left { MemberState::Left } else { MemberState::Failed };
        let entry = Entry { time, ..Entry::new(profile, incarnation, state, since) };
        let slot = self.table.insert(entry, &mut self.rng);
        self.handle_departure(now, slot, has_left);
    }

    /// Whether the member `name` was recently pruned, which makes its older records stale. `time` is the Lamport time
    /// of the record in question. Returns `false` if that record is newer than the prune.
    pub(super) fn was_pruned(&self, now: Instant, name: &str, time: LamportTime) -> bool {
        let pruned = self.intents.pruned.get(name);
        pruned.is_some_and(|member| time <= member.time && now.saturating_since(member.since) < PRUNED_NAME_RETENTION)
    }

    /// Returns the members that a force-leave has pruned recently. They may have joined again since.
    pub fn pruned_members(&self) -> impl Iterator<Item = &MemberProfile> {
        self.intents.pruned.values().map(|member| &*member.profile)
    }

    /// Removes failed and left members whose retention has expired.
    pub(super) fn reap_departed_members(&mut self, now: Instant) {
        let failed = self.config.reconnect_timeout;
        let left = self.config.tombstone_timeout;
        let end = |entry: &Entry| match entry.state {
            MemberState::Failed => Some(entry.since + failed),
            MemberState::Left => Some(entry.since + left),
            MemberState::Alive | MemberState::Suspect => None,
        };
        let ends: Vec<(MemberSlot, Instant)> =
            self.table.other_members().filter_map(|(slot, entry)| Some((slot, end(entry)?))).collect();
        for (slot, at) in ends {
            if at <= now {
                self.remove_member(slot);
            } else {
                self.timers.set_if_earlier(Timer::Reap, at);
            }
        }
    }

    fn handle_intent_for_local_member(&mut self, now: Instant, time: LamportTime, leaves: bool) {
        let me = self.table.local_entry_mut();
        let is_old = time <= me.time;
        me.time = me.time.max(time);
        if leaves && !is_old && !self.is_leaving() {
            // Another member broadcast a leave intent for the local member. Override it with a newer join intent.
            let name = self.my_name();
            let time = self.clock.tick();
            self.table.local_entry_mut().time = time;
            let leaves = false;
            let prune = false;
            self.broadcast(
                now,
                BroadcastSubject::Intent(Arc::clone(&name)),
                &Message::Intent { name, time, leaves, prune },
            );
        }
    }

    pub(super) fn mark_left(&mut self, now: Instant, slot: MemberSlot) {
        let since = self.table.get(slot).map_or(now, |entry| entry.since);
        self.table.set_state(slot, MemberState::Left, since);
        self.handle_departure(now, slot, true);
    }

    fn remove_member(&mut self, slot: MemberSlot) {
        self.timers.cancel(Timer::Suspect(slot));
        self.locator.drop_peer_samples(slot);
        if self.probe.as_ref().is_some_and(|probe| probe.has_target(slot)) {
            self.probe = None;
            self.timers.cancel(Timer::ProbeTimeout);
        }
        if let Some(entry) = self.table.remove(slot) {
            self.emit(Event::MemberReaped(entry.to_member()));
        }
    }
}
