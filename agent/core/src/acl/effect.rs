//! Authorizes a write based on its effect. For every record that changes, the token needs write access to both the
//! record's old owner and its new owner.
//!
//! A service instance is owned by its service name. A check is owned by its service, or by its node if the check has no
//! service. A service ID or check ID grants no permissions. Anti-entropy and the catalog, transaction and agent
//! endpoints all use this module to authorize writes.

#[doc(hidden)]
pub mod test_harness;
#[cfg(test)]
mod tests;

use super::record::ANONYMOUS_ACCESSOR_ID;
use super::rules::ResourceKind;
use super::{Access, Permissions, ResolvedToken, Resource};
use crate::state::catalog::{NODE_MAINTENANCE_ID, SERF_HEALTH, SERVER_SERVICE, SERVICE_MAINTENANCE_PREFIX};
use crate::state::command::{CatalogVerb, KvOp, Register, TxnOp};
use crate::state::tables::{Check, Node, Service, fold_case};
use crate::state::{Command, Proposal, State, apply};

/// The permission that a request lacks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("Permission denied: Missing {} on {name}", self.permission())]
pub struct MissingPermission {
    access: Access,
    kind: ResourceKind,
    name: String,
}

impl MissingPermission {
    /// The lack of this access to this resource.
    #[must_use]
    pub fn new(access: Access, resource: Resource<'_>) -> Self {
        let (kind, name) = resource.rule_kind_and_name();
        MissingPermission { access, kind, name: name.to_owned() }
    }

    /// The denial of a request with this token, in the form that current Consul versions use.
    #[must_use]
    pub fn message_for(&self, token: Option<&ResolvedToken>) -> String {
        let subject = match token {
            Some(token) if token.rights.is_intersection() => "the token or the site connection's policy".to_owned(),
            Some(token) if token.accessor == ANONYMOUS_ACCESSOR_ID => "anonymous token".to_owned(),
            Some(token) if !token.accessor.is_empty() => format!("token with AccessorID '{}'", token.accessor),
            _ => "the token".to_owned(),
        };
        let has_name = !self.name.is_empty() || self.kind == ResourceKind::Key;
        let resource = if has_name { format!(" on {:?}", self.name) } else { String::new() };
        format!("Permission denied: {subject} lacks permission '{}'{resource}", self.permission())
    }

    fn permission(&self) -> String {
        let access = match self.access {
            Access::Read => "read",
            Access::List => "list",
            Access::Write => "write",
        };
        format!("{}:{access}", self.kind.resource_keyword())
    }
}

/// Whether a write is allowed.
pub type Decision = Result<(), MissingPermission>;

/// Authorizes the writes of one sender, based on the sender's token and certificate.
#[derive(Clone, Copy, Debug)]
pub struct WriteAuthorizer<'a> {
    /// The permissions of the sender's token.
    pub rights: &'a Permissions,
    /// The node that the sender's certificate names. The sender has `node:write` on that node without a token.
    pub own_node: Option<&'a str>,
}

impl<'a> WriteAuthorizer<'a> {
    /// Creates an authorizer for a sender that is identified only by its token.
    #[must_use]
    pub fn new(rights: &'a Permissions) -> Self {
        WriteAuthorizer { rights, own_node: None }
    }

