//! Full state syncs over streams: on join, periodically, and on reconnect.
//!
//! Both sides send and merge their whole member list, so one sync repairs any missed broadcasts. A reported failure is
//! treated as a suspicion, so that the member can refute it. This module also tracks outbound streams and handles their
//! responses.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use super::input::{Event, Note, RequestId, StreamId, Ticket};
use super::machine::Gossip;
use super::membership::Conflict;
use super::probe::STREAM_RUMOURS_MAX;
use super::queue::Subject;
use super::table::{Entry, ME, State};
use super::timers::Timer;
use super::wire::{KnownState, MemberRecord, Message, Request, Snapshot, StreamResponse};
use crate::Instant;

/// The most addresses tried by one join.
const JOIN_ADDRESSES_MAX: usize = 64;

/// The most joins under way.
const JOINS_MAX: usize = 64;

/// The latest user events told in an exchange.
const EVENTS_TOLD: usize = 32;

/// What a stream we opened is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamUse {
    /// The first exchange with a pool, for this join.
    Join(Ticket, SocketAddr),
    /// A periodic exchange, or one with a failed member.
    Exchange(SocketAddr),
    /// A probe, with its number.
    Ping(u32),
    /// What a suspected member has to say, for as long as it is waited for.
    Refutation(Duration),
    /// A question to whoever has a name or id that somebody claims, with its number.
    Holder(u32),
    /// Messages that must arrive; the answer does not matter.
    Deliver,
}

/// A join that is under way.
#[derive(Debug, Default)]
pub(super) struct Join {
    waiting: usize,
    contacted: usize,
    failures: Vec<(SocketAddr, String)>,
}

