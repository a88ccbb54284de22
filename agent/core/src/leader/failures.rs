//! Confirms the failure of an agent before the leader records it.
//!
//! A server that was cut off considers all other agents failed. It can spread that view, or become the leader, before
//! gossip corrects it. A failure in the catalog ends the node's sessions, so the leader first tells the agent, which
//! refutes the failure if it is alive.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::Instant;
use crate::state::Command;
use crate::state::tables::{NodeName, Status};

/// The time that an agent has to refute its failure.
pub const REFUTATION_TIME: Duration = Duration::from_secs(1);

/// The failures that are not yet in the catalog, each with the time at which it is confirmed.
#[derive(Debug, Default)]
pub struct PendingFailures(BTreeMap<NodeName, Instant>);

impl PendingFailures {
    /// Removes the unconfirmed failures from the result of [`super::reconcile::plan`]. Returns the agents that the
    /// leader must contact now.
    pub fn hold_back(&mut self, now: Instant, plan: &mut Vec<Command>) -> Vec<NodeName> {
        let known = std::mem::take(&mut self.0);
        let mut new = Vec::new();
        plan.retain(|command| match command {
            Command::Register(register) if register.checks.iter().any(|check| check.status == Status::Critical) => {
                let name = &register.node.name;
                let confirmed_at = known.get(name).copied().unwrap_or_else(|| {
                    new.push(name.clone());
                    now + REFUTATION_TIME
                });
                if now < confirmed_at {
                    self.0.insert(name.clone(), confirmed_at);
                }
                confirmed_at <= now
            }
            _ => true,
        });
        new
    }

    /// When the next failure is confirmed.
    pub fn deadline(&self) -> Option<Instant> {
        self.0.values().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::Register;
    use crate::state::tables::Check;
    use crate::state::test_harness::node;

    #[test]
    fn a_failure_is_recorded_only_if_the_agent_does_not_refute_it() {
        let mut failures = PendingFailures::default();
        let mut step = |ms, status| {
            let checks = vec![Check { status, ..Check::default() }];
            let mut plan =
                vec![Command::Register(Box::new(Register { node: node("n"), checks, ..Register::default() }))];
            let contacted = failures.hold_back(Instant::from_start(Duration::from_millis(ms)), &mut plan);
            (contacted.len(), plan.len())
        };
        assert_eq!(step(0, Status::Critical), (1, 0));
        assert_eq!(step(500, Status::Passing), (0, 1));
        assert_eq!(step(2_000, Status::Critical), (1, 0));
        assert_eq!(step(2_999, Status::Critical), (0, 0));
        assert_eq!(step(3_000, Status::Critical), (0, 1));
    }
}
