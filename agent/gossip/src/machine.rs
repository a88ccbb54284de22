//! The gossip state machine: holds the state of one pool, dispatches inputs and sends packets.
//!
//! The rules are `impl Gossip` blocks in sibling files: `probe` (failure detection), `membership` (status changes),
//! `identity_claim` (name conflicts), `exchange` (joins and full syncs), `join_leave_intent` (leaving and reaping) and
//! `keys` (keyring operations).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use super::awareness::LocalHealthScore;
use super::config::{Config, DATAGRAM_BYTES_MAX, Timing};
use super::counters::Counters;
use super::delay::UnansweredPings;
use super::envelope::{Envelope, PacketRejection};
use super::exchange::{PendingJoin, StreamPurpose};
use super::identity_claim::{IdentityClaims, PINGS_PER_CLAIM_MAX};
use super::input::{CommandTicket, Diagnostic, Event, Input, Output, RequestId, StreamId};
use super::join_leave_intent::{LeaveState, NonMemberRecords};
use super::keyring::KeyRing;
use super::keys::KeyQueries;
use super::lamport::LamportClock;
use super::member::{Member, MemberProfile};
use super::probe::{Probe, RelayedProbe};
use super::queue::{BroadcastSubject, Queue};
use super::table::{Entry, MemberSlot, MemberState, Table};
use super::timers::{Timer, Timers};
use super::user_event::{UserEvent, UserEventContent, UserEvents};
use super::wire::{self, Message, Request, StreamResponse};
use crate::coordinate::{Coordinate, CoordinateTracker};
use agent_compat::time::Instant;

/// The maximum number of diagnostics remembered for deduplication; further diagnostics are dropped. Diagnostics about
/// packets have a separate quota, so that outsiders cannot crowd out diagnostics about members.
const REMEMBERED_DIAGNOSTICS_MAX: usize = 1024;

/// The maximum number of open outbound streams.
pub(super) const STREAMS_MAX: usize = 256;

/// The maximum number of peers saved for the next start.
const RECENT_PEERS_MAX: usize = 256;

/// If `Gossip::step` is called at least this long after the earliest timer was due, this process is considered to have
/// stalled.
const PROCESS_STALL_THRESHOLD: Duration = Duration::from_secs(1);

/// One member's view of a gossip pool.
///
/// Deterministic: the same configuration, random numbers and inputs produce the same outputs.
pub struct Gossip {
    pub(super) config: Config,
    pub(super) envelope: Envelope,
    pub(super) rng: StdRng,
    pub(super) table: Table,
    pub(super) queue: Queue,
    pub(super) timers: Timers,
    pub(super) awareness: LocalHealthScore,
    pub(super) probe: Option<Probe>,
    pub(super) pings: UnansweredPings,
    pub(super) relays: BTreeMap<u32, RelayedProbe>,
    pub(super) next_seq: u32,
    pub(super) streams: BTreeMap<StreamId, StreamPurpose>,
    next_stream: u64,
    pub(super) joins: BTreeMap<CommandTicket, PendingJoin>,
    /// The public addresses that this member was asked to join, the latest first.
    pub(super) join_addresses: VecDeque<IpAddr>,
    pub(super) claims: IdentityClaims,
    pub(super) clock: LamportClock,
    pub(super) intents: NonMemberRecords,
    pub(super) leaving: LeaveState,
    pub(super) events: UserEvents,
    pub(super) key_queries: KeyQueries,
    pub(super) locator: CoordinateTracker,
    pub(super) counters: Counters,
    noted: BTreeSet<Diagnostic>,
    noted_of_packets: BTreeSet<Diagnostic>,
    gossiped_at: Option<Instant>,
    pub(super) outputs: Vec<Output>,
}

/// Pool statistics for `/v1/agent/self` and `lictor info`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stats {
    /// The number of members in any state, including the local one.
    pub members: usize,
    /// The number of failed members.
    pub failed: usize,
    /// The number of members that left.
    pub left: usize,
    /// Local health; 0 is healthy.
    pub health_score: u32,
    /// Logical time of membership changes, that is, of join and leave announcements.
    pub member_time: u64,
    /// Logical time of user events.
    pub event_time: u64,
    /// Logical time of keyring queries.
    pub query_time: u64,
    /// The number of queued membership broadcasts.
    pub intent_queue: usize,
    /// The number of queued user events.
    pub event_queue: usize,
    /// The number of queued keyring queries.
    pub query_queue: usize,
    /// Whether gossip keys are installed.
    pub encrypted: bool,
    /// The number of times the local coordinate was reset.
    pub coordinate_resets: u64,
}

