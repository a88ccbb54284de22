//! The queue of gossip broadcasts.
//!
//! The number of retransmissions grows with the logarithm of the pool size (SWIM, section 4.1). Membership messages are
//! sent first; within a priority class, the least transmitted broadcasts are sent first. A newer broadcast replaces an
//! older broadcast on the same subject. A full queue drops the most transmitted broadcast.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::wire;

/// The fixed part of the queue's capacity, in broadcasts. Each member of the pool adds 2 more.
const BASE_QUEUE_CAPACITY: usize = 4096;

/// The minimum size of a broadcast. A packet with less free space is full.
const BROADCAST_BYTES_MIN: usize = 8;

/// The subject of a broadcast.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BroadcastSubject {
    /// A member's liveness.
    Member(Arc<str>),
    /// A member's join or leave intent.
    Intent(Arc<str>),
    /// A keyring query.
    Keys(u64),
    /// A user event.
    Event(u64, u128),
}

impl BroadcastSubject {
    /// The priority class. Lower values are sent first.
    fn priority_class(&self) -> u8 {
        match self {
            BroadcastSubject::Member(_) | BroadcastSubject::Intent(_) => 0,
            BroadcastSubject::Keys(_) | BroadcastSubject::Event(..) => 1,
        }
    }
}

type QueuePosition = (u8, u32, Reverse<u64>);

#[derive(Debug)]
struct QueuedBroadcast {
    subject: BroadcastSubject,
    bytes: Vec<u8>,
    has_profile: bool,
}

/// The queued broadcasts, in transmission order.
#[derive(Debug, Default)]
pub(super) struct Queue {
    turns: BTreeMap<QueuePosition, QueuedBroadcast>,
    subjects: BTreeMap<BroadcastSubject, QueuePosition>,
    next: u64,
}

impl Queue {
    /// Queues a broadcast and returns the number of broadcasts dropped to stay within capacity.
    pub(super) fn push(&mut self, subject: BroadcastSubject, bytes: Vec<u8>, has_profile: bool, members: usize) -> u64 {
        if let Some(turn) = self.subjects.remove(&subject) {
            self.turns.remove(&turn);
        }
        let turn = (subject.priority_class(), 0, Reverse(self.next));
        self.next += 1;
        self.subjects.insert(subject.clone(), turn);
        self.turns.insert(turn, QueuedBroadcast { subject, bytes, has_profile });
        self.drop_excess(BASE_QUEUE_CAPACITY + 2 * members)
    }

    /// Appends as many broadcasts to `body` as fit in `bytes_max`. Each broadcast is transmitted at most `limit` times
    /// across all calls.
    pub(super) fn fill_packet(&mut self, body: &mut Vec<u8>, bytes_max: usize, limit: u32) {
        let mut told = Vec::new();
        for (turn, rumour) in &self.turns {
            if body.len() + BROADCAST_BYTES_MIN > bytes_max {
                break;
            }
            if body.len() + wire::LENGTH_BYTES + rumour.bytes.len() <= bytes_max {
                wire::append_message(body, &rumour.bytes);
                told.push(*turn);
            }
        }
        told.into_iter().for_each(|turn| self.record_transmission(turn, limit));
    }

    /// Returns up to `count` broadcasts, membership first, without counting them as transmitted.
    pub(super) fn peek(&self, count: usize) -> Vec<Vec<u8>> {
        self.turns.values().take(count).map(|rumour| rumour.bytes.clone()).collect()
    }

    /// Whether a broadcast on this subject is queued.
    pub(super) fn has_broadcast_for(&self, subject: &BroadcastSubject) -> bool {
        self.subjects.contains_key(subject)
    }

