//! The invariants. They compare the nodes' disks, launches and reports with the simulated hub's records of releases and
//! revisions.

use std::time::Duration;

use agent_core::digest::Digest;
use agent_fleet_records::release::{PerReleasePart, ReleasePart, SelectedReleases};
use agent_fleet_rules::release::{LaunchMode, LaunchParameters, ReleaseRecord, UpdateAction, ops_to_free_restart_lock};

use super::hub::{ReleaseIdsByPart, release_ids};
use super::{Fault, HOUR, MINUTE, SECOND, World};

/// The maximum number of trials per node and revision. In a trial, a node runs a release that it has not yet confirmed.
///
/// A node normally gives up after 8 trials. The limit is higher because of `Fault::NewerPackage`: if the node's package
/// manager upgrades the agent in between, the node can make a few more trials.
const TRIALS_PER_REVISION_MAX: u32 = 10;

/// The maximum time from a server's quorum check to that server's restart.
const QUORUM_CHECK_AGE_MAX: Duration = Duration::from_secs(2);

impl World<'_> {
    fn require(&self, holds: bool, check: &str, index: usize, violation: &str) -> Result<(), String> {
        let node = &self.nodes[index];
        holds.then_some(()).ok_or_else(|| format!("{check}: {} {violation}; its record is {:?}", node.name, node.disk))
    }

    /// Returns the version of the binary that the node at `index` would run if it used the releases in `selection`.
    pub(super) fn binary_version_of_node(&self, index: usize, selection: &SelectedReleases) -> u32 {
        selection.agent.as_ref().map_or(self.nodes[index].installed, |agent| self.hub.releases[&agent.id].version)
    }

    /// Returns the agent release and the configuration release that the node at `index` must run.
    ///
    /// Each is the release in `assigned`, or else the node's confirmed release. The agent release is omitted if the
    /// installed package is at least as new.
    fn expected_releases(&self, index: usize, assigned: &ReleaseIdsByPart) -> ReleaseIdsByPart {
        let node = &self.nodes[index];
        let confirmed = release_ids(&self.nodes[index].disk.confirmed);
        let is_newer = |id: &Digest| self.hub.releases[id].version > node.installed;
        PerReleasePart {
            agent: assigned.agent.or(confirmed.agent).filter(is_newer),
            config: assigned.config.or(confirmed.config),
        }
    }

    pub(super) fn check_agent_launch(&self, index: usize, launch: &LaunchParameters) -> Result<(), String> {
        let node = &self.nodes[index];
        let selection = &launch.selection;
        let is_forged = selection.releases().any(|release| self.hub.releases[&release.id].is_forged);
        self.require(!is_forged, "authenticity", index, "starts a forged release")?;
        self.require(
            self.binary_version_of_node(index, selection) >= node.installed,
            "package",
            index,
            "ignores its package",
        )?;
        let is_stored = node.disk.trial.as_ref().is_some_and(|trial| trial.selection == *selection);
        self.require(launch.mode != LaunchMode::Trial || is_stored, "trial", index, "starts a trial that is not stored")
    }

    pub(super) fn check_record(&mut self, index: usize, record: &ReleaseRecord) -> Result<(), String> {
        let is_proven = self.agent(index).is_some_and(|agent| agent.has_reached_hub);
        for part in ReleasePart::ALL {
            let node = &self.nodes[index];
            let new = record.confirmed.get(part);
            if new == node.disk.confirmed.get(part) {
                continue;
            }
            let Some(new) = new else {
                let is_replaced = part == ReleasePart::Agent
                    && self.binary_version_of_node(index, &node.disk.confirmed) < node.installed;
                self.require(is_replaced, "sequence", index, "drops a confirmed release")?;
                continue;
            };
            let release = &self.hub.releases[&new.id];
            self.require(release.sequence > node.sequences[part as usize], "sequence", index, "goes back")?;
            let has_worked = is_proven && node.launch.selection == record.confirmed;
            let is_sound = has_worked && node.flaw.is_none_or(|flaw| flaw.appears_only_after_confirmation());
            self.require(is_sound, "confirmation", index, "confirms a release that has not worked")?;
            self.require(self.hub.has_been_stable(part, new.id), "confirmation", index, "confirms before the gate")?;
            self.nodes[index].sequences[part as usize] = release.sequence;
        }
        let level = self.binary_version_of_node(index, &record.confirmed).max(self.nodes[index].installed);
        let is_readable = record.trial.as_ref().is_none_or(|trial| trial.compatibility.level <= level);
        self.require(is_readable, "compatibility", index, "may write what its confirmed version cannot read")
    }

    pub(super) fn check_reported_status(&self, index: usize) -> Result<(), String> {
        let Some(agent) = self.agent(index).filter(|it| it.status.is_settled && it.status.problem.is_none()) else {
            return Ok(());
        };
        let node = &self.nodes[index];
        let runs = |assigned| self.expected_releases(index, assigned) == release_ids(&node.launch.selection);
        let is_assigned =
            agent.assigned.as_ref().is_some_and(|it| it.id == agent.status.revision && runs(&it.releases));
        let is_proven = node.disk.trial.as_ref().is_none_or(|trial| trial.has_reached_hub());
        self.require(is_assigned && is_proven, "status", index, "reports success without having proven its assignment")
    }

    pub(super) fn check_bad_release_is_rolled_back(&self, index: usize) -> Result<(), String> {
        let node = &self.nodes[index];
        let is_flawed =
            node.flaw.is_some_and(|flaw| !flaw.appears_only_after_confirmation()) && self.agent(index).is_some();
        let is_overdue = is_flawed && self.now() > node.started + 3 * self.plan.timeout + 2 * MINUTE;
        self.require(!is_overdue, "trial", index, "still runs a flawed release")
    }

    /// Checks that a node is allowed to restart now:
    /// - A restart into a new release needs an open maintenance window, and must stay within `TRIALS_PER_REVISION_MAX`.
    /// - Servers must restart one at a time, and must preserve the quorum.
    ///
    /// The second rule does not apply in an emergency. An emergency means that an unconfirmed release has failed to
    /// reach the hub for too long.
    pub(super) fn check_restart(&mut self, index: usize) -> Result<(), String> {
        let now = self.now();
        let node = &self.nodes[index];
        let Some(agent) = self.agent(index) else { return Ok(()) };
        let is_emergency = node.launch.mode == LaunchMode::Trial && now >= agent.last_contact + self.plan.timeout;
        let revision = agent.status.revision;
        let is_server = node.is_server;
        if node.disk.trial.as_ref().is_some_and(|trial| trial.selection != node.launch.selection) {
            self.require(now >= self.window_opens, "window", index, "begins a trial while the window is closed")?;
            let count = if node.trials.0 == revision { node.trials.1 + 1 } else { 1 };
            self.require(count <= TRIALS_PER_REVISION_MAX, "restarts", index, "keeps trying a release")?;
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

    fn reported_problem(&self, index: usize) -> Option<&str> {
        let status = &self.agent(index).filter(|agent| agent.status.revision == self.hub.target.id)?.status;
        status.problem.as_ref().map(|(_, detail)| detail.as_str())
    }

    pub(super) fn has_any_node_given_up_on_revision(&self) -> bool {
        (0..self.nodes.len())
            .any(|index| self.reported_problem(index).is_some_and(|it| it.ends_with("until the next revision")))
    }

    /// Requires that at least `count` nodes report a problem with the hub's revision.
    pub(super) fn check_nodes_report_problem(&self, count: usize) -> Result<(), String> {
        let reports = (0..self.nodes.len()).filter(|index| self.reported_problem(*index).is_some()).count();
        (reports >= count).then_some(()).ok_or_else(|| format!("report: only {reports} nodes report the bad release"))
    }

    /// Requires that every node reports success with the hub's revision. If the revision withdraws a release that a
    /// node has confirmed, that node must report the withdrawal instead.
    pub(super) fn check_all_nodes_succeeded(&self) -> Result<(), String> {
        (0..self.nodes.len()).try_for_each(|index| {
            let status = self.agent(index).map(|agent| &agent.status).filter(|it| it.revision == self.hub.target.id);
            let assigned = &self.hub.target.releases;
            let confirmed = &self.nodes[index].disk.confirmed;
            let is_withdrawn =
                ReleasePart::ALL.iter().any(|part| assigned.get(*part).is_none() && confirmed.get(*part).is_some());
            let is_expected =
                self.reported_problem(index).map_or(!is_withdrawn, |it| is_withdrawn && it.contains("withdrawn"));
            let is_proven = is_expected && status.is_some_and(|status| status.is_settled);
            self.require(is_proven, "convergence", index, "does not report success")
        })
    }

    /// Requires that the faults are over, and that every node has confirmed the stable revision and is idle.
    pub(super) fn check_converged(&self) -> Result<(), String> {
        self.require(self.faults.is_empty() && self.now() >= self.faults_end, "convergence", 0, "has faults")?;
        self.check_all_nodes_succeeded()?;
        self.nodes.iter().enumerate().try_for_each(|(index, node)| {
            let is_stable =
                release_ids(&node.disk.confirmed) == self.expected_releases(index, &self.hub.stable.releases);
            let is_confirmed = is_stable && node.disk.trial.is_none() && node.launch.selection == node.disk.confirmed;
            self.require(is_confirmed, "convergence", index, "has not confirmed the stable revision")?;
            self.require(
                ops_to_free_restart_lock(&self.state, &node.name).is_empty(),
                "convergence",
                index,
                "keeps the turn",
            )?;
            let rests = self.agent(index).is_some_and(|agent| agent.action == UpdateAction::Wait(None));
            self.require(rests, "idle", index, "has a timer")
        })
    }

    /// Requires that a site whose nodes have all confirmed the stable revision stays idle, even after a restart. No
    /// updater may perform a `Stage`, `TestConnection` or `Store` action.
    pub(super) fn check_site_stays_idle(&mut self) -> Result<(), String> {
        self.nodes.iter_mut().for_each(|node| (node.work, node.actions_until_power_cut) = (0, None));
        self.inject(Fault::SitePowerCut(SECOND))?;
        self.run_for(24 * HOUR)?;
        self.check_converged()?;
        (0..self.nodes.len()).try_for_each(|index| self.require(self.nodes[index].work == 0, "idle", index, "works"))
    }
}
