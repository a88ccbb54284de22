//! Falls back to the previous definitions if new definitions crash this agent or cut it off from the site's leader. The
//! rules are in [`DefinitionSafeguard`].

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::AccessControl;
use agent_compat::go::escape_path;
use agent_core::Instant;
use agent_endpoints::Api;
use agent_endpoints::in_process_api::InProcessApi;
use agent_fleet_records::applied::NodeDefinitions;
use agent_fleet_records::applied::confirmation::{ConfirmationRecord, DefinitionSafeguard};
use agent_fleet_records::desired::ItemKind;
use agent_fleet_records::evidence::template_might_read_keys;
use agent_node_rules::crash_guard::CrashSeries;
use agent_runtime::task::spawn_blocking;
use agent_runtime::{durable_file, silence};
use agent_template::settings::TemplateSettings;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::plan::{NodeConfig, NodePlan};
use super::source::BundleStatus;
use super::{HubDefinitions, StoredHubDefinitions};

/// The name of the file in the data directory that stores the `DefinitionSafeguard`. The file exists only while new
/// definitions from the hub can still be rolled back on this node.
const SAFEGUARD_FILE: &str = "hub-definitions-guard.json";

/// The size limit for the backup of one rendered file, in bytes. `FALLBACK_FILES_TOTAL_BYTES_MAX` limits all backups
/// together.
///
/// Before the node runs new definitions, it backs up the files rendered from KV keys, so that it can roll back. The
/// backups are part of the `DefinitionSafeguard`, which is written to disk whenever it changes, so the limits are low.
/// They suffice for network configuration files.
const FALLBACK_FILE_BYTES_MAX: u64 = 64 << 10;
const FALLBACK_FILES_TOTAL_BYTES_MAX: u64 = 1 << 20;

const API_QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a restart waits until it is recorded as planned. Otherwise it counts like any other restart.
const PLANNED_RESTART_DELAY_MAX: Duration = Duration::from_secs(2);

/// Loads the `DefinitionSafeguard`, which tracks whether new definitions harm this node, and counts this start in it.
///
/// Repeated starts indicate that the definitions crash the agent.
pub(super) async fn load_safeguard_and_count_start(
    data_dir: Option<&Path>,
    stored: &NodeDefinitions,
) -> Option<DefinitionSafeguard> {
    let path = data_dir?.join(SAFEGUARD_FILE);
    let read = spawn_blocking(move || serde_json::from_slice::<DefinitionSafeguard>(&std::fs::read(path).ok()?).ok());
    let guard = read.await.ok()??.count_restart(stored, Instant::START);
    if guard.is_none() {
        save_safeguard_file(data_dir, None).await;
    }
    guard
}

impl StoredHubDefinitions {
    /// Saves the count of starts. Call this just before the definitions run: a crash that they cause must count, and
    /// an earlier failure, such as a missing listen address, must not.
    pub(in crate::agent) async fn save_start_count(&self) {
        if self.guard.is_some() {
            save_safeguard_file(self.data_dir.as_deref(), self.guard.as_ref()).await;
        }
    }
}

impl HubDefinitions {
    /// Keeps the next start from counting as a crash of the hub's definitions.
    pub(in crate::agent) async fn record_planned_restart(&self) {
        let record = async {
            if let Some(guard) = &mut self.inputs.lock().await.guard {
                guard.is_restart_planned = true;
                save_safeguard_file(self.data_dir.as_deref(), Some(guard)).await;
            }
        };
        let _ = timeout(PLANNED_RESTART_DELAY_MAX, record).await;
    }
}

