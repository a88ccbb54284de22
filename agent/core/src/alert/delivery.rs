//! Sends the messages of a queue one at a time, and retries the oldest message until the receiver accepts it.

use std::sync::Arc;
use std::time::Duration;

use super::queue::{self, Queue};
use crate::Instant;
use crate::backoff::Backoff;
use crate::plugin::notification::Notification;
use crate::state::tables::{Document, DocumentOp};

/// The longest backoff during about the first hour of an outage.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

/// The number of failed attempts after which [`LONG_OUTAGE_BACKOFF`] applies. The longer backoff saves metered traffic.
const LONG_OUTAGE_ATTEMPTS: u32 = 65;
const LONG_OUTAGE_BACKOFF: Duration = Duration::from_secs(300);

#[derive(Default)]
enum Phase {
    #[default]
    Ready,
    Sending(Arc<Document>),
    Backoff(Instant),
    /// The receiver has accepted the message, which may still be in the queue.
    Delivered(Arc<Document>),
}

/// The delivery state of one notifier.
#[derive(Default)]
pub struct Delivery {
    phase: Phase,
    failed_attempts: u32,
    last_error: String,
}

impl Delivery {
    /// Returns the message to send now, if any.
    pub fn start(&mut self, now: Instant, queue: &Queue<'_>) -> Option<Notification> {
        let front = queue.oldest_message_document();
        match &self.phase {
            Phase::Sending(_) => return None,
            Phase::Backoff(until) if now < *until => return None,
            Phase::Delivered(message) if front == Some(message) => return None,
            Phase::Ready | Phase::Backoff(_) | Phase::Delivered(_) => self.phase = Phase::Ready,
        }
        let Some(front) = front else {
            *self = Delivery::default();
            return None;
        };
        self.phase = Phase::Sending(Arc::clone(front));
        let message = queue.oldest();
        if message.is_none() {
            let error = "the oldest queued message cannot be decoded: upgrade this server, or rename the notify block";
            self.finish(now, Err(error.to_owned()));
        }
        Some(message?.notification)
    }

    /// Records the result of the attempt in flight.
    pub fn finish(&mut self, now: Instant, result: Result<(), String>) {
        let Phase::Sending(message) = &self.phase else { return };
        match result {
            Ok(()) => *self = Delivery { phase: Phase::Delivered(Arc::clone(message)), ..Delivery::default() },
            Err(error) => {
                let backoff = match self.failed_attempts {
                    LONG_OUTAGE_ATTEMPTS.. => LONG_OUTAGE_BACKOFF,
                    attempts => Backoff::new(Duration::from_secs(1), BACKOFF_MAX).delay_after_doublings(attempts),
                };
                self.phase = Phase::Backoff(now + backoff);
                self.failed_attempts = self.failed_attempts.saturating_add(1);
                self.last_error = error;
            }
        }
    }

    /// The operation that removes a delivered message from the queue.
    pub fn dequeue_delivered_op(&self, queue: &Queue<'_>) -> Option<DocumentOp> {
        match &self.phase {
            Phase::Delivered(message) if queue.oldest_message_document() == Some(message) => {
                Some(queue::delete(message))
            }
            _ => None,
        }
    }

    /// Ends the current backoff.
    pub fn retry_now(&mut self) {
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
        &self.last_error
    }
}
