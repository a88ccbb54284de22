//! What the operator does at the hub. The operator never touches a site.

use std::time::Duration;

use agent_core::state::bundle::RevisionId;
use agent_fleet_records::rollout::{Phase, RolloutHead, RolloutRecords};
use agent_runtime::env::Clock;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::revisions::Blobs;
use super::shops::server;
use super::{
    ClosedMaintenanceWindow, Episode, FirstRolloutStage, InjectedBug, Outage, RevisionFlaw, SITE_COUNT,
    STAGE_WAIT_TIME, StrandingScenario, WAIT_MAX,
};
use crate::agents::clock::WallClock;
use crate::federation::driver::SimulationDriver;
use crate::fleet::RestoreTarget;
use crate::fleet::model::{Node, site_name};

/// How long the operator waits before undoing a flawed revision that was rolled out without stages. After a restore,
/// the operator waits twice this long before confirming a revision, which resumes delivery to the sites.
const OPERATOR_REACTION_DELAY: Duration = Duration::from_secs(100);

/// The delay from the start of a rollout until the operator changes a site's `size` label.
///
/// Also used as the interval at which the operator polls the hub for a site's status after a label change.
const RELABEL_WAIT_TIME: Duration = Duration::from_secs(10);

const MINUTES_OUTSIDE_MAINTENANCE_WINDOW: u64 = 3;
const MINUTE_US: u64 = 60_000_000;

/// The longest time for which a request waits for the hub. Longer than any outage.
const HUB_OUTAGE_MAX: Duration = Duration::from_secs(300);

