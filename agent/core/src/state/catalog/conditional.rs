//! Makes a write conditional on the services and checks that it replaces or removes.
//!
//! A write is authorized against one state and applied to a later one. In between, a record can get another owner or a
//! newer status. The write therefore enters the log as a transaction with check-and-set operations, which servers of
//! every version understand.

use std::collections::BTreeSet;

use super::Register;
use crate::state::tables::{Check, Index, Node, Service, fold_case};
use crate::state::txn::{CatalogVerb, TxnFailure, TxnOp, validate_ops};
use crate::state::{Command, Proposal, Reply, State, apply};

/// A write that fails if one of its services or checks has changed since it was prepared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConditionalWrite {
    /// The command to propose.
    pub command: Command,
    /// The index of the last change to any of the records.
    pub modify_index: Index,
    /// The number of leading operations that only test a record.
    tests: usize,
    /// The position of each other operation in the caller's transaction; `None` if the caller sent no transaction.
    positions: Option<Vec<u32>>,
}

impl ConditionalWrite {
    /// Prepares `command`. `state` must have every acknowledged write.
    ///
    /// # Errors
    /// Returns the reply to a registration that `state` refuses.
    pub fn prepare(state: &State, command: &Command) -> Result<ConditionalWrite, Reply> {
        let ops = match command {
            Command::Register(register) if register.service.is_some() || !register.checks.is_empty() => {
                // A transaction has other error messages than a registration.
                match apply(
                    &mut state.clone(),
                    state.index + 1,
                    &Proposal { id: 0, now_ms: 0, command: command.clone() },
                )
                .reply
                {
                    Reply::Done => registration_ops(state, register),
                    refusal => return Err(refusal),
                }
            }
            Command::Deregister { node, service_id: Some(id), .. } => {
                let service = Service { node: node.clone(), id: id.clone(), name: id.clone(), ..Service::default() };
                vec![TxnOp::Service { verb: CatalogVerb::Delete, service }]
            }
            Command::Deregister { node, check_id: Some(id), .. } => {
                let check = Check { node: node.clone(), id: id.clone(), ..Check::default() };
                vec![TxnOp::Check { verb: CatalogVerb::Delete, check }]
            }
            Command::Txn(ops) => ops.clone(),
            _ => Vec::new(),
        };
        let is_transaction = matches!(command, Command::Txn(_));
        if ops.is_empty() || !validate_ops(&ops).is_empty() {
            let positions = is_transaction.then(|| (0..).take(ops.len()).collect());
            return Ok(ConditionalWrite { command: command.clone(), modify_index: 0, tests: 0, positions });
        }
        let write = ConditionalWrite::of_transaction(state, ops);
        Ok(ConditionalWrite { positions: write.positions.filter(|_| is_transaction), ..write })
    }

    fn of_transaction(state: &State, ops: Vec<TxnOp>) -> ConditionalWrite {
        let mut tests = Vec::new();
        let mut writes = Vec::new();
        let mut positions = Vec::new();
        let mut covered = BTreeSet::new();
        let mut modify_index = 0;
        for (position, mut op) in (0..).zip(ops) {
            if let Some(record) = ChangedRecord::of(state, &mut op).filter(|record| !covered.contains(&record.key)) {
                let ChangedRecord { key, verb, expected_index, stored } = record;
                modify_index = modify_index.max(stored.as_ref().map_or(0, |(index, _)| *index));
                match (stored, *verb) {
                    (Some((index, _)), CatalogVerb::Set) if position == 0 => {
                        (*verb, *expected_index) = (CatalogVerb::Cas, index)
                    }
                    (Some((index, _)), CatalogVerb::Delete) if position == 0 => {
                        (*verb, *expected_index) = (CatalogVerb::DeleteCas, index)
                    }
                    // An earlier operation can change the record: the tags of a service are copied to its checks.
                    (Some((_, test)), _) => tests.push(test),
                    (None, CatalogVerb::Set) => (*verb, *expected_index) = (CatalogVerb::Cas, 0),
                    (None, CatalogVerb::Delete) => continue,
                    // The caller must not guess the index of a record that does not exist yet.
                    (None, _) if *expected_index > 0 => *expected_index = Index::MAX,
                    (None, _) => {}
                }
                covered.insert(key);
            }
            writes.push(op);
            positions.push(position);
        }
        let count = tests.len();
        tests.append(&mut writes);
        ConditionalWrite { command: Command::Txn(tests), modify_index, tests: count, positions: Some(positions) }
    }

    /// Converts the reply to [`ConditionalWrite::command`] into the reply to the original command. A refused transaction
    /// is final only if preparing the write again gives the same result.
    pub fn original_reply(&self, reply: Reply) -> Reply {
        match (reply, &self.positions) {
            (Reply::Txn(_), None) => Reply::Done,
            (Reply::Txn(results), _) => Reply::Txn(results.into_iter().skip(self.tests).collect()),
            (Reply::TxnRefused(failures), Some(positions)) => {
                let renumber = |TxnFailure { op_index, what }| {
                    let position = (op_index as usize).checked_sub(self.tests).and_then(|at| positions.get(at));
                    TxnFailure { op_index: position.copied().unwrap_or(0), what }
                };
                Reply::TxnRefused(failures.into_iter().map(renumber).collect())
            }
            (reply, _) => reply,
        }
    }
}

