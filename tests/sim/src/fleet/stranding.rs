//! Rollouts that could strand a site: bad revisions, absent tills, outages, restores, relabeling and maintenance
//! windows.
//!
//! Each site is a shop with a server and a till (a client agent). The simulator produces the effects of a bad revision.
//! It watches which version of a service each agent has registered, and cuts the uplink or crashes the agent for as
//! long as a bad version runs.
//!
//! ```text
//! plan.rs      the episodes of a seed, and the planted bugs
//! shops.rs     installs the shops, observes what they run, and controls their power and uplinks
//! content.rs   the revisions
//! operator.rs  what the operator does at the hub
//! ledger.rs    the invariants
//! ```

mod content;
mod ledger;
mod operator;
mod plan;
mod shops;

use std::fs;
use std::time::Duration;

use tokio::runtime::Runtime;

use self::content::EXTRA_FILE_NAME;
use self::ledger::Ledger;
pub use self::plan::{
    Bug, Change, ClockStep, Episode, Flaw, Outage, OutageKind, Stages, StrandingPlan, TillDowntime, TillShutdown,
    WindowClosure,
};
use self::shops::Shops;
use super::checks::RECONNECT_TIME_LIMIT;
use super::{Fleet, Plan, Site};
use crate::agents::hosts::SharedEnvironment;
use crate::federation::driver::Driver;
use crate::world::Report;

const SITES: usize = 3;

/// The wait time of each stage. It is long enough for a crashing agent to give up on a revision.
const STAGE_WAIT: Duration = Duration::from_secs(30);

/// How long a site waits before it reverts a revision that was rolled out without stages.
const REVERT_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The time limit for each condition that the simulation waits for.
const WAIT_MAX: Duration = Duration::from_secs(20 * 60);

struct Run<'a> {
    fleet: &'a mut Fleet,
    bug: Option<Bug>,
    shops: Shops,
    ledger: Ledger,
}

/// Runs a plan. Call outside a runtime.
pub fn run(seed: u64, plan: &StrandingPlan) -> Report {
    let mut topology = Plan { hub_is_cluster: plan.hub_is_cluster, ..Plan::default() };
    for (site, clock) in topology.sites.iter_mut().zip(plan.clocks) {
        *site = Site { clock, ..Site::default() };
    }
    super::simulate(seed, topology, |fleet| {
        fleet.ground.trace.note(format_args!("{plan:?}"));
        let mut run = Run { fleet, bug: plan.bug, shops: Shops::new(), ledger: Ledger::default() };
        run.install()?;
        run.apply(None, Stages::None)?;
        run.wait_until_settled()?;
        for episode in &plan.episodes {
            run.play(episode).map_err(|error| format!("{error}\nin {episode:?}"))?;
        }
        run.shops.damage_files();
        run.wait_until_confirmed()
    })
}

impl Run<'_> {
    fn play(&mut self, episode: &Episode) -> Result<(), String> {
        if episode.starts_confirmed {
            self.wait_until_confirmed()?;
        }
        self.fleet.ground.trace.note(format_args!("{episode:?}"));
        self.ledger.start_episode();
        if let Some(absence) = episode.absence {
            self.switch_off_tills(absence)?;
        }
        if let Some(closure) = episode.closure {
            self.close_window(closure)?;
        }
        if let Some(step) = episode.clock_step {
            self.schedule_clock_step(step);
        }
        match episode.change {
            Change::Rollout { flaw, stages } => self.roll_out(flaw, stages, episode)?,
            Change::Relabel(site) => self.relabel(site, episode.outage)?,
            Change::Restore(restore) => self.restore_older_backup(restore, episode.outage)?,
        }
        if let Some(outage) = episode.outage.filter(|outage| outage.length > REVERT_TIMEOUT) {
            // Wait for the outage to end before starting the `WAIT_MAX` timeout. If a site blames the revision for the
            // outage, the site needs all of `WAIT_MAX` to settle after it has reconnected to the hub.
            self.run_for(outage.delay + outage.length + RECONNECT_TIME_LIMIT)?;
        }
        self.wait_until_settled()?;
        if episode.closure.is_some() {
            self.delete_window()?;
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
    fn check_settled(&mut self) -> Result<(), String> {
        let stable = self.rollout_head().ok_or("convergence: the hub has no leader")?.stable;
        self.check_faults_have_ended()?;
        (0..SITES).try_for_each(|site| self.ledger.check_settled(site, stable, &self.shops.files(site)))?;
        self.check_listed_as_current()
    }

    fn wait_until_settled(&mut self) -> Result<(), String> {
        self.wait_for(Run::check_settled)?;
        self.fleet.ground.trace.note(format_args!("all sites run the stable revision"));
        Ok(())
    }

    fn wait_until_confirmed(&mut self) -> Result<(), String> {
        self.wait_for(|run| run.check_confirmed().and_then(|()| run.check_settled()))?;
        self.fleet.ground.trace.note(format_args!("all sites have confirmed the stable revision"));
        Ok(())
    }
}

impl Driver for Run<'_> {
    fn ground(&self) -> &SharedEnvironment {
        &self.fleet.ground
    }

    fn users(&self) -> &Runtime {
        &self.fleet.users
    }

    fn step(&mut self) -> Result<(), String> {
        self.fleet.step()?;
        let now_us = self.now_us();
        for site in 0..SITES {
            let seen = self.observe(site);
            if seen != self.ledger.shops[site] {
                self.fleet.ground.trace.note(format_args!("shop-{site}: {seen:?}"));
            }
            self.ledger.observe_shop(site, seen, now_us)?;
            if let Ok(content) = fs::read_to_string(self.shops.directory(site).join(EXTRA_FILE_NAME)) {
                self.ledger.observe_extra_file(site, &content)?;
            }
        }
        if let Some(head) = self.rollout_head() {
            self.ledger.observe_rollout(&head.rollout, &self.fleet.ground.trace)?;
        }
        self.apply_faults()
    }
}
