//! Runs the plugins, services, checks and templates that a hub has assigned to this node, in addition to those in the
//! node's own configuration.
//!
//! ```text
//! source.rs             gets the definitions from the servers, and stores them in the data directory
//! decode.rs             decodes one definition within the limits of the `fleet` block
//! plan.rs               combines the definitions with the node's own configuration
//! tokens.rs             gives the definitions their ACL tokens
//! guard.rs              returns to the previous definitions if new ones crash or isolate the agent
//! progress.rs           runs the templates, and reports when a revision's plugins, templates and checks have results
//! kv_revision_fence.rs  prevents templates from rendering KV keys of another revision
//! ```

mod decode;
mod guard;
mod kv_revision_fence;
mod limit_summary;
mod plan;
mod progress;
mod source;
#[cfg(test)]
mod tests;
mod tokens;

use std::path::PathBuf;
use std::sync::Arc;

use agent_cluster::acl::AccessControl;
use agent_core::state::kv::VALUE_BYTES_MAX;
use agent_endpoints::Api;
use agent_fleet_records::applied::NodeDefinitions;
use agent_fleet_records::applied::confirmation::DefinitionSafeguard;
use agent_fleet_records::applied::limits::{HubPermissions, SiteLimits};
use agent_fleet_records::applied::upcoming::UpcomingReleases;
use agent_fleet_records::forward::ForwardPolicy;
use agent_fleet_records::report::ReportedLimits;
use agent_fleet_records::values::ValueSelection;
use agent_fleet_rules::release::ReleaseAssignment;
use agent_local::plugin::{PluginDeclarations, Plugins};
use agent_node_rules::local::Input;
use agent_node_rules::origin::OriginPolicy;
use agent_template::Ledger;
use tokio::sync::{Mutex, Notify, watch};
use tokio::task::JoinSet;

use super::Settings;
use super::templates::log_message;
use crate::config::Config;
use crate::plugin_updates;
pub(super) use kv_revision_fence::KvRevisionFence;
pub use limit_summary::limits_from_summary;
pub(super) use plan::NodeConfig;
use plan::NodePlan;
use source::BundleStatus;

/// The hub's definitions as stored in the data directory. They are loaded before the agent's services.
pub(super) struct StoredHubDefinitions {
    config: NodeConfig,
    received: NodeDefinitions,
    guard: Option<DefinitionSafeguard>,
    plan: NodePlan,
    ledger: Ledger,
    data_dir: Option<PathBuf>,
}

impl StoredHubDefinitions {
    /// Loads the stored definitions and adds them to `settings` and `plugins`. Without this step, anti-entropy would
    /// deregister the hub's services and checks at each start.
    pub async fn load(
        settings: &mut Settings,
        plugins: Option<&Plugins>,
        access: &AccessControl,
    ) -> StoredHubDefinitions {
        let slots = plugins.map(Plugins::slots).unwrap_or_default();
        let declared = slots.iter().map(|(name, slot)| (name.clone(), slot.settings.clone())).collect();
        let config = node_config(settings, declared);
        access.configure_node_tokens(&config.meta, &config.limits.dns_policy);
        let received = source::load(settings.config.data_dir.as_deref()).await;
        let guard = guard::load_safeguard_and_count_start(settings.config.data_dir.as_deref(), &received).await;
        let ledger = Ledger::open(settings.config.data_dir.clone(), Arc::new(log_message)).await;
        let plan = guard::build_node_plan(&config, &received, BundleStatus::Unknown, guard.as_ref(), access);
        (settings.local.hub, settings.local.policy) = (Arc::clone(&plan.definitions), Arc::clone(&plan.policy));
        if let Some(plugins) = plugins.filter(|_| plan.plugins != config.plugins) {
            plugins.replace_declarations(plan.plugins.clone());
            settings.local.plugins = plugins.config_schemas();
        }
        StoredHubDefinitions { config, received, guard, plan, ledger, data_dir: settings.config.data_dir.clone() }
    }