impl Gossip {
    /// Creates a pool that contains only the local member. `rng` chooses peers and nonces; seed it from the system,
    /// except in a simulation.
    pub fn new(now: Instant, mut config: Config, mut rng: StdRng) -> Gossip {
        let profile = MemberProfile {
            name: Arc::clone(&config.name),
            id: config.id,
            address: config.address,
            tags: config.tags.clone(),
            revision: config.incarnation,
        };
        let ring = std::mem::take(&mut config.keys);
        let envelope = Envelope::new(&config.label, ring, config.verify_incoming, config.verify_outgoing);
        let me = Entry::new(Arc::new(profile), config.incarnation, MemberState::Alive, now);
        Gossip {
            awareness: LocalHealthScore::new(config.timing.awareness_max),
            envelope,
            table: Table::new(me),
            queue: Queue::default(),
            timers: Timers::default(),
            probe: None,
            pings: UnansweredPings::default(),
            relays: BTreeMap::new(),
            // Start at a random value, so that acks meant for a previous process are not mistaken for acks to this
            // process.
            next_seq: rng.random(),
            streams: BTreeMap::new(),
            next_stream: 0,
            joins: BTreeMap::new(),
            join_addresses: VecDeque::new(),
            claims: IdentityClaims::new(),
            clock: LamportClock::default(),
            intents: NonMemberRecords::default(),
            leaving: LeaveState::No,
            events: UserEvents::default(),
            key_queries: KeyQueries::default(),
            locator: CoordinateTracker::default(),
            counters: Counters::default(),
            noted: BTreeSet::new(),
            noted_of_packets: BTreeSet::new(),
            gossiped_at: None,
            outputs: Vec::new(),
            config,
            rng,
        }
    }

    /// Handles one input, runs the expired timers, and returns the actions for the driver, in order.
    pub fn step(&mut self, now: Instant, input: Input) -> Vec<Output> {
        if self.leaving == LeaveState::Done {
            return self.handle_input_after_leaving(input);
        }
        self.compensate_for_stall(now);
        match input {
            Input::Datagram { from, bytes } => self.receive_datagram(now, from, &bytes),
            Input::StreamRequest { request, from, bytes } => self.receive_request(now, request, from, &bytes),
            Input::StreamBroken { from } => self.handle_broken_stream(from),
            Input::StreamReply { stream, bytes } => self.receive_stream_response(now, stream, &bytes),
            Input::StreamFailed { stream, reason } => self.stream_failed(stream, &reason),
            Input::Join { ticket, addresses } => self.join(now, ticket, addresses),
            Input::Leave => self.leave(now),
            Input::ForceLeave { name, prune } => self.force_leave(now, &name, prune),
            Input::SyncWith(name) => self.sync_with_member(now, &name),
            Input::KeyFetched(key) => self.install_fetched_key(key),
            Input::ReplaceKeys(keys) => self.replace_keys(keys),
            Input::HideStoredKeys => self.hide_stored_keys(),
            Input::Exclude(names) => self.set_excluded_members(now, names),
            Input::SetTags(tags) => self.set_tags(now, tags),
            Input::Fire(fired) => self.fire_user_event(now, fired),
            Input::Keys { ticket, operation } => self.start_key_query(now, ticket, operation),
            Input::Tick => {}
        }
        while let Some(timer) = self.timers.pop_expired(now) {
            self.run_timer(now, timer);
        }
        self.finish_key_queries();
        std::mem::take(&mut self.outputs)
    }

    /// Returns the latest time at which to call [`Gossip::step`] again, and the reason for that deadline. Returns
    /// `None` if no timer is pending, as for a member that knows no other members.
    pub fn next_timer_deadline(&self) -> Option<(Instant, &'static str)> {
        self.timers.next_deadline()
    }

