//! Enforces lock delays at the leader. The rules are in [`agent_core::leader::lock_delays`].

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use agent_core::leader::lock_delays::{LockDecision, LockDelays};
use agent_core::state::Proposal;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::consensus::{Inner, ReadMode};
use crate::types::SharedProposal;
use crate::writes::ProposalOutcome;

/// The lock delays that the state machine has applied, with the clock that measures them.
pub(crate) struct LockDelayClock {
    started: Instant,
    delays: Mutex<LockDelays>,
}

impl LockDelayClock {
    pub(crate) fn new() -> Self {
        LockDelayClock { started: Instant::now(), delays: Mutex::default() }
    }

    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut LockDelays, agent_core::Instant) -> T) -> T {
        work(&mut self.delays.lock(), agent_core::Instant::from_start(self.started.elapsed()))
    }
}

impl Inner {
    /// Returns the proposal to append for one that acquires locks, or the outcome if nothing is to be appended.
    pub(crate) async fn check_locks(&self, proposal: &Proposal) -> ControlFlow<ProposalOutcome, SharedProposal> {
        if !self.alone.load(Ordering::Acquire) && self.catch_up_with_leader(ReadMode::Quorum).await != Some(Ok(())) {
            return ControlFlow::Break(ProposalOutcome::NotProposed);
        }
        let state = self.store.snapshot();
        match self.lock_delays.with(|delays, now| delays.decide(now, &state, proposal)) {
            LockDecision::Propose(now_ms) => {
                ControlFlow::Continue(SharedProposal(Arc::new(Proposal { now_ms, ..proposal.clone() })))
            }
            LockDecision::Refuse(reply) => ControlFlow::Break(ProposalOutcome::Applied(state.index, reply)),
        }
    }
}
