//! Keyring operations across the pool.
//!
//! A query is broadcast, and members respond directly to its sender. Halfway through the timeout, the query is resent
//! over streams to members that have not responded. Each query is applied at most once, and stale queries are ignored.
//!
//! Every holder of the current key can read these messages. A *hidden* key appears in them only as its fingerprint.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use super::delay::ROUND_TRIPS_PER_EXCHANGE;
use super::input::{CommandTicket, Event, KeyOperation, KeyOperationReport};
use super::keyring::{Key, KeyRing};
use super::lamport::{LamportClock, LamportTime};
use super::machine::Gossip;
use super::queue::BroadcastSubject;
use super::timers::Timer;
use super::wire::{KeyQuery, KeyResponse, Message};
use agent_compat::time::Instant;

/// The maximum number of keyring queries that this member has started and that are still in flight.
const PENDING_QUERIES_MAX: usize = 16;

/// The maximum number of members to which a query is resent, each over its own stream.
const QUERY_RESENDS_MAX: usize = 64;

/// How far a keyring query may lag behind the newest one, in Lamport time, before it is ignored.
const QUERY_LAMPORT_LAG_MAX: u64 = 256;

/// The maximum number of received queries remembered for deduplication.
const RECEIVED_QUERIES_MAX: usize = 1024;

/// The base timeout of a query, in gossip rounds. As in Serf, it is multiplied by the number of digits in the pool
/// size.
const QUERY_TIMEOUT_ROUNDS: u32 = 16;

/// The keyring queries sent and received.
#[derive(Debug, Default)]
pub(super) struct KeyQueries {
    clock: LamportClock,
    asked: BTreeMap<u64, PendingKeyQuery>,
    /// The received queries, each with the error that its keyring operation returned on this member, if any.
    heard: BTreeMap<(LamportTime, u64), Option<String>>,
    oldest: LamportTime,
    /// The query that is answered once its hidden key has been fetched.
    awaits_key: Option<KeyQuery>,
    /// The installed keys that responses must not reveal.
    hidden: BTreeSet<Key>,
}

#[derive(Debug)]
struct PendingKeyQuery {
    ticket: CommandTicket,
    query: KeyQuery,
    waiting: BTreeSet<Arc<str>>,
    answers: BTreeMap<Arc<str>, KeyResponse>,
    end: Instant,
}

impl KeyQueries {
    pub(super) fn lamport_time(&self) -> LamportTime {
        self.clock.time()
    }
}

impl Gossip {
    /// Sends a keyring query to all members, including the local one.
    pub(super) fn start_key_query(&mut self, now: Instant, ticket: CommandTicket, operation: KeyOperation) {
        if self.key_queries.asked.len() >= PENDING_QUERIES_MAX {
            let errors = [(
                self.config.name.to_string(),
                "too many keyring operations are in progress: try again later".to_owned(),
            )]
            .into();
            let report = KeyOperationReport { members: 1, errors, ..KeyOperationReport::default() };
            return self.emit(Event::KeysAnswered { ticket, report });
        }
        let id = self.rng.random();
        let time = self.key_queries.clock.tick();
        let origin = self.my_name();
        let answer_to = self.config.address;
        let query = KeyQuery { time, id, origin, answer_to, again: false, operation };
        let living = self.table.iter().filter(|entry| entry.is_alive_or_suspect());
        let waiting = living.map(|entry| Arc::clone(&entry.profile.name)).collect();
        let time = self.key_query_timeout();
        let asked =
            PendingKeyQuery { ticket, query: query.clone(), waiting, answers: BTreeMap::new(), end: now + time };
        self.key_queries.asked.insert(id, asked);
        self.timers.set(Timer::Keys(id), now + time / 2);
        self.handle_key_query(now, query);
    }