    /// Turns the stored definitions into a running `HubDefinitions`. This also starts the update loops of all plugins.
    pub fn start(self, api: &Arc<Api>) -> Arc<HubDefinitions> {
        let StoredHubDefinitions { config, received, guard, plan, ledger, data_dir } = self;
        let plugin_updates = plugin_updates::Deps::new(api, data_dir.as_deref());
        let mut plugin_loops = JoinSet::new();
        plugin_updates.iter().for_each(|deps| plugin_updates::spawn_update_loops(deps, &mut plugin_loops));
        set_site_limits(api, &config);
        api.site_node.crashes.send_modify(|series| series.is_during_trial = guard.is_some());
        Arc::new(HubDefinitions {
            api: Arc::clone(api),
            data_dir,
            plugin_updates,
            value_selection: watch::Sender::new(received.values.clone()),
            release_assignment: watch::Sender::default(),
            inputs: Mutex::new(NodePlanInputs { config, received, bundle: BundleStatus::Unknown, guard, plugin_loops }),
            ledger,
            refetch: Arc::default(),
            plan: watch::Sender::new(Arc::new(plan)),
            guard_changed: Notify::new(),
        })
    }
}

fn node_config(settings: &Settings, plugins: PluginDeclarations) -> NodeConfig {
    NodeConfig {
        name: settings.identity.node_name.clone(),
        meta: settings.adjustable.meta.clone(),
        limits: settings.config.fleet.clone(),
        policy: OriginPolicy::clone(&settings.local.policy),
        plugins,
        template_destinations: settings.template_destinations.clone(),
        agent_ports: agent_ports(&settings.config),
    }
}

/// Prepares `settings.local` for validating the configuration. Adds the declared plugins, including the hub's, and the
/// policy that limits what definitions may do.
///
/// Unlike [`StoredHubDefinitions::load`], this function writes nothing to disk.
pub(super) async fn add_plugins_for_validation(settings: &mut Settings) -> PluginDeclarations {
    let config = node_config(settings, settings.config.plugins.declared.clone());
    let plan = NodePlan::build_without_tokens(&config, &source::load(settings.config.data_dir.as_deref()).await);
    settings.local.plugins = plan.plugins.keys().map(|name| (name.clone(), None)).collect();
    settings.local.policy = plan.policy;
    plan.plugins
}

struct NodePlanInputs {
    config: NodeConfig,
    received: NodeDefinitions,
    bundle: BundleStatus,
    guard: Option<DefinitionSafeguard>,
    /// The update loops of the hub's plugins and of the node's own plugins.
    plugin_loops: JoinSet<()>,
}

/// Manages the hub's definitions on a running agent. This struct also owns the plugin declarations, which come from
/// both the hub and the node's configuration.
pub(super) struct HubDefinitions {
    api: Arc<Api>,
    data_dir: Option<PathBuf>,
    /// The dependencies of the plugin update loops; `None` in the simulator.
    plugin_updates: Option<plugin_updates::Deps>,
    /// The configuration and definitions from which `plan` is built. The lock is held while a new `plan` is built and
    /// applied.
    inputs: Mutex<NodePlanInputs>,
    plan: watch::Sender<Arc<NodePlan>>,
    guard_changed: Notify,
    /// Selects the check metrics that this node sends to the hub. This channel wakes its subscribers whenever the
    /// definitions change, even if the selection stays the same, because there may be new checks.
    pub value_selection: watch::Sender<ValueSelection>,
    /// The releases that this node should run; `None` until a server has responded.
    pub release_assignment: watch::Sender<Option<ReleaseAssignment>>,
    /// The record of the files and commands that belong to the hub's templates.
    pub ledger: Ledger,
    /// Notified when the definitions seem to be outdated. The task that watches them then fetches them again.
    refetch: Arc<Notify>,
}

