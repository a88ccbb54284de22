//! Atomic transactions.
//!
//! Operations run in order on a copy of the state, and each sees the effects of earlier ones. All failed operations are
//! reported, and any failure discards the copy. Error messages match Consul's, because clients depend on them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::command::{Refusal, Reply, UUID_TEXT_BYTES};
use super::kv::{KvOp, KvOutcome};
use super::tables::{Check, Index, KvEntry, Node, Service, SessionId, fold_case};
use super::write::WriteContext;

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnOp {
    /// A KV write. If the same write would return `false` outside a transaction, the transaction fails.
    Kv(KvOp),
    /// `get`: fails if the key is missing.
    KvGet {
        /// The key.
        key: String,
    },
    /// `get-or-empty`: returns an entry without a value if the key is missing.
    KvGetOrEmpty {
        /// The key.
        key: String,
    },
    /// `get-tree`: reads all keys with a prefix.
    KvGetTree {
        /// The prefix.
        prefix: String,
    },
    /// `check-index`: fails unless the key has the expected modify index.
    KvCheckIndex {
        /// The key.
        key: String,
        /// The expected modify index.
        index: Index,
    },
    /// `check-session`: fails unless the session holds the key's lock.
    KvCheckSession {
        /// The key.
        key: String,
        /// The session that must hold the lock.
        session: SessionId,
    },
    /// `check-not-exists`: fails if the key exists.
    KvCheckNotExists {
        /// The key.
        key: String,
    },
    /// An operation on a node.
    Node {
        /// The operation.
        verb: CatalogVerb,
        /// The node. `get` and `delete` read only its name or ID.
        node: Node,
    },
    /// An operation on a service instance. The instance's record names its node.
    Service {
        /// The operation.
        verb: CatalogVerb,
        /// The instance. `get` and `delete` read only its node and ID.
        service: Service,
    },
    /// An operation on a check. The check's record names its node.
    Check {
        /// The operation.
        verb: CatalogVerb,
        /// The check. `get` and `delete` read only its node and ID.
        check: Check,
    },
    /// The session verb `delete`: destroys a session.
    SessionDelete {
        /// The session.
        id: SessionId,
    },
}

/// A transaction's operation on a catalog record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogVerb {
    /// Read the record; fail if it is missing.
    Get,
    /// Write the record.
    Set,
    /// Write the record if the modify index matches.
    Cas,
    /// Remove the record.
    Delete,
    /// Remove the record if the modify index matches.
    DeleteCas,
}

/// A record that a transaction read or wrote.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnResult {
    /// A KV entry. As in Consul, writes return it without its value.
    Kv(Arc<KvEntry>),
    /// A node.
    Node(Arc<Node>),
    /// A service instance.
    Service(Arc<Service>),
    /// A check.
    Check(Arc<Check>),
}

/// The failure of one operation in a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnFailure {
    /// The operation's zero-based position.
    pub op_index: u32,
    /// Consul's error message.
    pub what: String,
}

/// Runs a transaction.
pub(super) fn run(write: &mut WriteContext<'_>, ops: &[TxnOp]) -> Reply {
    let malformed = validate_ops(ops);
    if !malformed.is_empty() {
        return Reply::TxnRefused(malformed);
    }
    let outcome = write.run_atomically(|draft| {
        let mut results = Vec::new();
        let mut failures = Vec::new();
        for (op_index, op) in ops.iter().enumerate() {
            if let Err(what) = draft.apply_txn_op(op, &mut results) {
                failures.push(failure(op_index, what));
            }
        }
        if failures.is_empty() { Ok(results) } else { Err(failures) }
    });
    outcome.map_or_else(Reply::TxnRefused, Reply::Txn)
}

/// Validates operations independently of the state. As in Consul, if any operation is malformed, only the validation
/// errors are reported and no operation runs.
pub fn validate_ops(ops: &[TxnOp]) -> Vec<TxnFailure> {
    let faults =
        ops.iter().enumerate().filter_map(|(op_index, op)| Some(failure(op_index, validation_error(op)?.to_string())));
    faults.collect()
}

fn failure(op_index: usize, what: String) -> TxnFailure {
    TxnFailure { op_index: u32::try_from(op_index).unwrap_or(u32::MAX), what }
}

