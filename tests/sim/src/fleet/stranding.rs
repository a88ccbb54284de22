//! Simulates rollouts that could leave a site disconnected or broken ("stranded"). They involve bad revisions, client
//! agents that are switched off, outages, restores, label changes and maintenance windows.
//!
//! Each site models a shop, with one server and one client agent (the "till"). The simulator produces the effects of a
//! bad revision. It watches which version of a service each agent has registered, and cuts the uplink or crashes the
//! agent for as long as a bad version runs.
//!
//! ```text
//! plan.rs       the operator actions and faults that a seed selects, and the injected bugs
//! shops.rs      installs the sites, observes what they run, and controls their power and uplinks
//! revisions.rs  the revisions
//! operator.rs   what the operator does at the hub
//! ledger.rs     the invariants
//! ```

mod ledger;
mod operator;
mod plan;
mod revisions;
mod shops;

use std::fs;
use std::time::Duration;

use tokio::runtime::Runtime;

use self::ledger::InvariantTracker;
pub use self::plan::{
    ClientAgentDowntime, ClientAgentShutdown, ClockStep, ClosedMaintenanceWindow, Episode, FirstRolloutStage,
    InjectedBug, OperatorAction, Outage, OutageKind, RevisionFlaw, StrandingPlan,
};
use self::revisions::EXTRA_FILE_NAME;
use self::shops::SiteEnvironment;
use super::checks::RECONNECT_TIME_LIMIT;
use super::{Fleet, Plan, Site};
use crate::agents::hosts::SharedEnvironment;
use crate::federation::driver::SimulationDriver;
use crate::world::Report;

const SITE_COUNT: usize = 3;

/// The wait time of each stage. If a revision crashes an agent, this is enough time for the agent to return to the
/// previous revision.
const STAGE_WAIT_TIME: Duration = Duration::from_secs(30);

/// How long a site waits before it reverts a revision that was rolled out without stages.
const REVERT_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The time limit for each condition that the simulation waits for.
const WAIT_MAX: Duration = Duration::from_secs(20 * 60);

struct StrandingScenario<'a> {
    fleet: &'a mut Fleet,
    bug: Option<InjectedBug>,
    crash_delay: Duration,
    shops: SiteEnvironment,
    ledger: InvariantTracker,
}

/// Runs a plan. Call outside a runtime.
pub fn run(seed: u64, plan: &StrandingPlan) -> Report {
    let mut topology = Plan { hub_is_cluster: plan.hub_is_cluster, ..Plan::default() };
    for (site, clock) in topology.sites.iter_mut().zip(plan.clocks) {
        *site = Site { clock, ..Site::default() };
    }
    super::simulate(seed, topology, |fleet| {
        fleet.ground.trace.note(format_args!("{plan:?}"));
        let mut run = StrandingScenario {
            fleet,
            bug: plan.bug,
            crash_delay: plan.crash_delay,
            shops: SiteEnvironment::new(),
            ledger: InvariantTracker::default(),
        };
        run.install_hub_and_sites()?;
        run.start_new_rollout(None, FirstRolloutStage::None)?;
        run.wait_until_sites_run_stable_revision()?;
        for episode in &plan.episodes {
            run.play_episode(episode).map_err(|error| format!("{error}\nin {episode:?}"))?;
        }
        run.shops.damage_rendered_files();
        run.wait_until_sites_confirm_revision()
    })
}

