//! A running agent, which performs the actions of its updater. Mirrors the daemon's `updater.rs`.

use agent_core::Instant;
use agent_core::fleet::release::{
    Action, Assignment, Candidate, Compatibility, HubContact, NodeFacts, StageError, TurnDecision, TurnQueue,
    TurnResult, UpdateStatus, Updater, end_turn_ops,
};
use agent_core::fleet::window::RestartPermission;
use agent_core::state::tables::DocumentOp;
use agent_core::state::{Command, Proposal, Reply, apply};

use super::hub::{HOSTILE_HUB_KEY_NUMBER, PLATFORM, Revision, SITE, public_key, version_text};
use super::supervisor::Process;
use super::{Bug, Fault, Flaw, MINUTE, SECOND, World};

pub(super) struct Agent {
    updater: Updater,
    turns: TurnQueue,
    /// The decision that the current [`Action::TakeTurn`] action is writing to the site's state.
    decision: TurnDecision,
    /// The revision that was last assigned to the updater.
    pub assigned: Option<Revision>,
    /// The action in progress.
    pub action: Action,
    pub status: UpdateStatus,
    /// The time of the agent's last fully successful test of the hub connection. Initially, the agent's start time.
    pub last_contact: Instant,
    pub has_reached_hub: bool,
}

