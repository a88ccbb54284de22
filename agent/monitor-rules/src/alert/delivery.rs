//! Sends the messages of a queue one at a time, and retries the oldest message until the receiver accepts it or rejects
//! it permanently.

use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::backoff::Backoff;
use agent_core::state::tables::{Document, DocumentOp};
use agent_node_rules::plugin::notification::{DeliveryError, Notification, RetryTiming};

use super::queue::{self, Queue};

/// The maximum backoff during roughly the first hour of an outage. After that, `LONG_OUTAGE_BACKOFF` applies.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The number of failed attempts after which [`LONG_OUTAGE_BACKOFF`] applies. The longer backoff reduces traffic on
/// metered connections.
const ATTEMPTS_BEFORE_LONG_BACKOFF: u32 = 65;
const LONG_OUTAGE_BACKOFF: Duration = Duration::from_secs(300);

#[derive(Default)]
enum DeliveryPhase {
    #[default]
    Ready,
    Sending(Arc<Document>),
    Backoff(Instant),
    /// The receiver has accepted or rejected the message. The write that removes it from the queue may not have been
    /// applied yet.
    Done(Arc<Document>),
}

/// The delivery state of one notifier.
#[derive(Default)]
pub struct DeliveryState {
    phase: DeliveryPhase,
    failed_attempts: u32,
    last_error: String,
    /// Why the last message was dropped. The reason is kept while the queue is empty, so that an operator can see it.
    rejection: String,
}

impl DeliveryState {
    /// Returns the message to send now, if any.
    pub fn start_attempt(&mut self, now: Instant, queue: &Queue<'_>) -> Option<Notification> {
        let front = queue.oldest_message_document();
        match &self.phase {
            DeliveryPhase::Sending(_) => return None,
            DeliveryPhase::Backoff(until) if now < *until => return None,
            DeliveryPhase::Done(message) if front == Some(message) => return None,
            DeliveryPhase::Ready | DeliveryPhase::Backoff(_) | DeliveryPhase::Done(_) => {
                self.phase = DeliveryPhase::Ready
            }
        }
        let Some(front) = front else {
            *self = DeliveryState { rejection: std::mem::take(&mut self.rejection), ..DeliveryState::default() };
            return None;
        };
        self.phase = DeliveryPhase::Sending(Arc::clone(front));
        let message = queue.oldest();
        if message.is_none() {
            let error = "the oldest queued message cannot be decoded: upgrade this server, or rename the notify block";
            self.finish_attempt(now, Err(DeliveryError::temporary(error)));
        }
        Some(message?.notification)
    }

    /// Records the result of the attempt in flight.
    pub fn finish_attempt(&mut self, now: Instant, result: Result<(), DeliveryError>) {
        let DeliveryPhase::Sending(sent) = &self.phase else { return };
        let done = DeliveryState { phase: DeliveryPhase::Done(Arc::clone(sent)), ..DeliveryState::default() };
        match result {
            Ok(()) => *self = done,
            Err(DeliveryError { message, retry: RetryTiming::Never }) => {
                *self = DeliveryState { rejection: format!("the last message was dropped: {message}"), ..done };
            }
            Err(DeliveryError { message, retry }) => {
                let backoff = match self.failed_attempts {
                    ATTEMPTS_BEFORE_LONG_BACKOFF.. => LONG_OUTAGE_BACKOFF,
                    attempts => Backoff::new(Duration::from_secs(1), BACKOFF_MAX).delay_after_doublings(attempts),
                };
                self.phase = DeliveryPhase::Backoff(now + backoff.max(retry.minimum_delay()));
                self.failed_attempts = self.failed_attempts.saturating_add(1);
                self.last_error = message;
            }
        }
    }

    /// Returns the operation that removes the oldest message from the queue, if the receiver has accepted or
    /// permanently rejected that message.
    pub fn dequeue_op(&self, queue: &Queue<'_>) -> Option<DocumentOp> {
        match &self.phase {
            DeliveryPhase::Done(message) if queue.oldest_message_document() == Some(message) => {
                Some(queue::delete(message))
            }
            _ => None,
        }
    }

    /// Whether no message is queued or being sent.
    pub fn is_idle(&self, queue: &Queue<'_>) -> bool {
        matches!(self.phase, DeliveryPhase::Ready) && queue.oldest_message_document().is_none()
    }

    /// Ends the current backoff, and clears the error about the last message that the receiver rejected.
    pub fn retry_now(&mut self) {
        self.rejection.clear();
        if let DeliveryPhase::Backoff(_) = self.phase {
            self.phase = DeliveryPhase::Ready;
        }
    }

    /// When the backoff ends.
    pub fn deadline(&self) -> Option<Instant> {
        match self.phase {
            DeliveryPhase::Backoff(until) => Some(until),
            _ => None,
        }
    }

    /// The number of consecutive failed attempts.
    pub fn failed_attempts(&self) -> u32 {
        self.failed_attempts
    }

    /// The error of the last attempt; empty if it succeeded.
    pub fn last_error(&self) -> &str {
        if self.last_error.is_empty() { &self.rejection } else { &self.last_error }
    }
}
