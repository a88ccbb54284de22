//! Full state syncs over streams: on join, periodically, and on reconnect.
//!
//! Both sides send and merge their whole member list, so one sync repairs any missed broadcasts. A reported failure is
//! treated as a suspicion, so that the member can refute it. This module also tracks outbound streams and handles their
//! responses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use super::admission::public_address_refusal;
use super::input::{CommandTicket, Diagnostic, Event, RequestId, StreamId};
use super::machine::Gossip;
use super::membership::AdmissionConflict;
use super::probe::PIGGYBACKED_BROADCASTS_MAX;
use super::queue::BroadcastSubject;
use super::table::{Entry, LOCAL_SLOT, MemberState};
use super::timers::Timer;
use super::wire::{MemberRecord, Message, Request, StateSnapshot, StreamResponse, SyncedMemberState};
use agent_compat::time::Instant;

/// The maximum number of addresses tried by one join.
const JOIN_ADDRESSES_MAX: usize = 64;

/// The maximum number of joins in flight.
const CONCURRENT_JOINS_MAX: usize = 64;

/// The number of recent user events included in a state sync.
const EVENTS_PER_SYNC_MAX: usize = 32;

/// The purpose of an outbound stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamPurpose {
    /// The initial state sync of a join.
    Join(CommandTicket, SocketAddr),
    /// A periodic state sync, or a state sync that tries to reconnect to a failed member.
    Exchange(SocketAddr),
    /// A probe, with its sequence number.
    Ping(u32),
    /// A request that asks a suspected member to refute the suspicion. The value is the request's timeout.
    Refutation(Duration),
    /// A probe that resolves a name or ID conflict, by checking whether the current holder of the name or ID still
    /// responds. The value is the probe's sequence number.
    Holder(u32),
    /// Reliable delivery of messages. The response is ignored.
    Deliver,
}

/// A join in flight.
#[derive(Debug, Default)]
pub(super) struct PendingJoin {
    waiting: usize,
    contacted: usize,
    failures: Vec<(SocketAddr, String)>,
}

impl Gossip {
    pub(super) fn sync_with_member(&mut self, now: Instant, name: &str) {
        if let Some(to) = self.table.find(name).and_then(|slot| self.address_of(slot)) {
            self.start_state_sync_with(now, to);
        }
    }

    pub(super) fn join(&mut self, now: Instant, ticket: CommandTicket, addresses: Vec<SocketAddr>) {
        self.trust_join_addresses(&addresses);
        let mut join = PendingJoin::default();
        let mut opened = Vec::new();
        for (number, address) in addresses.into_iter().enumerate() {
            let is_too_many = number >= JOIN_ADDRESSES_MAX || self.joins.len() >= CONCURRENT_JOINS_MAX;
            if address == self.config.address {
                // As in Consul, the agent counts its own address as contacted, so that all agents can share one join
                // list.
                join.contacted += 1;
            } else if is_too_many {
                join.failures.push((
                    address,
                    "skipped this address because too many joins were requested at once: join fewer addresses at a \
                     time"
                        .to_owned(),
                ));
            } else {
                join.waiting += 1;
                opened.push(address);
            }
        }
        let is_done = join.waiting == 0;
        self.joins.insert(ticket, join);
        if is_done {
            return self.finish_join(ticket);
        }
        for address in opened {
            let request = Request::Exchange(self.snapshot(now, true));
            if !self.open_stream(address, StreamPurpose::Join(ticket, address), &request) {
                self.join_failed(
                    ticket,
                    address,
                    "this agent has too many open gossip connections: try the join again".to_owned(),
                );
            }
        }
    }

    /// Starts the periodic state sync with a random live member.
    pub(super) fn start_periodic_state_sync(&mut self, now: Instant) {
        let living = self.table.choose_random_members(1, &mut self.rng, |_, entry| entry.is_alive_or_suspect());
        let Some(to) = living.first().and_then(|slot| self.address_of(*slot)) else { return };
        self.start_state_sync_with(now, to);
        let wait = self.config.timing.scaled_state_sync_interval(self.table.live_count());
        self.timers.set(Timer::Exchange, now + wait);
    }

