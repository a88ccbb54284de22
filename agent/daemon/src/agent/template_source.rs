//! The agent's own API as the data source of its templates.
//!
//! A server watches its state store directly. A client agent sends blocking queries to the servers.

use std::sync::Arc;

use agent_api::{Call, Client, Error, RawResponse};
use agent_cluster::last_known::SavedResultHandle;
use agent_core::digest::Digest;
use agent_core::last_known::ResponseOrder;
use agent_core::store::Watch;
use agent_endpoints::in_process_api::InProcessApi;
use agent_http::message::response::names;
use agent_local::plugin::{HttpApiCatalog, Plugins};
use agent_node_rules::plugin::render::DataDependency;
use agent_render::Dependency;
use agent_render::api_query::{ApiQuery, api_query_for};
use agent_runtime::env::BoxFuture;
use agent_template::{DataSource, PluginRenderer, PluginResult, PluginTemplate, ReadResult, SavedResponse};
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

    fn notifies_of_changes(&self, dependency: &Dependency) -> bool {
        dependency.datacenter().is_some_and(|name| self.is_own_datacenter(name)) && self.api.observes_changes()
    }

    fn subscribe_during<'a>(&'a self, read: BoxFuture<'a, ReadResult>) -> BoxFuture<'a, (ReadResult, Box<[Watch]>)> {
        Box::pin(self.api.subscribe_during(read))
    }

    fn saved_response(&self, dependency: &Dependency) -> Option<Box<dyn SavedResponse>> {
        dependency.datacenter().filter(|name| !self.is_own_datacenter(name))?;
        let ApiQuery { path, query } = api_query_for(dependency, "")?;
        let (handle, context) = self.api.saved_template_data(&Call { query, ..Call::get(path) }.target())?;
        Some(Box::new(ResponseOnDisk { handle, context }))
    }

    fn wait_until_keys_usable(&self) -> BoxFuture<'_, Result<(), Error>> {
        match &self.fence {
            Some(fence) => Box::pin(fence.verify_bundle_unchanged()),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    }
}

impl AgentDataSource {
    fn is_own_datacenter(&self, name: &str) -> bool {
        name.is_empty() || name == self.api.datacenter_and_node_name().0
    }
}

/// A response in the agent's data directory: its status in two bytes, and then its body.
struct ResponseOnDisk {
    handle: SavedResultHandle,
    context: Digest,
}

impl SavedResponse for ResponseOnDisk {
    fn load(&self) -> Option<(u16, Vec<u8>)> {
        let saved = self.handle.get(&self.context)?;
        let (status, body) = saved.value.split_first_chunk()?;
        Some((u16::from_be_bytes(*status), body.to_vec()))
    }

    fn save(&self, response: Option<&RawResponse>) -> BoxFuture<'_, ()> {
        // After a power cut, the clock may be too wrong to tell that a token has expired.
        let response = response.filter(|response| !response.headers.contains_key(&names::TOKEN_EXPIRES));
        let value = response.map(|response| [&response.status.to_be_bytes()[..], &response.body].concat());
        // A dependency has one request at a time, so its responses arrive in order.
        let order = ResponseOrder { updates_at_request: self.handle.all_results().current_update_count(), index: 0 };
        Box::pin(self.handle.set(self.context, value, order))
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
                let mut states = self.plugins.subscribe_to_changes();
                let swaps = self.version_changes(plugin);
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
