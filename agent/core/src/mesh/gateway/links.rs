//! Links between gateways and the services that they serve. Links are not stored, but derived on each read.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{API, HTTP_ROUTE, INGRESS, TCP_ROUTE, TERMINATING, api, check_tenancy, list, port, protocol, texts};
use crate::leader::reconcile::SERVER_SERVICE;
use crate::mesh::entry::{Entry, text_in};
use crate::mesh::intention::ALL;
use crate::state::State;
use crate::state::catalog::HealthInstance;
use crate::state::tables::{Collection, Index, ServiceName, fold};
use crate::watch::Topic;

/// A link from a gateway to one of its services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Link {
    /// The service name.
    pub service: String,
    /// The port of the listener; zero at a terminating gateway.
    pub port: u16,
    /// The protocol of the listener. In the snapshot of a terminating gateway, this is the protocol of the service.
    pub protocol: String,
    /// The hosts that the listener routes to the service.
    pub hosts: Vec<String>,
    /// The file of CAs with which a terminating gateway verifies the service. If it is empty, the gateway does not use
    /// TLS.
    pub ca_file: String,
    /// The client certificate that a terminating gateway presents.
    pub cert_file: String,
    /// The key of the client certificate.
    pub key_file: String,
    /// The name for which the service's certificate must be valid.
    pub sni: String,
    /// Whether the entry names the service only by `*`.
    pub from_wildcard: bool,
    /// The create index and the modify index of the gateway's entry.
    #[serde(skip)]
    pub indexes: [Index; 2],
}

/// Returns the item of `Services` that names a service, or else the wildcard item.
fn item_for<'a>(parent: &'a Value, service: &str) -> Option<&'a Value> {
    let named =
        |name: &str| list(parent, "Services").iter().find(|one| text_in(one, "Name").eq_ignore_ascii_case(name));
    named(service).or_else(|| named(ALL)).filter(|item| check_tenancy(item).is_ok())
}

/// Returns the objects that have a `Services` list: the listeners of an ingress gateway, or the entry itself for a
/// terminating gateway.
fn service_lists(gateway: &Value) -> &[Value] {
    if gateway["Kind"] == TERMINATING { std::slice::from_ref(gateway) } else { list(gateway, "Listeners") }
}

impl State {
    /// Returns the services of a gateway, sorted by name and port. A blocking query watches [`Topic::gateway_links`].
    #[must_use]
    pub fn gateway_links(&self, kind: &str, name: &str) -> Vec<Link> {
        let Some(entry) = self.gateway_entry(kind, name) else { return Vec::new() };
        let gateway = entry.view();
        let mut links = if kind == API { self.route_links(&gateway) } else { self.listed_links(&gateway) };
        links.iter_mut().for_each(|link| link.indexes = [entry.create_index, entry.modify_index]);
        links.sort_by(|one, other| (&one.service, one.port).cmp(&(&other.service, other.port)));
        links.dedup();
        links
    }

    /// Looks up a gateway's entry, if the entry's name matches `name` ignoring only ASCII case. Entry IDs fold Unicode
    /// case, while ACLs fold only ASCII, so a different name could otherwise address the same entry.
    pub(super) fn gateway_entry(&self, kind: &str, name: &str) -> Option<Entry> {
        Entry::find(self, kind, name).filter(|entry| entry.name.eq_ignore_ascii_case(name))
    }

    /// Returns an index that is at least the index of the last change to any gateway's links.
    #[must_use]
    pub fn gateway_links_index(&self) -> Index {
        self.documents_changed(Collection::ConfigEntry).max(self.indexes.services).max(1)
    }

    fn listed_links(&self, gateway: &Value) -> Vec<Link> {
        let mut links = Vec::new();
        for parent in service_lists(gateway) {
            let listed = list(parent, "Services").iter().map(|item| text_in(item, "Name"));
            let mut names: Vec<&str> = listed.collect();
            if names.contains(&ALL) {
                let registered = self.service_tags.values().map(|service| service.name.as_str());
                names.extend(registered.chain(self.speakers.keys().map(|(service, ..)| service.as_str())));
            }
            let mut seen = BTreeSet::from([fold(ALL)]);
            names.retain(|name| seen.insert(fold(name)));
            links.extend(names.into_iter().filter_map(|service| self.link(parent, service)));
        }
        links
    }