    pub(super) fn schedule_reconnect(&mut self, now: Instant) {
        if !self.timers.is_set(Timer::Reconnect) {
            let delay = self.jitter(self.config.timing.reconnect_interval);
            self.timers.set(Timer::Reconnect, now + delay);
        }
    }

    /// Tries to reach a failed member. The probability grows with the number of failed members, so that the whole pool
    /// makes about one attempt per failed member per interval.
    pub(super) fn reconnect(&mut self, now: Instant) {
        let failed = self.table.other_members().filter(|(_, entry)| entry.state == MemberState::Failed).count();
        if failed == 0 {
            return;
        }
        let share = failed as f64 / self.table.live_count() as f64;
        if self.rng.random::<f64>() <= share {
            let chosen =
                self.table.choose_random_members(1, &mut self.rng, |_, entry| entry.state == MemberState::Failed);
            if let Some(to) = chosen.first().and_then(|slot| self.address_of(*slot)) {
                self.start_state_sync_with(now, to);
            }
        }
        self.timers.set(Timer::Reconnect, now + self.config.timing.reconnect_interval);
    }

    /// Handles a request on an inbound stream.
    pub(super) fn receive_request(&mut self, now: Instant, request: RequestId, from: SocketAddr, bytes: &[u8]) {
        self.counters.streams_in += 1;
        let answer = match self.read_request(from, bytes) {
            Ok(Request::Exchange(theirs)) => return self.respond_to_state_sync(now, request, theirs),
            Ok(Request::Ping { target, source: _, messages }) => {
                messages.iter().for_each(|message| self.receive(now, None, message));
                self.is_me(&target).then(|| {
                    // Include this member's current `Alive` message, in case the sender still suspects this member.
                    // That message may no longer be in the broadcast queue.
                    let mut messages: Vec<Vec<u8>> = self.refutation().iter().map(Message::encode).collect();
                    messages.extend(self.queue.peek(PIGGYBACKED_BROADCASTS_MAX));
                    StreamResponse::Ack { messages }
                })
            }
            Ok(Request::Deliver { messages }) => {
                messages.iter().for_each(|message| self.receive(now, None, message));
                Some(StreamResponse::Ack { messages: Vec::new() })
            }
            Err(answer) => answer,
        };
        match answer {
            Some(answer) => self.send_stream_response(request, &answer),
            None => self.outputs.push(super::input::Output::Close { request }),
        }
    }

    /// Handles an inbound stream that carried no complete frame.
    pub(super) fn handle_broken_stream(&mut self, from: SocketAddr) {
        self.counters.streams_in += 1;
        if self.accepts_packets_from(from) {
            self.record_rejected_packet(from, super::envelope::PacketRejection::Malformed);
        }
    }

    /// Decodes a request. If the request is malformed or rejected, `Err` holds the response to send, or `None` if there
    /// is no response.
    fn read_request(&mut self, from: SocketAddr, bytes: &[u8]) -> Result<Request, Option<StreamResponse>> {
        if !self.accepts_packets_from(from) {
            let refusal = || StreamResponse::Refused(public_address_refusal(from.ip()));
            return Err(self.config.allowed.is_empty().then(refusal));
        }
        let body = match self.envelope.open(bytes) {
            Ok(body) => body.into_owned(),
            Err(refusal) => {
                // Respond with the reason for the rejection, using this pool's label and encryption. The response helps
                // to diagnose a misconfigured peer and reveals nothing to an attacker.
                let reason = refusal.to_string();
                self.record_rejected_packet(from, refusal);
                return Err(Some(StreamResponse::Refused(reason)));
            }
        };
        Request::decode(&body).ok_or_else(|| {
            self.record_rejected_packet(from, super::envelope::PacketRejection::Malformed);
            None
        })
    }

    /// Responds to a state sync. The response is delayed if the sender claims another member's name or ID.
    pub(super) fn respond_to_state_sync(&mut self, now: Instant, request: RequestId, theirs: StateSnapshot) {
        if self.is_join_from_self(&theirs) {
            return self.send_stream_response(request, &StreamResponse::Exchange(theirs));
        }
        if let Some(conflict) = self.find_conflict_with_sender(now, &theirs) {
            if let Some(theirs) = self.handle_conflicting_sync(now, &conflict, request, theirs) {
                self.refuse_sender(request, &theirs, conflict);
            }
            return;
        }
        // Merge first, so that if the peer considers this member failed, the refutation is part of the response.
        self.merge(now, theirs, true);
        let answer = StreamResponse::Exchange(self.snapshot(now, false));
        self.send_stream_response(request, &answer);
    }

