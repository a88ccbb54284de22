//! Estimates the size of a transaction's results before it runs. Each of its operations can return the whole KV store.

use agent_core::state::command::{CatalogVerb, Proposal, TxnOp, TxnResult};
use agent_core::state::{Command, Reply, State, apply};

/// Runs the operations one by one on `state`, and adds up the sizes of their results until they exceed `bytes_max`.
pub(super) fn estimate_result_bytes(
    mut state: State,
    ops: &[TxnOp],
    bytes_max: usize,
    size_of_result: impl Fn(&TxnResult) -> usize,
) -> usize {
    let index = state.index + 1;
    let mut bytes = 0;
    for op in ops {
        let proposal = Proposal { id: 0, now_ms: 0, command: Command::Txn(vec![op.clone()]) };
        if let Reply::Txn(results) = apply(&mut state, index, &proposal).reply {
            bytes += results.iter().map(&size_of_result).sum::<usize>();
        }
        if bytes > bytes_max {
            break;
        }
    }
    bytes
}

/// Whether an operation's result can be much larger than the operation.
pub(super) fn returns_stored_data(op: &TxnOp) -> bool {
    matches!(
        op,
        TxnOp::KvGet { .. }
            | TxnOp::KvGetOrEmpty { .. }
            | TxnOp::KvGetTree { .. }
            | TxnOp::Node { verb: CatalogVerb::Get, .. }
            | TxnOp::Service { verb: CatalogVerb::Get, .. }
            | TxnOp::Check { verb: CatalogVerb::Get, .. }
    )
}