/// Updates and saves the `DefinitionSafeguard` when the node receives new definitions. Call this before those
/// definitions are stored.
pub(super) async fn update_definition_safeguard(
    hub: &HubDefinitions,
    guard: &mut Option<DefinitionSafeguard>,
    old: &NodeDefinitions,
    new: &NodeDefinitions,
) {
    // A rollout's gate ignores earlier problems, and must see whether the crashes go on.
    if old.items != new.items {
        end_crash_series(&hub.api);
    }
    let kept = guard.clone().filter(|guard| !guard.is_superseded_by(new));
    let is_new = kept.is_none();
    let mut updated = DefinitionSafeguard::for_new_definitions(kept, old, new, hub.api.env.now());
    if let Some(created) = updated.as_mut().filter(|_| is_new) {
        created.fallback_files = Box::pin(files_rendered_from_keys(hub, old)).await;
    }
    if updated != *guard {
        save_safeguard_file(hub.data_dir.as_deref(), updated.as_ref()).await;
        *guard = updated;
        hub.guard_changed.notify_one();
    }
}

/// Stops reporting repeated crashes once the agent has run for long enough.
pub(super) async fn expire_crash_series(api: &Api) {
    let series = *api.site_node.crashes.borrow();
    if series.reported_count().is_some() {
        sleep(series.report_duration()).await;
        end_crash_series(api);
    }
}

fn end_crash_series(api: &Api) {
    agent_runtime::crash_guard::end_crash_series();
    api.site_node.crashes.send_replace(CrashSeries::default());
}

/// Reads the files that the `running` definitions have rendered from KV keys, in the format of
/// [`DefinitionSafeguard::fallback_files`].
///
/// The files cannot contain values from a newer revision: [`super::KvRevisionFence`] keeps newer keys away from the
/// running templates.
async fn files_rendered_from_keys(hub: &HubDefinitions, running: &NodeDefinitions) -> BTreeMap<String, String> {
    let plan = hub.plan.borrow().clone();
    let mut files = BTreeMap::new();
    let mut budget = FALLBACK_FILES_TOTAL_BYTES_MAX;
    let templates = running.definitions.iter().filter(|named| named.kind == ItemKind::Template);
    for named in templates.filter(|named| template_might_read_keys(&named.definition.body)) {
        if let Some(template) = plan.templates.iter().find(|template| template.destination == named.name)
            && let Some(content) =
                hub.ledger.read_rendered_file(template.clone(), FALLBACK_FILE_BYTES_MAX.min(budget)).await
        {
            budget -= content.len() as u64;
            files.insert(named.name.clone(), STANDARD.encode(content));
        }
    }
    files
}

/// Changes `template` so that it renders only the saved file content in `base64`, and needs no data from the servers.
fn pin_template_to_saved_content(template: &mut TemplateSettings, base64: &str) {
    template.contents = format!("{{{{ base64Decode {base64:?} }}}}");
    (template.renderer, template.delimiters) = Default::default();
}

/// Builds the node's `NodePlan`, normally from the `received` definitions. If `guard` has suspended those definitions,
/// the plan uses the previous ones instead.
pub(super) fn build_node_plan(
    config: &NodeConfig,
    received: &NodeDefinitions,
    bundle: BundleStatus,
    guard: Option<&DefinitionSafeguard>,
    access: &AccessControl,
) -> NodePlan {
    let Some((fallback, problem)) = guard.and_then(|guard| guard.active_fallback(received)) else {
        return NodePlan::new(config, received, bundle, access);
    };
    let mut plan = NodePlan::new(config, fallback, BundleStatus::Suspended, access);
    plan.unusable.insert(0, problem);
    for template in &mut plan.templates {
        if let Some(saved) = guard.and_then(|guard| guard.fallback_files.get(&template.destination)) {
            pin_template_to_saved_content(template, saved);
        }
    }
    plan
}

/// While the node has a `DefinitionSafeguard` for new definitions, periodically tests whether the leader is reachable.
/// Runs until the future is dropped.
pub(super) async fn run_leader_reachability_tests(hub: &HubDefinitions) {
    loop {
        let interval = hub.inputs.lock().await.guard.as_ref().map(DefinitionSafeguard::connectivity_test_interval);
        tokio::select! {
            biased;
            () = hub.guard_changed.notified() => {}
            () = sleep(interval.unwrap_or_default()), if interval.is_some() => {
                Box::pin(test_leader_reachability(hub)).await;
            }
        }
    }
}