    /// Whether a broadcast about `subject` is queued and includes a member's `MemberProfile` (its ID, address and
    /// tags).
    pub(super) fn has_queued_member_profile(&self, subject: &BroadcastSubject) -> bool {
        let rumour = self.subjects.get(subject).and_then(|turn| self.turns.get(turn));
        rumour.is_some_and(|rumour| rumour.has_profile)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Returns the numbers of queued membership broadcasts (including intents), keyring queries and user events.
    pub(super) fn counts_by_kind(&self) -> (usize, usize, usize) {
        let count =
            |wanted: fn(&BroadcastSubject) -> bool| self.subjects.keys().filter(|subject| wanted(subject)).count();
        let keys = count(|subject| matches!(subject, BroadcastSubject::Keys(_)));
        let events = count(|subject| matches!(subject, BroadcastSubject::Event(..)));
        (self.subjects.len() - keys - events, keys, events)
    }

    fn record_transmission(&mut self, turn: QueuePosition, limit: u32) {
        let Some(rumour) = self.turns.remove(&turn) else { return };
        let (class, told, id) = turn;
        if told + 1 >= limit {
            self.subjects.remove(&rumour.subject);
            return;
        }
        let turn = (class, told + 1, id);
        self.subjects.insert(rumour.subject.clone(), turn);
        self.turns.insert(turn, rumour);
    }

    fn drop_excess(&mut self, count_max: usize) -> u64 {
        let mut dropped = 0;
        while self.turns.len() > count_max {
            if let Some((_, rumour)) = self.turns.pop_last() {
                self.subjects.remove(&rumour.subject);
                dropped += 1;
            }
        }
        dropped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member_subject(name: &str) -> BroadcastSubject {
        BroadcastSubject::Member(name.into())
    }

    fn next_packet_messages(queue: &mut Queue, bytes_max: usize) -> Vec<Vec<u8>> {
        let mut body = Vec::new();
        queue.fill_packet(&mut body, bytes_max, 2);
        wire::split_into_messages(&body).unwrap().into_iter().map(<[u8]>::to_vec).collect()
    }

    #[test]
    fn broadcasts_are_sent_in_priority_order_up_to_the_retransmit_limit() {
        let mut queue = Queue::default();
        queue.push(BroadcastSubject::Event(1, 1), vec![9; 10], false, 1);
        queue.push(member_subject("a"), vec![1; 10], false, 1);
        assert_eq!(next_packet_messages(&mut queue, 12), [[1; 10]]);
        queue.push(member_subject("b"), vec![2; 10], false, 1);
        assert_eq!(next_packet_messages(&mut queue, 24), [[2; 10], [1; 10]]);
        assert_eq!(next_packet_messages(&mut queue, 24), [[2; 10], [9; 10]]);
        assert_eq!(next_packet_messages(&mut queue, 24), [[9; 10]]);
        assert!(queue.is_empty() && queue.subjects.is_empty());
    }

    #[test]
    fn a_newer_broadcast_replaces_an_older_one_on_the_same_subject() {
        let mut queue = Queue::default();
        queue.push(member_subject("a"), vec![1; 10], true, 1);
        assert!(queue.has_queued_member_profile(&member_subject("a")));
        queue.push(member_subject("a"), vec![2; 10], false, 1);
        assert!(!queue.has_queued_member_profile(&member_subject("a")));
        assert_eq!(next_packet_messages(&mut queue, 100), [[2; 10]]);
    }

    #[test]
    fn a_broadcast_that_does_not_fit_in_a_packet_stays_queued() {
        let mut queue = Queue::default();
        queue.push(member_subject("a"), vec![1; 100], false, 1);
        assert_eq!(next_packet_messages(&mut queue, 50), Vec::<Vec<u8>>::new());
        assert_eq!(next_packet_messages(&mut queue, 102), [[1; 100]]);
    }

    #[test]
    fn the_queue_length_is_bounded() {
        let mut queue = Queue::default();
        let dropped: u64 = (0..5000).map(|id| queue.push(BroadcastSubject::Event(1, id), vec![0; 10], false, 0)).sum();
        assert_eq!((dropped, queue.counts_by_kind()), (904, (0, 0, 4096)));
    }
}
