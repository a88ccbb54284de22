//! Runs the discoverer plugins of `discover` blocks, and registers their results.
//!
//! The rules are in [`agent_node_rules::discovery`]. The services are persisted like API registrations, so they survive a
//! restart even if the plugin fails afterwards.

pub mod settings;
mod task;

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::state::tables::UnixMs;
use agent_node_rules::discovery::{Reconciler, plan_orphaned_service_removals};
use agent_node_rules::local::Input;
use agent_runtime::env::Env;
use agent_runtime::task::SpawnBoxed;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinSet;

pub use settings::{DiscoverSettings, DiscovererDeclarations};

use crate::plugin::Plugins;
use crate::sync::LocalHandle;
use task::DiscovererTask;

/// The discoverers of an agent, by name.
pub type Discoverers = BTreeMap<String, Arc<Discoverer>>;

/// One `discover` block and its state.
pub struct Discoverer {
    /// The settings of the `discover` block.
    pub settings: DiscoverSettings,
    /// The discoverer's state. It survives a reload if a block with the same name still exists.
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    reconciler: Reconciler,
    status: Status,
}

/// The outcome of a discoverer's recent runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The end of the last successful run.
    pub last_success_ms: Option<UnixMs>,
    /// Why the last run failed, if it did.
    pub error: Option<String>,
    /// The number of consecutive failed runs.
    pub failures: u64,
    /// The number of services that the plugin has stopped reporting but that stay registered during their grace period.
    pub missing: usize,
    /// The number of results that the last successful run returned but the agent did not register.
    pub rejected: usize,
    /// The first few rejected results, each as its ID and the reason.
    pub rejections: Vec<(String, String)>,
}

impl Discoverer {
    /// The outcome of the recent runs.
    pub fn status(&self) -> Status {
        let state = self.state();
        Status { missing: state.reconciler.missing_service_count(), ..state.status.clone() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// The running discoverers. Dropping this value stops the discoverers and leaves their services registered.
#[derive(Default)]
pub struct Discovery {
    tasks: JoinSet<()>,
}

impl Discovery {
    /// Replaces the discoverers with those in `declared`, and removes the services of `discover` blocks that no longer
    /// exist. Each discoverer starts its first run immediately.
    pub async fn configure(
        &mut self,
        declared: DiscovererDeclarations,
        plugins: &Arc<Plugins>,
        local: &LocalHandle,
        env: &Env,
    ) {
        self.tasks.shutdown().await;
        // Wait for the changes that the stopped tasks may have queued. Inputs are applied in order, so it is enough to
        // send a tick and wait for it.
        let _ = local.send(Input::Tick).await;
        for removal in plan_orphaned_service_removals(&local.view(), |name| declared.contains_key(name)) {
            if let Err(error) = local.send(removal).await {
                tracing::warn!(%error, "could not deregister a service of a removed discover block");
            }
        }
        let previous = plugins.discoverers.load_full();
        let mut discoverers = Discoverers::new();
        for (name, settings) in declared {
            let state = previous.get(&name).map(|old| Arc::clone(&old.state)).unwrap_or_default();
            let discoverer = Arc::new(Discoverer { settings, state });
            discoverers.insert(name, Arc::clone(&discoverer));
            let task =
                DiscovererTask { discoverer, plugins: Arc::clone(plugins), local: local.clone(), env: env.clone() };
            task.apply_settings().await;
            self.tasks.spawn_boxed(task.run());
        }
        plugins.discoverers.store(Arc::new(discoverers));
    }
}