    /// Authorizes a change of the replicated state.
    ///
    /// # Errors
    /// Returns the first permission that the sender lacks.
    pub fn authorize_command(&self, state: &State, command: &Command) -> Decision {
        match command {
            Command::Register(register) => self.authorize_registration(state, register),
            Command::Deregister { node, service_id, check_id } => self.require_node_write(node).or_else(|missing| {
                let records = NodeRecordSource::Catalog(state, node);
                match (service_id, check_id) {
                    (Some(id), _) => self.require_service_or_node_write(records, id),
                    (None, Some(id)) => {
                        self.require_service_or_node_write(records, &records.find_check(id).ok_or(missing)?.service_id)
                    }
                    (None, None) => Err(missing),
                }
            }),
            Command::Kv(op) => self.authorize_kv_op(op),
            Command::SessionCreate(session) => self.require(Access::Write, Resource::Session(&session.node)),
            Command::SessionDestroy { id } => self.authorize_session_write(state, id),
            Command::Txn(ops) => self.authorize_transaction(state, ops).into_iter().collect(),
            // Require `acl:write` as a safeguard, because these commands can change anything. Normally they come from
            // the servers themselves, or from endpoints that do their own authorization.
            Command::TombstoneReap { .. }
            | Command::Autopilot { .. }
            | Command::PluginChunk { .. }
            | Command::PluginSet { .. }
            | Command::PluginRemove { .. }
            | Command::Documents(_)
            | Command::ApplyBundle(_)
            | Command::Restore(_)
            | Command::Recover(_) => self.require(Access::Write, Resource::Acl),
        }
    }

    /// Authorizes a transaction and returns one decision per operation. Each operation is checked against the state
    /// that results from the preceding operations. Reads are allowed: the caller filters their results.
    pub fn authorize_transaction(&self, state: &State, ops: &[TxnOp]) -> Vec<Decision> {
        let mut draft = state.clone();
        let decide = |op: &TxnOp| {
            self.authorize_txn_op(&draft, op)?;
            if let Some(op) = to_unconditional_catalog_write(op) {
                apply(&mut draft, state.index + 1, &Proposal { id: 0, now_ms: 0, command: Command::Txn(vec![op]) });
            }
            Ok(())
        };
        ops.iter().map(decide).collect()
    }

    fn authorize_registration(&self, state: &State, register: &Register) -> Decision {
        let Register { node, skip_node_update, service, checks } = register;
        let known = state.nodes.get(&fold_case(&node.name));
        if known.is_none_or(|known| !skip_node_update && !is_same_node(known, node)) {
            self.authorize_node_write(state, node)?;
        } else if service.is_none() && checks.is_empty() {
            // Require `node:write` even though nothing changes, because the command would still be written to the Raft
            // log.
            self.require_node_write(&node.name)?;
        }
        let records = NodeRecordSource::Catalog(state, &node.name);
        service.iter().try_for_each(|service| self.authorize_service_write(records, service))?;
        let included = service.as_ref().map(|service| id_or_name(&service.id, &service.name));
        checks.iter().try_for_each(|check| {
            if included != Some(&check.service_id) {
                self.require_service_or_node_write(records, &check.service_id)?;
            }
            self.authorize_check_write(records, id_or_name(&check.id, &check.name), included)
        })
    }

    fn authorize_txn_op(&self, state: &State, op: &TxnOp) -> Decision {
        match op {
            TxnOp::Kv(op) => self.authorize_kv_op(op),
            TxnOp::KvCheckIndex { key, .. } | TxnOp::KvCheckSession { key, .. } | TxnOp::KvCheckNotExists { key } => {
                self.require(Access::Read, Resource::Key(key))
            }
            TxnOp::KvGet { .. }
            | TxnOp::KvGetOrEmpty { .. }
            | TxnOp::KvGetTree { .. }
            | TxnOp::Node { verb: CatalogVerb::Get, .. }
            | TxnOp::Service { verb: CatalogVerb::Get, .. }
            | TxnOp::Check { verb: CatalogVerb::Get, .. } => Ok(()),
            TxnOp::Node { node, .. } => self.authorize_node_write(state, node),
            TxnOp::Service { service, .. } => {
                self.authorize_service_write(NodeRecordSource::Catalog(state, &service.node), service)
            }
            TxnOp::Check { check, .. } => {
                let records = NodeRecordSource::Catalog(state, &check.node);
                self.require_service_or_node_write(records, &check.service_id)?;
                // The request may name the check's service in `service_name`. That name is not stored, because a check
                // takes the name from its service instance. Consul still requires write access to the name in the
                // request, so do the same.
                if !check.service_id.is_empty() && !check.service_name.is_empty() {
                    self.require_write_by_service_name(records, &check.service_name)?;
                }
                self.authorize_check_write(records, id_or_name(&check.id, &check.name), None)
            }
            TxnOp::SessionDelete { id } => self.authorize_session_write(state, id),
        }
    }

