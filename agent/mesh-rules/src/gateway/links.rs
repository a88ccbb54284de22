//! Links between gateways and the services that they serve. Links are not stored; they are derived on each read.

use std::collections::BTreeSet;

use agent_compat::sort::CompactSort;
use agent_core::state::State;
use agent_core::state::catalog::{HealthInstance, SERVER_SERVICE};
use agent_core::state::tables::{Collection, Index, ServiceName, fold_case};
use agent_core::watch::Topic;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::entry_fields::{ApiGateway, IngressGateway, IngressListener, LinkedService, TerminatingGateway};
use super::route::Route;
use super::{chain_protocol, check_tenancy, parse_listener_port};
use crate::Kind;
use crate::entry::{Entry, string_field_of};
use crate::intention::SERVICE_WILDCARD;
use crate::typed_views::Field;

/// A link from a gateway to one of its services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct GatewayLink {
    /// The service name.
    pub service: String,
    /// The port of the listener; zero at a terminating gateway.
    pub port: u16,
    /// The protocol of the listener. In the snapshot of a terminating gateway, this is the protocol of the service.
    pub protocol: String,
    /// The hosts that the listener routes to the service.
    pub hosts: Vec<String>,
    /// The CA file that a terminating gateway uses to verify the service. If this field is empty, the gateway does not
    /// use TLS.
    pub ca_file: String,
    /// The client certificate that a terminating gateway presents.
    pub cert_file: String,
    /// The key of the client certificate.
    pub key_file: String,
    /// The name for which the service's certificate must be valid.
    pub sni: String,
    /// Whether the gateway's config entry matches the service only through the wildcard `*`.
    pub from_wildcard: bool,
    /// The create index and the modify index of the gateway's entry.
    #[serde(skip)]
    pub indexes: [Index; 2],
}

/// The `Services` of one ingress listener, or of a terminating gateway.
struct GatewayServiceList {
    is_terminating: bool,
    items: Vec<ListedService>,
}

struct ListedService {
    /// The service's name and settings, as written in the gateway's config entry. The name may be the wildcard `*`.
    link: GatewayLink,
    /// Whether the service is in the default namespace and partition.
    is_local: bool,
}

impl GatewayServiceList {
    /// Returns the service lists of a gateway: one for each listener of an ingress gateway, or a single list for a
    /// terminating gateway.
    fn of_gateway(gateway: &Value) -> Vec<GatewayServiceList> {
        if gateway["Kind"] == Kind::TerminatingGateway.name() {
            let items =
                TerminatingGateway::decode(gateway).services.iter().map(ListedService::from_linked_service).collect();
            return vec![GatewayServiceList { is_terminating: true, items }];
        }
        let listeners = IngressGateway::decode(gateway).listeners;
        listeners
            .iter()
            .map(|one| GatewayServiceList { is_terminating: false, items: ListedService::from_ingress_listener(one) })
            .collect()
    }

    /// Returns the link that names `service`, or else the link for the wildcard `*`.
    fn link_for(&self, service: &str) -> Option<&GatewayLink> {
        let named = |name: &str| self.items.iter().find(|item| item.link.service.eq_ignore_ascii_case(name));
        named(service).or_else(|| named(SERVICE_WILDCARD)).filter(|item| item.is_local).map(|item| &item.link)
    }
}

impl ListedService {
    fn from_linked_service(service: &LinkedService<'_>) -> ListedService {
        let link = GatewayLink {
            service: service.name.to_owned(),
            ca_file: service.ca_file.to_owned(),
            cert_file: service.cert_file.to_owned(),
            key_file: service.key_file.to_owned(),
            sni: service.sni.to_owned(),
            ..GatewayLink::default()
        };
        ListedService { link, is_local: check_tenancy(service.namespace, "").is_ok() }
    }

    fn from_ingress_listener(listener: &IngressListener<'_>) -> Vec<ListedService> {
        let services = listener.services.iter().map(|service| {
            let link = GatewayLink {
                service: service.name.to_owned(),
                port: parse_listener_port(listener.port).unwrap_or(0),
                protocol: listener.protocol.to_owned(),
                hosts: service.hosts.iter().flatten().copied().map(str::to_owned).collect(),
                ..GatewayLink::default()
            };
            ListedService { link, is_local: check_tenancy(service.namespace, service.partition).is_ok() }
        });
        services.collect()
    }
}