async fn test_leader_reachability(hub: &HubDefinitions) {
    let leader: Option<String> = query_agent_api(&hub.api, "/v1/status/leader").await;
    let Some(satisfied) = record_leader_reachability(hub, leader.is_some_and(|address| !address.is_empty())).await
    else {
        return;
    };
    let Some(is_on_trial) = trial_of_proven_bundle(&hub.api).await else { return };
    let guard = &mut hub.inputs.lock().await.guard;
    let Some(unchanged) = guard.as_mut().filter(|guard| **guard == satisfied) else { return };
    if unchanged.record_success() || !is_on_trial {
        guard.take_if(|_| !is_on_trial);
        hub.api.site_node.crashes.send_modify(|series| series.is_during_trial &= is_on_trial);
        save_safeguard_file(hub.data_dir.as_deref(), guard.as_ref()).await;
    }
}

/// After the hub sends new definitions, the node repeatedly tests whether it can still reach the leader. This function
/// records one result in the `DefinitionSafeguard`, which may then suspend or resume those definitions.
///
/// Returns `None` until the definitions have proved harmless. After that, it returns a copy of the safeguard. The
/// caller deletes the safeguard if the bundle is stable, and uses the copy to check that the safeguard has not
/// changed in the meantime.
async fn record_leader_reachability(hub: &HubDefinitions, has_leader: bool) -> Option<DefinitionSafeguard> {
    let inputs = &mut *hub.inputs.lock().await;
    let guard = inputs.guard.as_mut()?;
    let now = hub.api.env.now();
    let progress = hub.api.site_node.progress.borrow().clone();
    if !guard.record_connectivity_test(
        now,
        has_leader,
        progress.settled && progress.revision == inputs.received.revision,
    ) {
        return guard.are_new_definitions_harmless(now).then(|| guard.clone());
    }
    save_safeguard_file(hub.data_dir.as_deref(), Some(guard)).await;
    hub.rebuild_and_apply_plan(inputs).await;
    None
}

/// Returns whether the site's bundle is still on trial, or `None` if it is not known to reach the hub.
async fn trial_of_proven_bundle(api: &Arc<Api>) -> Option<bool> {
    let Api::Server(server) = &**api else {
        let path = format!("/v1/internal/hub-definitions/{}", escape_path(&api.identity.node_name));
        let definitions: NodeDefinitions = query_agent_api(api, &path).await?;
        return definitions.unconfirmed.is_none().then_some(definitions.is_on_trial);
    };
    let confirmation = server.store.read(|state| state.bundle_confirmation());
    let releases = &server.fleet.releases;
    match (confirmation.unconfirmed, confirmation.trial) {
        (Some(_), _) => None,
        (None, None) => Some(false),
        (None, Some(_)) if releases.has_reached_hub() => Some(true),
        (None, Some(_)) => releases.contact_hub(0, false).await.map(|_| true),
    }
}

async fn query_agent_api<T: DeserializeOwned>(api: &Arc<Api>, path: &str) -> Option<T> {
    let response =
        silence::timeout(API_QUERY_TIMEOUT, InProcessApi::new(Arc::clone(api)).get_as_agent(path)).await.ok()?.ok()?;
    serde_json::from_slice(response.body_bytes()).ok()
}

async fn save_safeguard_file(data_dir: Option<&Path>, guard: Option<&DefinitionSafeguard>) {
    let Some(path) = data_dir.map(|directory| directory.join(SAFEGUARD_FILE)) else { return };
    let guard = guard.cloned();
    let write = move || match guard {
        Some(guard) => durable_file::replace_secret(&path, &serde_json::to_vec(&guard)?),
        None => durable_file::remove(&path),
    };
    if let Err(error) = spawn_blocking(write).await.map_err(io::Error::other).flatten() {
        tracing::warn!(%error, "could not update {SAFEGUARD_FILE}: crashes that a new revision causes may go unnoticed");
    }
}
