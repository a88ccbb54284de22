//! Failure detection probes.
//!
//! This member probes one target per interval, first by datagram. If that probe times out, 3 other members probe the
//! target indirectly. This member then also probes the target over a stream, so that a target with blocked UDP is not
//! marked as failed. A suspected member is notified of the suspicion in two ways: in the probe (Lifeguard's buddy
//! system), and over a stream whose timeout is at most the suspicion timeout. Indirect probers send a nack if they get
//! no response. The nack lets this member distinguish a failed target from a fault in this member's own network.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::delay::ROUND_TRIPS_PER_PROBE;
use super::exchange::StreamPurpose;
use super::input::Diagnostic;
use super::machine::Gossip;
use super::table::{Entry, MemberSlot, MemberState};
use super::timers::Timer;
use super::wire::{Message, Request};
use crate::coordinate::Coordinate;
use agent_compat::time::Instant;

/// The maximum number of concurrent indirect probes on behalf of other members.
const RELAYED_PROBES_MAX: usize = 1024;

/// UDP is treated as blocked, rather than lossy, after this many consecutive probes were acknowledged only over a
/// stream.
const UDP_FAILURES_THRESHOLD: u8 = 2;

/// The maximum number of broadcasts piggybacked on a stream probe.
pub(super) const PIGGYBACKED_BROADCASTS_MAX: usize = 64;

/// The probe in flight.
#[derive(Debug)]
pub(super) struct Probe {
    seq: u32,
    slot: MemberSlot,
    incarnation: u64,
    sent_at: Instant,
    /// When the next probe is due if this one is acknowledged.
    next_at: Instant,
    /// Whether indirect probes were requested.
    is_indirect: bool,
    helpers: u32,
    nacks: u32,
    /// Whether the stream probe was acknowledged.
    by_stream: bool,
}

impl Probe {
    /// Whether the probe targets the member in `slot`.
    pub(super) fn has_target(&self, slot: MemberSlot) -> bool {
        self.slot == slot
    }
}

/// An indirect probe on behalf of another member.
#[derive(Debug)]
pub(super) struct RelayedProbe {
    asked_by: SocketAddr,
    seq: u32,
    is_late: bool,
}

impl Gossip {
    /// Evaluates the previous probe and starts the next.
    pub(super) fn probe_next(&mut self, now: Instant) {
        self.evaluate_probe(now);
        let Some(slot) = self.table.next_to_probe(&mut self.rng) else { return };
        let Some(entry) = self.table.get(slot) else { return };
        let target = Arc::clone(&entry.profile.name);
        let incarnation = entry.incarnation;
        let to = entry.profile.address;
        let mut messages: Vec<Message> = build_suspect_message(entry).into_iter().collect();
        let seq = self.next_sequence_number();
        messages.push(Message::Ping { seq, target, source: self.my_name() });
        self.counters.probes += 1;
        let is_indirect = false;
        let helpers = 0;
        let nacks = 0;
        let by_stream = false;
        let next_at = now + self.awareness.scale_by_health_score(self.config.timing.probe_interval);
        self.probe =
            Some(Probe { seq, slot, incarnation, sent_at: now, next_at, is_indirect, helpers, nacks, by_stream });
        self.send(to, &messages);
        self.pings.push(seq, slot, now);
        let timing = self.config.timing;
        let delay = self.delay_of(slot);
        self.timers
            .set(Timer::ProbeTimeout, now + self.awareness.scale_by_health_score(timing.probe_timeout) + delay * 3 / 2);
        self.timers.set(Timer::Probe, next_at + delay * ROUND_TRIPS_PER_PROBE);
    }