    /// Whether this member received its own snapshot, which happens if one of its join addresses leads back to it.
    fn is_join_from_self(&self, theirs: &StateSnapshot) -> bool {
        let me = self.me().profile;
        let is_me = |known: &MemberRecord| {
            known.profile.name == me.name && known.profile.id == me.id && known.profile.address == me.address
        };
        theirs.join && !self.joins.is_empty() && theirs.sender == me.name && theirs.members.iter().any(is_me)
    }

    /// Returns the conflict between the sender and a live member, if any.
    pub(super) fn find_conflict_with_sender(
        &mut self,
        now: Instant,
        theirs: &StateSnapshot,
    ) -> Option<AdmissionConflict> {
        let sender = &theirs.members.iter().find(|known| known.profile.name == theirs.sender)?.profile;
        if self.is_me(&sender.name) {
            return Some(AdmissionConflict::Name { holder: self.config.address });
        }
        self.retire_former_name(now, sender);
        self.find_reason_to_reject_member(now, sender)
    }

    /// Returns and reports the reason, if the member that has answered a join is too old.
    fn refuse_version_of_sender(&mut self, theirs: &StateSnapshot) -> Option<String> {
        let sender = &theirs.members.iter().find(|known| known.profile.name == theirs.sender)?.profile;
        let reason = (self.config.refuse_version)(&sender.name, &sender.tags)?;
        self.record_rejected_member(
            &sender.name,
            sender.address,
            AdmissionConflict::Version { reason: reason.clone() },
        );
        Some(reason)
    }

    /// Rejects a conflicting sender with Consul's error message. The sender's state is not merged.
    pub(super) fn refuse_sender(&mut self, request: RequestId, theirs: &StateSnapshot, conflict: AdmissionConflict) {
        let Some(sender) = theirs.members.iter().find(|known| known.profile.name == theirs.sender) else { return };
        let name = &sender.profile.name;
        let id = sender.profile.id;
        let address = sender.profile.address;
        let reason = match &conflict {
            AdmissionConflict::Name { holder } => {
                format!("Member '{name}' has conflicting name with the member at {holder}")
            }
            AdmissionConflict::Id { holder } => {
                format!("Member '{name}' has conflicting node ID '{id}' with member '{holder}'")
            }
            AdmissionConflict::Network => {
                format!("Member '{name}' has an address outside the allowed networks: {address}")
            }
            AdmissionConflict::Version { reason } => reason.clone(),
            AdmissionConflict::Full => {
                format!("Member '{name}' was refused: the gossip pool has reached its member limit")
            }
        };
        self.record_rejected_member(name, address, conflict);
        self.send_stream_response(request, &StreamResponse::Refused(reason));
    }

