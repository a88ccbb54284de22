//! Compiles a service's discovery chain from the service's config entries and the entries that they refer to.
//!
//! A router leads to splitters, a splitter to resolvers, and a resolver to a target: the instances of a service in one
//! datacenter or peer. Nodes and targets have Consul's names and format.

mod change;
mod destination;
mod error;
mod graph;

use std::collections::{BTreeMap, BTreeSet};

use agent_core::state::tables::Collection;
use agent_core::state::{QueryResult, State};
use serde_json::{Value, json};

use super::Kind;
use super::client_json::{encode_load_balancer, encode_route};
use super::entry::{Entry, string_field_of};
use super::kinds::{ProxyDefaults, ServiceDefaults, ServiceResolver, ServiceRouter, ServiceSplit, ServiceSplitter};
use super::namespaced::DEFAULT_NAMESPACE;
use super::overrides::ChainOverrides;
use super::routing::HeaderChanges;
use super::typed_views::Field;

pub use change::check_chains_after_change;
pub use destination::Destination;
pub use error::ChainError;
pub use graph::{Chain, Failover, MeshGateway, Node, Resolver, Route, Split, Subset, Target};

/// The default connect timeout.
const DEFAULT_CHAIN_CONNECT_TIMEOUT: &str = "5s";

/// The kinds of config entries that affect a chain.
pub const CHAIN_ENTRY_KINDS: [Kind; 5] =
    [Kind::ProxyDefaults, Kind::ServiceDefaults, Kind::ServiceResolver, Kind::ServiceRouter, Kind::ServiceSplitter];

/// Looks up a config entry by kind and name.
pub type EntryLookup<'a> = dyn Fn(Kind, &str) -> Option<Entry> + 'a;

/// The parameters for compiling a discovery chain.
#[derive(Clone, Debug, Default)]
pub struct ChainRequest<'a> {
    /// The service.
    pub service: &'a str,
    /// The datacenter in which the service is resolved.
    pub datacenter: &'a str,
    /// The local datacenter.
    pub here: &'a str,
    /// The trust domain of the mesh.
    pub trust_domain: &'a str,
    /// Overrides the protocol, unless empty.
    pub protocol: String,
    /// Overrides the connect timeout, unless empty.
    pub connect_timeout: String,
    /// Overrides the mesh gateway mode, unless empty.
    pub mesh_gateway: String,
}

/// Identifies a target: a set of service instances.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TargetKey {
    service: String,
    subset: String,
    datacenter: String,
    /// The peer that exports the service. If set, `datacenter` is empty.
    peer: String,
}

impl TargetKey {
    fn id(&self) -> String {
        let subset = if self.subset.is_empty() { String::new() } else { format!("{}.", self.subset) };
        match self.peer.as_str() {
            "" => format!("{subset}{}.default.{}", self.service, self.datacenter),
            peer => format!("{}.default.default.external.{peer}", self.service),
        }
    }

    /// Returns the key of the same service as exported by a peer.
    fn for_peer(self, peer: &str) -> TargetKey {
        TargetKey { subset: String::new(), datacenter: String::new(), peer: peer.to_owned(), ..self }
    }
}

/// The name of a service's protocol, from `service-defaults` or else `proxy-defaults`.
pub(super) fn service_protocol(find: &EntryLookup<'_>, service: &str) -> String {
    let global = || {
        let entry = find(Kind::ProxyDefaults, "global")?;
        Some(string_field_of(ProxyDefaults::of(&entry.members).config, "protocol").to_lowercase())
    };
    own_protocol(find, service).or_else(global).filter(|name| !name.is_empty()).unwrap_or_else(|| "tcp".to_owned())
}

fn own_protocol(find: &EntryLookup<'_>, service: &str) -> Option<String> {
    let entry = find(Kind::ServiceDefaults, service)?;
    Some(ServiceDefaults::of(&entry.members).protocol.to_lowercase()).filter(|name| !name.is_empty())
}