    /// Called when the direct UDP probe times out. Asks other members to probe the target, and also pings the target
    /// over a TCP stream.
    pub(super) fn probe_indirectly(&mut self, _now: Instant) {
        let Some(Probe { seq, slot, .. }) = self.probe else { return };
        let Some(entry) = self.table.get(slot) else { return };
        let target = Arc::clone(&entry.profile.name);
        let to = entry.profile.address;
        let mut messages: Vec<Vec<u8>> = build_suspect_message(entry).iter().map(Message::encode).collect();
        let wanted = self.config.timing.indirect_probes;
        let helpers = self.table.choose_random_members(wanted, &mut self.rng, |candidate, entry| {
            candidate != slot && entry.state == MemberState::Alive && entry.by_stream < UDP_FAILURES_THRESHOLD
        });
        for helper in &helpers {
            if let Some(to) = self.address_of(*helper) {
                self.send(to, &[Message::IndirectPing { seq, target: Arc::clone(&target) }]);
            }
        }
        if let Some(probe) = &mut self.probe {
            probe.is_indirect = true;
            probe.helpers = helpers.len() as u32;
        }
        messages.extend(self.queue.peek(PIGGYBACKED_BROADCASTS_MAX));
        let request = Request::Ping { target, source: self.my_name(), messages };
        self.open_stream(to, StreamPurpose::Ping(seq), &request);
    }

    /// Notifies a suspected member over a stream, so that it can refute the suspicion.
    ///
    /// On a lossy network, gossip over UDP may drop the suspicion or the refutation. A stream is more reliable, because
    /// TCP resends lost packets. `wait` is the time left until the suspicion times out.
    pub(super) fn notify_suspected_member(&mut self, slot: MemberSlot, wait: Duration) {
        let Some(entry) = self.table.get(slot) else { return };
        let target = Arc::clone(&entry.profile.name);
        let to = entry.profile.address;
        let messages = build_suspect_message(entry).iter().map(Message::encode).collect();
        let request = Request::Ping { target, source: self.my_name(), messages };
        self.open_stream(to, StreamPurpose::Refutation(wait), &request);
    }

    pub(super) fn answer_ping(&mut self, from: SocketAddr, seq: u32, target: &str) {
        if !self.is_me(target) {
            self.counters.messages_skipped += 1;
            return;
        }
        self.counters.pings_received += 1;
        let coordinate = Some(self.locator.coordinate().clone());
        self.send(from, &[Message::Ack { seq, coordinate }]);
    }

    pub(super) fn handle_ack(&mut self, now: Instant, seq: u32, coordinate: Option<Coordinate>) {
        if let Some(relay) = self.relays.remove(&seq) {
            self.timers.cancel(Timer::Relay(seq));
            self.send(relay.asked_by, &[Message::Ack { seq: relay.seq, coordinate: None }]);
            return;
        }
        if self.handle_udp_ack_for_claim(seq) {
            return;
        }
        // A relayed ack has no coordinate.
        if coordinate.is_some() {
            self.measure_delay(now, seq);
        }
        let Some(probe) = self.probe.take_if(|probe| probe.seq == seq) else { return };
        self.timers.set(Timer::Probe, probe.next_at.max(now));
        self.timers.cancel(Timer::ProbeTimeout);
        self.awareness.improve();
        let Some(entry) = self.table.get_mut(probe.slot) else { return };
        entry.by_stream = 0;
        // Only a direct ack measures the round-trip time to the target.
        if let Some(theirs) = coordinate.filter(|_| !probe.is_indirect) {
            let round_trip = now.saturating_since(probe.sent_at);
            self.locator.record_round_trip(probe.slot, &theirs, round_trip, &mut self.rng);
            entry.coordinate = Some(Box::new(theirs));
        }
    }

    /// Records an ack over the stream. A direct or indirect UDP ack may still arrive before the probe ends.
    pub(super) fn handle_stream_ack(&mut self, seq: u32) {
        if let Some(probe) = self.probe.as_mut().filter(|probe| probe.seq == seq) {
            probe.by_stream = true;
        }
    }

    pub(super) fn handle_nack(&mut self, seq: u32) {
        if let Some(probe) = self.probe.as_mut().filter(|probe| probe.seq == seq) {
            probe.nacks = (probe.nacks + 1).min(probe.helpers);
        }
    }

