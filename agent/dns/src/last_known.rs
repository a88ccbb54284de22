//! Answers service lookups when neither a server nor a cache is able to answer, for example after a power cut.
//!
//! An answer combines two sources: this agent's own services with their current health, and the instances on other
//! nodes that a client agent saved after earlier lookups. If ACLs are enabled, the answer is filtered by the saved
//! permissions of the DNS token.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use agent_cluster::acl::{AccessControl, TokenPermissions, TokenPurpose};
use agent_cluster::last_known::{LastKnownResults, SavedResultHandle, digest_of};
use agent_cluster::views::Views;
use agent_core::digest::Digest;
use agent_core::last_known::{ResponseOrder, SavedResultKind};
use agent_core::state::catalog::{HealthInstance, SERF_HEALTH, TERMINATING_SERVICE_KIND};
use agent_core::state::command::{CatalogVerb, TxnOp};
use agent_core::state::tables::{Check, Node, Service, Status, fold_case};
use agent_core::state::{Command, Proposal, State, apply};
use agent_mesh_rules::instances::MeshInstances;
use agent_node_rules::local::{LocalService, LocalView};
use agent_query_rules::dns::name::{Question, parse};
use agent_query_rules::dns::{AnswerInputs, DnsConfig};
use agent_query_rules::prepared::Query;
use agent_query_rules::subscription::view::View as Instances;
use agent_query_rules::subscription::{Cursor, InstanceRecords, Subject, Update, UpdateBase};
use hickory_proto::op::ResponseCode;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::local::{queried_service, view_key};
use super::packet::decode;
use super::respond::{Transport, respond};

/// The maximum number of services that can be queued for saving.
const QUEUED_SERVICES_MAX: usize = 256;

/// A function that returns the services that this agent runs.
type LocalServicesFn = Box<dyn Fn() -> Arc<LocalView> + Send + Sync>;

/// The DNS fallback, which answers from local and saved data while no server can answer.
pub struct LastKnownDns {
    store: Arc<LastKnownResults>,
    access: Arc<AccessControl>,
    datacenter: String,
    node: Arc<Node>,
    local: OnceLock<LocalServicesFn>,
    permissions: SavedResultHandle,
    unsaved: Mutex<BTreeSet<Subject>>,
    looked_up: Notify,
    /// Maps a node to the last service lookup that found an instance on that node. The map is needed because an SRV
    /// record names the node, and many clients then look up the node's address.
    subjects_by_node: Mutex<BTreeMap<String, Subject>>,
}

impl LastKnownDns {
    /// Creates the DNS fallback for the agent that runs on `node`.
    pub fn new(store: Arc<LastKnownResults>, access: Arc<AccessControl>, datacenter: &str, node: Node) -> LastKnownDns {
        let permissions = store.handle_for(SavedResultKind::Restriction, &["DNS permissions"]);
        let (local, unsaved, looked_up, subjects_by_node) = Default::default();
        let datacenter = datacenter.to_owned();
        let node = Arc::new(node);
        LastKnownDns { store, access, datacenter, node, local, permissions, unsaved, looked_up, subjects_by_node }
    }

    /// Sets the source of the agent's own services, which are loaded after DNS has started. Only the first call has an
    /// effect.
    pub fn set_local_services(&self, view: impl Fn() -> Arc<LocalView> + Send + Sync + 'static) {
        self.local.get_or_init(|| Box::new(view));
    }

    /// Waits until a DNS lookup signals that there may be instances or permissions to save. Some lookups send no
    /// signal, for example if their service is already queued for saving.
    pub async fn wait_until_save_needed(&self) {
        self.looked_up.notified().await;
    }

    /// Requests that the DNS token's permissions be saved, after this server has handled a lookup. Does nothing if ACLs
    /// are disabled. Unlike a client agent, a server saves no instances.
    pub(super) fn schedule_token_permissions_save(&self) {
        if self.access.settings.enabled {
            self.looked_up.notify_one();
        }
    }

    /// Records that this client agent handled a lookup of `subject`, and queues that service for saving.
    pub(super) fn queue_service_for_saving(&self, subject: &Subject) {
        let mut unsaved = self.unsaved.lock();
        if unsaved.len() < QUEUED_SERVICES_MAX && !unsaved.contains(subject) {
            unsaved.insert(subject.clone());
            self.looked_up.notify_one();
        }
    }

