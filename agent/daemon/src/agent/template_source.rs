//! The agent's own API as the data source of its templates.
//!
//! A server watches its state store directly. A client agent sends blocking queries to the servers.

use std::sync::Arc;

use agent_api::{Client, Error};
use agent_core::plugin::render::DataDependency;
use agent_core::store::Watch;
use agent_core::watch::Topic;
use agent_endpoints::in_process_api::InProcessApi;
use agent_local::plugin::HttpApiCatalog;
use agent_local::plugin::Plugins;
use agent_render::Dependency;
use agent_runtime::env::BoxFuture;
use agent_template::{DataSource, PluginRenderer, PluginResult, PluginTemplate};
use tokio::sync::watch;

use super::fleet::KvRevisionFence;

/// The agent's own API as a data source for templates.
pub(super) struct AgentDataSource {
    pub api: InProcessApi,
    /// Ensures that a hub's templates get only the KV keys of the revision that defined them. `None` for the agent's
    /// own templates.
    pub fence: Option<Arc<KvRevisionFence>>,
}

impl DataSource for AgentDataSource {
    fn client(&self) -> Client {
        self.api.client()
    }

    fn with_token(&self, token: &str) -> Option<Arc<dyn DataSource>> {
        Some(Arc::new(AgentDataSource { api: self.api.with_token(token), fence: self.fence.clone() }))
    }

    fn node_name(&self) -> Option<&str> {
        Some(self.api.datacenter_and_node_name().1)
    }

    fn token_changed(&self) -> BoxFuture<'_, ()> {
        self.api.wait_for_default_token_change()
    }

    fn changes(&self, dependency: &Dependency) -> Option<Watch> {
        let (own, _) = self.api.datacenter_and_node_name();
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
        self.api.watch_topics(&[topic])
    }

    fn wait_until_keys_usable(&self) -> BoxFuture<'_, Result<(), Error>> {
        match &self.fence {
            Some(fence) => Box::pin(fence.verify_bundle_unchanged()),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    }

    fn notifies_of_all_changes(&self) -> bool {
        !self.api.is_server_catching_up()
    }
}

/// The agent's plugins as template renderers.
pub struct PluginTemplateRenderer {
    /// The declared plugins.
    pub plugins: Arc<Plugins>,
}

impl PluginRenderer for PluginTemplateRenderer {
    fn version_changes(&self, plugin: &str) -> Option<watch::Receiver<()>> {
        self.plugins.slot(plugin).map(|slot| slot.version_changes())
    }

    fn is_loading(&self, plugin: &str) -> bool {
        self.plugins.slot(plugin).is_some_and(|slot| slot.is_loading())
    }

    fn wait_until_loading_is<'a>(&'a self, plugin: &'a str, wanted: bool) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            loop {
                let (mut states, swaps) = (self.plugins.subscribe_to_changes(), self.version_changes(plugin));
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

    fn render<'a>(
        &'a self,
        template: &'a PluginTemplate,
        client: Client,
    ) -> BoxFuture<'a, (PluginResult, Vec<DataDependency>)> {
        Box::pin(async move {
            let catalog = HttpApiCatalog::new(client);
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