impl StrandingScenario<'_> {
    fn play_episode(&mut self, episode: &Episode) -> Result<(), String> {
        if episode.starts_confirmed {
            self.wait_until_sites_confirm_revision()?;
        }
        self.fleet.ground.trace.note(format_args!("{episode:?}"));
        self.ledger.start_episode();
        if let Some(absence) = episode.absence {
            self.switch_off_client_agents(absence)?;
        }
        if let Some(closure) = episode.closure {
            self.close_maintenance_window(closure)?;
        }
        if let Some(step) = episode.clock_step {
            self.schedule_clock_step(step);
        }
        match episode.change {
            OperatorAction::Rollout { flaw, stages } => self.roll_out_revision(flaw, stages, episode)?,
            OperatorAction::Relabel(site) => self.relabel(site, episode.outage)?,
            OperatorAction::Restore(restore) => self.restore_older_backup(restore, episode.outage)?,
        }
        if let Some(outage) = episode.outage.filter(|outage| outage.length > REVERT_TIMEOUT) {
            // During an outage this long, a site reverts the new revision, and may blame it for the outage. After
            // reconnecting, the site can then take up to `WAIT_MAX` to apply the revision again. The wait below also
            // times out after `WAIT_MAX`, so do not start it until the outage is over.
            self.run_for(outage.delay + outage.length + RECONNECT_TIME_LIMIT)?;
        }
        self.wait_until_sites_run_stable_revision()?;
        if episode.closure.is_some() {
            self.delete_maintenance_window()?;
        }
        Ok(())
    }

    fn now_us(&self) -> u64 {
        self.fleet.ground.clock.elapsed_us()
    }

    /// Runs the simulation until `check` succeeds, calling `check` once a second. Returns the last error from `check`
    /// after [`WAIT_MAX`].
    fn wait_for<T>(&mut self, check: impl Fn(&mut Self) -> Result<T, String>) -> Result<T, String> {
        let deadline_us = self.fleet.ground.clock.deadline_us(WAIT_MAX);
        loop {
            match check(self) {
                Err(_) if self.now_us() < deadline_us => self.run_for(Duration::from_secs(1))?,
                result => return result,
            }
        }
    }

    /// Checks that all faults have ended, that every node runs the stable revision, and that the hub's listing agrees.
    fn check_sites_run_stable_revision(&mut self) -> Result<(), String> {
        let stable = self.rollout_state_at_hub().ok_or("convergence: the hub has no leader")?.stable;
        self.check_faults_have_ended()?;
        (0..SITE_COUNT).try_for_each(|site| {
            self.ledger.check_site_runs_stable_revision(site, stable, &self.shops.rendered_files(site))
        })?;
        self.check_hub_lists_sites_as_up_to_date()
    }

    fn wait_until_sites_run_stable_revision(&mut self) -> Result<(), String> {
        self.wait_for(StrandingScenario::check_sites_run_stable_revision)?;
        self.fleet.ground.trace.note(format_args!("all sites run the stable revision"));
        Ok(())
    }

    fn wait_until_sites_confirm_revision(&mut self) -> Result<(), String> {
        self.wait_for(|run| {
            run.check_sites_have_confirmed_revision().and_then(|()| run.check_sites_run_stable_revision())
        })?;
        self.fleet.ground.trace.note(format_args!("all sites have confirmed the stable revision"));
        Ok(())
    }
}

impl SimulationDriver for StrandingScenario<'_> {
    fn ground(&self) -> &SharedEnvironment {
        &self.fleet.ground
    }

    fn users(&self) -> &Runtime {
        &self.fleet.users
    }

    fn step(&mut self) -> Result<(), String> {
        self.fleet.step()?;
        let now_us = self.now_us();
        for site in 0..SITE_COUNT {
            let seen = self.observe_site(site);
            if seen != self.ledger.shops[site] {
                self.fleet.ground.trace.note(format_args!("shop-{site}: {seen:?}"));
            }
            self.ledger.observe_site(site, seen, now_us)?;
            if let Ok(content) = fs::read_to_string(self.shops.template_output_directory(site).join(EXTRA_FILE_NAME)) {
                self.ledger.check_revisions_are_not_mixed(site, &content)?;
            }
        }
        if let Some(head) = self.rollout_state_at_hub() {
            self.ledger.observe_rollout(&head.rollout, &self.fleet.ground.trace)?;
        }
        self.apply_faults()
    }
}