    /// Saves the permissions that the servers apply to the DNS token `token`. If the token has an expiration time, its
    /// permissions are not saved, because the clock may be wrong after a power cut.
    pub async fn save_permissions(&self, token: &str, permissions: TokenPermissions) {
        let permissions = permissions.as_deref();
        let is_lasting = permissions.is_none_or(|resolved| resolved.expires_ms == 0);
        let value = postcard::to_vec(&permissions).ok().filter(|_| is_lasting);
        self.permissions.set(self.acl_context_digest(token), value, self.newest_response_order()).await;
    }

    /// Saves the instances of the services that were looked up since the last call.
    pub async fn save_instances(&self, views: &Views) {
        let subjects = std::mem::take(&mut *self.unsaved.lock());
        let token = self.access.token(TokenPurpose::Dns);
        for subject in subjects {
            let Some(reading) = views.peek(&view_key(subject.clone(), token.clone())) else { continue };
            let Some(view) = reading.contents.as_instances_view() else { continue };
            let instances = self.instances_to_save(&view.state, &subject);
            let is_worth_saving = !instances.is_empty() && reading.contents.expires_ms.is_none();
            let value = postcard::to_vec(&instances).ok().filter(|_| is_worth_saving);
            let slot = self.store.handle_for(SavedResultKind::DnsInstances, &storage_key_parts(&subject));
            slot.set(self.acl_context_digest(&token), value, self.newest_response_order()).await;
        }
    }

    /// Replaces a SERVFAIL response in `out` if the question is about a service with known instances, or about a node
    /// that hosts such an instance. Never answers NXDOMAIN, because the service may have instances that this agent does
    /// not know.
    pub(super) fn replace_servfail_with_fallback(
        &self,
        view: AnswerInputs<'_>,
        request: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) {
        if !has_response_code(out, ResponseCode::ServFail) {
            return;
        }
        let subject = queried_service(request, view.config, &self.datacenter);
        let Some(subject) = subject.or_else(|| self.find_service_on_queried_node(request, view.config)) else { return };
        let context = self.acl_context_digest(&self.access.token(TokenPurpose::Dns));
        let Some(state) = self.catalog_with_local_instances(&subject, self.saved_instances(&subject, &context)) else {
            return;
        };
        self.subjects_by_node.lock().extend(state.nodes.keys().map(|node| (node.clone(), subject.clone())));
        self.replace_with_fallback_answer(AnswerInputs { state: &state, ..view }, request, transport, out);
    }

    /// Replaces a false NXDOMAIN response in `out` with an answer that lists this agent's own instances.
    ///
    /// The NXDOMAIN counts as false if the catalog in `view` marks this agent as failed, because the agent is running.
    /// The catalog can stay wrong in this way while the servers have no quorum, because they cannot record the
    /// recovery.
    pub(super) fn replace_stale_nxdomain(
        &self,
        view: AnswerInputs<'_>,
        request: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) {
        let is_failure = |check: &Arc<Check>| check.id == SERF_HEALTH && check.status == Status::Critical;
        if has_response_code(out, ResponseCode::NXDomain)
            && view.state.node_checks(&self.node.name).value.iter().any(is_failure)
            && let Some(subject) = queried_service(request, view.config, &self.datacenter)
            && let Some(state) = self.catalog_with_local_instances(&subject, Vec::new())
        {
            self.replace_with_fallback_answer(AnswerInputs { state: &state, ..view }, request, transport, out);
        }
    }

