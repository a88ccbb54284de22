//! A signal that a server has crashed. The signal cancels all operations that are waiting on that server.

use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;

/// A one-shot crash signal. It wakes waiters in order, so that runs are reproducible.
#[derive(Default)]
pub struct CrashSignal {
    said: AtomicBool,
    notify: Notify,
}

impl CrashSignal {
    /// Signals that the server has crashed.
    pub fn trigger(&self) {
        self.said.store(true, Ordering::Release);
        self.notify.notify_waiters();
    }

    /// Runs `work`. Returns `None` if the server crashes first.
    pub async fn run_until_crashed<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut notified = std::pin::pin!(self.notify.notified());
        notified.as_mut().enable();
        if self.said.load(Ordering::Acquire) {
            return None;
        }
        tokio::select! {
            biased;
            () = notified => None,
            answer = work => Some(answer),
        }
    }
}