impl World<'_> {
    pub(super) fn agent(&self, index: usize) -> Option<&Agent> {
        if let Process::Running(agent) = &self.nodes[index].process { Some(agent) } else { None }
    }

    fn agent_mut(&mut self, index: usize) -> &mut Agent {
        let Process::Running(agent) = &mut self.nodes[index].process else { unreachable!("only a running agent acts") };
        agent
    }

    pub(super) fn start_agent(&mut self, index: usize) -> Result<(), String> {
        let (now, node) = (self.now(), &self.nodes[index]);
        let level = self.version_of(index, &node.launch.selection) + u32::from(self.has_bug(Bug::RaisedLevel));
        let keys = [0].into_iter().chain(self.has_bug(Bug::KeyOnHub).then_some(HOSTILE_HUB_KEY_NUMBER));
        let facts = NodeFacts {
            site: SITE.to_owned(),
            is_server: node.is_server,
            platform: PLATFORM.to_owned(),
            configured_keys: keys.map(public_key).collect(),
            installed_version: version_text(node.installed),
            compatibility: Compatibility { level, disk_format: 1 },
        };
        let agent = Agent {
            updater: Updater::new(facts, node.launch.clone(), node.disk.clone(), now),
            turns: TurnQueue::default(),
            decision: TurnDecision::Wait,
            assigned: None,
            action: Action::Wait(None),
            status: UpdateStatus::default(),
            last_contact: now,
            has_reached_hub: false,
        };
        let node = &mut self.nodes[index];
        (node.process, node.due, node.is_in_planned_restart) = (Process::Running(agent.into()), None, false);
        self.schedule_flaw(index);
        self.begin_action(index)
    }

    fn schedule_flaw(&mut self, index: usize) {
        let (at, node) = (self.now() + self.random_duration(5 * SECOND), &mut self.nodes[index]);
        let is_confirmed = node.disk.confirmed == node.launch.selection || node.running_record().trial.is_none();
        let shows = match node.flaw {
            Some(Flaw::ExitsAfterProof | Flaw::HangsAfterProof) => node.disk.trial.iter().any(|it| it.is_proven()),
            flaw => flaw.is_some_and(Flaw::shows_after_confirmation) && is_confirmed,
        };
        node.fails_at = node.fails_at.or(shows.then_some(at));
    }

    fn has_new_assignment(&self, index: usize) -> bool {
        self.reaches_leader(index) && self.agent(index).is_some_and(|it| it.assigned.as_ref() != Some(&self.applied))
    }

    /// If the agent has a new assignment, interrupts the agent's `Wait` or `Stage` action, as the daemon does.
    pub(super) fn notify_of_assignment(&mut self, index: usize) -> Result<(), String> {
        let is_interruptible = |agent: &Agent| matches!(agent.action, Action::Wait(_) | Action::Stage(_));
        match self.has_new_assignment(index) && self.agent(index).is_some_and(is_interruptible) {
            true => self.begin_action(index),
            false => Ok(()),
        }
    }

    fn begin_action(&mut self, index: usize) -> Result<(), String> {
        let now = self.now();
        if self.nodes[index].flaw == Some(Flaw::NeverProves) {
            return Ok(());
        }
        if self.has_new_assignment(index) {
            let (applied, releases) = (self.applied.clone(), self.hub.texts(&self.applied.releases));
            let assignment = Assignment { revision: applied.id, timeout: self.plan.timeout, releases };
            let agent = self.agent_mut(index);
            agent.updater.assign(assignment, now);
            agent.assigned = Some(applied);
        }
        let agent = self.agent_mut(index);
        let action = agent.updater.step(now);
        let status = agent.updater.status(now);
        if std::mem::replace(&mut agent.status, status.clone()) != status {
            self.trace.note(format_args!("{} reports {status:?}", self.nodes[index].name));
        }
        self.check_status(index)?;
        let due = match &action {
            Action::Wait(until) => *until,
            Action::Stage(_) => {
                Some(now + self.random_duration(self.random.pick(&[SECOND, SECOND, MINUTE, 15 * MINUTE])))
            }
            // The request gets no response, so the action lasts until a timeout.
            Action::Test { .. } if !self.reaches_hub(index) => Some(now + self.random_duration(10 * SECOND)),
            Action::TakeTurn | Action::EndTurn if !self.reaches_leader(index) => Some(now + 7 * SECOND),
            _ => Some(now + self.random_duration(SECOND / 2)),
        };
        if matches!(action, Action::Stage(_) | Action::Store(_) | Action::EndTurn | Action::Restart) {
            self.count_down_to_power_cut(index, due.unwrap_or(now));
        }
        if action == Action::TakeTurn {
            self.decide_turn(index);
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

    pub(super) fn finish_action(&mut self, index: usize) -> Result<(), String> {
        let now = self.now();
        match std::mem::replace(&mut self.agent_mut(index).action, Action::Wait(None)) {
            Action::Wait(_) => {}
            Action::Stage(candidate) => {
                let result = self.stage(index, &candidate);
                self.agent_mut(index).updater.record_staging(result, now);
            }
            Action::Test { revision, opens_connection } => {
                let is_stable = revision == self.hub.stable.id || self.has_bug(Bug::AlwaysStable);
                let has_own_connection = opens_connection && self.can_dial_hub(index);
                let is_open = now >= self.window_opens || self.has_bug(Bug::IgnoredWindow);
                let restarts = if is_open { RestartPermission::All } else { RestartPermission::Nobody };
                let contact = HubContact { is_stable, has_own_connection, restarts };
                let contact = self.reaches_hub(index).then_some(contact);
                self.nodes[index].work += 1;
                let agent = self.agent_mut(index);
                if contact.is_some() && has_own_connection == opens_connection {
                    (agent.last_contact, agent.has_reached_hub) = (now, true);
                }
                agent.updater.record_test(contact, now);
            }
            Action::TakeTurn => {
                let result = self.take_turn(index);
                self.agent_mut(index).updater.record_turn(result, now);
            }
            Action::EndTurn => {
                let ops = end_turn_ops(&self.state, &self.nodes[index].name);
                let is_needless = ops.is_empty() || self.has_bug(Bug::KeptTurn);
                let has_ended = self.reaches_leader(index) && (is_needless || self.write(ops));
                self.agent_mut(index).updater.record_end_of_turn(has_ended, now);
            }
            Action::Store(record) => {
                let result = self.store(index, &record)?.then_some(()).ok_or_else(|| "read-only".to_owned());
                self.agent_mut(index).updater.record_storing(result, now);
                self.schedule_flaw(index);
            }
            Action::Restart => {
                self.check_restart(index)?;
                self.stop_for_restart(index);
                return Ok(());
            }
        }
        self.begin_action(index)
    }

    fn stage(&mut self, index: usize, candidate: &Candidate) -> Result<(), StageError> {
        self.nodes[index].work += 1;
        let node = &self.nodes[index];
        if self.now() < node.full_until.max(node.read_only_until) {
            Err(StageError::Shortage("no space".to_owned()))
        } else if !self.reaches_hub(index) {
            Err(StageError::Interrupted("no hub".to_owned()))
        } else if self.hub.flaw_of(&candidate.selection) == Some(Flaw::FailsValidation) {
            Err(StageError::Unusable("failed its validation".to_owned()))
        } else {
            Ok(())
        }
    }

    fn decide_turn(&mut self, index: usize) {
        let voter =
            |server: usize| (self.nodes[server].name.clone(), self.is_up(server) || self.has_bug(Bug::StaleVoters));
        let voters: Vec<(String, bool)> = (0..self.plan.servers).map(voter).collect();
        let (now, has_leader, node) = (self.now(), self.reaches_leader(index), &mut self.nodes[index]);
        let Process::Running(agent) = &mut node.process else { return };
        agent.decision =
            if has_leader { agent.turns.decide(&self.state, &node.name, &voters, now) } else { TurnDecision::Wait };
    }

    fn take_turn(&mut self, index: usize) -> TurnResult {
        match std::mem::replace(&mut self.agent_mut(index).decision, TurnDecision::Wait) {
            TurnDecision::Wait if self.has_bug(Bug::IgnoredTurn) => TurnResult::Taken,
            TurnDecision::Take(ops) if self.reaches_leader(index) && self.write(ops.clone()) => TurnResult::Taken,
            TurnDecision::Take(_) | TurnDecision::Wait => TurnResult::Busy,
            TurnDecision::Unsafe(down) => TurnResult::Unsafe(down),
        }
    }

    /// Returns whether the write is known to have succeeded. Some responses are lost.
    fn write(&mut self, ops: Vec<DocumentOp>) -> bool {
        let index = self.state.index + 1;
        let proposal = Proposal { id: index.into(), now_ms: 0, command: Command::Documents(ops) };
        apply(&mut self.state, index, &proposal).reply != Reply::Bool(false) && self.random.chance_per_mille(900)
    }
}