    /// Returns the writes that take this agent's failed or removed instances out of the answer to `request`, and that the
    /// catalog may not show yet. Without a quorum, that lasts until the quorum returns. `state` has the prepared queries,
    /// if this agent is a server.
    pub(super) fn unsynced_writes(&self, request: &[u8], config: &DnsConfig, state: &State) -> Vec<Command> {
        let has_any =
            |local: &Arc<LocalView>| !local.unsynced_failures.is_empty() || !local.unsynced_removals.is_empty();
        let Some(local) = self.local.get().map(|view| view()).filter(has_any) else { return Vec::new() };
        let subject = queried_service(request, config, &self.datacenter);
        let Some(subject) = subject.or_else(|| service_of_prepared_query(request, config, state)) else {
            return Vec::new();
        };
        let own = instances_among(local.services.values(), &subject);
        let owners: BTreeSet<&str> = own.flat_map(|service| ["", &service.id]).collect();
        // A check whose service is not in the catalog is refused, and must not take the others with it.
        let fail = |check: &Check| Command::Txn(vec![TxnOp::Check { verb: CatalogVerb::Set, check: check.clone() }]);
        let remove = |service: &Service| Command::Deregister {
            node: self.node.name.clone(),
            service_id: Some(service.id.clone()),
            check_id: None,
        };
        let failures = owners.into_iter().flat_map(|owner| local.unsynced_failures_of(owner)).map(fail);
        failures.chain(instances_among(local.unsynced_removals.values(), &subject).map(remove)).collect()
    }

    /// Builds a new response to `request` from `view`. If that response is NOERROR, it replaces the one in `out`.
    ///
    /// The answer is filtered by the saved permissions of the DNS token.
    fn replace_with_fallback_answer(
        &self,
        view: AnswerInputs<'_>,
        request: &[u8],
        transport: Transport,
        out: &mut Vec<u8>,
    ) {
        let context = self.acl_context_digest(&self.access.token(TokenPurpose::Dns));
        let Some(permissions) = self.saved_permissions(&context) else { return };
        // A TTL of zero keeps resolvers from caching the stale answer.
        let config = DnsConfig { node_ttl_s: 0, service_ttl_s: BTreeMap::new(), ..view.config.clone() };
        let rights = permissions.as_ref().map(|resolved| &resolved.rights);
        let mut packet = Vec::new();
        respond(AnswerInputs { config: &config, rights, ..view }, request, transport, &mut packet);
        if has_response_code(&packet, ResponseCode::NoError) {
            *out = packet;
        }
    }

    fn find_service_on_queried_node(&self, request: &[u8], config: &DnsConfig) -> Option<Subject> {
        let request = decode(request).ok()?;
        let Question::Node { name, datacenter } = parse(&request.name, request.kind, config) else { return None };
        let is_local = datacenter.is_none_or(|named| named.eq_ignore_ascii_case(&self.datacenter));
        self.subjects_by_node.lock().get(&fold_case(name)).filter(|_| is_local).cloned()
    }

    fn acl_context_digest(&self, token: &str) -> Digest {
        let acl = &self.access.settings;
        digest_of(&[token, &self.datacenter, &format!("{:?}", acl.enabled.then_some(acl.default))])
    }

    /// Returns a `ResponseOrder` that marks a value as the newest, so that `self.store` never ignores it as outdated.
    ///
    /// The store's protection against outdated values is not needed for DNS. A single task saves all service instances
    /// and token permissions for DNS, so the values cannot arrive out of order.
    fn newest_response_order(&self) -> ResponseOrder {
        ResponseOrder { updates_at_request: self.store.current_update_count(), index: 0 }
    }

    /// Returns the permissions of the DNS token; `None` if they are unknown.
    fn saved_permissions(&self, context: &Digest) -> Option<TokenPermissions> {
        if !self.access.settings.enabled {
            return Some(None);
        }
        let permissions: Option<_> = postcard::from_bytes(&self.permissions.get(context)?.value).ok()?;
        Some(permissions.map(Arc::new))
    }

    fn saved_instances(&self, subject: &Subject, context: &Digest) -> Vec<InstanceRecords> {
        let saved = self.store.peek(&storage_key_parts(subject), context);
        saved.and_then(|record| postcard::from_bytes(&record.value).ok()).unwrap_or_default()
    }

    /// Returns a catalog with `instances` and the agent's own instances.
    fn catalog_with_local_instances(
        &self,
        subject: &Subject,
        mut instances: Vec<InstanceRecords>,
    ) -> Option<Arc<State>> {
        instances.extend(self.local_instances(&self.local.get()?(), subject));
        catalog_of(subject, instances)
    }

    fn local_instances(&self, local: &LocalView, subject: &Subject) -> Vec<InstanceRecords> {
        let services = instances_among(local.services.values(), subject);
        let instances = services.filter(|service| !local.blocked.contains(&service.id)).filter_map(|service| {
            let statuses = local.checks_of("").chain(local.checks_of(&service.id)).map(|known| known.check.status);
            let service = Arc::new(Service { node: self.node.name.clone(), ..service.clone() });
            healthy_instance(Arc::clone(&self.node), service, statuses)
        });
        instances.collect()
    }