    /// Authorizes a node write. Registering a known node ID under a new name removes the old node, so the old node must
    /// be writable too.
    fn authorize_node_write(&self, state: &State, node: &Node) -> Decision {
        self.require_node_write(&node.name)?;
        let renamed = state.node_ids.get(&fold_case(&node.id)).filter(|name| **name != fold_case(&node.name));
        renamed.and_then(|name| state.nodes.get(name)).map_or(Ok(()), |old| self.require_node_write(&old.name))
    }

    /// Authorizes a service write. A proxy receives the traffic of its destination service, so registering a proxy also
    /// requires write access to the destination.
    pub fn authorize_service_write(&self, records: NodeRecordSource<'_>, service: &Service) -> Decision {
        self.require_write_by_service_name(records, &service.name)?;
        let id = id_or_name(&service.id, &service.name);
        self.authorize_existing_service(records, id)?;
        if id == SERVER_SERVICE {
            self.require_write_by_service_name(records, SERVER_SERVICE)?;
        }
        service.proxy_destination().map_or(Ok(()), |name| self.require(Access::Write, Resource::Service(&name)))
    }

    /// Authorizes a write to the check with the ID `id`.
    ///
    /// Some check IDs are reserved for built-in checks: `serfHealth` and the maintenance checks. To write such a check,
    /// the token needs write access to the node or service that the check is for. This applies even if the check does
    /// not exist yet.
    ///
    /// `included` is the ID of the service that the same request registers, if any. That service is already authorized.
    pub fn authorize_check_write(&self, records: NodeRecordSource<'_>, id: &str, included: Option<&str>) -> Decision {
        self.authorize_existing_check(records, id)?;
        match id.strip_prefix(SERVICE_MAINTENANCE_PREFIX) {
            Some(service_id) if included != Some(service_id) => self.require_service_or_node_write(records, service_id),
            None if id == SERF_HEALTH || id == NODE_MAINTENANCE_ID => self.require_node_write(records.node_name()),
            Some(_) | None => Ok(()),
        }
    }

    /// Requires write access to the owner of the check `id`, if that check exists.
    pub fn authorize_existing_check(&self, records: NodeRecordSource<'_>, id: &str) -> Decision {
        records.find_check(id).map_or(Ok(()), |check| self.require_service_or_node_write(records, &check.service_id))
    }

    /// Requires write access to the service of the instance `id`, if that instance exists.
    pub fn authorize_existing_service(&self, records: NodeRecordSource<'_>, id: &str) -> Decision {
        records.find_service(id).map_or(Ok(()), |service| self.require_write_by_service_name(records, &service.name))
    }

    /// Requires write access to the service that the instance `service_id` belongs to. If there is no such instance,
    /// requires write access to the node.
    pub fn require_service_or_node_write(&self, records: NodeRecordSource<'_>, service_id: &str) -> Decision {
        self.require_write_by_service_name(
            records,
            records.find_service(service_id).map_or("", |service| &service.name),
        )
    }

    /// Requires write access to a service, or to the node if `name` is empty.
    pub fn require_write_by_service_name(&self, records: NodeRecordSource<'_>, name: &str) -> Decision {
        match name {
            "" => self.require_node_write(records.node_name()),
            name => self.require(Access::Write, Resource::Service(name)),
        }
    }

    /// Requires write access to a node, unless it is the sender's own.
    pub fn require_node_write(&self, name: &str) -> Decision {
        match self.own_node {
            Some(own) if own.eq_ignore_ascii_case(name) => Ok(()),
            _ => self.require(Access::Write, Resource::Node(name)),
        }
    }

