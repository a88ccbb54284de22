//! Falls back to the previous definitions if new definitions crash this agent or cut it off from the site's leader. The
//! rules are in [`NodeGuard`].

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::AccessControl;
use agent_compat::go::escape_path;
use agent_core::Instant;
use agent_core::fleet::applied::NodeDefinitions;
use agent_core::fleet::applied::confirmation::NodeGuard;
use agent_core::fleet::desired::ItemKind;
use agent_core::fleet::evidence::may_read_keys;
use agent_endpoints::Api;
use agent_endpoints::own_api::OwnApi;
use agent_runtime::durable_file;
use agent_runtime::task::spawn_blocking;
use agent_template::settings::TemplateSettings;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::HubDefinitions;
use super::plan::{NodeConfig, Plan};
use super::source::SiteBundle;

/// The name of the guard's file in the data directory. The file exists only while the node has a guard.
const GUARD_FILE: &str = "hub-definitions-guard.json";

/// The size limits for the rendered files that a guard saves, in bytes: per file, and in total. The limits are low
/// because network configuration files are small, and the guard is written to disk at each change.
const SAVED_FILE_BYTES_MAX: u64 = 64 << 10;
const SAVED_FILES_TOTAL_BYTES_MAX: u64 = 1 << 20;

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Loads the guard, and records on disk that the agent has started. The start is recorded before the `stored`
/// definitions run, because they might crash the agent.
pub(super) async fn load_and_record_start(data_dir: Option<&Path>, stored: &NodeDefinitions) -> Option<NodeGuard> {
    let path = data_dir?.join(GUARD_FILE);
    let read = spawn_blocking(move || serde_json::from_slice::<NodeGuard>(&std::fs::read(path).ok()?).ok());
    let guard = read.await.ok()??.after_restart(stored, Instant::START);
    store(data_dir, guard.as_ref()).await;
    guard
}

/// Updates the guard when new definitions are received. Call this before those definitions are stored.
pub(super) async fn update(
    hub: &HubDefinitions,
    guard: &mut Option<NodeGuard>,
    old: &NodeDefinitions,
    new: &NodeDefinitions,
) {
    let mut updated = NodeGuard::after_change(guard.clone(), old, new, hub.api.env.now());
    if let Some(created) = updated.as_mut().filter(|_| guard.is_none()) {
        created.fallback_files = Box::pin(files_rendered_from_keys(hub, old)).await;
    }
    if updated != *guard {
        store(hub.data_dir.as_deref(), updated.as_ref()).await;
        *guard = updated;
        hub.guard_changed.notify_one();
    }
}

/// Reads the files that the `running` definitions have rendered from KV keys, and returns them in the format of
/// [`NodeGuard::fallback_files`]. At this point, the files cannot contain values from a newer revision: see
/// [`super::RevisionFence`].
async fn files_rendered_from_keys(hub: &HubDefinitions, running: &NodeDefinitions) -> BTreeMap<String, String> {
    let (plan, mut files, mut budget) = (hub.plan.borrow().clone(), BTreeMap::new(), SAVED_FILES_TOTAL_BYTES_MAX);
    let templates = running.definitions.iter().filter(|named| named.kind == ItemKind::Template);
    for named in templates.filter(|named| may_read_keys(&named.definition.body)) {
        if let Some(template) = plan.templates.iter().find(|template| template.destination == named.name)
            && let Some(content) = hub.ledger.read_output(template.clone(), SAVED_FILE_BYTES_MAX.min(budget)).await
        {
            budget -= content.len() as u64;
            files.insert(named.name.clone(), STANDARD.encode(content));
        }
    }
    files
}

/// Makes a template render the content that is given in Base64, without any data from the servers.
fn pin_template_to_saved_content(template: &mut TemplateSettings, base64: &str) {
    template.contents = format!("{{{{ base64Decode {base64:?} }}}}");
    (template.renderer, template.delimiters) = Default::default();
}

/// Plans the `received` definitions, or the previous ones while the guard has suspended them.
pub(super) fn plan(
    config: &NodeConfig,
    received: &NodeDefinitions,
    bundle: SiteBundle,
    guard: Option<&NodeGuard>,
    access: &AccessControl,
) -> Plan {
    let Some((fallback, problem)) = guard.and_then(|guard| guard.suspension(received)) else {
        return Plan::new(config, received, bundle, access);
    };
    let mut plan = Plan::new(config, fallback, SiteBundle::Suspended, access);
    plan.unusable.insert(0, problem);
    for template in &mut plan.templates {
        if let Some(saved) = guard.and_then(|guard| guard.fallback_files.get(&template.destination)) {
            pin_template_to_saved_content(template, saved);
        }
    }
    plan
}

/// While the node has a guard, periodically tests whether the leader is reachable. Runs until the future is dropped.
pub(super) async fn run(hub: &HubDefinitions) {
    loop {
        let interval = hub.inputs.lock().await.guard.as_ref().map(NodeGuard::connection_test_interval);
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
    let leader: Option<String> = query(&hub.api, "/v1/status/leader").await;
    let Some(satisfied) = record_test(hub, leader.is_some_and(|address| !address.is_empty())).await else { return };
    if is_bundle_confirmed(&hub.api).await {
        let mut inputs = hub.inputs.lock().await;
        if inputs.guard.take_if(|guard| *guard == satisfied).is_some() {
            store(hub.data_dir.as_deref(), None).await;
        }
    }
}

/// Records a test result, and suspends or resumes the received definitions if necessary. Returns the guard if
/// `NodeGuard::has_proved_harmless` is true.
async fn record_test(hub: &HubDefinitions, has_leader: bool) -> Option<NodeGuard> {
    let inputs = &mut *hub.inputs.lock().await;
    let (guard, now, progress) = (inputs.guard.as_mut()?, hub.api.env.now(), hub.api.hub_progress.borrow().clone());
    if !guard.record_test(now, has_leader, progress.settled && progress.revision == inputs.received.revision) {
        return guard.has_proved_harmless(now).then(|| guard.clone());
    }
    store(hub.data_dir.as_deref(), Some(guard)).await;
    hub.replan(inputs).await;
    None
}

async fn is_bundle_confirmed(api: &Arc<Api>) -> bool {
    if let Api::Server(server) = &**api {
        return server.store.read(|state| state.bundle_confirmation().unconfirmed.is_none());
    }
    let path = format!("/v1/internal/hub-definitions/{}", escape_path(&api.identity.node_name));
    query::<NodeDefinitions>(api, &path).await.is_some_and(|definitions| definitions.unconfirmed.is_none())
}

async fn query<T: DeserializeOwned>(api: &Arc<Api>, path: &str) -> Option<T> {
    let response = timeout(QUERY_TIMEOUT, OwnApi::new(Arc::clone(api)).get_as_agent(path)).await.ok()?.ok()?;
    serde_json::from_slice(response.body_bytes()).ok()
}

async fn store(data_dir: Option<&Path>, guard: Option<&NodeGuard>) {
    let Some(path) = data_dir.map(|directory| directory.join(GUARD_FILE)) else { return };
    let guard = guard.cloned();
    let write = move || match guard {
        Some(guard) => durable_file::replace_secret(&path, &serde_json::to_vec(&guard)?),
        None => durable_file::remove(&path),
    };
    if let Err(error) = spawn_blocking(write).await.map_err(io::Error::other).flatten() {
        tracing::warn!(%error, "could not update {GUARD_FILE}: crashes that a new revision causes may go unnoticed");
    }
}