/// The protocol with which clients call a name. A name that is only split among other services has their protocol,
/// unless its chain compiles with a protocol that a splitter's own `service-defaults` entry declares.
pub(super) fn chain_protocol(find: &EntryLookup<'_>, service: &str) -> String {
    if find(Kind::ServiceSplitter, service).is_none() {
        return service_protocol(find, service);
    }
    let declared = protocol_behind_splitters(find, service, &|name| own_protocol(find, name).is_none());
    let of_targets = protocol_behind_splitters(find, service, &|_| true);
    // A target that redirects to another service or to a peer needs no protocol of its own.
    let compiles =
        || compile_with_protocol(find, &ChainRequest { service, ..ChainRequest::default() }, &declared).is_ok();
    if declared == of_targets || compiles() { declared } else { of_targets }
}

/// Follows the first split of each splitter that `follows` accepts and that sends nothing to its own service. Returns
/// the protocol of the last service.
fn protocol_behind_splitters(find: &EntryLookup<'_>, service: &str, follows: &dyn Fn(&str) -> bool) -> String {
    let first_target = |name: &String| {
        let splitter = find(Kind::ServiceSplitter, name).filter(|_| follows(name))?;
        let splits = ServiceSplitter::of(&splitter.members).splits;
        let is_virtual = splits.iter().all(|split| !split.service.is_empty() && split.service != name);
        splits.first().filter(|_| is_virtual).map(|split| split.service.to_owned())
    };
    let mut seen = BTreeSet::new();
    let path =
        std::iter::successors(Some(service.to_owned()), first_target).take_while(|name| seen.insert(name.clone()));
    service_protocol(find, path.last().as_deref().unwrap_or(service))
}

/// Compiles the chain of a service.
///
/// # Errors
/// The entries are inconsistent.
pub fn compile(find: &EntryLookup<'_>, question: &ChainRequest<'_>) -> Result<Chain, ChainError> {
    compile_with_protocol(find, question, &chain_protocol(find, question.service))
}

/// Compiles the chain of a service whose protocol is `own`, unless the request overrides it.
fn compile_with_protocol(find: &EntryLookup<'_>, question: &ChainRequest<'_>, own: &str) -> Result<Chain, ChainError> {
    let mut compiler = Compiler {
        find,
        question,
        protocol: String::new(),
        nodes: BTreeMap::new(),
        targets: BTreeMap::new(),
        changed: ChainOverrides::default(),
    };
    compiler.protocol = if question.protocol.is_empty() { own.to_owned() } else { question.protocol.to_lowercase() };
    if compiler.protocol != own {
        compiler.changed.protocol.clone_from(&question.protocol);
    }
    let service = question.service;
    let is_readable = ["http", "http2", "grpc"].contains(&compiler.protocol.as_str());
    let splits = [Kind::ServiceRouter, Kind::ServiceSplitter].into_iter().any(|kind| find(kind, service).is_some());
    if splits && !is_readable && question.protocol.is_empty() {
        return Err(ChainError::RoutingWithoutHttp { chain: service.to_owned(), protocol: compiler.protocol });
    }
    let start = match is_readable {
        true => compiler.add_router_node(service)?,
        false => compiler.add_resolver_node(compiler.local_target_key(service, ""))?,
    };
    let Compiler { protocol, nodes, targets, changed, .. } = compiler;
    Ok(Chain {
        service_name: service.to_owned(),
        namespace: DEFAULT_NAMESPACE.to_owned(),
        datacenter: question.datacenter.to_owned(),
        protocol,
        start_node: start,
        nodes,
        targets,
        customization_hash: (changed != ChainOverrides::default()).then(|| changed.hash()),
    })
}

/// Reads the discovery chains from the [`State`].
pub trait ChainQueries {
    /// Compiles a chain from the stored config entries. To wait for changes to the chain, a blocking query watches the
    /// topic of the `ConfigEntry` collection.
    fn discovery_chain(&self, question: &ChainRequest<'_>) -> QueryResult<Result<Chain, ChainError>>;
}

impl ChainQueries for State {
    fn discovery_chain(&self, question: &ChainRequest<'_>) -> QueryResult<Result<Chain, ChainError>> {
        let value = compile(&|kind, name| Entry::find(self, kind, name), question);
        QueryResult { index: self.last_document_change_index(Collection::ConfigEntry).max(1), value }
    }
}

struct Compiler<'a> {
    find: &'a EntryLookup<'a>,
    question: &'a ChainRequest<'a>,
    protocol: String,
    nodes: BTreeMap<String, Node>,
    targets: BTreeMap<String, Target>,
    changed: ChainOverrides,
}