impl HubDefinitions {
    /// Watches the site's applied revision and runs its definitions, until the future is dropped.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(
            source::watch_definitions(&self),
            guard::run_leader_reachability_tests(&self),
            guard::expire_crash_series(&self.api),
            progress::apply_node_plans(&self),
            tokens::apply_token_changes(&self)
        );
    }

    /// Changes the node's own configuration.
    pub async fn configure(&self, change: impl FnOnce(&mut NodeConfig)) {
        let mut inputs = self.inputs.lock().await;
        change(&mut inputs.config);
        set_site_limits(&self.api, &inputs.config);
        let NodePlanInputs { config, received, .. } = &*inputs;
        if self.api.access.configure_node_tokens(&config.meta, &config.limits.dns_policy) && received.revision > 0 {
            self.api.access.refresh_node_tokens().await;
        }
        self.rebuild_and_apply_plan(&mut inputs).await;
    }

    async fn receive_definitions(
        &self,
        received: NodeDefinitions,
        bundle: BundleStatus,
        upcoming: Option<UpcomingReleases<String>>,
    ) {
        let mut inputs = self.inputs.lock().await;
        if inputs.received != received {
            // Refresh the node's tokens first, because ACLs would deny the new definitions until those tokens have the
            // required permissions.
            self.api.access.refresh_node_tokens().await;
            let NodePlanInputs { guard, received: old, .. } = &mut *inputs;
            guard::update_definition_safeguard(self, guard, old, &received).await;
            source::store(self.data_dir.as_deref(), &received).await;
            self.value_selection.send_replace(received.values.clone());
        }
        let assignment = Some(ReleaseAssignment::new(&received, upcoming));
        self.release_assignment.send_if_modified(|last| std::mem::replace(last, assignment.clone()) != assignment);
        if (&inputs.received, inputs.bundle) == (&received, bundle) {
            return;
        }
        (inputs.received, inputs.bundle) = (received, bundle);
        self.rebuild_and_apply_plan(&mut inputs).await;
    }

    async fn rebuild_and_apply_plan(&self, inputs: &mut NodePlanInputs) {
        let old = self.plan.borrow().clone();
        let new = guard::build_node_plan(
            &inputs.config,
            &inputs.received,
            inputs.bundle,
            inputs.guard.as_ref(),
            &self.api.access,
        );
        if *old == new {
            return;
        }
        let plugins =
            self.api.plugins.as_ref().zip(self.plugin_updates.as_ref()).filter(|_| old.plugins != new.plugins);
        // Give the local state the new policy, which limits what definitions may do. Do this before replacing the
        // plugins, so that their new grants are already allowed. Ignore send errors, which occur only while the agent
        // shuts down.
        if old.policy != new.policy {
            let _ = self.api.local.send(Input::Policy(Arc::clone(&new.policy))).await;
        }
        if let Some((plugins, _)) = plugins {
            inputs.plugin_loops.shutdown().await;
            plugins.replace_declarations(new.plugins.clone());
            let _ = self.api.local.send(Input::Plugins(plugins.config_schemas())).await;
        }
        if old.definitions != new.definitions {
            let _ = self.api.local.send(Input::Hub(Arc::clone(&new.definitions))).await;
        }
        // Start the tasks that update the plugins only now, after the new definitions have been sent. The tasks test
        // each new plugin version, and must use the checks of the same revision for that.
        if let Some((_, deps)) = plugins {
            plugin_updates::spawn_update_loops(deps, &mut inputs.plugin_loops);
        }
        self.plan.send_replace(Arc::new(new));
    }
}

/// If this agent is a server, stores its limits for validating the hub's definitions. The server uses them whenever it
/// is the site's leader. Does nothing on a client agent.
fn set_site_limits(api: &Api, config: &NodeConfig) {
    let Api::Server(server) = api else { return };
    let limits = config.limits.clone();
    let summary = ReportedLimits {
        hub_policy: server.fleet.settings().hub_policy.clone(),
        plugin_trust: api.limits.plugin_trust.clone(),
        value_bytes_max: Some(api.limits.kv_value_bytes_max as u64).filter(|max| *max < VALUE_BYTES_MAX as u64),
        ..limit_summary::summarize_fleet_block(&limits)
    };
    server.fleet.receiver.set_site_limits(SiteLimits {
        summary: Arc::new(summary.redact_for_hub(&config.name)),
        hub: limits.hub.clone(),
        permissions: HubPermissions::new(server.fleet.settings().hub_policy.as_deref()),
        plugin_trust: api.limits.plugin_trust.clone(),
        replaceable_plugins: limits.replaceable_plugins.clone(),
        kv_value_bytes_max: api.limits.kv_value_bytes_max as u64,
        definitions: Arc::new(move |named, permissions| decode::decode(named, &limits, permissions).map(drop)),
    });
    let listed = config.limits.forward.clone();
    let agent_ports = config.agent_ports.clone();
    server.fleet.forwards.set_forward_policy(ForwardPolicy { listed, agent_ports });
}

/// Returns the TCP ports on which an agent listens.
pub(crate) fn agent_ports(config: &Config) -> Vec<u16> {
    let ports = &config.network.ports;
    let dns = &config.network.encrypted_dns;
    let encrypted_dns = dns.tls.iter().chain(&dns.https).map(|address| address.port());
    let others = [ports.http, ports.https, ports.dns, ports.server, ports.serf_lan, ports.serf_wan];
    others.into_iter().flatten().chain(encrypted_dns).collect()
}
