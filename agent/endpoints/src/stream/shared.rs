//! Fetches the next event only once for all streams with the same query, index and token.
//!
//! Thousands of clients may watch one prefix. One task runs the query and encodes the event, and stops when its last
//! subscriber is gone. A lagging stream is at a different index, so it waits for a different event.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use futures_util::future::{Shared, WeakShared};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinHandle;

use super::event::EncodedEvent;

/// An event to send to streams.
#[derive(Clone, Debug)]
pub struct StreamEvent {
    /// The stream's position after this event: the index on which the next query blocks.
    pub place: u64,
    /// The encoded event.
    pub event: EncodedEvent,
    /// Whether the stream continues.
    pub goes_on: bool,
}

/// Identifies a stream's next event, by the query's index, path and token.
pub type EventKey = (u64, Arc<(String, String)>);

/// Tracks the event fetches that are in flight, so that identical streams can share one fetch.
#[derive(Clone, Default)]
pub struct InFlightFetches {
    awaited: Arc<Mutex<BTreeMap<EventKey, WeakShared<NextEventFuture>>>>,
}

impl InFlightFetches {
    /// Returns a shared future for the event with the key `asked`.
    ///
    /// If another stream is already fetching that event, the future joins that fetch. Otherwise the callback `ask`
    /// starts a task that fetches it. The future yields `None` if the task fails.
    pub(crate) fn get_or_fetch(
        &self,
        asked: EventKey,
        ask: impl FnOnce() -> JoinHandle<StreamEvent>,
    ) -> Shared<NextEventFuture> {
        let mut awaited = self.lock();
        if let Some(event) = awaited.get(&asked).and_then(WeakShared::upgrade) {
            return event;
        }
        let event = NextEventFuture { task: ask(), asked: asked.clone(), all: self.clone() }.shared();
        awaited.extend(event.downgrade().map(|event| (asked, event)));
        event
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<EventKey, WeakShared<NextEventFuture>>> {
        self.awaited.lock()
    }
}

/// A future for an event that a task is fetching. Dropping the future aborts the task.
pub struct NextEventFuture {
    task: JoinHandle<StreamEvent>,
    asked: EventKey,
    all: InFlightFetches,
}

impl Future for NextEventFuture {
    type Output = Option<StreamEvent>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<StreamEvent>> {
        self.task.poll_unpin(context).map(Result::ok)
    }
}

impl Drop for NextEventFuture {
    fn drop(&mut self) {
        self.task.abort();
        self.all.lock().remove(&self.asked);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event_at(place: u64) -> StreamEvent {
        StreamEvent { place, event: EncodedEvent::default(), goes_on: true }
    }

    #[tokio::test]
    async fn subscribers_share_one_task_that_stops_when_the_last_subscriber_leaves() {
        let events = InFlightFetches::default();
        let asked = |place| (place, Arc::new(("/v1/kv/a".to_owned(), String::new())));
        let (tell, news) = tokio::sync::oneshot::channel();
        let first = events.get_or_fetch(asked(1), || tokio::spawn(async { news.await.expect("it is told") }));
        let second = events.get_or_fetch(asked(1), || unreachable!("somebody asks already"));
        let (gone, is_gone) = tokio::sync::oneshot::channel::<()>();
        let other = events.get_or_fetch(asked(2), || {
            tokio::spawn(async {
                let _gone = gone;
                std::future::pending().await
            })
        });
        tell.send(event_at(2)).expect("it is awaited");
        assert_eq!((first.await.expect("told").place, second.await.expect("told").place), (2, 2));
        drop(other);
        is_gone.await.expect_err("nobody waits any more");
        assert!(events.lock().is_empty());
    }
}