/// The service or check that an operation changes.
struct ChangedRecord<'a> {
    /// Whether the record is a service, its node and its ID.
    key: (bool, String, String),
    verb: &'a mut CatalogVerb,
    expected_index: &'a mut Index,
    /// The stored record's index, and an operation that changes nothing but fails if the record has changed.
    stored: Option<(Index, TxnOp)>,
}

impl<'a> ChangedRecord<'a> {
    fn of(state: &State, op: &'a mut TxnOp) -> Option<Self> {
        let id_or_name = |id: &String, name: &String| if id.is_empty() { name.clone() } else { id.clone() };
        match op {
            TxnOp::Service { verb, service } if *verb != CatalogVerb::Get => {
                let node = fold_case(&service.node);
                let id = id_or_name(&service.id, &service.name);
                let test = |service| TxnOp::Service { verb: CatalogVerb::Cas, service };
                let stored = state.services.find(&node, &id).map(|old| (old.modify_index, test(Service::clone(old))));
                Some(ChangedRecord { key: (true, node, id), verb, expected_index: &mut service.modify_index, stored })
            }
            TxnOp::Check { verb, check } if *verb != CatalogVerb::Get => {
                let node = fold_case(&check.node);
                let id = id_or_name(&check.id, &check.name);
                let test = |check| TxnOp::Check { verb: CatalogVerb::Cas, check };
                let stored = state.checks.find(&node, &id).map(|old| (old.modify_index, test(Check::clone(old))));
                Some(ChangedRecord { key: (false, node, id), verb, expected_index: &mut check.modify_index, stored })
            }
            _ => None,
        }
    }
}

/// Returns the operations that have the effect of a registration. An unchanged node is left out, because the caller
/// needs no permission for it.
fn registration_ops(state: &State, Register { node, skip_node_update, service, checks }: &Register) -> Vec<TxnOp> {
    let verb = CatalogVerb::Set;
    let name = || node.name.clone();
    let node_op = match state.nodes.get(&fold_case(&node.name)) {
        None => Some(TxnOp::Node { verb: CatalogVerb::Cas, node: Node { modify_index: 0, ..node.clone() } }),
        Some(_) if *skip_node_update => None,
        Some(known) => {
            let node = Node { create_index: known.create_index, modify_index: known.modify_index, ..node.clone() };
            (node != **known).then_some(TxnOp::Node { verb, node })
        }
    };
    let service =
        service.iter().map(|service| TxnOp::Service { verb, service: Service { node: name(), ..service.clone() } });
    let checks = checks.iter().map(|check| TxnOp::Check { verb, check: Check { node: name(), ..check.clone() } });
    node_op.into_iter().chain(service).chain(checks).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tables::Status;
    use crate::state::test_harness::{node, service};

    fn write(state: &mut State, command: Command) -> Reply {
        apply(state, state.index + 1, &Proposal { id: 0, now_ms: 0, command }).reply
    }

    fn register(name: Option<&str>, status: Status) -> Command {
        let checks = vec![Check { id: "check".into(), service_id: "id".into(), status, ..Check::default() }];
        let service = name.map(|name| service("id", name));
        Command::Register(Box::new(Register { node: node("n"), skip_node_update: false, service, checks }))
    }

    #[test]
    fn a_write_does_not_change_a_record_that_was_written_after_it_was_prepared() {
        let in_transaction = |verb, modify_index| {
            Command::Txn(vec![TxnOp::Service {
                verb,
                service: Service { node: "n".into(), modify_index, ..service("id", "mine") },
            }])
        };
        let late_commands = [
            register(Some("mine"), Status::Passing),
            register(None, Status::Passing),
            Command::Deregister { node: "n".into(), service_id: Some("id".into()), check_id: None },
            Command::Deregister { node: "n".into(), service_id: None, check_id: Some("check".into()) },
            in_transaction(CatalogVerb::Set, 0),
            in_transaction(CatalogVerb::Delete, 0),
            in_transaction(CatalogVerb::Cas, 2),
        ];
        let only_node = Command::Register(Box::new(Register { node: node("n"), ..Register::default() }));
        for first in [only_node, register(Some("mine"), Status::Warning)] {
            for late in &late_commands {
                let mut state = State::default();
                write(&mut state, first.clone());
                let Ok(prepared) = ConditionalWrite::prepare(&state, late) else { continue };
                write(&mut state, register(Some("theirs"), Status::Critical));
                let before = State { index: state.index + 1, ..state.clone() };
                write(&mut state, prepared.command);
                assert_eq!(state, before, "{late:?}");
            }
        }
    }
}
