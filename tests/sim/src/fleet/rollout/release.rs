//! Simulates self-updates at a site with three servers and one client agent. The site confirms a good release despite a
//! power cut, and rolls back a release that cuts the uplink.
//!
//! The nodes run the complete agent, and download a release's files but do not install them. The simulator acts as
//! each node's supervisor, and keeps the supervisor's record in memory.

use std::future::ready;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_core::digest::Digest;
use agent_core::level::HIGHEST_SUPPORTED_LEVEL;
use agent_core::signature::SigningKey;
use agent_core::state::blob::{BlobRef, CHUNK_BYTES};
use agent_core::state::bundle::RevisionId;
use agent_daemon::release::{ReleaseInstaller, UpdaterDependencies};
use agent_endpoints::Api;
use agent_endpoints::fleet::release::download;
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::applied::confirmation::ConfirmationRecord;
use agent_fleet_records::desired::{Assignment, Item, ItemKind, Revision};
use agent_fleet_records::release::{
    Encoding, KEY_PREFIX, Manifest, Package, ReleaseFile, ReleaseKey, ReleasePart, SignedRelease,
};
use agent_fleet_records::rollout::{Phase, RolloutRecords};
use agent_fleet_rules::release::{
    AcceptedReleases, LaunchParameters, NodeProperties, ReleaseRecord, StagingError, Supervisor, SupportedDataFormats,
};
use agent_runtime::env::BoxFuture;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::super::model::{Node, site_name};
use super::super::{Fleet, Plan, simulate};
use super::ledger::{NEW_REVISION, OLD_REVISION};
use crate::federation::driver::SimulationDriver;
use crate::federation::uplink_range::ProgressChecks;
use crate::world::Report;

const SITE: usize = 0;
const CLIENT_AGENT: Node = Node::Site { site: SITE, device: 0, number: 3 };
const INSTALLED_VERSION: &str = "0.1.0";

const GOOD_RELEASE: &str = "good";
const BAD_RELEASE: &str = "cuts-the-uplink";

/// The time limit for each rollout to end, and for the nodes to apply the rollout's result.
const WAIT_MAX: Duration = Duration::from_secs(20 * 60);

/// A node's update state, which survives restarts of its agent: the release record, and whether a restart is due.
#[derive(Default)]
struct SimulatedInstallation {
    record: Mutex<ReleaseRecord>,
    must_restart: AtomicBool,
    /// The package that staging downloads.
    package: Option<BlobRef>,
}

impl SimulatedInstallation {
    fn record(&self) -> MutexGuard<'_, ReleaseRecord> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ReleaseInstaller for SimulatedInstallation {
    fn stage<'a>(
        &'a self,
        api: &'a Arc<Api>,
        _: &'a AcceptedReleases,
        _: Duration,
    ) -> BoxFuture<'a, Result<(), StagingError>> {
        Box::pin(async move {
            let Some(package) = self.package else { return Ok(()) };
            download(api, package).await.map(drop).map_err(|error| StagingError::Interrupted(error.to_string()))
        })
    }

    fn fetch<'a>(&'a self, _: &'a Arc<Api>, _: &'a AcceptedReleases) -> BoxFuture<'a, Result<bool, StagingError>> {
        Box::pin(ready(Ok(false)))
    }

    fn store(&self, record: ReleaseRecord) -> BoxFuture<'_, io::Result<()>> {
        *self.record() = record;
        Box::pin(ready(Ok(())))
    }

    fn keep_only<'a>(&'a self, _: &'a Arc<Api>, _: Vec<Digest>) -> BoxFuture<'a, ()> {
        Box::pin(ready(()))
    }

    fn restart(&self) {
        self.must_restart.store(true, Ordering::Relaxed);
    }
}

struct Device {
    node: Node,
    installation: Arc<SimulatedInstallation>,
    launch: LaunchParameters,
}

impl Device {
    fn runs(&self, release: &str) -> bool {
        self.launch.selection.name().as_deref() == Some(release)
    }