/// Reads the links between gateways and services from the [`State`].
pub trait GatewayLinks {
    /// Returns the services of a gateway, sorted by name and port. A blocking query watches
    /// [`gateway_link_topics`].
    #[must_use]
    fn gateway_links(&self, kind: Kind, name: &str) -> Vec<GatewayLink>;

    /// Looks up a gateway's config entry by name, ignoring only ASCII case, as ACLs do.
    ///
    /// `Entry::find` alone is not enough, because it also treats `É` and `é` as equal. It could return the entry of a
    /// gateway that ACLs consider a different one.
    fn gateway_entry(&self, kind: Kind, name: &str) -> Option<Entry>;

    /// Returns a Raft index that is at least as high as the index of the last change to any gateway's links.
    #[must_use]
    fn gateway_links_index(&self) -> Index;

    /// Iterates over the HTTP and TCP routes, as the API shows them.
    fn gateway_route_entries(&self) -> impl Iterator<Item = Value>;

    /// Iterates over the entries of one kind, as the API shows them.
    fn config_entries_as_json(&self, kind: Kind) -> impl Iterator<Item = Value>;

    /// Returns the lowercase names of the ingress or terminating gateways of a service.
    #[must_use]
    fn gateways_of(&self, kind: Kind, service: &str) -> BTreeSet<ServiceName>;

    /// Returns an upper bound for the Raft index of the last change to a config entry of `kind`. Deletions of any kind
    /// of entry count too. Returns zero if no entry was ever written or deleted.
    #[must_use]
    fn last_entry_change_index(&self, kind: Kind) -> Index;

    /// The instances of the ingress gateways of a service, with their health.
    #[must_use]
    fn ingress_instances(&self, service: &str) -> Vec<HealthInstance>;

    /// Returns the topics and the index for a blocking query on [`State::ingress_instances`].
    #[must_use]
    fn ingress_topics_and_index(&self, service: &str) -> (Vec<Topic>, Index);
}

impl GatewayLinks for State {
    fn gateway_links(&self, kind: Kind, name: &str) -> Vec<GatewayLink> {
        let Some(entry) = self.gateway_entry(kind, name) else { return Vec::new() };
        let gateway = entry.to_api_json();
        let mut links = if kind == Kind::ApiGateway {
            links_from_routes(self, &gateway)
        } else {
            links_to_listed_services(self, &gateway)
        };
        links.iter_mut().for_each(|link| link.indexes = [entry.create_index, entry.modify_index]);
        links.compact_sort_by(|one, other| (&one.service, one.port).cmp(&(&other.service, other.port)));
        links.dedup();
        links
    }

    fn gateway_entry(&self, kind: Kind, name: &str) -> Option<Entry> {
        Entry::find(self, kind, name).filter(|entry| entry.name.eq_ignore_ascii_case(name))
    }

    fn gateway_links_index(&self) -> Index {
        self.last_document_change_index(Collection::ConfigEntry).max(self.indexes.services).max(1)
    }

    fn gateway_route_entries(&self) -> impl Iterator<Item = Value> {
        [Kind::HttpRoute, Kind::TcpRoute].into_iter().flat_map(|kind| self.config_entries_as_json(kind))
    }

    fn config_entries_as_json(&self, kind: Kind) -> impl Iterator<Item = Value> {
        let documents = self.documents_with_id_prefix(Collection::ConfigEntry, format!("{kind}/"));
        documents.filter_map(|(_, document)| Entry::from_document(document)).map(|entry| entry.to_api_json())
    }

    fn gateways_of(&self, kind: Kind, service: &str) -> BTreeSet<ServiceName> {
        let serves = |gateway: &Value| {
            GatewayServiceList::of_gateway(gateway).iter().any(|one| resolve_link(self, one, service).is_some())
        };
        self.config_entries_as_json(kind)
            .filter(serves)
            .map(|gateway| fold_case(string_field_of(&gateway, "Name")))
            .collect()
    }