fn validation_error(op: &TxnOp) -> Option<&'static str> {
    match op {
        TxnOp::Kv(KvOp::DeleteTree { .. }) | TxnOp::Check { .. } | TxnOp::SessionDelete { .. } => None,
        TxnOp::Kv(op) => key_of(op).is_empty().then_some("Must provide key"),
        TxnOp::KvGet { key }
        | TxnOp::KvGetOrEmpty { key }
        | TxnOp::KvGetTree { prefix: key }
        | TxnOp::KvCheckIndex { key, .. }
        | TxnOp::KvCheckSession { key, .. }
        | TxnOp::KvCheckNotExists { key } => key.is_empty().then_some("Must provide key"),
        TxnOp::Node { verb: CatalogVerb::Get, .. } | TxnOp::Service { verb: CatalogVerb::Get, .. } => None,
        TxnOp::Node { node, .. } if node.name.is_empty() => Some("Must provide node"),
        TxnOp::Node { node, .. } => (!node.id.is_empty() && node.id.len() != UUID_TEXT_BYTES)
            .then_some("Bad node ID: uuid string is wrong length"),
        TxnOp::Service { service, .. } => {
            (!service.id.is_empty() && service.name.is_empty()).then_some("Must provide service name with ID")
        }
    }
}

fn key_of(op: &KvOp) -> &str {
    match op {
        KvOp::Set(write) | KvOp::Cas { write, .. } | KvOp::Lock { write, .. } | KvOp::Unlock { write, .. } => {
            &write.key
        }
        KvOp::Delete { key } | KvOp::DeleteCas { key, .. } | KvOp::DeleteTree { prefix: key } => key,
    }
}

