//! The event loop, the faults, and the model of the site's leader and uplink.

use std::time::Duration;

use agent_core::Instant;
use agent_fleet_rules::release::UpdateAction;

use super::supervisor::ProcessState;
use super::{Fault, InjectedBug, ReleaseFlaw, World};

/// The maximum number of events at one instant. With more events, the update logic is considered to be stuck in a loop.
const SIMULTANEOUS_EVENTS_MAX: u32 = 100;

impl World<'_> {
    pub(super) fn run_for(&mut self, time: Duration) -> Result<(), String> {
        let end = self.now() + time;
        let mut simultaneous = 0;
        loop {
            self.propagate_revision()?;
            let now = self.now();
            let events = self.nodes.iter().filter_map(|node| node.next_event());
            let uplink = Some(self.uplink_returns).filter(|at| *at > now);
            let next = events.chain(self.faults.iter().map(|(at, _)| *at)).chain(uplink).fold(end, Instant::min);
            simultaneous = if next > now { 0 } else { simultaneous + 1 };
            if simultaneous > SIMULTANEOUS_EVENTS_MAX {
                return Err("loop: the rules act without time passing".to_owned());
            }
            self.clock.advance(next.saturating_since(now).as_micros().div_ceil(1000) as u64);
            let now = self.now();
            (0..self.nodes.len()).try_for_each(|node| self.check_bad_release_is_rolled_back(node))?;
            if let Some(index) = self.faults.iter().position(|(at, _)| *at <= now) {
                let (_, fault) = self.faults.remove(index);
                self.inject(fault)?;
            } else if let Some(node) = self.nodes.iter().position(|it| it.next_event().is_some_and(|at| at <= now)) {
                self.advance_node(node)?;
            } else if now >= end {
                return Ok(());
            }
        }
    }

    pub(super) fn inject(&mut self, fault: Fault) -> Result<(), String> {
        self.trace.note(format_args!("{fault:?}"));
        let now = self.now();
        let mut end_after = |length: Duration| {
            self.faults_end = self.faults_end.max(now + length);
            now + length
        };
        match fault {
            Fault::PowerCut(node, length) => {
                let end = end_after(length);
                self.cut_power(node, end)?;
            }
            Fault::SitePowerCut(length) => {
                let end = end_after(length);
                (0..self.nodes.len()).try_for_each(|node| self.cut_power(node, end))?;
            }
            Fault::PowerCutInAction(node, count) => self.nodes[node].actions_until_power_cut = Some(count),
            Fault::FullDisk(node, length) => self.nodes[node].full_until = end_after(length),
            Fault::ReadOnlyDisk(node, length) => self.nodes[node].read_only_until = end_after(length),
            Fault::UplinkOutage(length) => self.uplink_returns = end_after(length),
            Fault::ClosedWindow(length) => self.window_opens = end_after(length),
            Fault::NewerPackage(node) => {
                let end = end_after(Duration::from_secs(2));
                self.cut_power(node, end)?;
                self.nodes[node].installed = self.hub.next_package_version();
            }
        }
        Ok(())
    }

    fn cut_power(&mut self, node: usize, until: Instant) -> Result<(), String> {
        if let ProcessState::Running(agent) = &self.nodes[node].process
            && let UpdateAction::Store(record) = &agent.action
            && self.random.chance_per_mille(500)
        {
            self.try_store_record(node, &record.clone())?;
        }
        if self.has_bug(InjectedBug::UnsyncedRecord) {
            self.try_store_record(node, &self.nodes[node].previous_disk.clone())?;
        }
        let is_off = matches!(self.nodes[node].process, ProcessState::Off);
        let until = self.nodes[node].due.filter(|_| is_off).map_or(until, |earlier| earlier.max(until));
        self.record_unplanned_stop(node, ProcessState::Off, until);
        Ok(())
    }

    /// Whether the node's agent runs, and can reach the other nodes.
    pub(super) fn is_up(&self, node: usize) -> bool {
        matches!(self.nodes[node].process, ProcessState::Running(_))
            && self.nodes[node].flaw != Some(ReleaseFlaw::CutsLan)
    }

    pub(super) fn reaches_leader(&self, node: usize) -> bool {
        self.leader.is_some() && self.is_up(node)
    }

    pub(super) fn can_dial_hub(&self, server: usize) -> bool {
        self.now() >= self.uplink_returns && self.nodes[server].flaw != Some(ReleaseFlaw::CutsUplink)
    }

    pub(super) fn reaches_hub(&self, node: usize) -> bool {
        self.is_up(node) && self.leader.is_some_and(|leader| self.can_dial_hub(leader))
    }

    /// Elects a leader if necessary. Then passes the hub's revision to the servers, and the servers' revision to the
    /// agents.
    fn propagate_revision(&mut self) -> Result<(), String> {
        let up = || (0..self.plan.servers).filter(|server| self.is_up(*server));
        let elect = || up().nth(self.random.below(up().count() as u64) as usize);
        let has_quorum = up().count() > self.plan.servers / 2;
        self.leader = has_quorum.then(|| self.leader.filter(|leader| self.is_up(*leader)).or_else(elect)).flatten();
        if self.leader.is_some_and(|leader| self.can_dial_hub(leader)) {
            self.applied.clone_from(&self.hub.target);
        }
        (0..self.nodes.len()).try_for_each(|node| self.notify_agent_of_new_revision(node))
    }
}