    fn authorize_kv_op(&self, op: &KvOp) -> Decision {
        let resource = match op {
            KvOp::DeleteTree { prefix } => Resource::KeyPrefix(prefix),
            KvOp::Delete { key } | KvOp::DeleteCas { key, .. } => Resource::Key(key),
            KvOp::Set(write) | KvOp::Cas { write, .. } | KvOp::Lock { write, .. } | KvOp::Unlock { write, .. } => {
                Resource::Key(&write.key)
            }
        };
        self.require(Access::Write, resource)
    }

    fn authorize_session_write(&self, state: &State, id: &str) -> Decision {
        state.session(id).value.map_or(Ok(()), |session| self.require(Access::Write, Resource::Session(&session.node)))
    }

    /// Requires one permission of the token.
    pub fn require(&self, access: Access, resource: Resource<'_>) -> Decision {
        if self.rights.allows(access, resource) {
            return Ok(());
        }
        Err(MissingPermission::new(access, resource))
    }
}

/// The services and checks that are registered with an agent.
pub trait AgentRecords {
    /// The instance with this ID.
    fn registered_service(&self, id: &str) -> Option<&Service>;

    /// The check with this ID.
    fn registered_check(&self, id: &str) -> Option<&Check>;
}

/// Where to look up a node's services and checks, as they are before a write: in the catalog or at the agent. The
/// string is the node's name.
#[derive(Clone, Copy)]
pub enum NodeRecordSource<'a> {
    /// In the catalog.
    Catalog(&'a State, &'a str),
    /// At the agent.
    Agent(&'a dyn AgentRecords, &'a str),
}

impl<'a> NodeRecordSource<'a> {
    fn node_name(self) -> &'a str {
        let (NodeRecordSource::Catalog(_, node) | NodeRecordSource::Agent(_, node)) = self;
        node
    }

    /// The instance with this ID.
    pub fn find_service(self, id: &str) -> Option<&'a Service> {
        match self {
            NodeRecordSource::Catalog(state, node) => {
                state.services.get(&(fold_case(node), id.to_owned())).map(|found| &**found)
            }
            NodeRecordSource::Agent(agent, _) => agent.registered_service(id),
        }
    }

    fn find_check(self, id: &str) -> Option<&'a Check> {
        match self {
            NodeRecordSource::Catalog(state, node) => {
                state.checks.get(&(fold_case(node), id.to_owned())).map(|found| &**found)
            }
            NodeRecordSource::Agent(agent, _) => agent.registered_check(id),
        }
    }
}

/// Returns `id`, or `name` if `id` is empty, because a record without an ID is stored under its name.
fn id_or_name<'a>(id: &'a str, name: &'a str) -> &'a str {
    if id.is_empty() { name } else { id }
}

fn is_same_node(known: &Node, node: &Node) -> bool {
    let Node { id, name, address, tagged_addresses, meta, create_index: _, modify_index: _ } = known;
    (id, name, address, tagged_addresses, meta)
        == (&node.id, &node.name, &node.address, &node.tagged_addresses, &node.meta)
}

/// Converts a catalog write to the same write without its check-and-set condition. Returns `None` for other operations.
///
/// `authorize_transaction` applies each write to a copy of the state, so that it can check the next operation against
/// the result. It can assume that every condition holds: if one fails, the real transaction changes nothing.
fn to_unconditional_catalog_write(op: &TxnOp) -> Option<TxnOp> {
    let mut op = op.clone();
    let (TxnOp::Node { verb, .. } | TxnOp::Service { verb, .. } | TxnOp::Check { verb, .. }) = &mut op else {
        return None;
    };
    *verb = match verb {
        CatalogVerb::Get => return None,
        CatalogVerb::Set | CatalogVerb::Cas => CatalogVerb::Set,
        CatalogVerb::Delete | CatalogVerb::DeleteCas => CatalogVerb::Delete,
    };
    Some(op)
}
