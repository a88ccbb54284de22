//! The total and idle timeouts of one exchange.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};

/// The time at which data last moved in either direction.
#[derive(Clone)]
pub(crate) struct LastActivity(Arc<Mutex<Instant>>);

impl LastActivity {
    pub fn touch(&self) {
        *self.0.lock() = Instant::now();
    }
}

/// A deadline that expires at a fixed time, or after a period without activity.
pub(crate) struct Deadline {
    end: Option<Instant>,
    idle: Option<Duration>,
    activity: LastActivity,
    sleep: Pin<Box<Sleep>>,
}

impl Deadline {
    /// A deadline that starts now; `None` if neither timeout is set.
    pub fn new(total: Option<Duration>, idle: Option<Duration>) -> Option<Deadline> {
        let first = total.into_iter().chain(idle).min()?;
        let now = Instant::now();
        let activity = LastActivity(Arc::new(Mutex::new(now)));
        Some(Deadline {
            end: total.map(|total| now + total),
            idle,
            activity,
            sleep: Box::pin(sleep_until(now + first)),
        })
    }

    pub(super) fn activity(&self) -> &LastActivity {
        &self.activity
    }

    pub(super) fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.sleep.as_mut().poll(cx));
            let idle_end = self.idle.map(|idle| *self.activity.0.lock() + idle);
            match self.end.into_iter().chain(idle_end).min() {
                Some(next) if next > Instant::now() => self.sleep.as_mut().reset(next),
                _ => return Poll::Ready(()),
            }
        }
    }
}

/// Returns the output of `future`, or `None` if the deadline expires first. Owning the future would copy it twice.
pub(crate) async fn run_until_deadline<T>(
    deadline: &mut Option<Deadline>,
    future: Pin<&mut impl Future<Output = T>>,
) -> Option<T> {
    let expired = poll_fn(|cx| deadline.as_mut().map_or(Poll::Pending, |deadline| deadline.poll_expired(cx)));
    let output = tokio::select! {
        biased;
        output = future => Some(output),
        () = expired => None,
    };
    deadline.iter().for_each(|deadline| deadline.activity.touch());
    output
}
