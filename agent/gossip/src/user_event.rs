//! User events: small messages that every member receives once.
//!
//! Handles the size limit, the Lamport clock, deduplication, and the last [`RECENT_EVENTS_MAX`] events for
//! `event list`. The [`machine`](super::machine) module broadcasts the events.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::lamport::{LamportClock, LamportTime};

/// Returns the blocking query index of an event list that ends with the event `id`. As in Consul, the two halves of the
/// ID are folded into one number.
pub fn event_list_index(id: u128) -> u64 {
    ((id >> 64) as u64) ^ (id as u64)
}

/// The number of events retained for listing, as in Consul.
pub const RECENT_EVENTS_MAX: usize = 256;

/// How far an event may lag behind the newest event, in Lamport time, before it is treated as a duplicate.
const EVENT_LAMPORT_LAG_MAX: u64 = 512;

/// The maximum number of events remembered for deduplication.
const RECEIVED_EVENTS_MAX: usize = 4096;

/// A user event that is within the broadcast size limit. See [`UserEventContent::check_size_limit`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserEventContent {
    /// The event ID, a UUID chosen by the sender.
    pub id: u128,
    /// The event name.
    pub name: String,
    /// The payload.
    pub payload: Vec<u8>,
    /// A regular expression for node names; empty matches all.
    pub node_filter: String,
    /// A regular expression for service names; empty matches all.
    pub service_filter: String,
    /// A regular expression for tags; empty matches all.
    pub tag_filter: String,
}

impl UserEventContent {
    /// Returns the event if its size is within `bytes_max`.
    ///
    /// # Errors
    /// The name, payload and filters together exceed the limit. The message matches Consul's.
    pub fn check_size_limit(self, bytes_max: usize) -> Result<UserEventContent, EventTooLarge> {
        if self.is_within_size_limit(bytes_max) { Ok(self) } else { Err(EventTooLarge { bytes_max }) }
    }

    pub(super) fn is_within_size_limit(&self, bytes_max: usize) -> bool {
        self.size_bytes() <= bytes_max
    }

    fn size_bytes(&self) -> usize {
        let filters = self.node_filter.len() + self.service_filter.len() + self.tag_filter.len();
        self.name.len() + self.payload.len() + filters
    }
}

/// The error for an event that is too large to broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("user event exceeds configured limit of {bytes_max} bytes before encoding")]
pub struct EventTooLarge {
    /// The limit in bytes.
    pub bytes_max: usize,
}

/// An event that was fired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserEvent {
    /// The Lamport time at which the event was fired.
    pub time: LamportTime,
    /// The event's content.
    pub fired: UserEventContent,
}

/// The events received so far.
#[derive(Debug, Default)]
pub(super) struct UserEvents {
    clock: LamportClock,
    oldest: LamportTime,
    heard: BTreeSet<(LamportTime, u128)>,
    recent: VecDeque<Arc<UserEvent>>,
}

impl UserEvents {
    /// Assigns a Lamport time to a locally fired event.
    pub(super) fn assign_lamport_time(&mut self, fired: UserEventContent) -> UserEvent {
        UserEvent { time: self.clock.tick(), fired }
    }

    /// Records and returns an event. Returns `None` for a duplicate.
    pub(super) fn record_if_new(&mut self, event: UserEvent) -> Option<Arc<UserEvent>> {
        self.clock.witness(event.time);
        self.oldest = self.oldest.max(LamportTime(self.clock.time().0.saturating_sub(EVENT_LAMPORT_LAG_MAX)));
        if event.time < self.oldest || event.time > self.clock.time() {
            return None;
        }
        if !self.heard.insert((event.time, event.fired.id)) {
            return None;
        }
        self.evict_old_event_ids();
        let event = Arc::new(event);
        if self.recent.len() == RECENT_EVENTS_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(Arc::clone(&event));
        Some(event)
    }

    /// Treats all events up to `time` as received, so that events from before a join are not delivered.
    pub(super) fn ignore_events_up_to(&mut self, time: LamportTime) {
        self.clock.witness(time);
        self.oldest = self.oldest.max(LamportTime(self.clock.time().0.saturating_add(1)));
    }

    /// The latest events, oldest first.
    pub(super) fn recent(&self) -> impl DoubleEndedIterator<Item = &Arc<UserEvent>> {
        self.recent.iter()
    }

    pub(super) fn lamport_time(&self) -> LamportTime {
        self.clock.time()
    }

    fn evict_old_event_ids(&mut self) {
        self.heard = self.heard.split_off(&(self.oldest, 0));
        while self.heard.len() > RECEIVED_EVENTS_MAX {
            if let Some((time, _)) = self.heard.pop_first() {
                self.oldest = self.oldest.max(LamportTime(time.0.saturating_add(1)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event_content(id: u128) -> UserEventContent {
        let name = "deploy".to_owned();
        let [node_filter, service_filter, tag_filter] = [const { String::new() }; 3];
        UserEventContent { id, name, payload: Vec::new(), node_filter, service_filter, tag_filter }
    }

    fn event(time: u64, id: u128) -> UserEvent {
        UserEvent { time: LamportTime(time), fired: event_content(id) }
    }

    #[test]
    fn duplicate_events_are_ignored() {
        let mut events = UserEvents::default();
        assert!(events.record_if_new(event(3, 1)).is_some());
        assert!(events.record_if_new(event(3, 1)).is_none());
        assert!(events.record_if_new(event(3, 2)).is_some());
        assert_eq!(events.assign_lamport_time(event_content(9)).time, LamportTime(4));
    }

    #[test]
    fn old_events_are_ignored() {
        let mut events = UserEvents::default();
        events.record_if_new(event(1000, 1));
        assert!(events.record_if_new(event(487, 2)).is_none());
        assert!(events.record_if_new(event(488, 2)).is_some());
        let mut joined = UserEvents::default();
        joined.ignore_events_up_to(LamportTime(10));
        assert!(joined.record_if_new(event(10, 1)).is_none());
        assert!(joined.record_if_new(event(11, 1)).is_some());
    }

    #[test]
    fn only_the_latest_events_are_retained() {
        let mut events = UserEvents::default();
        for id in 0..300 {
            events.record_if_new(event(id, id.into()));
        }
        let kept: Vec<u128> = events.recent().map(|event| event.fired.id).collect();
        assert_eq!((kept.len(), kept[0], kept[255]), (RECENT_EVENTS_MAX, 44, 299));
    }

    #[test]
    fn deduplication_memory_is_bounded_when_many_events_share_a_timestamp() {
        let mut events = UserEvents::default();
        for id in 0..5000 {
            events.record_if_new(event(7, id));
        }
        assert!(events.heard.len() <= RECEIVED_EVENTS_MAX);
    }

    #[test]
    fn an_oversized_event_is_rejected_with_consuls_error_message() {
        let large = UserEventContent { payload: vec![0; 507], ..event_content(1) };
        let refused = large.clone().check_size_limit(512).unwrap_err().to_string();
        assert_eq!(refused, "user event exceeds configured limit of 512 bytes before encoding");
        assert!(large.check_size_limit(513).is_ok());
    }
}