impl Gossip {
    pub(super) fn join(&mut self, now: Instant, ticket: Ticket, addresses: Vec<SocketAddr>) {
        let mut join = Join::default();
        let mut opened = Vec::new();
        for (number, address) in addresses.into_iter().enumerate() {
            let is_too_many = number >= JOIN_ADDRESSES_MAX || self.joins.len() >= JOINS_MAX;
            if address == self.config.address {
                // Consul counts its own address as reached, so the same list can be given to everybody.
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
            if !self.open_stream(address, StreamUse::Join(ticket, address), &request) {
                self.join_failed(
                    ticket,
                    address,
                    "this agent has too many open gossip connections: try the join again".to_owned(),
                );
            }
        }
    }

    /// The periodic exchange with somebody.
    pub(super) fn exchange(&mut self, now: Instant) {
        let living = self.table.choose(1, &mut self.rng, |_, entry| entry.is_living());
        let Some(to) = living.first().and_then(|slot| self.address_of(*slot)) else { return };
        self.exchange_with(now, to);
        let wait = self.config.timing.exchange_every(self.table.living());
        self.timers.set(Timer::Exchange, now + wait);
    }

    pub(super) fn reconnect_later(&mut self, now: Instant) {
        if !self.timers.is_set(Timer::Reconnect) {
            let delay = self.some_of(self.config.timing.reconnect_interval);
            self.timers.set(Timer::Reconnect, now + delay);
        }
    }

    /// Tries to reach a failed member: more likely the more have failed, so that the pool as a whole tries about
    /// one failed member an interval for each that failed.
    pub(super) fn reconnect(&mut self, now: Instant) {
        let failed = self.table.others().filter(|(_, entry)| entry.state == State::Failed).count();
        if failed == 0 {
            return;
        }
        let share = failed as f64 / self.table.living() as f64;
        if self.rng.random::<f64>() <= share {
            let chosen = self.table.choose(1, &mut self.rng, |_, entry| entry.state == State::Failed);
            if let Some(to) = chosen.first().and_then(|slot| self.address_of(*slot)) {
                self.exchange_with(now, to);
            }
        }
        self.timers.set(Timer::Reconnect, now + self.config.timing.reconnect_interval);
    }

    /// Somebody opened a stream.
    pub(super) fn receive_request(&mut self, now: Instant, request: RequestId, from: SocketAddr, bytes: &[u8]) {
        self.counters.streams_in += 1;
        let answer = match self.read_request(from, bytes) {
            Ok(Request::Exchange(theirs)) => return self.answer_exchange(now, request, theirs),
            Ok(Request::Ping { target, source: _, messages }) => {
                messages.iter().for_each(|message| self.receive(now, None, message));
                self.is_me(&target).then(|| {
                    // Whoever suspects us of what we refuted long ago learns it here, though it is no rumour any more.
                    let mut messages: Vec<Vec<u8>> = self.objection().iter().map(Message::encode).collect();
                    messages.extend(self.queue.peek(STREAM_RUMOURS_MAX));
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
            Some(answer) => self.answer(request, &answer),
            None => self.outputs.push(super::input::Output::Close { request }),
        }
    }

    /// Somebody opened a stream for nothing.
    pub(super) fn receive_broken(&mut self, from: SocketAddr) {
        self.counters.streams_in += 1;
        if self.admits(from) {
            self.refuse(from, super::envelope::Refusal::Malformed);
        }
    }

    /// What somebody asks; else the answer to what makes no sense or is none of ours, if it gets one.
    fn read_request(&mut self, from: SocketAddr, bytes: &[u8]) -> Result<Request, Option<StreamResponse>> {
        if !self.admits(from) {
            return Err(None);
        }
        let body = match self.envelope.open(bytes) {
            Ok(body) => body.into_owned(),
            Err(refusal) => {
                // An answer under our own label tells an honest stranger what is wrong, and a dishonest one nothing.
                let reason = refusal.to_string();
                self.refuse(from, refusal);
                return Err(Some(StreamResponse::Refused(reason)));
            }
        };
        Request::decode(&body).ok_or_else(|| {
            self.refuse(from, super::envelope::Refusal::Malformed);
            None
        })
    }

    /// Answers somebody's exchange; later, when it claims what another member has.
    pub(super) fn answer_exchange(&mut self, now: Instant, request: RequestId, theirs: Snapshot) {
        if self.is_own_join(&theirs) {
            return self.answer(request, &StreamResponse::Exchange(theirs));
        }
        if let Some(conflict) = self.conflict_of_sender(now, &theirs) {
            if let Some(theirs) = self.look_into_request(now, &conflict, request, theirs) {
                self.refuse_sender(request, &theirs, conflict);
            }
            return;
        }
        // First what they say: a member that was given up objects at once, and its objection goes back with the answer.
        self.merge(now, theirs, true);
        let answer = StreamResponse::Exchange(self.snapshot(now, false));
        self.answer(request, &answer);
    }

    /// Whether this member sent the snapshot to itself, because a join address is another address of its own.
    fn is_own_join(&self, theirs: &Snapshot) -> bool {
        let me = self.me().profile;
        let is_me = |known: &MemberRecord| {
            known.profile.name == me.name && known.profile.id == me.id && known.profile.address == me.address
        };
        theirs.join && !self.joins.is_empty() && theirs.sender == me.name && theirs.members.iter().any(is_me)
    }

    /// What the sender claims that a living member has.
    pub(super) fn conflict_of_sender(&mut self, now: Instant, theirs: &Snapshot) -> Option<Conflict> {
        let sender = &theirs.members.iter().find(|known| known.profile.name == theirs.sender)?.profile;
        if self.is_me(&sender.name) {
            return Some(Conflict::Name { holder: self.config.address });
        }
        self.end_former_name(now, sender);
        self.conflict(now, sender)
    }

    /// Who claims the name or id of a living member is told so, in Consul's words, and nothing it says is taken in.
    pub(super) fn refuse_sender(&mut self, request: RequestId, theirs: &Snapshot, conflict: Conflict) {
        let Some(sender) = theirs.members.iter().find(|known| known.profile.name == theirs.sender) else { return };
        let (name, id, address) = (&sender.profile.name, sender.profile.id, sender.profile.address);
        let reason = match &conflict {
            Conflict::Name { holder } => format!("Member '{name}' has conflicting name with the member at {holder}"),
            Conflict::Id { holder } => format!("Member '{name}' has conflicting node ID '{id}' with member '{holder}'"),
            Conflict::Network => format!("Member '{name}' has an address outside the allowed networks: {address}"),
            Conflict::Full => format!("Member '{name}' was refused: the gossip pool has reached its member limit"),
        };
        self.refuse_member(name, address, conflict);
        self.answer(request, &StreamResponse::Refused(reason));
    }

    /// A stream we opened was answered.
    pub(super) fn receive_answer(&mut self, now: Instant, stream: StreamId, bytes: &[u8]) {
        let Some(stream_use) = self.streams.remove(&stream) else { return };
        let answer = match self.envelope.open(bytes) {
            Ok(body) => StreamResponse::decode(&body).ok_or(super::envelope::Refusal::Malformed),
            Err(refusal) => Err(refusal),
        };
        match (answer, stream_use) {
            (Ok(StreamResponse::Exchange(theirs)), StreamUse::Join(ticket, _)) if self.is_own_join(&theirs) => {
                self.count_contact(ticket);
            }
            (Ok(StreamResponse::Exchange(theirs)), StreamUse::Join(ticket, _)) => {
                self.events.skip_until(theirs.event_time);
                // To somebody who was alone all is news, and to nobody else. Who brings others tells them.
                let brings_others = self.table.living() > 1;
                self.merge(now, theirs, brings_others);
                self.join_reached(now, ticket);
            }
            (Ok(StreamResponse::Exchange(theirs)), StreamUse::Exchange(_)) => self.merge(now, theirs, true),
            (Ok(StreamResponse::Ack { messages }), StreamUse::Ping(seq)) => {
                messages.iter().for_each(|message| self.receive(now, None, message));
                self.hear_stream_ack(seq);
            }
            (Ok(StreamResponse::Ack { messages }), StreamUse::Holder(seq)) => self.hear_holder(now, seq, &messages),
            (Ok(StreamResponse::Ack { messages }), StreamUse::Refutation(_)) => {
                messages.iter().for_each(|message| self.receive(now, None, message));
            }
            (Ok(StreamResponse::Refused(reason)), stream_use) => self.give_up_stream(stream_use, &reason),
            (Err(refusal), stream_use) => {
                let reason = refusal.to_string();
                if let StreamUse::Join(_, from) | StreamUse::Exchange(from) = stream_use {
                    self.refuse(from, refusal);
                }
                self.give_up_stream(stream_use, &reason);
            }
            (Ok(StreamResponse::Exchange(_) | StreamResponse::Ack { .. }), stream_use) => {
                self.give_up_stream(stream_use, "the peer sent an unexpected response");
            }
        }
    }

    /// A stream we opened came to nothing.
    pub(super) fn stream_failed(&mut self, stream: StreamId, reason: &str) {
        let Some(stream_use) = self.streams.remove(&stream) else { return };
        self.counters.streams_failed += 1;
        match stream_use {
            StreamUse::Join(ticket, address) => self.join_failed(ticket, address, reason.to_owned()),
            // The next exchange is with somebody else. That a failed member does not answer is no news.
            StreamUse::Exchange(address) => {
                if self.table.others().any(|(_, entry)| entry.profile.address == address && entry.is_living()) {
                    self.note_once(Note::ExchangeFailed { address, reason: reason.to_owned() });
                }
            }
            StreamUse::Holder(seq) => self.holder_stream_over(seq),
            // A probe is judged by its own timer, and so is a suspicion.
            StreamUse::Ping(_) | StreamUse::Refutation(_) | StreamUse::Deliver => {}
        }
    }

    fn give_up_stream(&mut self, stream_use: StreamUse, reason: &str) {
        match stream_use {
            StreamUse::Join(ticket, address) => self.join_failed(ticket, address, reason.to_owned()),
            StreamUse::Exchange(address) => {
                self.note_once(Note::ExchangeRefused { address, reason: reason.to_owned() });
            }
            StreamUse::Holder(seq) => self.holder_stream_over(seq),
            StreamUse::Ping(_) | StreamUse::Refutation(_) | StreamUse::Deliver => {}
        }
    }

    fn join_reached(&mut self, now: Instant, ticket: Ticket) {
        // Everybody there is to hear of us, and that we want to be there in spite of any earlier leaving.
        self.spread_alive(now, ME, true);
        let (name, time) = (self.my_name(), self.clock.tick());
        self.table.me_mut().time = time;
        let (leaves, prune) = (false, false);
        self.spread(now, Subject::Intent(Arc::clone(&name)), &Message::Intent { name, time, leaves, prune });
        self.count_contact(ticket);
    }

    fn count_contact(&mut self, ticket: Ticket) {
        if let Some(join) = self.joins.get_mut(&ticket) {
            join.contacted += 1;
            join.waiting -= 1;
        }
        self.finish_join(ticket);
    }

    fn join_failed(&mut self, ticket: Ticket, address: SocketAddr, reason: String) {
        if let Some(join) = self.joins.get_mut(&ticket) {
            join.failures.push((address, reason));
            join.waiting -= 1;
        }
        self.finish_join(ticket);
    }

    fn finish_join(&mut self, ticket: Ticket) {
        if self.joins.get(&ticket).is_some_and(|join| join.waiting == 0)
            && let Some(Join { contacted, failures, waiting: _ }) = self.joins.remove(&ticket)
        {
            self.emit(Event::Joined { ticket, contacted, failures });
        }
    }

    fn exchange_with(&mut self, now: Instant, to: SocketAddr) {
        self.counters.exchanges += 1;
        let request = Request::Exchange(self.snapshot(now, false));
        self.open_stream(to, StreamUse::Exchange(to), &request);
    }

    /// Everything we know.
    fn snapshot(&self, now: Instant, join: bool) -> Snapshot {
        let events = self.events.recent().rev().take(EVENTS_TOLD).map(|event| (**event).clone());
        let events = if join { Vec::new() } else { events.collect() };
        let members = self.table.iter().map(|entry| known(now, entry)).collect();
        let (time, event_time) = (self.clock.time(), self.events.time());
        Snapshot { join, sender: self.my_name(), time, event_time, members, events }
    }

    /// Takes in what somebody else knows, and passes it on if it `spreads`.
    fn merge(&mut self, now: Instant, theirs: Snapshot, spreads: bool) {
        self.clock.witness(theirs.time);
        let sender = theirs.sender;
        for known in theirs.members {
            self.merge_one(now, known, &sender, spreads);
        }
        // Oldest first, as they were fired.
        theirs.events.into_iter().rev().for_each(|event| self.hear_user_event(now, event));
    }

    fn merge_one(&mut self, now: Instant, known: MemberRecord, sender: &Arc<str>, spreads: bool) {
        let MemberRecord { profile, incarnation, state, time, age_s } = known;
        self.clock.witness(time);
        let name = Arc::clone(&profile.name);
        let is_known = self.is_me(&name) || self.table.find(&name).is_some();
        match state {
            KnownState::Failed | KnownState::Left if !is_known => {
                return self.adopt_gone(now, profile, incarnation, state, time, age_s);
            }
            KnownState::Failed => return self.hear_suspect(now, &name, incarnation, sender),
            KnownState::Left => {
                self.hear_dead(now, &name, incarnation, &name.clone());
                return self.hear_forced_leave(now, &name, time);
            }
            KnownState::Alive | KnownState::Suspect | KnownState::Leaving => {}
        }
        if !is_known && self.was_pruned(now, &name, time) {
            // Whoever is alive says so itself; this is the memory of somebody who missed that it was forgotten.
            return;
        }
        let revision = profile.revision;
        self.hear_alive(now, &name, incarnation, revision, Some(profile), spreads);
        if state == KnownState::Suspect {
            self.hear_suspect(now, &name, incarnation, sender);
        }
        if state == KnownState::Leaving {
            self.hear_intent(now, &name, time, true, false);
        } else if let Some(entry) = self.table.find(&name).and_then(|slot| self.table.get_mut(slot)) {
            entry.time = entry.time.max(time);
        }
    }
}

fn known(now: Instant, entry: &Entry) -> MemberRecord {
    let state = match (entry.state, entry.leaving) {
        (State::Alive, false) => KnownState::Alive,
        (State::Suspect, false) => KnownState::Suspect,
        (State::Alive | State::Suspect, true) => KnownState::Leaving,
        (State::Left, _) => KnownState::Left,
        (State::Failed, _) => KnownState::Failed,
    };
    let age_s = now.saturating_since(entry.since).as_secs().try_into().unwrap_or(u32::MAX);
    let (profile, incarnation, time) = (Arc::clone(&entry.profile), entry.incarnation, entry.time);
    MemberRecord { profile, incarnation, state, time, age_s }
}