    pub(super) fn handle_key_query(&mut self, now: Instant, query: KeyQuery) {
        let queries = &mut self.key_queries;
        queries.clock.witness(query.time);
        queries.oldest = queries.oldest.max(LamportTime(queries.clock.time().0.saturating_sub(QUERY_LAMPORT_LAG_MAX)));
        let turn = (query.time, query.id);
        let is_current = query.time >= queries.oldest && query.time <= queries.clock.time();
        let heard = queries.heard.get(&turn).cloned();
        let error = match heard {
            Some(error) if query.again => error,
            Some(_) => return,
            None if !is_current => return,
            None => {
                let error = self.change_keys(&query.operation).err();
                self.remember_key_query(turn, error.clone());
                let query = KeyQuery { again: false, ..query.clone() };
                self.broadcast(now, BroadcastSubject::Keys(query.id), &Message::KeyQuery(query));
                error
            }
        };
        match &query.operation {
            KeyOperation::InstallHidden(fingerprint)
                if error.is_none() && find_key(&self.envelope.ring, fingerprint).is_none() =>
            {
                self.emit(Event::KeyWanted(fingerprint.clone()));
                self.key_queries.awaits_key = Some(query);
            }
            _ => self.respond_to_key_query(&query, error),
        }
    }

    pub(super) fn install_fetched_key(&mut self, key: Key) {
        let operation = KeyOperation::InstallHidden(key.fingerprint());
        let Some(query) = self.key_queries.awaits_key.take_if(|query| query.operation == operation) else { return };
        self.key_queries.hidden.insert(key.clone());
        let error = self.change_keys(&KeyOperation::Install(key)).err();
        self.remember_key_query((query.time, query.id), error.clone());
        self.respond_to_key_query(&query, error);
    }

    pub(super) fn replace_keys(&mut self, keys: Vec<Key>) {
        self.envelope.ring = KeyRing::new(keys);
        self.hide_stored_keys();
        self.emit(Event::KeysChanged(self.envelope.ring.clone()));
    }

    pub(super) fn hide_stored_keys(&mut self) {
        if self.envelope.ring.keys().count() > 1 {
            self.key_queries.hidden.extend(self.envelope.ring.keys().cloned());
        }
    }

    fn respond_to_key_query(&mut self, query: &KeyQuery, error: Option<String>) {
        let ring = &self.envelope.ring;
        let hidden = &mut self.key_queries.hidden;
        hidden.retain(|key| ring.keys().any(|installed| installed == key));
        // The primary key encrypts the response, so any member that can read the response has that key.
        let is_hidden = |key: &Key| hidden.contains(key) && ring.primary() != Some(key);
        let keys = ring.keys().map(|key| if is_hidden(key) { key.fingerprint() } else { key.clone() }).collect();
        let answer = KeyResponse { id: query.id, name: self.my_name(), error, keys };
        if self.is_me(&query.origin) {
            self.handle_key_response(answer);
        } else if query.again {
            self.send_over_stream(query.answer_to, &Message::KeyAnswer(answer));
        } else {
            self.send_as_datagram_or_stream(query.answer_to, Message::KeyAnswer(answer));
        }
    }

    pub(super) fn handle_key_response(&mut self, mut answer: KeyResponse) {
        let Some(asked) = self.key_queries.asked.get_mut(&answer.id) else { return };
        if asked.waiting.remove(&answer.name) {
            answer.keys = answer.keys.iter().map(|key| key_or_fingerprint(&self.envelope.ring, key).clone()).collect();
            asked.answers.insert(Arc::clone(&answer.name), answer);
        }
    }

    /// Completes the queries that every member has responded to.
    pub(super) fn finish_key_queries(&mut self) {
        let complete = |asked: &PendingKeyQuery| asked.waiting.is_empty();
        while let Some(id) = self.key_queries.asked.iter().find(|(_, asked)| complete(asked)).map(|(id, _)| *id) {
            self.finish_key_query(id);
        }
    }

