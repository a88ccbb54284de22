//! A scenario in which a site loses its uplink just as it applies a revision. The hub is told not to undo the revision,
//! so the site must revert it by itself.

use std::time::Duration;

use agent_core::state::bundle::RevisionId;
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::applied::confirmation::{BundleConfirmation, ConfirmationRecord};
use serde_json::json;

use super::super::model::{Node, site_name};
use super::super::{Fleet, Plan, Site, SiteClock, simulate};
use super::ledger::{NEW_REVISION, OLD_REVISION};
use crate::environment::SimRandom;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::federation::uplink_range::UplinkConditions;
use crate::world::Report;

/// The site that gets the new revision.
const UPDATED_SITE: usize = 0;

/// The time limit for the site to confirm the first revision.
///
/// How long a site waits before it confirms depends on the rollout's timeout. The first rollout uses the default
/// timeout, which is long, so this limit must be long too.
const CONFIRMATION_TIME_MAX: Duration = Duration::from_secs(300);

/// How long the site is observed. This covers three attempts to apply the revision, and the delay after which a fourth
/// attempt would begin.
const OBSERVATION_TIME: Duration = Duration::from_secs(1200);

const UNRELATED_OUTAGE_DURATION: Duration = Duration::from_secs(240);

/// Why the uplink fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutageCause {
    /// The new revision breaks the uplink, which is down for as long as the site runs that revision.
    Revision,
    /// The outage is a coincidence. The uplink is down for a few minutes, whichever revision the site runs.
    Unrelated,
}

/// Runs the scenario once. `seed` selects the site's clock and transport, and the time of a power cut. Call outside a
/// runtime.
pub fn run(seed: u64, cause: OutageCause) -> Report {
    let random = SimRandom::new(!seed);
    let mut plan = Plan::default();
    plan.sites[UPDATED_SITE] = Site {
        blocks_udp: random.chance_per_mille(300),
        clock: random.pick(&[SiteClock::Correct, SiteClock::In1970, SiteClock::Ahead(400)]),
        ..Site::default()
    };
    let power_cut_delay = Duration::from_millis(random.below(60_000));
    simulate(seed, plan, |fleet| {
        fleet.install_fleet_and_start_rollout("24h", "20s")?;
        let attempts = fleet.count_attempts_to_apply_revision(cause, power_cut_delay)?;
        fleet.check_revert_outcome(cause, attempts)
    })
}

/// Lets the site confirm the new revision on a slow uplink and a slow disk, and then calls `harm`.
fn simulate_trial(seed: u64, harm: fn(&mut Fleet) -> Result<(), String>) -> Report {
    simulate(seed, Plan::default(), |fleet| {
        fleet.install_fleet_and_start_rollout("24h", "10m")?;
        fleet.slow_down_updated_site(seed);
        fleet.expect_revision_after(300, NEW_REVISION)?;
        harm(fleet)
    })
}

/// Checks that neither reboots nor an outage revert a revision on trial, but a boot without an uplink does.
pub fn run_cold_boots(seed: u64) -> Report {
    simulate_trial(seed, |fleet| {
        for _ in 0..5 {
            fleet.restart_updated_site(false);
            fleet.expect_revision_after(200, NEW_REVISION)?;
        }
        fleet.set_offline_servers(fleet.servers_of_updated_site());
        fleet.expect_revision_after(1500, NEW_REVISION)?;
        fleet.restart_updated_site(false);
        fleet.expect_revision_after(750, OLD_REVISION)
    })
}

/// Checks that a boot without an uplink reverts nothing, shortly after the rollout has completed.
pub fn run_cold_boot_after_completion(seed: u64) -> Report {
    simulate(seed, Plan::default(), |fleet| {
        fleet.install_fleet_and_start_rollout("200s", "1h")?;
        fleet.slow_down_updated_site(seed);
        for _ in 0..100 {
            let rollout = fleet.send_management_request("GET fleet/rollout", "")?.json();
            fleet.run_for(Duration::from_secs(10))?;
            if rollout["Rollout"]["Phase"] == "complete" {
                fleet.set_offline_servers(fleet.servers_of_updated_site());
                fleet.restart_updated_site(false);
                return fleet.expect_revision_after(4000, NEW_REVISION);
            }
        }
        Err("trial: the rollout does not complete".to_owned())
    })
}

/// Checks that a rollout survives a power cut of the server, and fails at its first crash.
pub fn run_single_crash(seed: u64) -> Report {
    simulate_trial(seed, |fleet| {
        for (is_crash, expected) in [(false, "running"), (true, "halted")] {
            fleet.restart_updated_site(is_crash);
            fleet.run_for(Duration::from_secs(900))?;
            let rollout = fleet.send_management_request("GET fleet/rollout", "")?.json();
            if rollout["Rollout"]["Phase"] != expected {
                return Err(format!("crashes: the rollout is not {expected}: {rollout}"));
            }
        }
        Ok(())
    })
}

impl Fleet {
    fn restart_updated_site(&mut self, is_crash: bool) {
        for host in self.hosts.iter_mut().filter(|host| host.node.site() == Some(UPDATED_SITE)) {
            if is_crash {
                host.count_crash(&self.ground);
            }
            host.cut_power(&self.ground);
            host.boot(&self.ground);
        }
    }