    /// Handles the response on an outbound stream.
    pub(super) fn receive_stream_response(&mut self, now: Instant, stream: StreamId, bytes: &[u8]) {
        let Some(stream_use) = self.streams.remove(&stream) else { return };
        let answer = match self.envelope.open(bytes) {
            Ok(body) => StreamResponse::decode(&body).ok_or(super::envelope::PacketRejection::Malformed),
            Err(refusal) => Err(refusal),
        };
        match (answer, stream_use) {
            (Ok(StreamResponse::Exchange(theirs)), StreamPurpose::Join(ticket, _))
                if self.is_join_from_self(&theirs) =>
            {
                self.record_successful_join_attempt(ticket);
            }
            (Ok(StreamResponse::Exchange(theirs)), stream_use @ StreamPurpose::Join(..))
                if let Some(reason) = self.refuse_version_of_sender(&theirs) =>
            {
                self.abandon_stream(stream_use, &reason);
            }
            (Ok(StreamResponse::Exchange(theirs)), StreamPurpose::Join(ticket, _)) => {
                self.events.ignore_events_up_to(theirs.event_time);
                // If this member already knew other live members before the join, two pools are merging. Rebroadcast
                // the received state then, so that those members learn about the other pool. If this member was alone,
                // all its new peers already have that state.
                let brings_others = self.table.live_count() > 1;
                self.merge(now, theirs, brings_others);
                self.handle_join_success(now, ticket);
            }
            (Ok(StreamResponse::Exchange(theirs)), StreamPurpose::Exchange(_)) => self.merge(now, theirs, true),
            (Ok(StreamResponse::Ack { messages }), StreamPurpose::Ping(seq)) => {
                messages.iter().for_each(|message| self.receive(now, None, message));
                self.handle_stream_ack(seq);
            }
            (Ok(StreamResponse::Ack { messages }), StreamPurpose::Holder(seq)) => {
                self.handle_tcp_ack_for_claim(now, seq, &messages)
            }
            (Ok(StreamResponse::Ack { messages }), StreamPurpose::Refutation(_)) => {
                messages.iter().for_each(|message| self.receive(now, None, message));
            }
            (Ok(StreamResponse::Refused(reason)), stream_use) => self.abandon_stream(stream_use, &reason),
            (Err(refusal), stream_use) => {
                let reason = refusal.to_string();
                if let StreamPurpose::Join(_, from) | StreamPurpose::Exchange(from) = stream_use {
                    self.record_rejected_packet(from, refusal);
                }
                self.abandon_stream(stream_use, &reason);
            }
            (Ok(StreamResponse::Exchange(_) | StreamResponse::Ack { .. }), stream_use) => {
                self.abandon_stream(stream_use, "the peer sent an unexpected response");
            }
        }
    }

    /// Handles the failure of an outbound stream.
    pub(super) fn stream_failed(&mut self, stream: StreamId, reason: &str) {
        let Some(stream_use) = self.streams.remove(&stream) else { return };
        self.counters.streams_failed += 1;
        match stream_use {
            StreamPurpose::Join(ticket, address) => self.join_failed(ticket, address, reason.to_owned()),
            // Do not retry, because the next sync picks another member. Report the error only for a live member,
            // because a failed member is not expected to respond.
            StreamPurpose::Exchange(address) => {
                if self
                    .table
                    .other_members()
                    .any(|(_, entry)| entry.profile.address == address && entry.is_alive_or_suspect())
                {
                    self.emit_diagnostic_once(Diagnostic::ExchangeFailed { address, reason: reason.to_owned() });
                }
            }
            StreamPurpose::Holder(seq) => self.handle_tcp_failure_for_claim(seq),
            // There is nothing to do, because probes and suspicions have their own timers.
            StreamPurpose::Ping(_) | StreamPurpose::Refutation(_) | StreamPurpose::Deliver => {}
        }
    }

    fn abandon_stream(&mut self, stream_use: StreamPurpose, reason: &str) {
        match stream_use {
            StreamPurpose::Join(ticket, address) => self.join_failed(ticket, address, reason.to_owned()),
            StreamPurpose::Exchange(address) => {
                self.emit_diagnostic_once(Diagnostic::ExchangeRefused { address, reason: reason.to_owned() });
            }
            StreamPurpose::Holder(seq) => self.handle_tcp_failure_for_claim(seq),
            StreamPurpose::Ping(_) | StreamPurpose::Refutation(_) | StreamPurpose::Deliver => {}
        }
    }

    fn handle_join_success(&mut self, now: Instant, ticket: CommandTicket) {
        // Announce this member to the pool, with a join intent that overrides any earlier leave.
        self.broadcast_alive(now, LOCAL_SLOT, true);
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
        self.record_successful_join_attempt(ticket);
    }

    fn record_successful_join_attempt(&mut self, ticket: CommandTicket) {
        if let Some(join) = self.joins.get_mut(&ticket) {
            join.contacted += 1;
            join.waiting -= 1;
        }
        self.finish_join(ticket);
    }

    fn join_failed(&mut self, ticket: CommandTicket, address: SocketAddr, reason: String) {
        if let Some(join) = self.joins.get_mut(&ticket) {
            join.failures.push((address, reason));
            join.waiting -= 1;
        }
        self.finish_join(ticket);
    }

