//! State invariants, checked by tests and the simulator.
//!
//! Each record type's invariants are in that type's file. `INVARIANTS` lists them all.

use super::tables::{INVARIANTS, Index, State};

/// A violated invariant. The message describes the violation and the offending record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvariantViolation(String);

/// Checks all invariants of a state.
///
/// # Errors
/// The first violated invariant.
pub fn check(state: &State) -> Result<(), InvariantViolation> {
    for invariants in INVARIANTS {
        invariants(state)?;
    }
    check_no_table_index_exceeds_state_index(state)
}

/// Fails with the message from `rule` unless `holds` is true.
pub(super) fn ensure(holds: bool, rule: impl FnOnce() -> String) -> Result<(), InvariantViolation> {
    if holds { Ok(()) } else { Err(InvariantViolation(rule())) }
}

/// Checks that each record of a table satisfies `0 < create index <= modify index <= table index`.
pub(super) fn check_create_and_modify_indexes(
    table: &str,
    records: impl Iterator<Item = (Index, Index)>,
    newest: Index,
) -> Result<(), InvariantViolation> {
    for (create_index, modify_index) in records {
        let ordered = 0 < create_index && create_index <= modify_index && modify_index <= newest;
        ensure(ordered, || {
            format!("{table} has inconsistent indexes: created {create_index}, modified {modify_index}, table {newest}")
        })?;
    }
    Ok(())
}

/// Checks that no table's index is greater than the state's index.
fn check_no_table_index_exceeds_state_index(state: &State) -> Result<(), InvariantViolation> {
    let tables = &state.indexes;
    let newest = [
        tables.nodes,
        tables.services,
        tables.checks,
        tables.kv,
        tables.sessions,
        tables.service_extinction,
        tables.node_extinction,
        tables.tombstones_reaped,
        tables.service_names,
        tables.session_extinction,
    ];
    let derived = state.service_indexes.values().chain(state.node_indexes.values());
    let newer = newest.iter().chain(derived).find(|index| **index > state.index);
    ensure(newer.is_none(), || format!("table index {newer:?} is ahead of the state index {}", state.index))
}
