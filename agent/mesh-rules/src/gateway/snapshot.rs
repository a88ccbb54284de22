//! Everything that an agent needs from the servers to run one gateway.

use agent_core::state::tables::{Collection, Index};
use agent_core::state::{QueryResult, State};
use agent_core::watch::Topic;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::entry_fields::{ApiGateway, IngressGateway};
use super::route::Route;
use super::{GatewayLink, Listener, ListenerError, api, ingress, service_protocol};
use crate::Kind;
use crate::entry::{Entry, string_field_of};
use crate::gateway::GatewayLinks;
use crate::normalization::RequestNormalizer;
use crate::typed_views::Field;

/// The configuration of one gateway. It can contain private keys, so the type does not implement `Debug`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Snapshot {
    /// The gateway's entry; null if there is none.
    gateway: Value,
    /// The `mesh` entry; null if there is none.
    mesh: Value,
    /// The routes and certificates of an API gateway.
    entries: Vec<Value>,
    /// The services of the gateway.
    pub links: Vec<GatewayLink>,
}

impl Snapshot {
    /// Compiles the listeners of an ingress or API gateway. An `Err` item says why that listener stays closed.
    #[must_use]
    pub fn listeners(&self) -> Vec<Result<Listener, ListenerError>> {
        match string_field_of(&self.gateway, "Kind").parse() {
            Ok(Kind::IngressGateway) => {
                ingress::compile_ingress_listeners(&IngressGateway::decode(&self.gateway), &self.links)
            }
            Ok(Kind::ApiGateway) => api::compile_api_listeners(&self.gateway, &self.entries),
            _ => Vec::new(),
        }
    }

    /// How requests are normalized before they are routed.
    #[must_use]
    pub fn request_normalizer(&self) -> RequestNormalizer {
        RequestNormalizer::from_mesh_entry(&self.mesh)
    }

    /// Returns the names for which an ingress gateway needs a certificate from the mesh CA. When the list changes, the
    /// gateway needs a new certificate.
    #[must_use]
    pub fn certificate_names(&self) -> Vec<String> {
        if self.gateway["Kind"] == Kind::IngressGateway.name() {
            ingress::certificate_names(&IngressGateway::decode(&self.gateway), "")
        } else {
            Vec::new()
        }
    }
}

/// Reads the gateways' configurations from the [`State`].
pub trait GatewaySnapshots {
    /// Returns the configuration of a gateway. To wait for a change, watch the topics from [`State::gateway_topics`].
    #[must_use]
    fn gateway_snapshot(&self, kind: Kind, name: &str) -> QueryResult<Snapshot>;

    /// Returns the index of [`State::gateway_snapshot`].
    #[must_use]
    fn gateway_index(&self, kind: Kind, name: &str) -> Index;

    /// Returns the topics that signal a change to a gateway's configuration. If the gateway's entry lists the wildcard
    /// service `*`, they include changes to the catalog.
    #[must_use]
    fn gateway_topics(&self, kind: Kind, name: &str) -> Vec<Topic>;
}

impl GatewaySnapshots for State {
    fn gateway_snapshot(&self, kind: Kind, name: &str) -> QueryResult<Snapshot> {
        let view = |kind: Kind, name: &str| Entry::find(self, kind, name).as_ref().map(Entry::to_api_json);
        let gateway = self.gateway_entry(kind, name).as_ref().map(Entry::to_api_json).unwrap_or_default();
        let mut entries = Vec::new();
        if kind == Kind::ApiGateway {
            let name = string_field_of(&gateway, "Name");
            let listeners = ApiGateway::decode(&gateway).listeners;
            entries.extend(self.gateway_route_entries().filter(|view| {
                let route = Route::from_api_json(view);
                listeners.iter().any(|listener| route.is_bound(name, listener))
            }));
            let references = listeners.iter().flat_map(|listener| &listener.tls.certificates);
            entries.extend(references.filter_map(|one| view(one.kind.parse().ok()?, one.name)));
        }
        let mesh = view(Kind::Mesh, "global").unwrap_or_default();
        let mut links = self.gateway_links(kind, name);
        for link in links.iter_mut().filter(|_| kind == Kind::TerminatingGateway) {
            link.protocol = service_protocol(&|kind, name| Entry::find(self, kind, name), &link.service);
        }
        QueryResult { index: self.gateway_index(kind, name), value: Snapshot { gateway, mesh, entries, links } }
    }

    fn gateway_index(&self, kind: Kind, name: &str) -> Index {
        match has_wildcard_service(self, kind, name) {
            true => self.gateway_links_index(),
            false => self.last_document_change_index(Collection::ConfigEntry),
        }
    }

    fn gateway_topics(&self, kind: Kind, name: &str) -> Vec<Topic> {
        match has_wildcard_service(self, kind, name) {
            true => super::gateway_link_topics(),
            false => vec![Topic::documents(Collection::ConfigEntry)],
        }
    }
}

fn has_wildcard_service(state: &State, kind: Kind, name: &str) -> bool {
    Entry::find(state, kind, name).is_some_and(|entry| {
        ["Services.Name", "Listeners.Services.Name"]
            .iter()
            .flat_map(|path| entry.values_at_path(path))
            .any(|one| one == "*")
    })
}