    fn finish_join(&mut self, ticket: CommandTicket) {
        if self.joins.get(&ticket).is_some_and(|join| join.waiting == 0)
            && let Some(PendingJoin { contacted, failures, waiting: _ }) = self.joins.remove(&ticket)
        {
            self.emit(Event::Joined { ticket, contacted, failures });
        }
    }

    fn start_state_sync_with(&mut self, now: Instant, to: SocketAddr) {
        self.counters.exchanges += 1;
        let request = Request::Exchange(self.snapshot(now, false));
        self.open_stream(to, StreamPurpose::Exchange(to), &request);
    }

    /// Returns the state to send in a state sync: all members, the Lamport clocks and, unless `join` is set, the recent
    /// user events.
    fn snapshot(&self, now: Instant, join: bool) -> StateSnapshot {
        let events = self.events.recent().rev().take(EVENTS_PER_SYNC_MAX).map(|event| (**event).clone());
        let events = if join { Vec::new() } else { events.collect() };
        let members = self.table.iter().map(|entry| member_record(now, entry)).collect();
        let time = self.clock.time();
        let event_time = self.events.lamport_time();
        StateSnapshot { join, sender: self.my_name(), time, event_time, members, events }
    }

    /// Merges a peer's state, and rebroadcasts the changes if `spreads` is set.
    fn merge(&mut self, now: Instant, theirs: StateSnapshot, spreads: bool) {
        self.clock.witness(theirs.time);
        let sender = theirs.sender;
        for known in theirs.members {
            self.merge_member_record(now, known, &sender, spreads);
        }
        // Reverse the list, so that the events are delivered in the order in which they were fired.
        theirs.events.into_iter().rev().for_each(|event| self.handle_user_event(now, event));
    }

    fn merge_member_record(&mut self, now: Instant, known: MemberRecord, sender: &Arc<str>, spreads: bool) {
        let MemberRecord { profile, incarnation, state, time, age_s } = known;
        self.clock.witness(time);
        let name = Arc::clone(&profile.name);
        if self.is_me(&name) {
            let has_departed = matches!(state, SyncedMemberState::Failed | SyncedMemberState::Left);
            self.supersede_former_profile(now, &profile, has_departed);
        }
        let is_known = self.is_me(&name) || self.table.find(&name).is_some();
        match state {
            SyncedMemberState::Failed | SyncedMemberState::Left if !is_known => {
                return self.add_departed_member(now, profile, incarnation, state, time, age_s);
            }
            SyncedMemberState::Failed => return self.handle_suspect(now, &name, incarnation, sender),
            SyncedMemberState::Left => {
                self.handle_dead(now, &name, incarnation, &name.clone());
                return self.handle_forced_leave(now, &name, time);
            }
            SyncedMemberState::Alive | SyncedMemberState::Suspect | SyncedMemberState::Leaving => {}
        }
        if !is_known && self.was_pruned(now, &name, time) {
            // Ignore this stale record. The member was removed by a force-leave with `prune`, and the sender missed
            // that removal. If the member were alive, it would announce itself.
            return;
        }
        let revision = profile.revision;
        self.handle_alive(now, &name, incarnation, revision, Some(profile), spreads);
        if state == SyncedMemberState::Suspect {
            self.handle_suspect(now, &name, incarnation, sender);
        }
        if state == SyncedMemberState::Leaving {
            self.handle_join_or_leave_intent(now, &name, time, true, false);
        } else if let Some(entry) = self.table.find(&name).and_then(|slot| self.table.get_mut(slot)) {
            entry.time = entry.time.max(time);
        }
    }
}

fn member_record(now: Instant, entry: &Entry) -> MemberRecord {
    let state = match (entry.state, entry.leaving) {
        (MemberState::Alive, false) => SyncedMemberState::Alive,
        (MemberState::Suspect, false) => SyncedMemberState::Suspect,
        (MemberState::Alive | MemberState::Suspect, true) => SyncedMemberState::Leaving,
        (MemberState::Left, _) => SyncedMemberState::Left,
        (MemberState::Failed, _) => SyncedMemberState::Failed,
    };
    let age_s = now.saturating_since(entry.since).as_secs().try_into().unwrap_or(u32::MAX);
    let profile = Arc::clone(&entry.profile);
    let incarnation = entry.incarnation;
    let time = entry.time;
    MemberRecord { profile, incarnation, state, time, age_s }
}