    fn expect_revision_after(&mut self, seconds: u64, revision: RevisionId) -> Result<(), String> {
        self.run_for(Duration::from_secs(seconds))?;
        let error =
            || format!("trial: the site has {:?} instead of revision {revision}", self.applied_revision_state());
        self.has_site_confirmed(revision).then_some(()).ok_or_else(error)
    }

    fn servers_of_updated_site(&self) -> Vec<Node> {
        self.nodes(|node| node.site() == Some(UPDATED_SITE))
    }

    /// Returns the revision that `UPDATED_SITE` has applied, and the record of whether the site has confirmed or
    /// reverted it. Returns `None` while the site is starting.
    fn applied_revision_state(&self) -> Option<(RevisionId, BundleConfirmation)> {
        let store = self.host(self.servers_of_updated_site()[0]).life.as_ref()?.store()?;
        store
            .is_ready_for_stale_reads()
            .then(|| store.read(|state| (state.applied_revision(), state.bundle_confirmation())))
    }

    fn has_site_confirmed(&self, revision: RevisionId) -> bool {
        self.applied_revision_state().is_some_and(|(applied, it)| applied == revision && it.unconfirmed.is_none())
    }

    fn slow_down_updated_site(&mut self, seed: u64) {
        let UplinkConditions { link, flush } = UplinkConditions::from_seed(seed);
        let server = self.servers_of_updated_site()[0];
        self.ground.net.set_link(&[self.hub_servers()[0].ip()], &[server.ip()], link);
        self.host(server).disks.set_flush_latency(flush);
    }

    fn install_fleet_and_start_rollout(&mut self, wait: &str, timeout: &str) -> Result<(), String> {
        self.install_hub_and_sites()?;
        self.store_revision(OLD_REVISION, None)?;
        self.send_management_request("PUT fleet/rollout", json!({ "Revision": OLD_REVISION, "Base": 0 }).to_string())?;
        self.store_revision(NEW_REVISION, None)?;
        let deadline_us = self.ground.clock.deadline_us(CONFIRMATION_TIME_MAX);
        while !self.has_site_confirmed(OLD_REVISION) {
            if self.ground.clock.elapsed_us() > deadline_us {
                return Err(format!("confirmation: the site has {:?}", self.applied_revision_state()));
            }
            self.step()?;
        }
        let request = json!({
            "Revision": NEW_REVISION,
            "Base": OLD_REVISION,
            "Stages": [format!("name={}", site_name(UPDATED_SITE))],
            "Wait": wait,
            "Timeout": timeout,
            "OnFailure": "halt",
        });
        self.send_management_request("PUT fleet/rollout", request.to_string()).map(drop)
    }

    /// Runs the simulation for `OBSERVATION_TIME`, and counts the site's attempts. Each time that the site applies the
    /// new revision is one attempt.
    ///
    /// During that time, the uplink fails as `cause` specifies, and the site loses power once.
    fn count_attempts_to_apply_revision(
        &mut self,
        cause: OutageCause,
        power_cut_delay: Duration,
    ) -> Result<u32, String> {
        let end_us = self.ground.clock.deadline_us(OBSERVATION_TIME);
        let servers = self.servers_of_updated_site();
        let mut attempts = 0;
        let mut revision = OLD_REVISION;
        let mut outage_end_us = 0;
        let mut power_cut_us = None;
        while self.ground.clock.elapsed_us() < end_us {
            let current = self.applied_revision_state().map_or(revision, |(applied, _)| applied);
            if std::mem::replace(&mut revision, current) != current && current == NEW_REVISION {
                attempts += 1;
                if attempts == 1 {
                    outage_end_us = self.ground.clock.deadline_us(UNRELATED_OUTAGE_DURATION);
                    power_cut_us = Some(self.ground.clock.deadline_us(power_cut_delay));
                }
            }
            let now_us = self.ground.clock.elapsed_us();
            let is_cut = if cause == OutageCause::Revision { revision == NEW_REVISION } else { now_us < outage_end_us };
            if is_cut == self.fault.offline.is_empty() {
                self.fault.offline = if is_cut { servers.clone() } else { Vec::new() };
                self.apply_partitions();
            }
            if power_cut_us.take_if(|at_us| *at_us <= now_us).is_some() {
                self.cut_power(&servers);
                self.hosts.iter_mut().filter(|host| host.life.is_none()).for_each(|host| host.boot(&self.ground));
            }
            self.step()?;
        }
        Ok(attempts)
    }

    fn check_revert_outcome(&mut self, cause: OutageCause, attempts: u32) -> Result<(), String> {
        let (expected_attempts, revision, reverted) = match cause {
            OutageCause::Revision => (3, OLD_REVISION, json!(NEW_REVISION)),
            OutageCause::Unrelated => (2, NEW_REVISION, json!(null)),
        };
        let site = self.read_site(UPDATED_SITE)?;
        let is_reported = site["Status"] == "online" && site["Report"]["Reverted"]["Revision"] == reverted;
        match attempts == expected_attempts && self.has_site_confirmed(revision) && is_reported {
            true => Ok(()),
            false => Err(format!("revert: {attempts} attempts led to {:?}: {site}", self.applied_revision_state())),
        }
    }
}