    /// Handles a keyring query's timer, which fires twice. Halfway to the deadline, resends the query to the members
    /// that have not responded. At the deadline, completes the query.
    pub(super) fn key_query_timer_expired(&mut self, now: Instant, id: u64) {
        let Some(asked) = self.key_queries.asked.get(&id) else { return };
        if asked.end <= now {
            return self.finish_key_query(id);
        }
        let end = asked.end;
        let query = KeyQuery { again: true, ..asked.query.clone() };
        let silent: Vec<Arc<str>> = asked.waiting.iter().take(QUERY_RESENDS_MAX).cloned().collect();
        let message = Message::KeyQuery(query);
        for name in silent {
            if let Some(to) = self.table.find(&name).and_then(|slot| self.address_of(slot)) {
                self.send_over_stream(to, &message);
            }
        }
        self.timers.set(Timer::Keys(id), end);
    }

    fn finish_key_query(&mut self, id: u64) {
        self.timers.cancel(Timer::Keys(id));
        if let Some(asked) = self.key_queries.asked.remove(&id) {
            let report = build_key_report(&asked.answers, &asked.waiting);
            self.emit(Event::KeysAnswered { ticket: asked.ticket, report });
        }
    }

    fn change_keys(&mut self, operation: &KeyOperation) -> Result<(), String> {
        let before = self.envelope.ring.clone();
        let ring = &mut self.envelope.ring;
        match operation {
            KeyOperation::List if ring.is_empty() => Err("Keyring is empty (encryption not enabled)".to_owned()),
            KeyOperation::List => Ok(()),
            KeyOperation::Install(key) => ring.install(key.clone()),
            KeyOperation::Use(key) => ring.use_key(key),
            KeyOperation::InstallHidden(_) => Ok(()),
            KeyOperation::UseHidden(fingerprint) => ring.use_key(key_or_fingerprint(&before, fingerprint)),
            KeyOperation::Remove(key) | KeyOperation::RemoveHidden(key) => {
                ring.remove(key_or_fingerprint(&before, key))
            }
        }?;
        if self.envelope.ring != before {
            let ring = self.envelope.ring.clone();
            if let Some(removed) = before.keys().find(|key| ring.keys().all(|kept| kept != *key)) {
                self.emit(Event::KeyRemoved(removed.fingerprint()));
            }
            self.emit(Event::KeysChanged(ring));
        }
        Ok(())
    }

    fn remember_key_query(&mut self, turn: (LamportTime, u64), error: Option<String>) {
        let queries = &mut self.key_queries;
        queries.heard.insert(turn, error);
        queries.heard = queries.heard.split_off(&(queries.oldest, 0));
        while queries.heard.len() > RECEIVED_QUERIES_MAX {
            if let Some(((time, _), _)) = queries.heard.pop_first() {
                queries.oldest = queries.oldest.max(LamportTime(time.0.saturating_add(1)));
            }
        }
    }

    fn key_query_timeout(&self) -> Duration {
        let digits = ((self.table.live_count() + 1) as f64).log10().ceil() as u32;
        self.config.timing.gossip_interval * QUERY_TIMEOUT_ROUNDS * digits
            + self.longest_delay() * ROUND_TRIPS_PER_EXCHANGE
    }
}

fn find_key<'a>(ring: &'a KeyRing, fingerprint: &Key) -> Option<&'a Key> {
    ring.keys().find(|key| key.fingerprint() == *fingerprint)
}

/// Replaces the fingerprint of an installed key with that key.
fn key_or_fingerprint<'a>(ring: &'a KeyRing, given: &'a Key) -> &'a Key {
    find_key(ring, given).unwrap_or(given)
}

fn build_key_report(answers: &BTreeMap<Arc<str>, KeyResponse>, silent: &BTreeSet<Arc<str>>) -> KeyOperationReport {
    let mut report = KeyOperationReport { members: answers.len() + silent.len(), ..KeyOperationReport::default() };
    report.answered = answers.len();
    report.silent = silent.iter().map(|name| name.to_string()).collect();
    for KeyResponse { name, error, keys, id: _ } in answers.values() {
        if let Some(error) = error {
            report.errors.insert(name.to_string(), error.clone());
        }
        for key in keys {
            *report.keys.entry(key.clone()).or_default() += 1;
        }
        if let Some(primary) = keys.first() {
            *report.primary_keys.entry(primary.clone()).or_default() += 1;
        }
    }
    report
}
