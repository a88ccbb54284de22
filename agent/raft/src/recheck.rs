//! Repeats the check of a write, such as that of its token, if an election comes between the two.
//!
//! A leader whose clock stood still, as in a suspended VM, trusts a lease that has ended, and so checks old state. A commit
//! in the same term proves that the lease was valid. A write that goes to a later leader has no such proof.

use std::cell::Cell;
use std::sync::atomic::Ordering;

use openraft::async_runtime::WatchReceiver;

use crate::consensus::{Consensus, Inner, ReadMode, WriteError};

tokio::task_local! {
    static CONDITION: Condition;
}

struct Condition {
    checked_in: Cell<u64>,
    holds: Box<dyn Fn() -> bool + Send>,
}

impl Consensus {
    /// The newest Raft term that this server knows.
    pub fn current_term(&self) -> u64 {
        self.inner.current_term()
    }

    /// Runs `work`, whose writes depend on a condition that was checked after a barrier. `checked_in` is the term from
    /// before that barrier. In a later term, a write fails with [`WriteError::NoLeader`] unless the condition still
    /// `holds`. Tasks that `work` spawns are not covered.
    pub fn with_write_condition<T>(
        checked_in: u64,
        holds: impl Fn() -> bool + Send + 'static,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = T> {
        CONDITION.scope(Condition { checked_in: Cell::new(checked_in), holds: Box::new(holds) }, work)
    }
}

impl Inner {
    fn current_term(&self) -> u64 {
        self.raft.server_metrics().borrow_watched().vote.leader_id.term
    }

    /// A leaving server cannot catch up. It causes the election itself, and has passed no barrier since.
    pub(crate) fn must_recheck_condition(&self) -> bool {
        CONDITION.try_with(|condition| condition.checked_in.get() != self.current_term()).unwrap_or(false)
            && !self.resigned.load(Ordering::Relaxed)
    }

    /// Makes one attempt to catch up and to check the condition.
    pub(crate) async fn recheck_condition(&self) -> Result<(), WriteError> {
        let term = self.current_term();
        if self.catch_up_with_leader(ReadMode::Quorum).await != Some(Ok(())) {
            return Ok(());
        }
        CONDITION.with(|condition| match (condition.holds)() {
            true => {
                condition.checked_in.set(term);
                Ok(())
            }
            false => Err(WriteError::NoLeader),
        })
    }
}