    /// Returns the healthy instances on other nodes. If no instance is healthy, returns the instances that were healthy
    /// until their node failed. Those instances are worth saving because, in a power cut, other hosts may go down
    /// shortly before this host does.
    fn instances_to_save(&self, state: &State, subject: &Subject) -> Vec<InstanceRecords> {
        let instances = instances_of(state, subject);
        let has_healthy = instances.iter().any(|one| one.checks.iter().all(|check| check.status != Status::Critical));
        let others = instances.into_iter().filter(|one| !one.node.name.eq_ignore_ascii_case(&self.node.name));
        let healthy = others.filter_map(|HealthInstance { node, service, checks }| {
            let counted = checks.iter().filter(|check| has_healthy || check.id != SERF_HEALTH);
            healthy_instance(node, service, counted.map(|check| check.status))
        });
        healthy.collect()
    }
}

/// Returns `state` as it will be after `writes`.
pub(super) fn with_writes(state: &State, writes: Vec<Command>) -> State {
    let mut state = state.clone();
    for command in writes {
        let index = state.index + 1;
        apply(&mut state, index, &Proposal { id: 0, now_ms: 0, command });
    }
    state
}

fn service_of_prepared_query(request: &[u8], config: &DnsConfig, state: &State) -> Option<Subject> {
    let request = decode(request).ok()?;
    let Question::Query { name, .. } = parse(&request.name, request.kind, config) else { return None };
    let wanted = Query::find(state, name).ok()??.service;
    Subject::new(&wanted.service, wanted.connect)
}

fn instances_among<'a>(
    services: impl Iterator<Item = &'a Arc<LocalService>>,
    subject: &'a Subject,
) -> impl Iterator<Item = &'a Service> {
    services.map(|known| &known.service).filter(move |service| match subject {
        Subject::Service(name) => service.name.eq_ignore_ascii_case(name),
        // Skip terminating gateways, because only the servers know which services such a gateway represents.
        Subject::Connect(name) => service.kind != TERMINATING_SERVICE_KIND && service.accepts_mesh_traffic_for(name),
    })
}

fn instances_of(state: &State, subject: &Subject) -> Vec<HealthInstance> {
    match subject {
        Subject::Service(name) => state.health_instances(name, &[]).value,
        Subject::Connect(name) => state.mesh_instances(name),
    }
}

/// Returns a catalog that has only `instances`.
fn catalog_of(subject: &Subject, instances: Vec<InstanceRecords>) -> Option<Arc<State>> {
    let cursor = Cursor { publisher: 0, version: 0, state_index: 0, permissions: None, is_filtered: false };
    let update = Update { cursor, index: 1, pretty: false, base: UpdateBase::Empty, instances };
    Instances::with_update_applied(None, subject, update, usize::MAX).ok().map(|view| view.state)
}

fn has_response_code(packet: &[u8], code: ResponseCode) -> bool {
    packet.get(3).is_some_and(|flags| flags & 0x0f == code.low())
}

fn storage_key_parts(subject: &Subject) -> [&str; 2] {
    [if matches!(subject, Subject::Connect(_)) { "DNS connect" } else { "DNS service" }, subject.name()]
}

/// Builds the node, service and check records of a service instance. Returns `None` if the instance is critical.
///
/// The result has at most one check, which holds only the worst status. Check output is omitted because it changes
/// often, and check definitions because they may contain secrets.
fn healthy_instance(
    node: Arc<Node>,
    service: Arc<Service>,
    statuses: impl Iterator<Item = Status>,
) -> Option<InstanceRecords> {
    let problems: Vec<Status> = statuses.filter(|status| *status != Status::Passing).collect();
    if problems.contains(&Status::Critical) {
        return None;
    }
    let check = |status: &Status| {
        let node = node.name.clone();
        let id = service.id.clone();
        Arc::new(Check { node, service_id: id.clone(), id, status: *status, ..Check::default() })
    };
    let checks = problems.first().map(check).into_iter().collect();
    Some(InstanceRecords { node, service, checks })
}
