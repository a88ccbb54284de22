//! A running agent, which performs the actions of its updater. Mirrors the daemon's `updater.rs`.

use agent_core::Instant;
use agent_core::state::tables::DocumentOp;
use agent_core::state::{Command, Proposal, Reply, apply};
use agent_fleet_records::window::RestartPermission;
use agent_fleet_rules::release::{
    AcceptedReleases, ConnectionTestResponse, NodeProperties, ReleaseAssignment, ReleaseUpdateStatus,
    RestartCoordinator, RestartDecision, RestartLockResult, StagingError, SupportedDataFormats, UpdateAction, Updater,
    ops_to_free_restart_lock,
};

use super::hub::{HOSTILE_HUB_KEY_ID, PLATFORM, Revision, SITE, public_key, version_text};
use super::supervisor::ProcessState;
use super::{Fault, InjectedBug, MINUTE, ReleaseFlaw, SECOND, World};

pub(super) struct Agent {
    updater: Updater,
    turns: RestartCoordinator,
    /// Whether this node gets the restart lock.
    ///
    /// An [`UpdateAction::AcquireRestartLock`] action takes time. The decision is made at the start of the action, and
    /// stored here. If the lock is granted, it is written to the site's state at the end of the action.
    decision: RestartDecision,
    /// The revision that was last assigned to the updater.
    pub assigned: Option<Revision>,
    /// The action in progress.
    pub action: UpdateAction,
    pub status: ReleaseUpdateStatus,
    /// The time of the agent's last contact with the hub. Only a fully successful connection test counts as contact.
    /// Initially, this is the agent's start time.
    pub last_contact: Instant,
    pub has_reached_hub: bool,
}