impl StrandingScenario<'_> {
    fn hub_leader(&self) -> Option<Node> {
        let is_leader = |node: &Node| {
            let raft = self.fleet.host(*node).life.as_ref().and_then(|life| life.consensus());
            raft.is_some_and(|raft| raft.leadership().is_self)
        };
        self.fleet.hub_servers().into_iter().find(is_leader)
    }

    /// The stable revision and the latest rollout, while the hub has a leader.
    pub(super) fn rollout_state_at_hub(&self) -> Option<RolloutHead> {
        let store = self
            .fleet
            .host(self.hub_leader()?)
            .life
            .as_ref()?
            .store()
            .filter(|store| store.is_ready_for_stale_reads())?;
        Some(store.read(|state| state.rollout_head().unwrap_or_default()))
    }

    fn wait_for_hub(&mut self) -> Result<Node, String> {
        let deadline_us = self.fleet.ground.clock.deadline_us(HUB_OUTAGE_MAX);
        while self.hub_leader().is_none() && self.now_us() < deadline_us {
            self.step()?;
        }
        self.hub_leader().ok_or_else(|| "operator: the hub has no leader".to_owned())
    }

    /// Repeats a request at the hub until it succeeds, and returns the response.
    pub(super) fn send_management_request(&mut self, request: &str, body: Value) -> Result<Value, String> {
        let hub = self.wait_for_hub()?;
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let response = match self.request(hub, "", request, body.clone()) {
            // The hub lost power during the request, and stayed down until the retries ran out. Wait for the hub and
            // try again.
            Err(error) if error.starts_with("operator: ") && self.hub_leader().is_none() => {
                let hub = self.wait_for_hub()?;
                self.request(hub, "", request, body)?
            }
            result => result?,
        };
        Ok(serde_json::from_slice(&response.body).unwrap_or_default())
    }

    /// Checks that the hub lists every site as online, healthy and up to date.
    pub(super) fn check_hub_lists_sites_as_up_to_date(&mut self) -> Result<(), String> {
        let sites = self.send_management_request("GET sites", Value::Null)?;
        let is_current =
            |site: &Value| site["Status"] == "online" && site["Behind"] == false && site["Health"] == "passing";
        match (0..SITE_COUNT).map(|site| &sites[site]).find(|site| !is_current(site)) {
            Some(site) => Err(format!("listing: a site is not listed as healthy and up to date: {site}")),
            None => Ok(()),
        }
    }

    /// Stores a new revision and starts its rollout.
    pub(super) fn start_new_rollout(
        &mut self,
        flaw: Option<RevisionFlaw>,
        stages: FirstRolloutStage,
    ) -> Result<RevisionId, String> {
        let version = self.ledger.new_version(flaw);
        let directories = Vec::from_iter((0..SITE_COUNT).map(|site| self.shops.template_output_directory(site)));
        let blobs = Blobs::for_revision(version, flaw, &directories);
        let base = self.send_management_request("GET fleet/rollout", Value::Null)?["Stable"].take();
        self.send_management_request("PUT fleet/blobs", blobs.0.iter().map(|blob| STANDARD.encode(blob)).collect())?;
        let header =
            self.send_management_request("PUT fleet/revision", json!({ "Manifest": blobs.manifest(), "Base": base }))?;
        let revision = header["ID"].as_u64().ok_or_else(|| format!("operator: no revision number in {header}"))?;
        self.ledger.record_revision(revision, version, stages)?;
        let mut request = json!({ "Revision": revision, "Base": base });
        if stages != FirstRolloutStage::None {
            let first = if let FirstRolloutStage::Site(site) = stages {
                format!("name={}", site_name(site))
            } else {
                "1".into()
            };
            request["Stages"] = json!([first]);
            request["Wait"] = json!(format!("{}s", STAGE_WAIT_TIME.as_secs()));
            request["Timeout"] = json!(if self.bug == Some(InjectedBug::LateRevert) { "1h" } else { "90s" });
        }
        self.send_management_request("PUT fleet/rollout", request).map(|_| revision)
    }

    pub(super) fn roll_out_revision(
        &mut self,
        flaw: Option<RevisionFlaw>,
        stages: FirstRolloutStage,
        episode: &Episode,
    ) -> Result<(), String> {
        let revision = self.with_outage(episode.outage, |run| {
            let revision = run.start_new_rollout(flaw, stages)?;
            if let Some(site) = episode.relabeled {
                run.run_for(RELABEL_WAIT_TIME)?;
                run.toggle_site_label(site)?;
            }
            Ok(revision)
        })?;
        if stages == FirstRolloutStage::None && flaw.is_some() {
            self.run_for(OPERATOR_REACTION_DELAY)?;
            return self.send_management_request("PUT fleet/rollout/undo", Value::Null).map(drop);
        }
        let rollout = self.wait_for(|run| match run.rollout_state_at_hub().map(|head| head.rollout) {
            Some(rollout) if rollout.to == revision && !rollout.phase.is_active() => Ok(rollout),
            rollout => Err(format!("progress: the rollout does not end: {rollout:?}")),
        })?;
        if rollout.phase == Phase::Undone && flaw.is_none() && !episode.can_make_good_rollout_fail() {
            return Err(format!("outcome: a harmless rollout failed: {rollout:?}"));
        }
        Ok(())
    }

    fn toggle_site_label(&mut self, site: usize) -> Result<(), String> {
        let labels = json!({ "size": if self.ledger.record_site_label_change(site) { "large" } else { "small" } });
        self.send_management_request(&format!("PUT sites/labels/{}", site_name(site)), labels).map(drop)
    }

    /// Toggles a site's `size` label, which changes the KV keys that the site gets. Checks that the hub reports the
    /// site as `Behind` until the site has the right keys for the new label.
    pub(super) fn relabel(&mut self, site: usize, outage: Option<Outage>) -> Result<(), String> {
        self.with_outage(outage, |run| run.toggle_site_label(site))?;
        let deadline_us = self.fleet.ground.clock.deadline_us(WAIT_MAX);
        while !self.ledger.keys_match_size_label(site) && self.now_us() < deadline_us {
            self.check_hub_lists_site_as_behind(site)?;
            self.run_for(RELABEL_WAIT_TIME)?;
            if self.bug == Some(InjectedBug::LostLabel) {
                self.send_management_request(
                    &format!("PUT sites/labels/{}", site_name(site)),
                    json!({ "size": "small" }),
                )?;
            }
        }
        Ok(())
    }

    fn check_hub_lists_site_as_behind(&mut self, site: usize) -> Result<(), String> {
        let view = self.send_management_request(&format!("GET site/{}", site_name(site)), Value::Null)?;
        let is_listed = match self.bug {
            Some(InjectedBug::BehindByNumberOnly) => view["DesiredRevision"] != view["Report"]["AppliedRevision"],
            _ => view["Behind"] == true,
        };
        if is_listed || self.ledger.keys_match_size_label(site) {
            return Ok(());
        }
        Err(format!("behind: a site lacks its new items, but is not listed: {view}"))
    }

    pub(super) fn restore_older_backup(
        &mut self,
        restore: RestoreTarget,
        outage: Option<Outage>,
    ) -> Result<(), String> {
        let stable = self.send_management_request("GET fleet/rollout", Value::Null)?["Stable"].take();
        let hub = self.wait_for_hub()?;
        let backup = self.request(hub, "", "GET snapshot", "")?.body;
        self.start_new_rollout(None, FirstRolloutStage::None)?;
        // Give the sites time to apply the new revision. A site that is waiting for its maintenance window stays on the
        // backup's revision.
        self.run_for(Duration::from_secs(20))?;
        self.with_outage(outage, |run| {
            if restore == RestoreTarget::NewServers {
                run.fleet.install_hub()?;
            }
            let hub = run.wait_for_hub()?;
            run.ledger.record_restore_started();
            run.request(hub, "", "PUT snapshot", backup).map(|_| run.ledger.record_restore_finished(run.now_us()))
        })?;
        let confirm = format!("PUT fleet/rollout/confirm?revision={stable}");
        if self.bug == Some(InjectedBug::EarlyConfirmation) {
            self.send_management_request(&confirm, Value::Null)?;
        }
        self.run_for(OPERATOR_REACTION_DELAY + OPERATOR_REACTION_DELAY)?;
        self.ledger.record_restore_confirmed();
        self.send_management_request(&confirm, Value::Null).map(drop)
    }

    /// Closes a site's maintenance window for a few minutes. To do so, defines a window that is open all day except
    /// during those minutes.
    pub(super) fn close_maintenance_window(
        &mut self,
        ClosedMaintenanceWindow { site, zone: (zone, offset), starts_later }: ClosedMaintenanceWindow,
    ) -> Result<(), String> {
        let zone = if self.bug == Some(InjectedBug::IgnoredTimeZone) { "UTC" } else { zone };
        self.send_management_request(&format!("PUT sites/labels/{}", site_name(site)), json!({ "tz": zone }))?;
        let first = self.now_us() / MINUTE_US + u64::from(starts_later);
        let wall = match self.bug {
            Some(InjectedBug::WindowShiftedBySiteClock) => self.fleet.host(server(site)).wall.clone(),
            _ => WallClock::new(&self.fleet.ground.clock, 0),
        };
        let start_ms = wall.wall_ms() - self.now_us() / 1_000;
        let local_time = |minute: u64| {
            let local = (start_ms / 60_000 + minute).saturating_add_signed(offset);
            format!("{:02}:{:02}", local / 60 % 24, local % 60)
        };
        let window = json!({
            "Sites": { "name": site_name(site) },
            "Start": local_time(first + MINUTES_OUTSIDE_MAINTENANCE_WINDOW),
            "End": local_time(first),
            "TimeZoneLabel": "tz",
        });
        self.send_management_request("PUT sites/window/shop", window)?;
        self.ledger.record_closed_maintenance_window(
            site,
            first * MINUTE_US..(first + MINUTES_OUTSIDE_MAINTENANCE_WINDOW) * MINUTE_US,
        );
        Ok(())
    }

    pub(super) fn delete_maintenance_window(&mut self) -> Result<(), String> {
        self.send_management_request("DELETE sites/window/shop", Value::Null).map(drop)
    }
}
