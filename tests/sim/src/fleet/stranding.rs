//! Rollouts that could strand a site: bad revisions, absent tills, outages, restores, relabeling and windows.
//!
//! Each shop has a server and a till. The simulator plays the effects of a bad revision: it watches which version of a
//! service each agent has registered, and cuts the uplink or crashes the agent for as long as that version runs.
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

use std::time::Duration;

use tokio::runtime::Runtime;

use self::ledger::Ledger;
pub use self::plan::{Absence, Bug, Change, Closure, Episode, Flaw, Outage, OutageKind, Stages, StrandingPlan};
use self::shops::Shops;
use super::{Fleet, Plan, Site};
use crate::agents::hosts::SharedEnvironment;
use crate::federation::driver::Driver;
use crate::world::Report;

const SITES: usize = 3;

/// The wait time of each stage. It is long enough for a crashing agent to give up on a revision.
const STAGE_WAIT: Duration = Duration::from_secs(30);

/// The time limit for each result. A site waits 10 minutes before it reverts a revision that had no stages.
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
        plan.episodes
            .iter()
            .try_for_each(|episode| run.play(episode).map_err(|error| format!("{error}\nin {episode:?}")))
    })
}

impl Run<'_> {
    fn play(&mut self, episode: &Episode) -> Result<(), String> {
        self.fleet.ground.trace.note(format_args!("{episode:?}"));
        self.ledger.start_episode();
        if let Some(absence) = episode.absence {
            self.switch_off_tills(absence)?;
        }
        if let Some(closure) = episode.closure {
            self.close_window(closure)?;
        }
        match episode.change {
            Change::Rollout { flaw, stages } => self.roll_out(flaw, stages, episode)?,
            Change::Relabel(site) => self.relabel(site, episode.outage)?,
            Change::Restore(restore) => self.restore_older_backup(restore, episode.outage)?,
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

    /// Runs until `check` succeeds, which it tries once a second. After [`WAIT_MAX`], returns its last error.
    fn wait_for<T>(&mut self, check: impl Fn(&mut Self) -> Result<T, String>) -> Result<T, String> {
        let deadline_us = self.fleet.ground.clock.deadline_us(WAIT_MAX);
        loop {
            match check(self) {
                Err(_) if self.now_us() < deadline_us => self.run_for(Duration::from_secs(1))?,
                result => return result,
            }
        }
    }

    /// Waits until all faults have ended, every node runs the stable revision, and the hub says so.
    fn wait_until_settled(&mut self) -> Result<(), String> {
        self.wait_for(|run| {
            let stable = run.rollout_head().ok_or("convergence: the hub has no leader")?.stable;
            run.check_faults_have_ended()?;
            (0..SITES).try_for_each(|site| run.ledger.check_settled(site, stable, &run.shops.files(site)))?;
            run.check_listed_as_current()
        })?;
        self.fleet.ground.trace.note(format_args!("all sites run the stable revision"));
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
                self.ledger.observe_shop(site, seen, now_us)?;
            }
        }
        if let Some(head) = self.rollout_head() {
            self.ledger.observe_rollout(&head.rollout, now_us, &self.fleet.ground.trace)?;
        }
        self.apply_faults()
    }
}