impl World<'_> {
    pub(super) fn agent(&self, index: usize) -> Option<&Agent> {
        if let ProcessState::Running(agent) = &self.nodes[index].process { Some(agent) } else { None }
    }

    fn agent_mut(&mut self, index: usize) -> &mut Agent {
        let ProcessState::Running(agent) = &mut self.nodes[index].process else {
            unreachable!("only a running agent acts")
        };
        agent
    }

    pub(super) fn start_agent(&mut self, index: usize) -> Result<(), String> {
        let now = self.now();
        let node = &self.nodes[index];
        let level = self.binary_version_of_node(index, &node.launch.selection)
            + u32::from(self.has_bug(InjectedBug::RaisedLevel));
        let keys = [0].into_iter().chain(self.has_bug(InjectedBug::KeyOnHub).then_some(HOSTILE_HUB_KEY_ID));
        let facts = NodeProperties {
            site: SITE.to_owned(),
            is_server: node.is_server,
            platform: PLATFORM.to_owned(),
            configured_keys: keys.map(public_key).collect(),
            installed_version: version_text(node.installed),
            compatibility: SupportedDataFormats { level, disk_format: 1 },
        };
        let agent = Agent {
            updater: Updater::new(facts, node.launch.clone(), node.disk.clone(), now),
            turns: RestartCoordinator::default(),
            decision: RestartDecision::Wait,
            assigned: None,
            action: UpdateAction::Wait(None),
            status: ReleaseUpdateStatus::default(),
            last_contact: now,
            has_reached_hub: false,
        };
        let node = &mut self.nodes[index];
        (node.process, node.due, node.is_in_planned_restart) = (ProcessState::Running(agent.into()), None, false);
        self.schedule_agent_failure(index);
        self.begin_updater_action(index)
    }

    fn schedule_agent_failure(&mut self, index: usize) {
        let at = self.now() + self.random_duration(5 * SECOND);
        let node = &mut self.nodes[index];
        let is_confirmed =
            node.disk.confirmed == node.launch.selection || node.effective_release_record().trial.is_none();
        let shows = match node.flaw {
            Some(ReleaseFlaw::ExitsAfterProof | ReleaseFlaw::HangsAfterProof) => {
                node.disk.trial.iter().any(|it| it.has_reached_hub())
            }
            flaw => flaw.is_some_and(ReleaseFlaw::appears_only_after_confirmation) && is_confirmed,
        };
        node.fails_at = node.fails_at.or(shows.then_some(at));
    }

    fn has_new_revision(&self, index: usize) -> bool {
        self.reaches_leader(index) && self.agent(index).is_some_and(|it| it.assigned.as_ref() != Some(&self.applied))
    }

    /// If the agent has a new revision, interrupts the agent's `Wait` or `Stage` action, as the daemon does.
    pub(super) fn notify_agent_of_new_revision(&mut self, index: usize) -> Result<(), String> {
        let is_interruptible = |agent: &Agent| matches!(agent.action, UpdateAction::Wait(_) | UpdateAction::Stage(_));
        match self.has_new_revision(index) && self.agent(index).is_some_and(is_interruptible) {
            true => self.begin_updater_action(index),
            false => Ok(()),
        }
    }

    fn begin_updater_action(&mut self, index: usize) -> Result<(), String> {
        let now = self.now();
        if self.nodes[index].flaw == Some(ReleaseFlaw::NeverProves) {
            return Ok(());
        }
        if self.has_new_revision(index) {
            let applied = self.applied.clone();
            let releases = self.hub.signed_releases(&self.applied.releases);
            let assignment = ReleaseAssignment {
                revision: applied.id,
                timeout: self.plan.timeout,
                releases,
                ..ReleaseAssignment::default()
            };
            let agent = self.agent_mut(index);
            agent.updater.set_assignment(assignment, now);
            agent.assigned = Some(applied);
        }
        let agent = self.agent_mut(index);
        let action = agent.updater.step(now);
        let status = agent.updater.status(now);
        if std::mem::replace(&mut agent.status, status.clone()) != status {
            self.trace.note(format_args!("{} reports {status:?}", self.nodes[index].name));
        }
        self.check_reported_status(index)?;
        let due = match &action {
            UpdateAction::Wait(until) => *until,
            UpdateAction::Stage(_) => {
                Some(now + self.random_duration(self.random.pick(&[SECOND, SECOND, MINUTE, 15 * MINUTE])))
            }
            // The request gets no response, so the action lasts until a timeout.
            UpdateAction::TestConnection { .. } if !self.reaches_hub(index) => {
                Some(now + self.random_duration(10 * SECOND))
            }
            UpdateAction::AcquireRestartLock | UpdateAction::FreeRestartLock if !self.reaches_leader(index) => {
                Some(now + 7 * SECOND)
            }
            _ => Some(now + self.random_duration(SECOND / 2)),
        };
        if matches!(
            action,
            UpdateAction::Stage(_) | UpdateAction::Store(_) | UpdateAction::FreeRestartLock | UpdateAction::Restart
        ) {
            self.count_down_to_power_cut(index, due.unwrap_or(now));
        }
        if action == UpdateAction::AcquireRestartLock {
            self.decide_restart_lock_request(index);
        }
        (self.agent_mut(index).action, self.nodes[index].due) = (action, due);
        Ok(())
    }

    fn count_down_to_power_cut(&mut self, index: usize, action_end: Instant) {
        let count = self.nodes[index].actions_until_power_cut.take();
        self.nodes[index].actions_until_power_cut = count.and_then(|count| count.checked_sub(1));
        if count == Some(0) {
            self.faults.push((action_end, Fault::PowerCut(index, self.random_duration(20 * SECOND))));
        }
    }

    pub(super) fn finish_updater_action(&mut self, index: usize) -> Result<(), String> {
        let now = self.now();
        match std::mem::replace(&mut self.agent_mut(index).action, UpdateAction::Wait(None)) {
            UpdateAction::Wait(_) => {}
            UpdateAction::Stage(candidate) => {
                let result = self.stage_release(index, &candidate);
                self.agent_mut(index).updater.record_staging_result(result, now);
            }
            UpdateAction::TestConnection { revision, opens_connection } => {
                let is_stable = revision == self.hub.stable.id || self.has_bug(InjectedBug::AlwaysStable);
                let has_own_connection = opens_connection && self.can_dial_hub(index);
                let is_open = now >= self.window_opens || self.has_bug(InjectedBug::IgnoredWindow);
                let restarts = if is_open { RestartPermission::All } else { RestartPermission::Nobody };
                let contact = ConnectionTestResponse { is_stable, has_own_connection, restarts };
                let contact = self.reaches_hub(index).then_some(contact);
                self.nodes[index].work += 1;
                let agent = self.agent_mut(index);
                if contact.is_some() && has_own_connection == opens_connection {
                    (agent.last_contact, agent.has_reached_hub) = (now, true);
                }
                agent.updater.record_connection_test(contact, now);
            }
            UpdateAction::AcquireRestartLock => {
                let result = self.try_acquire_restart_lock(index);
                self.agent_mut(index).updater.record_lock_result(result, now);
            }
            UpdateAction::FreeRestartLock => {
                let ops = ops_to_free_restart_lock(&self.state, &self.nodes[index].name);
                let is_needless = ops.is_empty() || self.has_bug(InjectedBug::KeptRestartLock);
                let has_ended = self.reaches_leader(index) && (is_needless || self.write(ops));
                self.agent_mut(index).updater.record_unlock_result(has_ended, now);
            }
            UpdateAction::Store(record) => {
                let result = self.try_store_record(index, &record)?.then_some(()).ok_or_else(|| "read-only".to_owned());
                self.agent_mut(index).updater.record_disk_write_result(result, now);
                self.schedule_agent_failure(index);
            }
            UpdateAction::Restart => {
                self.check_restart(index)?;
                self.stop_for_restart(index);
                return Ok(());
            }
        }
        self.begin_updater_action(index)
    }

    fn stage_release(&mut self, index: usize, candidate: &AcceptedReleases) -> Result<(), StagingError> {
        self.nodes[index].work += 1;
        let node = &self.nodes[index];
        if self.now() < node.full_until.max(node.read_only_until) {
            Err(StagingError::Shortage("no space".to_owned()))
        } else if !self.reaches_hub(index) {
            Err(StagingError::Interrupted("no hub".to_owned()))
        } else if self.hub.flaw_of(&candidate.selection) == Some(ReleaseFlaw::FailsValidation) {
            Err(StagingError::Unusable("failed its validation".to_owned()))
        } else {
            Ok(())
        }
    }

    fn decide_restart_lock_request(&mut self, index: usize) {
        let voter = |server: usize| {
            (self.nodes[server].name.clone(), self.is_up(server) || self.has_bug(InjectedBug::StaleVoters))
        };
        let voters: Vec<(String, bool)> = (0..self.plan.servers).map(voter).collect();
        let now = self.now();
        let has_leader = self.reaches_leader(index);
        let node = &mut self.nodes[index];
        let ProcessState::Running(agent) = &mut node.process else { return };
        agent.decision = if has_leader {
            agent.turns.decide_restart(&self.state, &node.name, &voters, now)
        } else {
            RestartDecision::Wait
        };
    }

    fn try_acquire_restart_lock(&mut self, index: usize) -> RestartLockResult {
        match std::mem::replace(&mut self.agent_mut(index).decision, RestartDecision::Wait) {
            RestartDecision::Wait if self.has_bug(InjectedBug::IgnoredRestartLock) => RestartLockResult::Acquired,
            RestartDecision::Take(ops) if self.reaches_leader(index) && self.write(ops.clone()) => {
                RestartLockResult::Acquired
            }
            RestartDecision::Take(_) | RestartDecision::Wait => RestartLockResult::Busy,
            RestartDecision::Unsafe(down) => RestartLockResult::Unsafe(down),
        }
    }

    /// Applies `ops` to the site's state. Returns whether the write is known to have succeeded: 10% of the responses
    /// are lost, so a successful write can also return `false`.
    fn write(&mut self, ops: Vec<DocumentOp>) -> bool {
        let index = self.state.index + 1;
        let proposal = Proposal { id: index.into(), now_ms: 0, command: Command::Documents(ops) };
        apply(&mut self.state, index, &proposal).reply != Reply::Bool(false) && self.random.chance_per_mille(900)
    }
}