impl Compiler<'_> {
    fn local_target_key(&self, service: &str, subset: &str) -> TargetKey {
        TargetKey {
            service: service.to_owned(),
            subset: subset.to_owned(),
            datacenter: self.question.datacenter.to_owned(),
            peer: String::new(),
        }
    }

    fn protocol_of(&self, service: &str) -> String {
        service_protocol(self.find, service)
    }

    /// Rejects a target whose protocol differs from the chain's.
    fn check_protocol(&self, target: &TargetKey) -> Result<(), ChainError> {
        // Skip the check for a peer's service, because only the peer knows that service's protocol.
        if !target.peer.is_empty() {
            return Ok(());
        }
        let service = &target.service;
        let found = self.protocol_of(service);
        match self.question.protocol.is_empty() && found != self.protocol {
            true => Err(ChainError::InconsistentProtocols {
                chain: self.question.service.to_owned(),
                service: service.clone(),
                found,
                expected: self.protocol.clone(),
            }),
            false => Ok(()),
        }
    }

    fn add_router_node(&mut self, service: &str) -> Result<String, ChainError> {
        let Some(router) = (self.find)(Kind::ServiceRouter, service) else {
            return self.add_splitter_node(service, &mut Vec::new());
        };
        let mut routes = Vec::new();
        for route in ServiceRouter::of(&router.members).routes {
            let wanted = route.destination.service;
            let subset = route.destination.subset;
            let wanted = if wanted.is_empty() { service } else { wanted };
            let next = match subset {
                "" => self.add_splitter_node(wanted, &mut Vec::new())?,
                subset => self.add_resolver_node(self.local_target_key(wanted, subset))?,
            };
            routes.push(Route { definition: encode_route(route.json), next_node: next });
        }
        // Requests that match no route go to the service itself.
        let rest = json!({
            "Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": {"Service": service, "Namespace": "default"},
        });
        let next = self.add_splitter_node(service, &mut Vec::new())?;
        routes.push(Route { definition: rest, next_node: next });
        Ok(self.add_node(Node::Router { name: format!("{service}.default"), routes }))
    }

    fn add_node(&mut self, node: Node) -> String {
        let id = node.id();
        self.nodes.insert(id.clone(), node);
        id
    }

    fn add_splitter_node(&mut self, service: &str, above: &mut Vec<String>) -> Result<String, ChainError> {
        if (self.find)(Kind::ServiceSplitter, service).is_none() {
            return self.add_resolver_node(self.local_target_key(service, ""));
        }
        let splits = self.flatten_splits(service, above)?;
        Ok(self.add_node(Node::Splitter { name: format!("{service}.default"), splits }))
    }

    /// Returns a splitter's splits, with nested splitters flattened.
    fn flatten_splits(&mut self, service: &str, above: &mut Vec<String>) -> Result<Vec<Split>, ChainError> {
        let Some(splitter) = (self.find)(Kind::ServiceSplitter, service) else {
            let next_node = self.add_resolver_node(self.local_target_key(service, ""))?;
            return Ok(vec![Split { definition: Value::Null, weight: 100.0, next_node }]);
        };
        above.push(service.to_owned());
        let mut shares = Vec::new();
        for split in ServiceSplitter::of(&splitter.members).splits {
            let ServiceSplit { weight, service: wanted, subset, .. } = split;
            let wanted = if wanted.is_empty() { service } else { wanted };
            if wanted == service || !subset.is_empty() {
                let next_node = self.add_resolver_node(self.local_target_key(wanted, subset))?;
                shares.push(Split {
                    definition: merge_split_header_changes(&split, &ServiceSplit::default()),
                    weight,
                    next_node,
                });
                continue;
            }
            if above.iter().any(|one| one == wanted) {
                above.push(wanted.to_owned());
                return Err(ChainError::CircularSplit(above.clone()));
            }
            for inner in self.flatten_splits(wanted, above)? {
                let definition = merge_split_header_changes(&ServiceSplit::decode(&inner.definition), &split);
                shares.push(Split { definition, weight: (weight * inner.weight).round() / 100.0, ..inner });
            }
        }
        above.pop();
        Ok(shares)
    }

    /// Follows all redirects, and returns the final target and its resolver entry.
    fn follow_redirects(&self, mut target: TargetKey) -> Result<(TargetKey, Option<Entry>), ChainError> {
        let mut seen = vec![target.clone()];
        loop {
            if !target.peer.is_empty() {
                break Ok((target, None));
            }
            let resolver = (self.find)(Kind::ServiceResolver, &target.service);
            let Some(entry) = &resolver else { break Ok((target, None)) };
            let mut next = target.clone();
            let ServiceResolver { redirect, default_subset, .. } = ServiceResolver::of(&entry.members);
            if let Some(redirect) = redirect {
                let service = redirect.service;
                let datacenter = redirect.datacenter;
                if !service.is_empty() && service != next.service {
                    next = TargetKey { service: service.to_owned(), subset: String::new(), ..next };
                }
                if !redirect.subset.is_empty() {
                    redirect.subset.clone_into(&mut next.subset);
                }
                if !datacenter.is_empty() {
                    datacenter.clone_into(&mut next.datacenter);
                }
                if !redirect.peer.is_empty() {
                    next = next.for_peer(redirect.peer);
                }
            }
            if next == target && next.subset.is_empty() && next.peer.is_empty() {
                default_subset.clone_into(&mut next.subset);
            }
            if next == target {
                break Ok((target, resolver));
            }
            if seen.contains(&next) {
                return Err(ChainError::CircularRedirect(seen.iter().chain([&next]).map(TargetKey::id).collect()));
            }
            seen.push(next.clone());
            target = next;
        }
    }

    fn add_resolver_node(&mut self, target: TargetKey) -> Result<String, ChainError> {
        let (target, entry) = self.follow_redirects(target)?;
        self.check_protocol(&target)?;
        let resolver = resolver_fields(entry.as_ref());
        let id = self.add_target(&target, &resolver)?;
        let said = resolver.connect_timeout.0;
        let mut timeout = if said.is_empty() { DEFAULT_CHAIN_CONNECT_TIMEOUT } else { said };
        let wanted = &*self.question.connect_timeout;
        if !wanted.is_empty() && wanted != timeout {
            timeout = wanted;
            self.changed.connect_timeout = wanted.to_owned();
        }
        let targets = self.add_failover_targets(&target, &resolver)?;
        let load_balancer = encode_load_balancer(resolver.load_balancer);
        let resolver = Resolver {
            connect_timeout: timeout.to_owned(),
            request_timeout: resolver.request_timeout.0.to_owned(),
            default: entry.is_none(),
            target: id.clone(),
            failover: (!targets.is_empty()).then_some(Failover { targets }),
        };
        Ok(self.add_node(Node::Resolver { name: id, resolver, load_balancer }))
    }

    /// Adds the failover targets of `target` to the chain and returns their IDs. A proxy tries them when `target` has
    /// no usable service instance.
    fn add_failover_targets(
        &mut self,
        target: &TargetKey,
        resolver: &ServiceResolver<'_>,
    ) -> Result<Vec<String>, ChainError> {
        let Some(to) = resolver.failover.get(&*target.subset).or_else(|| resolver.failover.get("*")) else {
            return Ok(Vec::new());
        };
        let other = |service: &str, subset: &str, datacenter: &str| {
            let own = if service.is_empty() || service == target.service { &*target.subset } else { "" };
            let or = |text: &str, otherwise: &str| if text.is_empty() { otherwise.to_owned() } else { text.to_owned() };
            TargetKey {
                service: or(service, &target.service),
                subset: or(subset, own),
                datacenter: or(datacenter, &target.datacenter),
                peer: String::new(),
            }
        };
        let datacenters = to.datacenters.iter().map(|datacenter| datacenter.unwrap_or_default());
        let mut others: Vec<TargetKey> =
            datacenters.map(|datacenter| other(to.service, to.subset, datacenter)).collect();
        others.extend(to.targets.iter().map(|part| {
            let other = other(part.service, part.subset, part.datacenter);
            if part.peer.is_empty() { other } else { other.for_peer(part.peer) }
        }));
        if others.is_empty() {
            others.push(other(to.service, to.subset, ""));
        }
        let mut ids = Vec::new();
        for other in others {
            let (other, resolver) = self.follow_redirects(other)?;
            self.check_protocol(&other)?;
            if other != *target {
                ids.push(self.add_target(&other, &resolver_fields(resolver.as_ref()))?);
            }
        }
        Ok(ids)
    }

    /// Adds a target to the chain and returns its ID.
    fn add_target(&mut self, target: &TargetKey, resolver: &ServiceResolver<'_>) -> Result<String, ChainError> {
        let subset = resolver.subsets.get(&*target.subset);
        if !target.subset.is_empty() && subset.is_none() {
            return Err(ChainError::UnknownSubset { service: target.service.clone(), subset: target.subset.clone() });
        }
        let id = target.id();
        let name = format!("{id}.internal.{}", self.question.trust_domain);
        let defaults = (self.find)(Kind::ServiceDefaults, &target.service).filter(|_| target.peer.is_empty());
        let defaults = defaults.as_ref().map(|entry| ServiceDefaults::of(&entry.members)).unwrap_or_default();
        let external = defaults.external_sni;
        let subset =
            subset.map(|subset| Subset { filter: subset.filter.to_owned(), only_passing: subset.only_passing });
        let compiled = Target {
            id: id.clone(),
            service: target.service.clone(),
            service_subset: target.subset.clone(),
            namespace: DEFAULT_NAMESPACE.to_owned(),
            datacenter: target.datacenter.clone(),
            peer: target.peer.clone(),
            mesh_gateway: self.mesh_gateway_for_target(target, &defaults),
            subset: subset.unwrap_or_default(),
            external: !external.is_empty(),
            sni: if external.is_empty() { name.clone() } else { external.to_owned() },
            name,
        };
        self.targets.insert(id.clone(), compiled);
        Ok(id)
    }

    /// Returns the mesh gateway setting for a target. The setting is empty unless the target is in a remote datacenter.
    fn mesh_gateway_for_target(&mut self, target: &TargetKey, defaults: &ServiceDefaults<'_>) -> MeshGateway {
        if target.datacenter == self.question.here || !target.peer.is_empty() {
            return MeshGateway::default();
        }
        let global = (self.find)(Kind::ProxyDefaults, "global");
        let said = match (defaults.mesh_gateway.mode, &global) {
            ("", Some(global)) => ProxyDefaults::of(&global.members).mesh_gateway.mode,
            (own, _) => own,
        };
        let wanted = &self.question.mesh_gateway;
        if !wanted.is_empty() && *wanted != said {
            self.changed.mesh_gateway.clone_from(wanted);
            return MeshGateway { mode: wanted.clone() };
        }
        MeshGateway { mode: said.to_owned() }
    }
}