    fn link(&self, parent: &Value, service: &str) -> Option<Link> {
        let item = item_for(parent, service)?;
        let (from_wildcard, wanted) = (item["Name"] == ALL, text_in(parent, "Protocol"));
        let is_covered = || match parent["Kind"] == TERMINATING {
            true => self.is_external(service),
            false => {
                (self.has_mesh_instance(service) || !self.gateways_of(TERMINATING, service).is_empty())
                    && protocol(&|kind, name| Entry::find(self, kind, name), service) == wanted
            }
        };
        let text = |field: &str| text_in(item, field).to_owned();
        (!from_wildcard || is_covered()).then(|| Link {
            service: service.to_owned(),
            port: port(parent).unwrap_or(0),
            protocol: wanted.to_owned(),
            hosts: texts(item, "Hosts").map(str::to_owned).collect(),
            ca_file: text("CAFile"),
            cert_file: text("CertFile"),
            key_file: text("KeyFile"),
            sni: text("SNI"),
            from_wildcard,
            ..Link::default()
        })
    }

    fn route_links(&self, gateway: &Value) -> Vec<Link> {
        let mut links = Vec::new();
        for route in self.routes() {
            for listener in list(gateway, "Listeners").iter().filter(|one| api::is_bound(&route, gateway, one)) {
                links.extend(api::services(&route).map(|service| Link {
                    service: service.to_owned(),
                    port: port(listener).unwrap_or(0),
                    protocol: text_in(listener, "Protocol").to_owned(),
                    hosts: api::hosts(&route, listener),
                    ..Link::default()
                }));
            }
        }
        links
    }

    pub(super) fn routes(&self) -> impl Iterator<Item = Value> {
        [HTTP_ROUTE, TCP_ROUTE].into_iter().flat_map(|kind| self.entries_of(kind))
    }

    pub(in crate::mesh) fn entries_of(&self, kind: &str) -> impl Iterator<Item = Value> {
        let documents = self.documents_below(Collection::ConfigEntry, format!("{kind}/"));
        documents.filter_map(|(_, document)| Entry::of(document)).map(|entry| entry.view())
    }

    fn has_mesh_instance(&self, service: &str) -> bool {
        let service = fold(service);
        let first = self.speakers.range((service.clone(), String::new(), String::new())..).next();
        first.is_some_and(|((of, ..), ())| *of == service)
    }

    /// Whether a service is registered, and can be reached from the mesh only through a terminating gateway.
    fn is_external(&self, service: &str) -> bool {
        let instances = self.instances(&fold(service));
        !service.eq_ignore_ascii_case(SERVER_SERVICE)
            && !self.has_mesh_instance(service)
            && instances.is_some_and(|instances| instances.iter().any(|one| one.service.kind.is_empty()))
    }

    /// Returns the lowercase names of the ingress or terminating gateways of a service.
    #[must_use]
    pub fn gateways_of(&self, kind: &str, service: &str) -> BTreeSet<ServiceName> {
        let serves = |gateway: &Value| service_lists(gateway).iter().any(|one| self.link(one, service).is_some());
        self.entries_of(kind).filter(serves).map(|gateway| fold(text_in(&gateway, "Name"))).collect()
    }

    /// Returns an index that is at least the index of the last change to an entry of `kind`; zero if no entry was ever
    /// written or deleted.
    #[must_use]
    pub fn entries_index(&self, kind: &str) -> Index {
        let documents = self.documents_below(Collection::ConfigEntry, format!("{kind}/"));
        let removed = self.documents_removed_index(Collection::ConfigEntry);
        documents.map(|(_, document)| document.modify_index).fold(removed, Index::max)
    }

    /// The instances of the ingress gateways of a service, with their health.
    #[must_use]
    pub fn ingress_instances(&self, service: &str) -> Vec<HealthInstance> {
        let gateways = self.gateways_of(INGRESS, service);
        let instances = gateways.iter().flat_map(|name| self.health_instances(name, &[]).value);
        instances.filter(|one| one.service.kind == INGRESS).collect()
    }

    /// Returns the topics and the index for a blocking query on [`State::ingress_instances`].
    #[must_use]
    pub fn ingress_changes(&self, service: &str) -> (Vec<Topic>, Index) {
        let gateways = self.gateways_of(INGRESS, service);
        let index = gateways.iter().map(|name| self.service_index(name)).fold(self.gateway_links_index(), Index::max);
        (gateways.into_iter().map(Topic::Service).chain(Topic::gateway_links()).collect(), index)
    }
}

impl Topic {
    /// The topics that signal a change of any gateway's services.
    #[must_use]
    pub fn gateway_links() -> Vec<Topic> {
        vec![Topic::documents(Collection::ConfigEntry), Topic::Services, Topic::MESH_INSTANCES]
    }
}