    /// Probes a member on behalf of another member. Only known members are probed, so that an outsider cannot choose
    /// the destination.
    pub(super) fn relay_probe(&mut self, now: Instant, asked_by: SocketAddr, seq: u32, target: &str) {
        let slot = self.table.find(target).filter(|_| self.relays.len() < RELAYED_PROBES_MAX);
        let Some(to) = slot.and_then(|slot| self.address_of(slot)) else {
            self.send(asked_by, &[Message::Nack { seq }]);
            return;
        };
        let ours = self.next_sequence_number();
        self.relays.insert(ours, RelayedProbe { asked_by, seq, is_late: false });
        self.send(to, &[Message::Ping { seq: ours, target: target.into(), source: self.my_name() }]);
        // Send the nack early enough for the requester to receive it in time (Lifeguard uses 80% of the timeout).
        self.timers.set(Timer::Relay(ours), now + self.config.timing.probe_timeout.mul_f64(0.8));
    }

    /// Handles the timer of a probe that this member relays for another member. When the timer first fires, sends that
    /// member a nack and restarts the timer. When it fires again, drops the probe.
    pub(super) fn relay_timed_out(&mut self, now: Instant, seq: u32) {
        let Some(relay) = self.relays.get_mut(&seq) else { return };
        if relay.is_late {
            self.relays.remove(&seq);
            return;
        }
        relay.is_late = true;
        let asked_by = relay.asked_by;
        let asked_seq = relay.seq;
        self.send(asked_by, &[Message::Nack { seq: asked_seq }]);
        self.timers.set(Timer::Relay(seq), now + self.config.timing.probe_interval + 2 * self.longest_delay());
    }

    fn evaluate_probe(&mut self, now: Instant) {
        let Some(probe) = self.probe.take() else { return };
        self.timers.cancel(Timer::ProbeTimeout);
        if probe.by_stream {
            return self.handle_probe_acked_only_by_tcp(probe.slot);
        }
        self.counters.probes_failed += 1;
        // Worsen the local health score by the number of indirect probers that sent no nack, or by 1 if there were no
        // indirect probers. A nack shows that the local network works.
        let silent = probe.helpers.saturating_sub(probe.nacks);
        self.awareness.worsen(if probe.helpers == 0 { 1 } else { silent });
        let Some(entry) = self.table.get(probe.slot) else { return };
        let name = Arc::clone(&entry.profile.name);
        let accuser = self.my_name();
        self.handle_suspect(now, &name, probe.incarnation, &accuser);
    }

    /// Handles a probe that was acknowledged only over the stream. Such a probe still counts as a success.
    fn handle_probe_acked_only_by_tcp(&mut self, slot: MemberSlot) {
        self.awareness.improve();
        self.counters.probes_by_stream += 1;
        let Some(entry) = self.table.get_mut(slot) else { return };
        entry.by_stream = entry.by_stream.saturating_add(1);
        if entry.by_stream == UDP_FAILURES_THRESHOLD {
            let name = entry.profile.name.to_string();
            let address = entry.profile.address;
            self.emit_diagnostic(Diagnostic::DatagramsBlocked { name, address });
        }
    }

    /// The names of the live members whose recent probes succeeded only over TCP.
    pub fn members_unreachable_by_udp(&self) -> Vec<String> {
        let blocked =
            self.table.iter().filter(|entry| entry.is_alive_or_suspect() && entry.by_stream >= UDP_FAILURES_THRESHOLD);
        blocked.map(|entry| entry.profile.name.to_string()).collect()
    }

    pub(super) fn next_sequence_number(&mut self) -> u32 {
        self.next_seq = self.next_seq.wrapping_add(1);
        self.next_seq
    }
}

/// Returns the `Suspect` message to send to a suspected member.
fn build_suspect_message(entry: &Entry) -> Option<Message> {
    let name = Arc::clone(&entry.profile.name);
    let incarnation = entry.incarnation;
    let accuser = Arc::clone(entry.suspicion.as_ref()?.accuser());
    Some(Message::Suspect { name, incarnation, accuser })
}
