//! The leader's timer for document expiration.
//!
//! The replicated state already orders documents by expiration time, so the timer stores only the next deadline, if
//! any. Expiration uses the wall clock, which can jump. The leader therefore does not rely on that deadline alone, and
//! also looks for expired documents whenever it wakes for another reason.
//!
//! A deletion cannot be undone, so the timer follows a forward jump only after it has lasted for 30 to 60 minutes.
//! Readers check the expiration time themselves, so a late deletion does not extend a token's life.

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

/// How long the wall clock must stay ahead before the timer believes it.
const CLOCK_JUMP_PERIOD: Duration = Duration::from_secs(30 * 60);

/// The timer for document expiration. It outlives a leader's term, so that a new leader recognizes a recent jump.
#[derive(Debug)]
pub struct DocumentExpiryTimer {
    next: Option<Instant>,
    period_start: Instant,
    /// The lowest offset of the wall clock from the monotonic clock, in the previous and in the current period.
    offsets_ms: [i128; 2],
}

fn clock_offset_ms(now: Instant, wall_ms: UnixMs) -> i128 {
    i128::from(wall_ms) - now.saturating_since(Instant::START).as_millis().cast_signed()
}

impl DocumentExpiryTimer {
    /// Creates a timer that believes the current wall time.
    pub fn new(now: Instant, wall_ms: UnixMs) -> Self {
        DocumentExpiryTimer { next: None, period_start: now, offsets_ms: [clock_offset_ms(now, wall_ms); 2] }
    }

    fn without_recent_jumps(&mut self, now: Instant, wall_ms: UnixMs) -> UnixMs {
        let offset = clock_offset_ms(now, wall_ms);
        let [previous, current] = &mut self.offsets_ms;
        if now.saturating_since(self.period_start) >= CLOCK_JUMP_PERIOD {
            (self.period_start, *previous, *current) = (now, *current, offset);
        }
        *current = offset.min(*current);
        wall_ms.saturating_sub(u64::try_from(offset - (*previous).min(*current)).unwrap_or(u64::MAX))
    }

    /// Returns the command that removes the expired documents, if there are any.
    pub fn step(&mut self, now: Instant, wall_ms: UnixMs, state: &State) -> Option<Command> {
        let wall_ms = self.without_recent_jumps(now, wall_ms);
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
            return Some(Command::Documents(removals));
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

    fn expected_expiry(ids: &[&str]) -> Option<Command> {
        let removal =
            |id: &&str| DocumentOp::Delete { collection: Collection::Invitation, id: (*id).to_string(), cas: Some(1) };
        Some(Command::Documents(ids.iter().map(removal).collect()))
    }

    #[test]
    fn the_timer_sleeps_until_the_earliest_expiration() {
        let mut timer = DocumentExpiryTimer::new(Instant::START, 0);
        let state = state_with_expiring_documents(&[("late", 9_000), ("soon", 3_000), ("never", 0)]);
        assert_eq!(timer.step(instant_at(10), 1_000, &state), None);
        assert_eq!(timer.deadline().map(|(at, _)| at), Some(instant_at(12)));
        assert_eq!(timer.step(instant_at(12), 3_000, &state), expected_expiry(&["soon"]));
    }

    #[test]
    fn there_is_no_deadline_if_no_document_expires() {
        let mut timer = DocumentExpiryTimer::new(Instant::START, 0);
        assert_eq!(timer.step(instant_at(1), 5_000, &state_with_expiring_documents(&[("never", 0)])), None);
        assert_eq!(timer.deadline(), None);
    }

    #[test]
    fn the_leader_retries_the_deletion_of_expired_documents_while_they_remain() {
        let mut timer = DocumentExpiryTimer::new(Instant::START, 0);
        let state = state_with_expiring_documents(&[("b", 2), ("a", 1)]);
        assert_eq!(timer.step(instant_at(1), 5, &state), expected_expiry(&["a", "b"]));
        assert_eq!(timer.deadline().map(|(at, _)| at), Some(instant_at(1) + DELETE_RETRY_DELAY));
        assert_eq!(timer.step(instant_at(2), 5, &state), expected_expiry(&["a", "b"]));
    }

    #[test]
    fn a_distant_expiration_time_does_not_overflow() {
        let mut timer = DocumentExpiryTimer::new(Instant::START, 0);
        let state = state_with_expiring_documents(&[("a", UnixMs::MAX)]);
        timer.step(instant_at(1), 5, &state);
        assert_eq!(timer.deadline().map(|(at, _)| at), Some(instant_at(1) + SLEEP_MAX));
    }

    #[test]
    fn only_a_lasting_jump_of_the_clock_deletes_documents() {
        const DAY_MS: u64 = 86_400_000;
        let mut timer = DocumentExpiryTimer::new(Instant::START, 0);
        let state = state_with_expiring_documents(&[("a", DAY_MS)]);
        let mut step = |minute: u64, ahead_ms| timer.step(instant_at(minute * 60), minute * 60_000 + ahead_ms, &state);
        assert!((600..629).all(|minute| step(minute, DAY_MS).is_none()));
        assert_eq!(step(629, 0), None);
        assert_eq!((630..700).find(|minute| step(*minute, DAY_MS).is_some()), Some(660));
    }
}
