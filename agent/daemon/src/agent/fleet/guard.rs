//! Runs the previous definitions if new ones crash this agent, or cut it off from the site's leader. The rules are in
//! [`NodeGuard`].

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::acl::AccessControl;
use agent_compat::go::escape_path;
use agent_core::Instant;
use agent_core::fleet::applied::NodeDefinitions;
use agent_core::fleet::applied::confirmation::NodeGuard;
use agent_endpoints::Api;
use agent_endpoints::own_api::OwnApi;
use agent_runtime::durable_file;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::HubDefinitions;
use super::plan::{NodeConfig, Plan};
use super::source::SiteBundle;

/// The file exists only while the node has a guard.
const GUARD_FILE: &str = "hub-definitions-guard.json";

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Loads the guard, and counts this start durably before any of the `stored` definitions can crash the agent.
pub(super) async fn count_start(data_dir: Option<&Path>, stored: &NodeDefinitions) -> Option<NodeGuard> {
    let path = data_dir?.join(GUARD_FILE);
    let read = spawn_blocking(move || serde_json::from_slice::<NodeGuard>(&std::fs::read(path).ok()?).ok());
    let guard = read.await.ok()??.after_restart(stored, Instant::START);
    store(data_dir, guard.as_ref()).await;
    guard
}

/// Replaces the guard for newly received definitions. Call this before those definitions are stored.
pub(super) async fn update(
    hub: &HubDefinitions,
    guard: &mut Option<NodeGuard>,
    old: &NodeDefinitions,
    new: &NodeDefinitions,
) {
    let updated = NodeGuard::after_change(guard.clone(), old, new, hub.api.env.now());
    if updated != *guard {
        store(hub.data_dir.as_deref(), updated.as_ref()).await;
        *guard = updated;
        hub.guard_changed.notify_one();
    }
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
    plan
}

/// Tests the contact with the leader whenever the node has a guard, until the future is dropped.
pub(super) async fn run(hub: &HubDefinitions) {
    loop {
        let interval = hub.inputs.lock().await.guard.as_ref().map(NodeGuard::test_interval);
        tokio::select! {
            biased;
            () = hub.guard_changed.notified() => {}
            () = sleep(interval.unwrap_or_default()), if interval.is_some() => {
                Box::pin(test(hub)).await;
            }
        }
    }
}

async fn test(hub: &HubDefinitions) {
    let leader: Option<String> = query(&hub.api, "/v1/status/leader").await;
    let Some(satisfied) = record_test(hub, leader.is_some_and(|address| !address.is_empty())).await else { return };
    if is_bundle_confirmed(&hub.api).await {
        let mut inputs = hub.inputs.lock().await;
        if inputs.guard.take_if(|guard| *guard == satisfied).is_some() {
            store(hub.data_dir.as_deref(), None).await;
        }
    }
}

/// Suspends or resumes the received definitions if necessary. Returns the guard if it is satisfied.
async fn record_test(hub: &HubDefinitions, has_leader: bool) -> Option<NodeGuard> {
    let inputs = &mut *hub.inputs.lock().await;
    let (guard, now, progress) = (inputs.guard.as_mut()?, hub.api.env.now(), hub.api.hub_progress.borrow().clone());
    if !guard.record_test(now, has_leader, progress.settled && progress.revision == inputs.received.revision) {
        return guard.is_satisfied(now).then(|| guard.clone());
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
