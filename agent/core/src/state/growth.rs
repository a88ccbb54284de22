//! Classifies commands by whether they enlarge the state. When a server runs short of disk space or memory, it first
//! rejects the commands that enlarge the state.

use super::bundle::BundleOp;
use super::command::{CatalogVerb, DocumentOp, KvOp, Register, TxnOp};
use super::stored::size_of_postcard;
use super::tables::{Check, Service, fold_case};
use super::{Command, State};

/// The effect of a command on the size of the state, from harmless to expensive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum StateGrowth {
    /// The command only removes data.
    Shrinks,
    /// The command replaces existing records, as a check result does.
    Steady,
    /// The command adds data that is needed to operate the cluster, such as tokens, sessions and desired state.
    Control,
    /// The command adds application data.
    Data,
}

impl Command {
    /// Classifies the effect that the command would have on the size of `state`.
    pub fn state_growth(&self, state: &State) -> StateGrowth {
        let worst = |growths: &mut dyn Iterator<Item = StateGrowth>| growths.max().unwrap_or(StateGrowth::Steady);
        match self {
            Command::Deregister { .. }
            | Command::SessionDestroy { .. }
            | Command::TombstoneReap { .. }
            | Command::PluginRemove { .. } => StateGrowth::Shrinks,
            // An empty chunk cancels a restore.
            Command::Restore(chunk) | Command::Recover(chunk) if chunk.bytes.is_empty() => StateGrowth::Shrinks,
            // A file of 1 byte takes the place of an unfinished upload with the same digest.
            Command::PluginChunk { digest, size: 1, bytes, .. }
                if bytes.len() == 1 && state.plugin_files.contains_key(digest) =>
            {
                StateGrowth::Shrinks
            }
            Command::Autopilot { .. } => StateGrowth::Steady,
            Command::SessionCreate(_) | Command::PluginSet { .. } => StateGrowth::Control,
            Command::PluginChunk { .. } | Command::Restore(_) | Command::Recover(_) => StateGrowth::Data,
            Command::Register(register) => growth_of_registration(register, state),
            Command::Kv(op) => growth_of_kv_op(op, state),
            Command::Txn(ops) => worst(&mut ops.iter().map(|op| growth_of_txn_op(op, state))),
            Command::Documents(ops) => worst(&mut ops.iter().map(|op| growth_of_document_op(op, state))),
            Command::ApplyBundle(ops) => worst(&mut ops.iter().map(|op| growth_of_bundle_op(op, state))),
        }
    }

    /// The size of the command in the log, in bytes.
    pub fn encoded_bytes(&self) -> u64 {
        size_of_postcard(self) as u64
    }
}

fn growth_of_put(exists: bool) -> StateGrowth {
    if exists { StateGrowth::Steady } else { StateGrowth::Data }
}

fn has_service(state: &State, node: &str, service: &Service) -> bool {
    state.services.find(&fold_case(node), &service.id).is_some()
}

fn has_check(state: &State, node: &str, check: &Check) -> bool {
    state.checks.find(&fold_case(node), &check.id).is_some()
}

fn growth_of_registration(Register { node, service, checks, .. }: &Register, state: &State) -> StateGrowth {
    if !service.iter().all(|service| has_service(state, &node.name, service)) {
        return StateGrowth::Data;
    }
    // A new node or check counts as `Control`, not `Data`, so that agents can still join and the leader can still
    // record node failures when a server is short of space.
    let is_known = |check: &Check| has_check(state, &node.name, check);
    if state.nodes.contains_key(&fold_case(&node.name)) && checks.iter().all(is_known) {
        StateGrowth::Steady
    } else {
        StateGrowth::Control
    }
}

fn growth_of_kv_op(op: &KvOp, state: &State) -> StateGrowth {
    match op {
        KvOp::Delete { .. } | KvOp::DeleteCas { .. } | KvOp::DeleteTree { .. } => StateGrowth::Shrinks,
        KvOp::Set(write) | KvOp::Cas { write, .. } | KvOp::Lock { write, .. } | KvOp::Unlock { write, .. } => {
            growth_of_put(state.kv.get(&write.key).is_some_and(|entry| write.value.len() <= entry.value.len()))
        }
    }
}

