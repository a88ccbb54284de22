//! Sends the messages of a queue one at a time, and retries the oldest message until the receiver accepts it or rejects
//! it permanently.

use std::sync::Arc;
use std::time::Duration;

use super::queue::{self, Queue};
use crate::Instant;
use crate::backoff::Backoff;
use crate::plugin::notification::{DeliveryError, Notification, Retry};
use crate::state::tables::{Document, DocumentOp};

/// The maximum backoff during roughly the first hour of an outage.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The number of failed attempts after which [`LONG_OUTAGE_BACKOFF`] applies. The longer backoff reduces traffic on
/// metered connections.
const LONG_OUTAGE_THRESHOLD_ATTEMPTS: u32 = 65;
const LONG_OUTAGE_BACKOFF: Duration = Duration::from_secs(300);

#[derive(Default)]
enum Phase {
    #[default]
    Ready,
    Sending(Arc<Document>),
    Backoff(Instant),
    /// The receiver has accepted or rejected the message. The message may still be in the queue.
    Done(Arc<Document>),
}

/// The delivery state of one notifier.
#[derive(Default)]
pub struct Delivery {
    phase: Phase,
    failed_attempts: u32,
    last_error: String,
    /// Why the last message was dropped. The reason is kept while the queue is empty, so that an operator can see it.
    rejection: String,
}

impl Delivery {
    /// Returns the message to send now, if any.
    pub fn start(&mut self, now: Instant, queue: &Queue<'_>) -> Option<Notification> {
        let front = queue.oldest_message_document();
        match &self.phase {
            Phase::Sending(_) => return None,
            Phase::Backoff(until) if now < *until => return None,
            Phase::Done(message) if front == Some(message) => return None,
            Phase::Ready | Phase::Backoff(_) | Phase::Done(_) => self.phase = Phase::Ready,
        }
        let Some(front) = front else {
            *self = Delivery { rejection: std::mem::take(&mut self.rejection), ..Delivery::default() };
            return None;
        };
        self.phase = Phase::Sending(Arc::clone(front));
        let message = queue.oldest();
        if message.is_none() {
            let error = "the oldest queued message cannot be decoded: upgrade this server, or rename the notify block";
            self.finish(now, Err(DeliveryError::temporary(error)));
        }
        Some(message?.notification)
    }

    /// Records the result of the attempt in flight.
    pub fn finish(&mut self, now: Instant, result: Result<(), DeliveryError>) {
        let Phase::Sending(sent) = &self.phase else { return };
        let done = Delivery { phase: Phase::Done(Arc::clone(sent)), ..Delivery::default() };
        match result {
            Ok(()) => *self = done,
            Err(DeliveryError { message, retry: Retry::Never }) => {
                *self = Delivery { rejection: format!("the last message was dropped: {message}"), ..done };
            }
            Err(DeliveryError { message, retry }) => {
                let backoff = match self.failed_attempts {
                    LONG_OUTAGE_THRESHOLD_ATTEMPTS.. => LONG_OUTAGE_BACKOFF,
                    attempts => Backoff::new(Duration::from_secs(1), BACKOFF_MAX).delay_after_doublings(attempts),
                };
                self.phase = Phase::Backoff(now + backoff.max(retry.minimum_delay()));
                self.failed_attempts = self.failed_attempts.saturating_add(1);
                self.last_error = message;
            }
        }
    }

    /// The operation that removes an accepted or rejected message from the queue.
    pub fn dequeue_delivered_op(&self, queue: &Queue<'_>) -> Option<DocumentOp> {
        match &self.phase {
            Phase::Done(message) if queue.oldest_message_document() == Some(message) => Some(queue::delete(message)),
            _ => None,
        }
    }

    /// Whether no message is queued or being sent.
    pub fn is_idle(&self, queue: &Queue<'_>) -> bool {
        matches!(self.phase, Phase::Ready) && queue.oldest_message_document().is_none()
    }

    /// Ends the current backoff, and forgets the last rejection.
    pub fn retry_now(&mut self) {
        self.rejection.clear();
        if let Phase::Backoff(_) = self.phase {
            self.phase = Phase::Ready;
        }
    }

    /// When the backoff ends.
    pub fn deadline(&self) -> Option<Instant> {
        match self.phase {
            Phase::Backoff(until) => Some(until),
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