/// Decodes a `service-resolver` entry. A missing entry has empty fields.
fn resolver_fields(entry: Option<&Entry>) -> ServiceResolver<'_> {
    entry.map(|entry| ServiceResolver::of(&entry.members)).unwrap_or_default()
}

/// Combines the header changes of a nested split (`inner`) with the changes of the split that leads to it (`outer`).
fn merge_split_header_changes(inner: &ServiceSplit<'_>, outer: &ServiceSplit<'_>) -> Value {
    let blocks = [
        ("RequestHeaders", inner.request_headers, outer.request_headers),
        ("ResponseHeaders", inner.response_headers, outer.response_headers),
    ];
    let combined = blocks.into_iter().filter_map(|(field, inner, outer)| {
        let changes = match (HeaderChanges::read(inner), HeaderChanges::read(outer)) {
            (Ok(inner), Ok(outer)) => inner.merge_with_outer_splitter(&outer).to_api_json(),
            // Keep invalid header changes as they are, so that proxies reject the requests for this split. Only an
            // earlier version of lictor can have stored such changes.
            (Err(_), _) => inner.clone(),
            (_, Err(_)) => outer.clone(),
        };
        (!changes.is_null()).then(|| (field.to_owned(), changes))
    });
    Some(combined.collect::<serde_json::Map<_, _>>()).filter(|fields| !fields.is_empty()).into()
}

#[cfg(test)]
mod tests;