    /// Returns all members, including the local one, sorted by name.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.table.sorted().into_iter().map(Entry::to_member)
    }

    /// Looks up a member by name.
    pub fn member(&self, name: &str) -> Option<Member> {
        self.table.find(name).and_then(|slot| self.table.get(slot)).map(Entry::to_member)
    }

    /// Returns the local member.
    pub fn me(&self) -> Member {
        self.table.local_entry().to_member()
    }

    /// Returns the live members to try at the next start with `-rejoin`; only a subset in a large pool.
    pub fn recent_peers(&self) -> Vec<(Arc<str>, SocketAddr)> {
        let living = self.table.other_members().filter(|(_, entry)| entry.is_alive_or_suspect());
        let peers = living.map(|(_, entry)| (Arc::clone(&entry.profile.name), entry.profile.address));
        peers.take(RECENT_PEERS_MAX).collect()
    }

    /// The latest user events, oldest first; at most [`super::user_event::RECENT_EVENTS_MAX`].
    pub fn user_events(&self) -> impl DoubleEndedIterator<Item = &Arc<UserEvent>> {
        self.events.recent()
    }

    /// Returns the local network coordinate.
    pub fn coordinate(&self) -> &Coordinate {
        self.locator.coordinate()
    }

    /// Returns another member's last reported coordinate; `None` until that member has been probed.
    pub fn coordinate_of(&self, name: &str) -> Option<&Coordinate> {
        self.table.find(name).and_then(|slot| self.table.get(slot)?.coordinate.as_deref())
    }

    /// Returns the current keyring.
    pub fn keys(&self) -> &KeyRing {
        &self.envelope.ring
    }

    /// Returns the counters.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns statistics for operators.
    pub fn stats(&self) -> Stats {
        let count = |state| self.table.iter().filter(|entry| entry.state == state).count();
        let (intent_queue, query_queue, event_queue) = self.queue.counts_by_kind();
        Stats {
            members: self.table.len(),
            failed: count(MemberState::Failed),
            left: count(MemberState::Left),
            health_score: self.awareness.score(),
            member_time: self.clock.time().0,
            event_time: self.events.lamport_time().0,
            query_time: self.key_queries.lamport_time().0,
            intent_queue,
            event_queue,
            query_queue,
            encrypted: !self.envelope.ring.is_empty(),
            coordinate_resets: self.locator.number_of_resets(),
        }
    }

    /// Returns the maximum frame size of an inbound stream, in bytes. The limit grows with the pool, so that an
    /// outsider cannot make the agents of a small pool buffer large frames.
    pub fn request_bytes_max(&self) -> usize {
        const BASE_BYTES: usize = 1 << 20;
        const BYTES_PER_MEMBER: usize = 2 << 10;
        (BASE_BYTES + BYTES_PER_MEMBER * self.table.len()).min(super::envelope::RESPONSE_FRAME_BYTES_MAX)
    }

    /// Adds members as alive without contacting them. Keeps references to `profiles` instead of copies. Intended for
    /// simulations of large pools, which would otherwise spend most of their time joining.
    pub fn assume_alive(&mut self, now: Instant, profiles: &[Arc<MemberProfile>]) {
        let unknown = profiles.iter().filter(|profile| self.table.find(&profile.name).is_none());
        let entry =
            |profile: &Arc<MemberProfile>| Entry::new(Arc::clone(profile), profile.revision, MemberState::Alive, now);
        let entries: Vec<Entry> = unknown.map(entry).collect();
        self.table.extend(entries.into_iter());
        self.start_periodic_timers(now);
    }

    fn run_timer(&mut self, now: Instant, timer: Timer) {
        match timer {
            Timer::Gossip => self.run_gossip_round(now),
            Timer::Probe => self.probe_next(now),
            Timer::ProbeTimeout => self.probe_indirectly(now),
            Timer::Relay(seq) => self.relay_timed_out(now, seq),
            Timer::Suspect(slot) => self.suspicion_expired(now, slot),
            Timer::Exchange => self.start_periodic_state_sync(now),
            Timer::Reconnect => self.reconnect(now),
            Timer::Reap => self.reap_departed_members(now),
            Timer::Leave => self.finish_leaving(),
            Timer::Keys(id) => self.key_query_timer_expired(now, id),
            Timer::Claim(seq) => self.ping_conflicting_member(now, seq),
        }
    }

    /// Starts the probe and state sync timers, unless the local member is alone.
    pub(super) fn start_periodic_timers(&mut self, now: Instant) {
        if self.table.live_count() <= 1 {
            return;
        }
        let Timing { probe_interval, .. } = self.config.timing;
        if !self.timers.is_set(Timer::Probe) {
            let delay = self.jitter(probe_interval);
            self.timers.set(Timer::Probe, now + delay);
        }
        if !self.timers.is_set(Timer::Exchange) {
            let delay = self.jitter(self.config.timing.scaled_state_sync_interval(self.table.live_count()));
            self.timers.set(Timer::Exchange, now + delay);
        }
    }

    /// Compensates for a local stall, so that other members are not marked as failed because of it. Cancels the probe
    /// in flight, and extends each suspicion by the length of the stall.
    fn compensate_for_stall(&mut self, now: Instant) {
        let Some((due, _)) = self.timers.next_deadline() else { return };
        let late = now.saturating_since(due);
        if late < PROCESS_STALL_THRESHOLD {
            return;
        }
        self.awareness.worsen(1);
        (self.probe, self.pings) = Default::default();
        self.timers.cancel(Timer::ProbeTimeout);
        self.restart_pings_for_claims();
        let slots: Vec<MemberSlot> =
            self.table.other_members().filter(|(_, entry)| entry.suspicion.is_some()).map(first_of_pair).collect();
        for slot in slots {
            if let Some(suspicion) = self.table.get_mut(slot).and_then(|entry| entry.suspicion.as_mut()) {
                suspicion.postpone(late);
                self.timers.set(Timer::Suspect(slot), suspicion.deadline());
            }
        }
    }

    fn receive_datagram(&mut self, now: Instant, from: SocketAddr, bytes: &[u8]) {
        self.counters.datagrams_in += 1;
        self.counters.bytes_in += bytes.len() as u64;
        if !self.accepts_packets_from(from) {
            return;
        }
        let opened = self.envelope.open(bytes).map(|body| body.into_owned());
        match opened {
            Ok(body) => match wire::split_into_messages(&body) {
                Some(messages) => messages.into_iter().for_each(|message| self.receive(now, Some(from), message)),
                None => self.record_rejected_packet(from, PacketRejection::Malformed),
            },
            Err(refusal) => self.record_rejected_packet(from, refusal),
        }
    }

    /// Whether packets from this address are accepted.
    pub(super) fn accepts_packets_from(&mut self, from: SocketAddr) -> bool {
        let address = from.ip();
        let is_allowed = self.admits_sender(address);
        if !is_allowed {
            self.counters.refused_network += 1;
            self.emit_diagnostic_once(match self.config.allowed.is_empty() {
                true => Diagnostic::PublicAddress { address },
                false => Diagnostic::NotAllowed { address },
            });
        }
        is_allowed
    }

    /// Counts a rejected packet and reports it once per host.
    pub(super) fn record_rejected_packet(&mut self, from: SocketAddr, refusal: PacketRejection) {
        let counters = &mut self.counters;
        let from = from.ip();
        let (counter, note) = match refusal {
            PacketRejection::Malformed => (&mut counters.malformed, Diagnostic::Malformed { from }),
            PacketRejection::OtherVersion(version) => {
                (&mut counters.refused_version, Diagnostic::OtherVersion { from, version })
            }
            PacketRejection::OtherPool(label) => (&mut counters.refused_label, Diagnostic::OtherPool { from, label }),
            PacketRejection::NotEncrypted => (&mut counters.refused_plain, Diagnostic::NotEncrypted { from }),
            PacketRejection::NotAuthentic | PacketRejection::NoKeys => {
                (&mut counters.refused_key, Diagnostic::NotAuthentic { from })
            }
        };
        *counter += 1;
        self.emit_diagnostic_once(note);
    }

    /// Handles one message. `from` is `None` if the message arrived over a stream. In that case, the message is skipped
    /// if it needs a datagram response. Unknown messages are always skipped.
    pub(super) fn receive(&mut self, now: Instant, from: Option<SocketAddr>, bytes: &[u8]) {
        let Some(message) = Message::decode(bytes) else {
            self.counters.messages_skipped += 1;
            return;
        };
        match (message, from) {
            (Message::Ping { seq, target, source: _ }, Some(from)) => self.answer_ping(from, seq, &target),
            (Message::IndirectPing { seq, target }, Some(from)) => self.relay_probe(now, from, seq, &target),
            (Message::Suspect { name, incarnation, .. } | Message::Dead { name, incarnation, .. }, Some(from))
                if self.was_refuted(&name, incarnation) =>
            {
                let objection = self.refutation();
                self.send(from, objection.as_slice());
            }
            (message, _) => self.handle_message(now, message),
        }
    }

    fn handle_message(&mut self, now: Instant, message: Message) {
        match message {
            Message::Ping { .. } | Message::IndirectPing { .. } => self.counters.messages_skipped += 1,
            Message::Ack { seq, coordinate } => self.handle_ack(now, seq, coordinate),
            Message::Nack { seq } => self.handle_nack(seq),
            Message::Alive { name, incarnation, revision, profile } => {
                self.handle_alive(now, &name, incarnation, revision, profile, true);
            }
            Message::Suspect { name, incarnation, accuser } => self.handle_suspect(now, &name, incarnation, &accuser),
            Message::Dead { name, incarnation, accuser } => self.handle_dead(now, &name, incarnation, &accuser),
            Message::Intent { name, time, leaves, prune } => {
                self.handle_join_or_leave_intent(now, &name, time, leaves, prune)
            }
            Message::UserEvent(event) => self.handle_user_event(now, event),
            Message::KeyQuery(query) => self.handle_key_query(now, query),
            Message::KeyAnswer(answer) => self.handle_key_response(answer),
        }
    }

    /// Queues a broadcast and schedules a gossip round.
    pub(super) fn broadcast(&mut self, now: Instant, subject: BroadcastSubject, message: &Message) {
        let has_profile = matches!(message, Message::Alive { profile: Some(_), .. });
        let dropped = self.queue.push(subject, message.encode(), has_profile, self.table.len());
        self.counters.rumours_dropped += dropped;
        if self.table.live_count() > 1 {
            self.schedule_gossip(now);
        }
    }

    /// Schedules a gossip round after a short delay, so that several broadcasts can share a packet.
    pub(super) fn schedule_gossip(&mut self, now: Instant) {
        if self.queue.is_empty() || self.timers.is_set(Timer::Gossip) {
            return;
        }
        let interval = self.config.timing.gossip_interval;
        let earliest = self.gossiped_at.map_or(now, |at| at + interval).max(now);
        let delay = self.jitter(interval / 4);
        self.timers.set(Timer::Gossip, earliest + delay);
    }

    fn run_gossip_round(&mut self, now: Instant) {
        let Timing { gossip_nodes, gossip_to_dead, gossip_interval, .. } = self.config.timing;
        let listeners = self.table.choose_random_members(gossip_nodes, &mut self.rng, |_, entry| {
            entry.is_alive_or_suspect()
                || (entry.state == MemberState::Failed && now.saturating_since(entry.since) < gossip_to_dead)
        });
        for slot in &listeners {
            if let Some(to) = self.address_of(*slot) {
                self.send(to, &[]);
            }
        }
        self.gossiped_at = Some(now);
        if !self.queue.is_empty() && !listeners.is_empty() {
            self.timers.set(Timer::Gossip, now + gossip_interval);
        }
        self.finish_leaving_if_announced(now);
    }

    /// Sends messages in one datagram, and fills the remaining space with queued broadcasts.
    pub(super) fn send(&mut self, to: SocketAddr, messages: &[Message]) {
        let bytes_max = DATAGRAM_BYTES_MAX - self.envelope.overhead();
        let mut body = Vec::with_capacity(bytes_max);
        messages.iter().for_each(|message| wire::append_message(&mut body, &message.encode()));
        let limit = self.config.timing.retransmit_limit(self.table.live_count());
        self.queue.fill_packet(&mut body, bytes_max, limit);
        if body.is_empty() {
            return;
        }
        let bytes = self.envelope.seal(&body, &mut self.rng);
        self.counters.datagrams_out += 1;
        self.counters.bytes_out += bytes.len() as u64;
        self.outputs.push(Output::Datagram { to, bytes });
    }

    /// Sends a message in a datagram, or over a stream if it is too large.
    pub(super) fn send_as_datagram_or_stream(&mut self, to: SocketAddr, message: Message) {
        let bytes = message.encode();
        if self.envelope.overhead() + wire::LENGTH_BYTES + bytes.len() <= DATAGRAM_BYTES_MAX {
            self.send(to, &[message]);
        } else {
            self.send_over_stream(to, &message);
        }
    }

    /// Sends a message over a new stream.
    pub(super) fn send_over_stream(&mut self, to: SocketAddr, message: &Message) {
        self.open_stream(to, StreamPurpose::Deliver, &Request::Deliver { messages: vec![message.encode()] });
    }

    /// Opens a stream unless too many are open. Returns whether it was opened.
    pub(super) fn open_stream(&mut self, to: SocketAddr, stream_use: StreamPurpose, request: &Request) -> bool {
        if self.streams.len() >= STREAMS_MAX {
            return false;
        }
        let stream = StreamId(self.next_stream);
        self.next_stream += 1;
        self.counters.streams_out += 1;
        let timeout = match stream_use {
            StreamPurpose::Ping(_) => self.awareness.scale_by_health_score(self.config.timing.probe_interval),
            StreamPurpose::Holder(_) => self.config.timing.probe_timeout * PINGS_PER_CLAIM_MAX,
            StreamPurpose::Refutation(wait) => wait.min(self.config.timing.stream_timeout),
            _ => self.config.timing.stream_timeout,
        };
        let timeout = timeout + 2 * self.longest_delay();
        self.streams.insert(stream, stream_use);
        let bytes = self.envelope.frame(&request.encode(), &mut self.rng);
        self.outputs.push(Output::OpenStream { stream, to, bytes, timeout });
        true
    }

    /// Sends a response on an inbound stream.
    pub(super) fn send_stream_response(&mut self, request: RequestId, answer: &StreamResponse) {
        let bytes = self.envelope.frame(&answer.encode(), &mut self.rng);
        self.outputs.push(Output::Reply { request, bytes });
    }

    pub(super) fn address_of(&self, slot: MemberSlot) -> Option<SocketAddr> {
        self.table.get(slot).map(|entry| entry.profile.address)
    }

    pub(super) fn my_name(&self) -> Arc<str> {
        Arc::clone(&self.config.name)
    }

    pub(super) fn is_me(&self, name: &str) -> bool {
        *self.config.name == *name
    }

    /// Returns a random fraction of `time`, so that members do not act in lockstep.
    pub(super) fn jitter(&mut self, time: Duration) -> Duration {
        time.mul_f64(self.rng.random::<f64>())
    }

    pub(super) fn emit(&mut self, event: Event) {
        self.outputs.push(Output::Event(event));
    }

    pub(super) fn emit_diagnostic(&mut self, note: Diagnostic) {
        self.outputs.push(Output::Note(note));
    }

    /// Reports a diagnostic, as a repetition if it was reported before.
    pub(super) fn emit_diagnostic_once(&mut self, note: Diagnostic) {
        let noted = if note.is_spoofable() { &mut self.noted_of_packets } else { &mut self.noted };
        if noted.len() < REMEMBERED_DIAGNOSTICS_MAX && noted.insert(note.clone()) {
            self.emit_diagnostic(note);
        } else {
            self.outputs.push(Output::RepeatedNote(note));
        }
    }

    fn fire_user_event(&mut self, now: Instant, fired: UserEventContent) {
        // Drop an oversized event silently, because the daemon reports the error to the client.
        if fired.is_within_size_limit(self.config.event_bytes_max.min(super::config::EVENT_SIZE_LIMIT_BYTES_MAX)) {
            let event = self.events.assign_lamport_time(fired);
            self.handle_user_event(now, event);
        }
    }

    pub(super) fn handle_user_event(&mut self, now: Instant, event: UserEvent) {
        let subject = BroadcastSubject::Event(event.time.0, event.fired.id);
        if let Some(event) = self.events.record_if_new(event) {
            self.counters.events += 1;
            self.broadcast(now, subject, &Message::UserEvent((*event).clone()));
            self.emit(Event::UserEvent(event));
        }
    }

    fn handle_input_after_leaving(&mut self, input: Input) -> Vec<Output> {
        match input {
            Input::StreamRequest { request, .. } => vec![Output::Close { request }],
            Input::Leave => vec![Output::Event(Event::LeftPool)],
            Input::Datagram { .. }
            | Input::StreamBroken { .. }
            | Input::StreamReply { .. }
            | Input::StreamFailed { .. }
            | Input::Join { .. }
            | Input::ForceLeave { .. }
            | Input::Exclude(_)
            | Input::SyncWith(_)
            | Input::KeyFetched(_)
            | Input::ReplaceKeys(_)
            | Input::HideStoredKeys
            | Input::SetTags(_)
            | Input::Fire(_)
            | Input::Keys { .. }
            | Input::Tick => Vec::new(),
        }
    }
}

fn first_of_pair<A, B>((a, _): (A, B)) -> A {
    a
}
