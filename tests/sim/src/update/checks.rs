//! The invariants. They compare the nodes' disks, launches and reports with what the model of the hub knows.

use std::time::Duration;

use agent_core::digest::Digest;
use agent_core::fleet::release::{Action, Launch, LaunchMode, Part, PerPart, Record, Selection, end_turn_ops};

use super::hub::{Releases, ids};
use super::{Fault, HOUR, MINUTE, SECOND, World};

/// The maximum number of trials that a node may begin for one revision. A node makes eight attempts, and installing a
/// newer package may cause a few more.
const TRIALS_MAX: u32 = 10;

/// The maximum time from a server's quorum check to that server's restart.
const QUORUM_CHECK_AGE_MAX: Duration = Duration::from_secs(2);

impl World<'_> {
    fn require(&self, holds: bool, check: &str, index: usize, violation: &str) -> Result<(), String> {
        let node = &self.nodes[index];
        holds.then_some(()).ok_or_else(|| format!("{check}: {} {violation}; its record is {:?}", node.name, node.disk))
    }

    /// The version of the binary that a node runs with these releases.
    pub(super) fn version_of(&self, index: usize, selection: &Selection) -> u32 {
        selection.agent.as_ref().map_or(self.nodes[index].installed, |agent| self.hub.releases[&agent.id].version)
    }

    /// The releases that a node must run if the hub assigns the releases in `assigned`.
    fn expected_releases(&self, index: usize, assigned: &Releases) -> Releases {
        let (node, confirmed) = (&self.nodes[index], ids(&self.nodes[index].disk.confirmed));
        let is_newer = |id: &Digest| self.hub.releases[id].version > node.installed;
        PerPart {
            agent: assigned.agent.or(confirmed.agent).filter(is_newer),
            config: assigned.config.or(confirmed.config),
        }
    }

    pub(super) fn check_launch(&self, index: usize, launch: &Launch) -> Result<(), String> {
        let (node, selection) = (&self.nodes[index], &launch.selection);
        let is_forged = selection.releases().any(|release| self.hub.releases[&release.id].is_forged);
        self.require(!is_forged, "authenticity", index, "starts a forged release")?;
        self.require(self.version_of(index, selection) >= node.installed, "package", index, "ignores its package")?;
        let is_stored = node.disk.trial.as_ref().is_some_and(|trial| trial.selection == *selection);
        self.require(launch.mode != LaunchMode::Trial || is_stored, "trial", index, "starts a trial that is not stored")
    }

    pub(super) fn check_record(&mut self, index: usize, record: &Record) -> Result<(), String> {
        let is_proven = self.agent(index).is_some_and(|agent| agent.has_reached_hub);
        for part in Part::ALL {
            let (node, new) = (&self.nodes[index], record.confirmed.get(part));
            if new == node.disk.confirmed.get(part) {
                continue;
            }
            let Some(new) = new else {
                let is_replaced = part == Part::Agent && self.version_of(index, &node.disk.confirmed) < node.installed;
                self.require(is_replaced, "sequence", index, "drops a confirmed release")?;
                continue;
            };
            let release = &self.hub.releases[&new.id];
            self.require(release.sequence > node.sequences[part as usize], "sequence", index, "goes back")?;
            let has_worked = is_proven && node.launch.selection == record.confirmed;
            let is_sound = has_worked && node.flaw.is_none_or(|flaw| flaw.shows_after_confirmation());
            self.require(is_sound, "confirmation", index, "confirms a release that has not worked")?;
            self.require(self.hub.has_been_stable(part, new.id), "confirmation", index, "confirms before the gate")?;
            self.nodes[index].sequences[part as usize] = release.sequence;
        }
        let level = self.version_of(index, &record.confirmed).max(self.nodes[index].installed);
        let is_readable = record.trial.as_ref().is_none_or(|trial| trial.compatibility.level <= level);
        self.require(is_readable, "compatibility", index, "may write what its confirmed version cannot read")
    }

    pub(super) fn check_status(&self, index: usize) -> Result<(), String> {
        let Some(agent) = self.agent(index).filter(|it| it.status.is_settled && it.status.problem.is_none()) else {
            return Ok(());
        };
        let node = &self.nodes[index];
        let runs = |assigned| self.expected_releases(index, assigned) == ids(&node.launch.selection);
        let is_assigned =
            agent.assigned.as_ref().is_some_and(|it| it.id == agent.status.revision && runs(&it.releases));
        let is_proven = node.disk.trial.as_ref().is_none_or(|trial| trial.is_proven());
        self.require(is_assigned && is_proven, "status", index, "reports success without having proven its assignment")
    }

    pub(super) fn check_trial_time(&self, index: usize) -> Result<(), String> {
        let node = &self.nodes[index];
        let is_flawed = node.flaw.is_some_and(|flaw| !flaw.shows_after_confirmation()) && self.agent(index).is_some();
        let is_overdue = is_flawed && self.now() > node.started + 3 * self.plan.timeout + 2 * MINUTE;
        self.require(!is_overdue, "trial", index, "still runs a flawed release")
    }

    /// Checks that a node is allowed to restart. A restart is either planned or an emergency. It is an emergency if the
    /// agent runs a release on trial and has been unable to reach the hub for so long that the release may be the
    /// cause.
    pub(super) fn check_restart(&mut self, index: usize) -> Result<(), String> {
        let (now, node) = (self.now(), &self.nodes[index]);
        let Some(agent) = self.agent(index) else { return Ok(()) };
        let patience = node.previous_disk.trial.iter().chain(&node.disk.trial).filter(|it| it.is_proven()).count();
        let patience = if patience > 0 { 2 * self.plan.timeout } else { self.plan.timeout };
        let is_emergency = node.launch.mode == LaunchMode::Trial && now >= agent.last_contact + patience;
        let (revision, is_server) = (agent.status.revision, node.is_server);
        if node.disk.trial.as_ref().is_some_and(|trial| trial.selection != node.launch.selection) {
            self.require(now >= self.window_opens, "window", index, "begins a trial while the window is closed")?;
            let count = if node.trials.0 == revision { node.trials.1 + 1 } else { 1 };
            self.require(count <= TRIALS_MAX, "restarts", index, "keeps trying a release")?;
            self.nodes[index].trials = (revision, count);
        }
        if is_server && is_emergency {
            self.server_lost = now;
        } else if is_server {
            let is_alone = !self.nodes.iter().any(|node| node.is_in_planned_restart);
            self.require(is_alone, "turn", index, "restarts together with another server")?;
            let others = (0..self.plan.servers).filter(|server| *server != index && self.is_up(*server)).count();
            let keeps_quorum = others > self.plan.servers / 2 || others + 1 == self.plan.servers;
            let is_surprised = now < self.server_lost + QUORUM_CHECK_AGE_MAX;
            self.require(keeps_quorum || is_surprised, "quorum", index, "restarts although the quorum needs it")?;
            self.nodes[index].is_in_planned_restart = true;
        }
        Ok(())
    }

    fn problem(&self, index: usize) -> Option<&str> {
        let status = &self.agent(index).filter(|agent| agent.status.revision == self.hub.target.id)?.status;
        status.problem.as_ref().map(|(_, detail)| detail.as_str())
    }

    pub(super) fn has_node_given_up(&self) -> bool {
        (0..self.nodes.len()).any(|index| self.problem(index).is_some_and(|it| it.ends_with("until the next revision")))
    }

    /// Requires that at least `count` nodes report a problem with the hub's revision.
    pub(super) fn check_problem_reported(&self, count: usize) -> Result<(), String> {
        let reports = (0..self.nodes.len()).filter(|index| self.problem(*index).is_some()).count();
        (reports >= count).then_some(()).ok_or_else(|| format!("report: only {reports} nodes report the bad release"))
    }

    /// Requires that every node reports success with the hub's revision. If the revision withdraws a release that a
    /// node has confirmed, that node must report the withdrawal instead.
    pub(super) fn check_all_report_success(&self) -> Result<(), String> {
        (0..self.nodes.len()).try_for_each(|index| {
            let status = self.agent(index).map(|agent| &agent.status).filter(|it| it.revision == self.hub.target.id);
            let (assigned, confirmed) = (&self.hub.target.releases, &self.nodes[index].disk.confirmed);
            let is_withdrawn =
                Part::ALL.iter().any(|part| assigned.get(*part).is_none() && confirmed.get(*part).is_some());
            let is_expected = self.problem(index).map_or(!is_withdrawn, |it| is_withdrawn && it.contains("withdrawn"));
            let is_proven = is_expected && status.is_some_and(|status| status.is_settled);
            self.require(is_proven, "convergence", index, "does not report success")
        })
    }

    /// Requires that the faults are over, and that every node has confirmed the stable revision and is idle.
    pub(super) fn check_converged(&self) -> Result<(), String> {
        self.require(self.faults.is_empty() && self.now() >= self.faults_end, "convergence", 0, "has faults")?;
        self.check_all_report_success()?;
        self.nodes.iter().enumerate().try_for_each(|(index, node)| {
            let is_stable = ids(&node.disk.confirmed) == self.expected_releases(index, &self.hub.stable.releases);
            let is_confirmed = is_stable && node.disk.trial.is_none() && node.launch.selection == node.disk.confirmed;
            self.require(is_confirmed, "convergence", index, "has not confirmed the stable revision")?;
            self.require(end_turn_ops(&self.state, &node.name).is_empty(), "convergence", index, "keeps the turn")?;
            let rests = self.agent(index).is_some_and(|agent| agent.action == Action::Wait(None));
            self.require(rests, "idle", index, "has a timer")
        })
    }

    /// Requires that a converged site performs no staging, test or store action, even after a restart.
    pub(super) fn check_idle(&mut self) -> Result<(), String> {
        self.nodes.iter_mut().for_each(|node| (node.work, node.actions_until_power_cut) = (0, None));
        self.inject(Fault::SitePowerCut(SECOND))?;
        self.run_for(24 * HOUR)?;
        self.check_converged()?;
        (0..self.nodes.len()).try_for_each(|index| self.require(self.nodes[index].work == 0, "idle", index, "works"))
    }
}
