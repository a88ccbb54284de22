//! The agent's own API as the data source of its templates.
//!
//! A server watches its state store directly. A client agent sends blocking queries to the servers.

use std::sync::Arc;

use agent_api::{Client, Error};
use agent_core::plugin::render::DataDependency;
use agent_core::store::Watch;
use agent_core::watch::Topic;
use agent_endpoints::own_api::OwnApi;
use agent_local::plugin::AgentCatalog;
use agent_local::plugin::Plugins;
use agent_render::Dependency;
use agent_runtime::env::BoxFuture;
use agent_template::{DataSource, PluginRenderer, PluginResult, PluginTemplate};
use tokio::sync::watch;

use super::fleet::RevisionFence;

/// The agent's own API as a data source for templates.
pub(super) struct AgentSource {
    pub api: OwnApi,
    /// Prevents templates that came from a hub from reading the keys of a different revision.
    pub fence: Option<Arc<RevisionFence>>,
}

impl DataSource for AgentSource {
    fn client(&self) -> Client {
        self.api.client()
    }

    fn token_changed(&self) -> BoxFuture<'_, ()> {
        self.api.default_token_changed()
    }

    fn changes(&self, dependency: &Dependency) -> Option<Watch> {
        let (own, _) = self.api.identity();
        let is_ours = |datacenter: &str| datacenter.is_empty() || datacenter == own;
        let topic = match dependency {
            Dependency::Key { path, datacenter } if is_ours(datacenter) => Topic::KvKey(path.clone()),
            Dependency::Keys { prefix, datacenter } if is_ours(datacenter) => Topic::KvPrefix(prefix.clone()),
            Dependency::Service(asked)
                if is_ours(&asked.datacenter) && asked.near.is_empty() && asked.peer.is_empty() && !asked.is_mesh =>
            {
                Topic::service(&asked.name)
            }
            Dependency::Services { datacenter } if is_ours(datacenter) => Topic::Services,
            Dependency::Nodes { datacenter, near } if is_ours(datacenter) && near.is_empty() => Topic::Nodes,
            Dependency::Node { name, datacenter } if is_ours(datacenter) && !name.is_empty() => Topic::node(name),
            _ => return None,
        };
        self.api.watch(&[topic])
    }

    fn wait_until_keys_usable(&self) -> BoxFuture<'_, Result<(), Error>> {
        match &self.fence {
            Some(fence) => Box::pin(fence.confirm()),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    }

    fn notifies_of_all_changes(&self) -> bool {
        !self.api.is_state_outdated()
    }
}

/// The agent's plugins as template renderers.
pub struct AgentRenderer {
    /// The declared plugins.
    pub plugins: Arc<Plugins>,
    /// The API from which the plugins read data.
    pub api: OwnApi,
}

impl PluginRenderer for AgentRenderer {
    fn version_changes(&self, plugin: &str) -> Option<watch::Receiver<()>> {
        self.plugins.slots().get(plugin).map(|slot| slot.version_changes())
    }

    fn is_loading(&self, plugin: &str) -> bool {
        self.plugins.slots().get(plugin).is_some_and(|slot| slot.is_loading())
    }

    fn wait_until_loading_is<'a>(&'a self, plugin: &'a str, wanted: bool) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            loop {
                let (mut states, swaps) = (self.plugins.changes(), self.version_changes(plugin));
                if self.is_loading(plugin) == wanted {
                    return;
                }
                let swapped = async { swaps?.changed().await.ok() };
                tokio::select! {
                    biased;
                    _ = states.changed() => {}
                    Some(()) = swapped => {}
                }
            }
        })
    }

    fn render<'a>(&'a self, template: &'a PluginTemplate) -> BoxFuture<'a, (PluginResult, Vec<DataDependency>)> {
        Box::pin(async move {
            let catalog = Arc::new(AgentCatalog::new(self.api.client()));
            match self.plugins.active_version(&template.plugin) {
                Ok((slot, serving)) => {
                    let request = template.request.clone();
                    let (files, reads) =
                        serving.render(&slot, &template.subject, request, catalog, template.hides_values).await;
                    (files.map_err(|error| error.to_string()), reads)
                }
                Err(error) => (Err(error.to_string()), Vec::new()),
            }
        })
    }
}
