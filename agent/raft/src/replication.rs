//! Sends the stream of append requests for one follower, and merges commit notices into the entries that follow them.
//!
//! After each commit, openraft produces a request without entries, which only tells the follower the commit index.
//! The next request carries that index too. So a notice waits briefly for the next request, and that request never
//! waits for the notice's response, which would add a round trip to a write.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::stream;
use futures_util::{Stream, StreamExt};
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::sync::Notify;

use crate::types::TypeConfig;

/// How long a commit notice waits for further entries. Blocking queries at a follower see a write this much later.
const NOTICE_DELAY: Duration = Duration::from_millis(1);

pub(crate) type AppendRequest = AppendEntriesRequest<TypeConfig>;
pub(crate) type AppendOutcome = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// The highest read index that a follower has asked for. Commit notices up to it are not delayed.
#[derive(Default)]
pub(crate) struct AwaitedCommit {
    index: AtomicU64,
    raised: Notify,
}

impl AwaitedCommit {
    pub fn raise(&self, index: u64) {
        if self.index.fetch_max(index, Ordering::SeqCst) < index {
            self.raised.notify_waiters();
        }
    }

    async fn wait_until_due(&self, notice: &AppendRequest) {
        let raised = self.raised.notified();
        if notice.leader_commit.is_some_and(|commit| commit.index > self.index.load(Ordering::SeqCst)) {
            // Either outcome ends the wait.
            let _ = tokio::time::timeout(NOTICE_DELAY, raised).await;
        }
    }
}

/// Sends `requests` in order, and yields the responses until one is not a complete success.
///
/// The first request is never delayed or merged, because it may be a heartbeat or a probe.
pub(crate) fn send_requests<F: Future<Output = AppendOutcome>>(
    requests: impl Stream<Item = AppendRequest> + Unpin,
    awaited: &AwaitedCommit,
    send: impl Fn(AppendRequest) -> F + Copy,
) -> impl Stream<Item = AppendOutcome> {
    stream::unfold(Some((requests.fuse(), true)), move |state| async move {
        let (mut requests, is_first) = state?;
        let mut request = requests.next().await?;
        let (last, outcome) = loop {
            let last = request.last_log_id();
            if is_first || !request.entries.is_empty() {
                break (last, send(request).await);
            }
            let notice = async move {
                awaited.wait_until_due(&request).await;
                send(request).await
            };
            tokio::select! {
                biased;
                Some(next) = requests.next() => request = next,
                outcome = notice => break (last, outcome),
            }
        };
        let is_complete = matches!(&outcome, Ok(Ok(matched)) if *matched == last);
        Some((outcome, is_complete.then_some((requests, false))))
    })
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;
    use parking_lot::Mutex;
    use tokio::time::{Instant, sleep, sleep_until};

    use super::*;
    use crate::types::{Entry, LogId, Payload, Vote};

    const ROUND_TRIP_MS: u64 = 40;

    fn id(index: u64) -> LogId {
        log_id::<TypeConfig>(1, 1, index)
    }

    fn notice(index: u64) -> AppendRequest {
        let committed = Some(id(index));
        AppendRequest { vote: Vote::new(1, 1), prev_log_id: committed, leader_commit: committed, entries: Vec::new() }
    }

    fn entry(index: u64) -> AppendRequest {
        AppendRequest { entries: vec![Entry { log_id: id(index), payload: Payload::Blank }], ..notice(index - 1) }
    }

    /// Offers each request at its time in ms. Returns the time and the number of entries of those that were sent.
    async fn sent(awaited: &AwaitedCommit, requests: Vec<(u64, AppendRequest)>) -> Vec<(u128, usize)> {
        let started = Instant::now();
        let sent = Mutex::new(Vec::new());
        let requests = stream::iter(requests).then(|(at, request)| async move {
            sleep_until(started + Duration::from_millis(at)).await;
            request
        });
        let send = |request: AppendRequest| {
            sent.lock().push((started.elapsed().as_millis(), request.entries.len()));
            async move {
                sleep(Duration::from_millis(ROUND_TRIP_MS)).await;
                Ok(Ok(request.last_log_id()))
            }
        };
        send_requests(Box::pin(requests), awaited, send).count().await;
        sent.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_last_of_consecutive_writes_gets_a_commit_notice() {
        let requests = vec![(0, entry(1)), (40, notice(1)), (40, entry(2)), (80, notice(2))];
        assert_eq!(sent(&AwaitedCommit::default(), requests).await, [(0, 1), (40, 1), (81, 0)]);
    }

    #[tokio::test(start_paused = true)]
    async fn entries_do_not_wait_for_the_response_to_a_commit_notice() {
        let requests = vec![(0, entry(1)), (40, notice(1)), (45, entry(2))];
        assert_eq!(sent(&AwaitedCommit::default(), requests).await, [(0, 1), (41, 0), (45, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_and_a_notice_that_a_read_awaits_are_sent_at_once() {
        let awaited = AwaitedCommit::default();
        awaited.raise(2);
        assert_eq!(sent(&awaited, vec![(0, notice(5))]).await, [(0, 0)]);
        assert_eq!(sent(&awaited, vec![(0, entry(2)), (40, notice(2))]).await, [(0, 1), (40, 0)]);
    }
}