impl WriteContext<'_> {
    fn apply_txn_op(&mut self, op: &TxnOp, results: &mut Vec<TxnResult>) -> Result<(), String> {
        match op {
            TxnOp::Kv(op) => results.extend(self.apply_txn_kv_op(op)?.map(TxnResult::Kv)),
            TxnOp::KvGet { key } => {
                let entry = self.state.kv.get(key).ok_or_else(|| format!("key {key:?} doesn't exist"))?;
                results.push(TxnResult::Kv(entry.clone()));
            }
            TxnOp::KvGetOrEmpty { key } => {
                let absent = || Arc::new(KvEntry { key: key.clone(), ..KvEntry::default() });
                results.push(TxnResult::Kv(self.state.kv.get(key).cloned().unwrap_or_else(absent)));
            }
            TxnOp::KvGetTree { prefix } => {
                results.extend(self.state.kv.entries_with_prefix(prefix).map(|entry| TxnResult::Kv(entry.clone())));
            }
            TxnOp::KvCheckIndex { key, index } => results.push(TxnResult::Kv(self.verify_key_index(key, *index)?)),
            TxnOp::KvCheckSession { key, session } => {
                results.push(TxnResult::Kv(self.verify_key_session(key, session)?))
            }
            TxnOp::KvCheckNotExists { key } => {
                if self.state.kv.contains_key(key) {
                    return Err(format!("key {key:?} exists"));
                }
            }
            TxnOp::Node { verb, node } => results.extend(self.apply_txn_node_op(*verb, node)?.map(TxnResult::Node)),
            TxnOp::Service { verb, service } => {
                results.extend(self.apply_txn_service_op(*verb, service)?.map(TxnResult::Service))
            }
            TxnOp::Check { verb, check } => {
                results.extend(self.apply_txn_health_check_op(*verb, check)?.map(TxnResult::Check))
            }
            TxnOp::SessionDelete { id } => self.end_session(id),
        }
        Ok(())
    }

    /// Runs a KV operation. A write returns the resulting entry without its value, and a deletion returns `None`.
    fn apply_txn_kv_op(&mut self, op: &KvOp) -> Result<Option<Arc<KvEntry>>, String> {
        let key = key_of(op);
        let outcome = self.apply_kv_op(op).map_err(refusal_message)?;
        let verb = match op {
            KvOp::Set(_) | KvOp::Cas { .. } => "set",
            KvOp::Lock { .. } => "lock",
            KvOp::Unlock { .. } => "unlock",
            KvOp::Delete { .. } | KvOp::DeleteCas { .. } | KvOp::DeleteTree { .. } => "delete",
        };
        match outcome {
            KvOutcome::Done if verb == "delete" => Ok(None),
            KvOutcome::Done => Ok(self.state.kv.get(key).map(|entry| without_value(entry))),
            KvOutcome::StaleIndex => Err(format!("failed to {verb} key {key:?}, index is stale")),
            KvOutcome::LockHeld => Err(format!("failed to lock key {key:?}, lock is already held")),
            KvOutcome::LockDelay => Err(format!("failed to lock key {key:?} due to lock delay")),
            KvOutcome::NotHolder => {
                Err(format!("failed to unlock key {key:?}, lock isn't held, or is held by another session"))
            }
        }
    }

    fn verify_key_index(&self, key: &str, index: Index) -> Result<Arc<KvEntry>, String> {
        match self.state.kv.get(key) {
            None => Err(format!("failed to check index, key {key:?} doesn't exist")),
            Some(entry) if entry.modify_index != index => Err(format!(
                "failed index check for key {key:?}, current modify index {} != {index}",
                entry.modify_index
            )),
            Some(entry) => Ok(without_value(entry)),
        }
    }

    fn verify_key_session(&self, key: &str, session: &str) -> Result<Arc<KvEntry>, String> {
        match self.state.kv.get(key) {
            None => Err(format!("failed to check session, key {key:?} doesn't exist")),
            Some(entry) if entry.session != session => {
                Err(format!("failed session check for key {key:?}, current session {:?} != {session:?}", entry.session))
            }
            Some(entry) => Ok(without_value(entry)),
        }
    }

    fn apply_txn_node_op(&mut self, verb: CatalogVerb, node: &Node) -> Result<Option<Arc<Node>>, String> {
        let name = fold_case(&node.name);
        let what = format!("node {:?}", node.name);
        let at = self.state.nodes.get(&name).map(|existing| existing.modify_index);
        if !verify_cas_condition(verb, &what, at, node.modify_index)? {
            self.remove_node(&name);
            return Ok(None);
        }
        if verb == CatalogVerb::Get {
            let wanted =
                if node.id.is_empty() { Some(name) } else { self.state.node_ids.get(&fold_case(&node.id)).cloned() };
            let found = wanted.and_then(|name| self.state.nodes.get(&name).cloned());
            return found.map(Some).ok_or_else(|| format!("{what} doesn't exist"));
        }
        self.put_node(node).map_err(refusal_message)?;
        Ok(self.state.nodes.get(&name).cloned())
    }

    fn apply_txn_service_op(&mut self, verb: CatalogVerb, service: &Service) -> Result<Option<Arc<Service>>, String> {
        let id = if service.id.is_empty() { &service.name } else { &service.id };
        let key = (fold_case(&service.node), id.clone());
        let what = format!("service {id:?} on node {:?}", service.node);
        let at = self.state.services.get(&key).map(|existing| existing.modify_index);
        if !verify_cas_condition(verb, &what, at, service.modify_index)? {
            self.remove_service(&key.0, id);
            return Ok(None);
        }
        if verb != CatalogVerb::Get {
            self.put_service(service).map_err(refusal_message)?;
        }
        self.state.services.get(&key).cloned().map(Some).ok_or_else(|| format!("{what} doesn't exist"))
    }

    fn apply_txn_health_check_op(&mut self, verb: CatalogVerb, check: &Check) -> Result<Option<Arc<Check>>, String> {
        let id = if check.id.is_empty() { &check.name } else { &check.id };
        let key = (fold_case(&check.node), id.clone());
        let what = format!("check {id:?} on node {:?}", check.node);
        let at = self.state.checks.get(&key).map(|existing| existing.modify_index);
        if !verify_cas_condition(verb, &what, at, check.modify_index)? {
            self.remove_check(&key.0, id);
            return Ok(None);
        }
        if verb != CatalogVerb::Get {
            self.put_check(check).map_err(refusal_message)?;
        }
        self.state.checks.get(&key).cloned().map(Some).ok_or_else(|| format!("{what} doesn't exist"))
    }
}

/// Checks the CAS condition of `verb`, if it has one, and returns whether `verb` keeps the record (`true`) or deletes
/// it (`false`).
///
/// `at` is the record's modify index, or `None` if the record is missing. `wanted` is the index that the client
/// expects.
fn verify_cas_condition(verb: CatalogVerb, what: &str, at: Option<Index>, wanted: Index) -> Result<bool, String> {
    match verb {
        CatalogVerb::Get | CatalogVerb::Set => Ok(true),
        CatalogVerb::Cas if at.unwrap_or(0) == wanted => Ok(true),
        CatalogVerb::Cas => Err(format!("failed to set {what}, index is stale")),
        CatalogVerb::Delete => Ok(false),
        CatalogVerb::DeleteCas if at == Some(wanted) => Ok(false),
        CatalogVerb::DeleteCas => Err(format!("failed to delete {what}, index is stale")),
    }
}

fn without_value(entry: &KvEntry) -> Arc<KvEntry> {
    Arc::new(KvEntry { value: Arc::from([]), ..entry.clone() })
}

fn refusal_message(refusal: Refusal) -> String {
    refusal.to_string()
}

#[cfg(test)]
mod tests;