fn growth_of_txn_op(op: &TxnOp, state: &State) -> StateGrowth {
    let of_verb = |verb: &CatalogVerb, exists: bool| match verb {
        CatalogVerb::Get | CatalogVerb::Delete | CatalogVerb::DeleteCas => StateGrowth::Shrinks,
        CatalogVerb::Set | CatalogVerb::Cas => growth_of_put(exists),
    };
    match op {
        TxnOp::Kv(op) => growth_of_kv_op(op, state),
        TxnOp::Node { verb, node } => {
            of_verb(verb, state.nodes.contains_key(&fold_case(&node.name))).min(StateGrowth::Control)
        }
        TxnOp::Service { verb, service } => of_verb(verb, has_service(state, &service.node, service)),
        TxnOp::Check { verb, check } => of_verb(verb, has_check(state, &check.node, check)).min(StateGrowth::Control),
        TxnOp::KvGet { .. }
        | TxnOp::KvGetOrEmpty { .. }
        | TxnOp::KvGetTree { .. }
        | TxnOp::KvCheckIndex { .. }
        | TxnOp::KvCheckSession { .. }
        | TxnOp::KvCheckNotExists { .. }
        | TxnOp::SessionDelete { .. } => StateGrowth::Shrinks,
    }
}

fn growth_of_document_op(op: &DocumentOp, state: &State) -> StateGrowth {
    match op {
        DocumentOp::Delete { .. } | DocumentOp::Expect { .. } => StateGrowth::Shrinks,
        DocumentOp::Put { document, .. } => match state.document(document.collection, &document.id).value {
            Some(stored) if document.text.len() <= stored.text.len() => StateGrowth::Steady,
            Some(_) | None => StateGrowth::Control,
        },
    }
}

fn growth_of_bundle_op(op: &BundleOp, state: &State) -> StateGrowth {
    match op {
        BundleOp::Document(op) => growth_of_document_op(op, state),
        BundleOp::PutKey(..) | BundleOp::PutPlugin(..) => StateGrowth::Control,
        BundleOp::DeleteKey(_) | BundleOp::PrunePrefix(_) | BundleOp::RemovePlugin(_) => StateGrowth::Shrinks,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::KvWrite;
    use crate::state::tables::Node;
    use crate::state::{Proposal, apply};

    fn state_after(command: Command) -> State {
        let mut state = State::default();
        apply(&mut state, 1, &Proposal { id: 1, now_ms: 0, command });
        state
    }

    fn kv_set_op(key: &str, size: usize) -> KvOp {
        KvOp::Set(KvWrite { key: key.to_owned(), value: vec![1; size].into(), flags: 0 })
    }

    fn register_command(service: &str, check: &str) -> Command {
        let node = Node { name: "Till".into(), address: "10.0.0.1".into(), ..Node::default() };
        let service = Service { id: service.into(), name: "web".into(), ..Service::default() };
        let checks = vec![Check { node: "Till".into(), id: check.into(), ..Check::default() }];
        Command::Register(Box::new(Register { node, skip_node_update: false, service: Some(service), checks }))
    }

    #[test]
    fn a_kv_write_counts_as_state_growth_if_it_adds_a_key_or_lengthens_a_value() {
        let state = state_after(Command::Kv(kv_set_op("a", 10)));
        let delete = KvOp::DeleteTree { prefix: String::new() };
        for (op, growth) in [
            (kv_set_op("a", 10), StateGrowth::Steady),
            (kv_set_op("a", 11), StateGrowth::Data),
            (kv_set_op("b", 0), StateGrowth::Data),
            (delete.clone(), StateGrowth::Shrinks),
        ] {
            assert_eq!(
                Command::Txn(vec![TxnOp::Kv(delete.clone()), TxnOp::Kv(op.clone())]).state_growth(&state),
                growth
            );
            assert_eq!(Command::Kv(op).state_growth(&state), growth);
        }
    }

    #[test]
    fn updating_an_existing_check_does_not_count_as_state_growth() {
        let state = state_after(register_command("web-1", "alive"));
        assert_eq!(register_command("web-1", "alive").state_growth(&state), StateGrowth::Steady);
        assert_eq!(register_command("web-1", "other").state_growth(&state), StateGrowth::Control);
        assert_eq!(register_command("web-2", "alive").state_growth(&state), StateGrowth::Data);
    }
}
