//! Counts the leader's proposals in flight, and blocks new ones during a leadership transfer.
//!
//! Counting costs two atomic additions per write.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// The amount that each `ProposalBlocker` adds to `ProposalTracker::count`.
///
/// That atomic holds two counters. The low 24 bits count the proposals in flight, and the higher bits count the
/// blockers. There are never enough proposals in flight to overflow 24 bits.
const BLOCKER_INCREMENT: usize = 1 << 24;

/// Tracks in-flight proposals and whether new ones may start.
#[derive(Debug, Default)]
pub(crate) struct ProposalTracker {
    /// Counts both the proposals in flight and the `ProposalBlocker` values. A proposal adds 1, and a `ProposalBlocker`
    /// adds [`BLOCKER_INCREMENT`].
    count: AtomicUsize,
    finished: Notify,
}

/// A guard that counts one proposal as in flight until dropped.
pub(crate) struct InFlightProposalGuard<'a>(&'a ProposalTracker);

/// A guard that blocks new proposals until dropped.
pub(crate) struct ProposalBlocker<'a>(&'a ProposalTracker);

impl ProposalTracker {
    /// Starts a proposal. Returns `None` if proposals are blocked.
    pub(crate) fn begin(&self) -> Option<InFlightProposalGuard<'_>> {
        let before = self.count.fetch_add(1, Ordering::AcqRel);
        let under_way = InFlightProposalGuard(self);
        (before < BLOCKER_INCREMENT).then_some(under_way)
    }

    /// Blocks new proposals until the guard is dropped.
    pub(crate) fn block_new_proposals(&self) -> ProposalBlocker<'_> {
        self.count.fetch_add(BLOCKER_INCREMENT, Ordering::AcqRel);
        ProposalBlocker(self)
    }

    /// Whether a leadership transfer blocks new proposals.
    pub(crate) fn is_blocked(&self) -> bool {
        self.count.load(Ordering::Acquire) >= BLOCKER_INCREMENT
    }

    /// Waits until no proposal is in flight. Call this only while new proposals are blocked.
    pub(crate) async fn wait_until_drained(&self) {
        loop {
            let finished = self.finished.notified();
            if self.count.load(Ordering::Acquire).is_multiple_of(BLOCKER_INCREMENT) {
                return;
            }
            finished.await;
        }
    }
}

impl Drop for InFlightProposalGuard<'_> {
    fn drop(&mut self) {
        let left = self.0.count.fetch_sub(1, Ordering::AcqRel) - 1;
        if left > 0 && left.is_multiple_of(BLOCKER_INCREMENT) {
            self.0.finished.notify_waiters();
        }
    }
}

impl Drop for ProposalBlocker<'_> {
    fn drop(&mut self) {
        self.0.count.fetch_sub(BLOCKER_INCREMENT, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waiting_for_proposals_in_flight_ends_when_the_last_one_finishes() {
        let proposals = ProposalTracker::default();
        let under_way = proposals.begin().expect("it is open");
        let closed = proposals.block_new_proposals();
        assert!(proposals.begin().is_none());

        let started = tokio::time::Instant::now();
        let ends = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            drop(under_way);
        };
        tokio::join!(proposals.wait_until_drained(), ends);
        assert_eq!(started.elapsed().as_secs(), 2);

        drop(closed);
        assert!(proposals.begin().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn draining_ends_immediately_if_no_proposals_are_in_flight() {
        let proposals = ProposalTracker::default();
        let _one = proposals.block_new_proposals();
        let _two = proposals.block_new_proposals();
        proposals.wait_until_drained().await;
        assert!(proposals.begin().is_none());
    }
}