    fn last_entry_change_index(&self, kind: Kind) -> Index {
        let documents = self.documents_with_id_prefix(Collection::ConfigEntry, format!("{kind}/"));
        let removed = self.last_document_removal_index(Collection::ConfigEntry);
        documents.map(|(_, document)| document.modify_index).fold(removed, Index::max)
    }

    fn ingress_instances(&self, service: &str) -> Vec<HealthInstance> {
        let gateways = self.gateways_of(Kind::IngressGateway, service);
        let instances = gateways.iter().flat_map(|name| self.health_instances(name, &[]).value);
        instances.filter(|one| one.service.kind == super::INGRESS_SERVICE_KIND).collect()
    }

    fn ingress_topics_and_index(&self, service: &str) -> (Vec<Topic>, Index) {
        let gateways = self.gateways_of(Kind::IngressGateway, service);
        let index = gateways.iter().map(|name| self.service_index(name)).fold(self.gateway_links_index(), Index::max);
        (gateways.into_iter().map(Topic::Service).chain(gateway_link_topics()).collect(), index)
    }
}

fn links_to_listed_services(state: &State, gateway: &Value) -> Vec<GatewayLink> {
    let mut links = Vec::new();
    for list in &GatewayServiceList::of_gateway(gateway) {
        let mut names: Vec<&str> = list.items.iter().map(|item| item.link.service.as_str()).collect();
        if names.contains(&SERVICE_WILDCARD) {
            let registered = state.service_tags.values().map(|service| service.name.as_str());
            names.extend(registered.chain(state.mesh_instance_keys.keys().map(|(service, ..)| service.as_str())));
        }
        let mut seen = BTreeSet::from([fold_case(SERVICE_WILDCARD)]);
        names.retain(|name| seen.insert(fold_case(name)));
        links.extend(names.into_iter().filter_map(|service| resolve_link(state, list, service)));
    }
    links
}

fn resolve_link(state: &State, list: &GatewayServiceList, service: &str) -> Option<GatewayLink> {
    let written = list.link_for(service)?;
    let from_wildcard = written.service == SERVICE_WILDCARD;
    let is_covered = || match list.is_terminating {
        true => is_registered_outside_mesh(state, service),
        false => {
            (has_mesh_instance(state, service) || !state.gateways_of(Kind::TerminatingGateway, service).is_empty())
                && chain_protocol(&|kind, name| Entry::find(state, kind, name), service) == written.protocol
        }
    };
    (!from_wildcard || is_covered()).then(|| GatewayLink {
        service: service.to_owned(),
        from_wildcard,
        ..written.clone()
    })
}

fn links_from_routes(state: &State, gateway: &Value) -> Vec<GatewayLink> {
    let name = string_field_of(gateway, "Name");
    let listeners = ApiGateway::decode(gateway).listeners;
    let mut links = Vec::new();
    for view in state.gateway_route_entries() {
        let route = Route::from_api_json(&view);
        for listener in listeners.iter().filter(|listener| route.is_bound(name, listener)) {
            links.extend(route.services().map(|service| GatewayLink {
                service: service.to_owned(),
                port: parse_listener_port(listener.port).unwrap_or(0),
                protocol: listener.protocol.to_owned(),
                hosts: route.common_hosts(listener),
                ..GatewayLink::default()
            }));
        }
    }
    links
}

fn has_mesh_instance(state: &State, service: &str) -> bool {
    let service = fold_case(service);
    let first = state.mesh_instance_keys.range((service.clone(), String::new(), String::new())..).next();
    first.is_some_and(|((of, ..), ())| *of == service)
}

/// Whether a service is registered, and can be reached from the mesh only through a terminating gateway.
fn is_registered_outside_mesh(state: &State, service: &str) -> bool {
    let instances = state.instances(&fold_case(service));
    !service.eq_ignore_ascii_case(SERVER_SERVICE)
        && !has_mesh_instance(state, service)
        && instances.is_some_and(|instances| instances.iter().any(|one| one.service.kind.is_empty()))
}

/// The topics that signal a change of any gateway's services.
#[must_use]
pub fn gateway_link_topics() -> Vec<Topic> {
    vec![Topic::documents(Collection::ConfigEntry), Topic::Services, Topic::MESH_INSTANCES]
}
