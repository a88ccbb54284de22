//! What any agent keeps as a node of a site.

use std::path::Path;
use std::sync::Arc;

use agent_api::template_state::TemplateStates;
use agent_core::state::State;
use agent_core::state::tables::Index;
use agent_fleet::release_files::FileStore;
use agent_fleet_records::applied::AppliedRecords;
use agent_fleet_records::node_tokens::HubGrants;
use agent_fleet_rules::release::ReleaseUpdateStatus;
use agent_monitor_rules::node_status::NodeApplyProgress;
use agent_node_rules::crash_guard::CrashSeries;
use tokio::sync::{Mutex, watch};

use super::definitions::derive_node_grants;
use super::site::diagnostics::DiagnosticsState;

/// The state that an agent reports to a hub, or has received from it.
pub struct SiteNode {
    /// The status of the templates from a hub.
    pub templates: Arc<TemplateStates>,
    /// This node's progress in applying the definitions from a hub.
    pub progress: watch::Sender<NodeApplyProgress>,
    /// The recent crashes of this agent.
    pub crashes: watch::Sender<CrashSeries>,
    /// This node's progress in installing the releases from a hub; `None` if it has no updater.
    pub update_status: watch::Sender<Option<ReleaseUpdateStatus>>,
    /// The store for downloaded release files.
    pub release_files: FileStore,
    /// The state for serving `lictor site logs` and `lictor site doctor` requests from a hub.
    pub diagnostics: DiagnosticsState,
    /// On a server, the last result of [`SiteNode::grants`], with the index of its bundle.
    grants: Mutex<Option<(Index, Arc<HubGrants>)>>,
}

impl SiteNode {
    /// Creates the state of an agent that has just started.
    pub fn new(data_dir: Option<&Path>, crashes: CrashSeries, has_updater: bool, allows_diagnostics: bool) -> SiteNode {
        SiteNode {
            templates: Arc::default(),
            progress: watch::Sender::default(),
            crashes: watch::Sender::new(crashes),
            update_status: watch::Sender::new(has_updater.then(ReleaseUpdateStatus::default)),
            release_files: FileStore::new(data_dir),
            diagnostics: DiagnosticsState::new(allows_diagnostics),
            grants: Mutex::default(),
        }
    }

    /// Returns the permissions that nodes get from the applied bundle. The requests of all nodes share one computation.
    pub(crate) async fn grants(&self, state: &Arc<State>) -> Arc<HubGrants> {
        let index = state.applied_bundle_index();
        let mut cached = self.grants.lock().await;
        if let Some((_, grants)) = cached.as_ref().filter(|(cached_at, _)| *cached_at == index) {
            return Arc::clone(grants);
        }
        let grants = Arc::new(derive_node_grants(Arc::clone(state)).await);
        *cached = Some((index, Arc::clone(&grants)));
        grants
    }
}
