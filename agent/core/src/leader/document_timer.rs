//! The leader's timer for document expiration.
//!
//! The replicated state already orders documents by expiration time, so the timer stores only the next deadline, if
//! any. Expiration uses the wall clock, which can jump. The leader therefore does not rely on that deadline alone, and
//! also looks for expired documents whenever it wakes for another reason.

use std::time::Duration;

use crate::Instant;
use crate::state::document::OPS_MAX;
use crate::state::tables::{DocumentOp, UnixMs};
use crate::state::{Command, State};

/// After the leader proposes a deletion, it waits this long and then looks for expired documents again, because the
/// deletion may have failed.
pub(crate) const DELETE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum time between two expiration checks. The limit is needed because a document's expiration time may be too
/// far in the future to fit into an [`Instant`].
const SLEEP_MAX: Duration = Duration::from_secs(24 * 3600);

/// An event that the leader reports to the timer.
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// This server is the leader. Carries the current state and wall time.
    BecameLeader(&'a State, UnixMs),
    /// This server is no longer the leader, so it expires nothing.
    LostLeadership,
}

/// An action for the leader to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Propose this command, which removes documents that have expired.
    Expire(Command),
}

/// The timer for document expiration. It stores the deadline of the next expiration check.
#[derive(Debug, Default)]
pub struct DocumentExpiryTimer {
    next: Option<Instant>,
}

impl DocumentExpiryTimer {
    /// Handles one input and returns the action that is due, if any.
    pub fn step(&mut self, now: Instant, input: Input<'_>) -> Option<Output> {
        let Input::BecameLeader(state, wall_ms) = input else {
            self.next = None;
            return None;
        };
        let due = state.documents.expiring_documents().take_while(|document| document.expires_ms <= wall_ms);
        // Check-and-set prevents the deletion of a document whose expiration was just extended.
        let removal = due.take(OPS_MAX).map(|document| DocumentOp::Delete {
            collection: document.collection,
            id: document.id.clone(),
            cas: Some(document.modify_index),
        });
        let removals: Vec<DocumentOp> = removal.collect();
        if !removals.is_empty() {
            self.next = Some(now + DELETE_RETRY_DELAY);
            return Some(Output::Expire(Command::Documents(removals)));
        }
        let soonest = state.documents.expiring_documents().next();
        self.next = soonest.map(|document| now + Duration::from_millis(document.expires_ms - wall_ms).min(SLEEP_MAX));
        None
    }

    /// Returns the latest time at which to call [`DocumentExpiryTimer::step`] again, and the reason for that deadline.
    pub fn deadline(&self) -> Option<(Instant, &'static str)> {
        self.next.map(|at| (at, "waiting to remove the next expired record"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tables::{Collection, Document};
    use crate::state::{Proposal, apply};

    fn instant_at(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    /// Returns a state with documents that expire at the given times.
    fn state_with_expiring_documents(expiries: &[(&str, UnixMs)]) -> State {
        let put = |(id, expires_ms): &(&str, UnixMs)| {
            let document =
                Document { expires_ms: *expires_ms, ..Document::new(Collection::Invitation, id, "{}".into()) };
            DocumentOp::Put { document: Box::new(document), cas: None }
        };
        let command = Command::Documents(expiries.iter().map(put).collect());
        let mut state = State::default();
        apply(&mut state, 1, &Proposal { id: 1, now_ms: 1, command });
        state
    }

    fn expected_expiry(ids: &[&str]) -> Option<Output> {
        let removal =
            |id: &&str| DocumentOp::Delete { collection: Collection::Invitation, id: (*id).to_string(), cas: Some(1) };
        Some(Output::Expire(Command::Documents(ids.iter().map(removal).collect())))
    }

    #[test]
    fn the_timer_sleeps_until_the_earliest_expiration() {
        let (mut timer, state) = (
            DocumentExpiryTimer::default(),
            state_with_expiring_documents(&[("late", 9_000), ("soon", 3_000), ("never", 0)]),
        );
        assert_eq!(timer.step(instant_at(10), Input::BecameLeader(&state, 1_000)), None);
        assert_eq!(timer.deadline().map(|(at, _)| at), Some(instant_at(12)));
        assert_eq!(timer.step(instant_at(12), Input::BecameLeader(&state, 3_000)), expected_expiry(&["soon"]));
    }

    #[test]
    fn there_is_no_deadline_if_no_document_expires() {
        let mut timer = DocumentExpiryTimer::default();
        assert_eq!(
            timer.step(instant_at(1), Input::BecameLeader(&state_with_expiring_documents(&[("never", 0)]), 5_000)),
            None
        );
        assert_eq!(timer.deadline(), None);
    }

    #[test]
    fn the_leader_retries_the_deletion_of_expired_documents_while_they_remain() {
        let (mut timer, state) = (DocumentExpiryTimer::default(), state_with_expiring_documents(&[("b", 2), ("a", 1)]));
        assert_eq!(timer.step(instant_at(1), Input::BecameLeader(&state, 5)), expected_expiry(&["a", "b"]));
        assert_eq!(timer.deadline().map(|(at, _)| at), Some(instant_at(1) + DELETE_RETRY_DELAY));
        assert_eq!(timer.step(instant_at(2), Input::BecameLeader(&state, 5)), expected_expiry(&["a", "b"]));
    }

    #[test]
    fn a_follower_deletes_no_expired_documents() {
        let (mut timer, state) = (DocumentExpiryTimer::default(), state_with_expiring_documents(&[("a", UnixMs::MAX)]));
        timer.step(instant_at(1), Input::BecameLeader(&state, 5));
        assert_eq!(timer.deadline().map(|(at, _)| at), Some(instant_at(1) + SLEEP_MAX));
        assert_eq!((timer.step(instant_at(2), Input::LostLeadership), timer.deadline()), (None, None));
    }
}
