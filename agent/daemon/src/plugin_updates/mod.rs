//! Plugin updates: finds new versions, tests them alongside the active version, activates them and saves the outcome.
//!
//! `run_update_loop` is the loop of one plugin. It takes versions from a `source`, and keeps the last good version
//! and the last rejection in the `store`. The rules are in [`agent_node_rules::plugin`].

pub mod bundled;
pub mod offered_version;
mod plugin_store_source;
mod source;
mod store;
mod trial;
mod update_loop;
pub mod validate;

use std::path::Path;
use std::sync::Arc;

use agent_endpoints::Api;
use agent_endpoints::plugin::fetch::PluginFetcher;
use agent_endpoints::plugin::reporter;
use agent_local::plugin::Plugins;
use agent_node_rules::plugin::release::Platform;
use agent_runtime::task::SpawnBoxed;
use agent_wasm::PLATFORM;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use store::PluginStateStore;

/// Returns this agent's platform. `may_compile` is the value of the `plugin_compile` setting.
pub fn platform(may_compile: bool) -> Platform {
    Platform { compiles: PLATFORM.compiles && may_compile, ..PLATFORM }
}

/// The dependencies of the update loops. Cheap to clone.
#[derive(Clone)]
pub struct Deps {
    api: Arc<Api>,
    plugins: Arc<Plugins>,
    fetcher: Arc<PluginFetcher>,
    store: PluginStateStore,
    /// Signals that the status of a plugin may have changed.
    changed: Arc<Notify>,
}

impl Deps {
    /// Collects the dependencies from the agent. Returns `None` for an agent that cannot run plugins.
    pub fn new(api: &Arc<Api>, data_dir: Option<&Path>) -> Option<Deps> {
        let plugins = Arc::clone(api.plugins.as_ref()?);
        let fetcher = Arc::new(PluginFetcher::new(Arc::clone(api), data_dir, api.limits.plugin_trust.clone()));
        Some(Deps {
            api: Arc::clone(api),
            plugins,
            fetcher,
            store: PluginStateStore::new(data_dir),
            changed: Arc::default(),
        })
    }
}

/// Starts an update loop for each declared plugin, and deletes the saved state of all other plugins.
pub fn spawn_update_loops(deps: &Deps, tasks: &mut JoinSet<()>) {
    let slots = deps.plugins.slots();
    tasks.spawn_boxed(deps.store.clone().retain_plugins(slots.keys().cloned().collect()));
    for slot in slots.values() {
        tasks.spawn_boxed(update_loop::run_update_loop(deps.clone(), Arc::clone(slot)));
    }
    if !slots.is_empty() {
        let report = move || slots.values().map(|slot| (slot.name_in_store(), slot.status())).collect();
        tasks.spawn_boxed(reporter::run(Arc::clone(&deps.api), report, Arc::clone(&deps.changed)));
    }
}
