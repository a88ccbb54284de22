//! The deadline for the catalog to converge, and the check that the catalog stays correct.
//!
//! The catalog must be correct 2 minutes after all hosts are running again. Before that deadline, a correct catalog may
//! become wrong again, because hosts that were partitioned continue to gossip stale information about each other.

use std::time::Duration;

use super::WeekSimulation;
use super::catalog_comparison::CONVERGENCE_TIMEOUT;
use crate::invariants::prefix::digest;

impl WeekSimulation {
    /// Waits until the catalog and all agents' responses are correct. Returns whether there were no violations.
    pub(super) fn wait_for_convergence(&mut self) -> bool {
        let began = self.ground.clock.elapsed_us();
        self.due = self.ground.clock.deadline_us(CONVERGENCE_TIMEOUT);
        let mut why = String::new();
        let is_true = loop {
            if !self.run_until_catalog_is_correct(&mut why) {
                break false;
            }
            match self.verify_all_agents() {
                Ok(()) => break true,
                Err(wrong) => why = wrong,
            }
        };
        let took = Duration::from_micros(self.ground.clock.elapsed_us() - began);
        self.ground.trace.note(format_args!("all is right: {is_true}, after {took:?}; last was: {why}"));
        if took > self.slowest.0 {
            self.slowest = (took, why.clone());
        }
        if !is_true {
            self.record_violation(Err(format!("catalog: two minutes later {why}")));
        }
        self.verify_acknowledged_writes();
        self.compare_states();
        self.broken.is_empty()
    }

    /// Runs until every server's catalog is correct or the deadline passes. Returns whether the catalogs are correct,
    /// and stores the last discrepancy in `why`.
    fn run_until_catalog_is_correct(&mut self, why: &mut String) -> bool {
        let left = Duration::from_micros(self.due.saturating_sub(self.ground.clock.elapsed_us()));
        self.run_until(left, |week| match week.find_discrepancy() {
            None => true,
            Some(wrong) => {
                *why = wrong;
                false
            }
        })
    }

    /// Runs for `time` without events, and checks that the catalog stays correct.
    pub(super) fn verify_catalog_stays_correct(&mut self, time: Duration) {
        let ends = self.ground.clock.deadline_us(time);
        loop {
            let left = Duration::from_micros(ends.saturating_sub(self.ground.clock.elapsed_us()));
            let mut why = String::new();
            let is_wrong = self.run_until(left, |week| {
                why = week.find_discrepancy().unwrap_or_default();
                !why.is_empty()
            });
            if !is_wrong {
                return;
            }
            self.ground.trace.note(format_args!("wrong again: {why}"));
            if !self.run_until_catalog_is_correct(&mut why) {
                return self.record_violation(Err(format!("catalog: long after anything happened {why}")));
            }
        }
    }

    /// Checks that the leader has every acknowledged write.
    fn verify_acknowledged_writes(&mut self) {
        let leading = self.hosts.iter().filter(|host| host.is_reachable()).filter_map(|host| host.life.as_ref());
        let leading = leading.filter(|life| life.consensus().is_some_and(|consensus| consensus.leadership().is_self));
        let verdicts: Vec<_> =
            leading.filter_map(|life| life.store()).map(|store| self.users.verify_writes(&store.snapshot())).collect();
        verdicts.into_iter().for_each(|verdict| self.record_violation(verdict));
    }

    /// Checks that servers that have applied the same entries have the same state.
    fn compare_states(&mut self) {
        let mut verdicts = Vec::new();
        for host in &self.hosts {
            let Some(store) = host.life.as_ref().and_then(|life| life.store()) else { continue };
            let state = store.snapshot();
            verdicts.push(self.prefixes.record_digest(&host.name, state.index, digest(&state)));
            verdicts.push(agent_core::state::invariants::check(&state).map_err(|error| error.to_string()));
        }
        verdicts.into_iter().for_each(|verdict| self.record_violation(verdict));
    }
}
