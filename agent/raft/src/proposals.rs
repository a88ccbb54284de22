//! Counts the leader's proposals in flight, and blocks new ones during a leadership transfer.
//!
//! Counting costs two atomic additions per write.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// The amount added to the count for each caller that blocks new proposals. The amount exceeds any possible number of
/// requests in flight.
const BLOCKER_INCREMENT: usize = 1 << 24;

/// Tracks in-flight proposals and whether new ones may start.
#[derive(Debug, Default)]
pub(crate) struct Proposals {
    /// The number of proposals in flight, plus [`BLOCKER_INCREMENT`] for each caller that blocks new proposals.
    count: AtomicUsize,
    finished: Notify,
}

/// A guard that counts one proposal as in flight until dropped.
pub(crate) struct ProposalGuard<'a>(&'a Proposals);

/// A guard that blocks new proposals until dropped.
pub(crate) struct BlockProposalsGuard<'a>(&'a Proposals);

impl Proposals {
    /// Starts a proposal. Returns `None` if proposals are blocked.
    pub(crate) fn begin(&self) -> Option<ProposalGuard<'_>> {
        let before = self.count.fetch_add(1, Ordering::AcqRel);
        let under_way = ProposalGuard(self);
        (before < BLOCKER_INCREMENT).then_some(under_way)
    }

    /// Blocks new proposals until the guard is dropped.
    pub(crate) fn block_new_proposals(&self) -> BlockProposalsGuard<'_> {
        self.count.fetch_add(BLOCKER_INCREMENT, Ordering::AcqRel);
        BlockProposalsGuard(self)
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

impl Drop for ProposalGuard<'_> {
    fn drop(&mut self) {
        let left = self.0.count.fetch_sub(1, Ordering::AcqRel) - 1;
        if left > 0 && left.is_multiple_of(BLOCKER_INCREMENT) {
            self.0.finished.notify_waiters();
        }
    }
}

impl Drop for BlockProposalsGuard<'_> {
    fn drop(&mut self) {
        self.0.count.fetch_sub(BLOCKER_INCREMENT, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn draining_waits_for_the_proposals_in_flight() {
        let proposals = Proposals::default();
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
        let proposals = Proposals::default();
        let (_one, _two) = (proposals.block_new_proposals(), proposals.block_new_proposals());
        proposals.wait_until_drained().await;
        assert!(proposals.begin().is_none());
    }
}