    fn is_server_testing_a_release(&self) -> bool {
        self.node != CLIENT_AGENT
            && self.installation.record().trial.as_ref().is_some_and(|trial| !trial.has_reached_hub())
    }
}

struct ReleaseScenario<'a> {
    fleet: &'a mut Fleet,
    devices: Vec<Device>,
}

/// Runs the scenario once. `seed` selects which node loses power, and when. Call outside a runtime.
pub fn run(seed: u64) -> Report {
    let mut plan = Plan::default();
    plan.sites[SITE].is_cluster = true;
    simulate(seed, plan, |fleet| {
        let mut run = ReleaseScenario { fleet, devices: Vec::new() };
        run.install_hub_and_site()?;
        run.roll_out_good_release()?;
        run.roll_out_bad_release()
    })
}

/// Rolls out a revision with a plugin, and then a release, to the only server of a site. Uses the default timeouts.
pub(in crate::fleet) fn deliver_plugin_and_release(fleet: &mut Fleet, node: Node) -> Result<(), String> {
    let noise = |bytes: usize| Vec::from_iter((0..bytes).map(|_| fleet.random.below(256) as u8));
    let plugin = [b"\0asm\x0d\0\x01\0".to_vec(), noise(300_000)].concat();
    let package = noise(500_000);
    let hub = fleet.hub_servers()[0];
    let blob = BlobRef::of(&package);
    let file = BlobRef::of(&plugin);
    let installation = Arc::new(SimulatedInstallation { package: Some(blob), ..SimulatedInstallation::default() });
    let mut run =
        ReleaseScenario { fleet, devices: vec![Device { node, installation, launch: LaunchParameters::default() }] };
    run.restart(0);

    for (number, chunk) in plugin.chunks(CHUNK_BYTES).enumerate() {
        run.fleet.succeeds(
            hub,
            &format!("PUT fleet/blob/{}?size={}&offset={}", file.digest.hex(), file.size, number * CHUNK_BYTES),
            chunk.to_vec(),
        )?;
    }
    run.submit(
        OLD_REVISION,
        &[(ItemKind::Plugin, "probe", br#"{"Body": {}}"#), (ItemKind::PluginFile, "probe", &plugin)],
        json!({}),
    )?;
    run.run_until("the site confirms the plugin", |run| {
        let store = run.fleet.host(node).life.as_ref().and_then(|life| life.store());
        store.is_some_and(|store| {
            store.read(|state| {
                state.applied_revision() == OLD_REVISION && state.bundle_confirmation().unconfirmed.is_none()
            })
        })
    })?;

    run.fleet.succeeds(
        hub,
        &format!("PUT fleet/release-file/{}?size={}&offset=0", blob.digest.hex(), blob.size),
        package,
    )?;
    run.submit_release(
        NEW_REVISION,
        GOOD_RELEASE,
        vec![Package { blob, encoding: Encoding::Lzma2, base: None }],
        json!({}),
    )?;
    run.wait_for_result(NEW_REVISION, Phase::Complete)
}

fn signing_key() -> SigningKey {
    SigningKey::from_seed(&[1; 32]).0
}

impl ReleaseScenario<'_> {
    fn install_hub_and_site(&mut self) -> Result<(), String> {
        let fleet = &mut *self.fleet;
        fleet.install_hub()?;
        let image = json!({ "Site": true, "TTL": "8760h" }).to_string();
        fleet.invitation = fleet.send_management_request("PUT operator/invitation", image)?.json()["Invitation"].take();
        let servers = fleet.install_device(SITE)?.servers;
        let invitation = fleet.request(servers[0], "", "PUT operator/invitation", "{}")?.json();
        let mut host = fleet.new_host(CLIENT_AGENT);
        let config = host.config.as_object_mut().expect("an object");
        config
            .retain(|key, _| !["server", "bootstrap", "retry_join_wan", "advertise_addr_wan"].contains(&key.as_str()));
        host.config["retry_join"] = json!([invitation["Invitation"]]);
        fleet.start(host)?;
        fleet.store_revision(OLD_REVISION, None)?;
        fleet
            .send_management_request("PUT fleet/rollout", json!({ "Revision": OLD_REVISION, "Base": 0 }).to_string())?;
        self.wait_until_site_runs(OLD_REVISION)?;
        for node in servers.into_iter().chain([CLIENT_AGENT]) {
            self.devices.push(Device { node, installation: Arc::default(), launch: LaunchParameters::default() });
            self.restart(self.devices.len() - 1);
        }
        self.fleet.run_for(Duration::from_secs(90))?;
        self.wait_until_site_runs(OLD_REVISION)
    }

    fn wait_until_site_runs(&mut self, revision: RevisionId) -> Result<(), String> {
        let filter = format!("Report.AppliedRevision=={revision}%20and%20Report.Converged==true");
        self.fleet.wait_for_listed_site_count(&format!("GET sites?status=online&filter={filter}"), 1)
    }

    fn roll_out_good_release(&mut self) -> Result<(), String> {
        self.start_rollout(NEW_REVISION, GOOD_RELEASE)?;
        let victim = self.fleet.random.below(self.devices.len() as u64) as usize;
        self.run_until("a trial begins", |run| run.devices[victim].runs(GOOD_RELEASE))?;
        let cut_us = self.fleet.ground.clock.deadline_us(Duration::from_millis(self.fleet.random.below(15_000)));
        self.run_until("the power fails", |run| run.fleet.ground.clock.elapsed_us() >= cut_us)?;
        self.restart(victim);
        self.wait_for_result(NEW_REVISION, Phase::Complete)
    }

    fn roll_out_bad_release(&mut self) -> Result<(), String> {
        self.start_rollout(NEW_REVISION + 1, BAD_RELEASE)?;
        self.run_until("a server tries the bad release", |run| !run.fleet.fault.offline.is_empty())?;
        self.wait_for_result(NEW_REVISION + 1, Phase::Undone)
    }

    /// Starts a rollout of a revision that contains only a release. The first stage of the rollout consists of the site
    /// `SITE`.
    fn start_rollout(&mut self, id: RevisionId, name: &str) -> Result<(), String> {
        let stages = [format!("name={}", site_name(SITE))];
        self.submit_release(id, name, Vec::new(), json!({ "Stages": stages, "Wait": "10s", "Timeout": "180s" }))
    }

    fn submit_release(
        &mut self,
        id: RevisionId,
        name: &str,
        packages: Vec<Package>,
        rollout: Value,
    ) -> Result<(), String> {
        let config = Some(ReleaseFile { content: BlobRef::of(name.as_bytes()), packages });
        let manifest = Manifest { name: name.to_owned(), sequence: id, config, ..Manifest::default() };
        let release = SignedRelease::sign(&manifest, &[signing_key()]).expect("a valid manifest").into_bytes();
        self.submit(
            id,
            &[(ItemKind::Prefix, KEY_PREFIX, b""), (ItemKind::Key, ReleasePart::Config.key(), &release)],
            rollout,
        )
    }

    /// Stores a revision, and starts its rollout. Contents of more than one chunk must have been uploaded.
    fn submit(
        &mut self,
        id: RevisionId,
        contents: &[(ItemKind, &str, &[u8])],
        mut rollout: Value,
    ) -> Result<(), String> {
        let items = contents
            .iter()
            .map(|&(kind, name, content)| Item { kind, name: name.into(), content: BlobRef::of(content) })
            .collect();
        let assignment = Assignment { name: "all".into(), items, ..Assignment::default() };
        let revision = Revision::new(id, vec![assignment]).manifest();
        let blobs = contents.iter().map(|(_, _, content)| *content).chain([&revision[..]]);
        (rollout["Revision"], rollout["Base"]) = (json!(id), json!(id - 1));
        for (request, body) in [
            (
                "PUT fleet/blobs",
                blobs.filter(|blob| blob.len() <= CHUNK_BYTES).map(|blob| STANDARD.encode(blob)).collect(),
            ),
            ("PUT fleet/revision", json!({ "Manifest": BlobRef::of(&revision), "Base": id - 1 })),
            ("PUT fleet/rollout", rollout),
        ] {
            self.fleet.succeeds(self.fleet.hub_servers()[0], request, body.to_string())?;
        }
        Ok(())
    }

    /// Waits until the rollout has ended in `phase`, and every node runs the good release and has confirmed it.
    fn wait_for_result(&mut self, revision: RevisionId, phase: Phase) -> Result<(), String> {
        self.run_until("the rollout ends", |run| run.phase(revision).is_some_and(|phase| phase != Phase::Running))?;
        if self.phase(revision) != Some(phase) {
            let rollout = self.fleet.send_management_request("GET fleet/rollout", "")?.json();
            return Err(format!("outcome: the rollout should be {phase:?}: {rollout}"));
        }
        let has_confirmed = |device: &Device| {
            let record = device.installation.record();
            device.runs(GOOD_RELEASE) && record.trial.is_none() && record.confirmed == device.launch.selection
        };
        self.run_until("all nodes confirm the good release", |run| run.devices.iter().all(has_confirmed))?;
        self.wait_until_site_runs(NEW_REVISION)
    }

    fn phase(&self, revision: RevisionId) -> Option<Phase> {
        let store = self.fleet.host(self.fleet.hub_servers()[0]).life.as_ref()?.store()?;
        let rollout = store.read(|state| state.rollout_head())?.rollout;
        (rollout.to == revision).then_some(rollout.phase)
    }

    fn run_until(&mut self, goal: &str, is_reached: impl Fn(&Self) -> bool) -> Result<(), String> {
        let deadline_us = self.fleet.ground.clock.deadline_us(WAIT_MAX);
        while !is_reached(self) {
            if self.fleet.ground.clock.elapsed_us() > deadline_us {
                let records = self.devices.iter().map(|device| device.installation.record().clone());
                return Err(format!("progress: waited in vain until {goal}: {:?}", Vec::from_iter(records)));
            }
            self.fleet.step()?;
            for index in 0..self.devices.len() {
                if self.devices[index].installation.must_restart.load(Ordering::Relaxed) {
                    self.restart(index);
                }
            }
            if self.devices.iter().filter(|device| device.is_server_testing_a_release()).count() > 1 {
                return Err("turn: two servers try a release at once".to_owned());
            }
        }
        Ok(())
    }

    /// Kills a node's agent, and starts the release that the node's supervisor selects.
    fn restart(&mut self, index: usize) {
        let fleet = &mut *self.fleet;
        let Device { node, installation, launch } = &mut self.devices[index];
        fleet.cut_power(&[*node]);
        installation.must_restart.store(false, Ordering::Relaxed);
        *launch = Supervisor::new(INSTALLED_VERSION).next_launch(&mut installation.record());
        let facts = NodeProperties {
            site: site_name(SITE),
            is_server: *node != CLIENT_AGENT,
            platform: "aarch64-edge".to_owned(),
            configured_keys: vec![ReleaseKey(signing_key().public())],
            installed_version: INSTALLED_VERSION.to_owned(),
            compatibility: SupportedDataFormats { level: HIGHEST_SUPPORTED_LEVEL, disk_format: 1 },
        };
        let record = installation.record().clone();
        let installation: Arc<SimulatedInstallation> = Arc::clone(installation);
        let updates = UpdaterDependencies { installation, node: facts, launch: launch.clone(), record };
        let host = fleet.hosts.iter_mut().find(|host| host.node == *node).expect("every node has a host");
        host.boot_with_updates(&fleet.ground, Some(updates));
        let is_offline = |device: &&Device| device.node != CLIENT_AGENT && device.runs(BAD_RELEASE);
        fleet.set_offline_servers(self.devices.iter().filter(is_offline).map(|device| device.node).collect());
    }
}
