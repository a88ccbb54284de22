//! The replicated state machine.
//!
//! The [`tables`] module defines the [`State`]. The state is a set of persistent maps, so a clone is a cheap, immutable
//! snapshot. The [`command`] module lists the commands that change the state. Each of the other files covers one family
//! of records, such as sessions. Such a file holds the family's records and commands, its rules (called when a command
//! is applied) and its queries (called by the API).
//!
//! Use a [`document::Collection`] instead of a new family for records that will gain fields, and for records that are
//! only looked up by ID or name. Adding a family requires changes in five files:
//!
//! 1. The family's own file, with its records, commands, rules, queries, topics, invariants and tests. `session.rs` is
//!    a small example, and `plugin.rs` is an example with its own indexes.
//! 2. This file: the `mod` line.
//! 3. `tables.rs`: the family's field in [`State`], its `Record` variant and its invariants. The compiler checks that
//!    the variant is restored from a snapshot, but does not check that `State::records` writes the variant.
//! 4. `command.rs`: a new variant of [`Command`], the function that applies the command, and the command's
//!    [level](crate::level). Like [`Command::Kv`], the variant holds the family's own enum.
//! 5. `tests/golden.rs`: an example of each command. Run the test with `BLESS=1` to add the examples' encoded bytes to
//!    the golden files.
//!
//! The state machine never reads a clock, configuration or randomness. Every input that servers must agree on is part
//! of the [`command::Proposal`].

pub mod alerts;
pub mod apply;
mod autopilot;
pub mod blob;
pub mod bundle;
pub mod catalog;
pub mod command;
pub mod document;
pub mod growth;
pub mod inspect;
pub mod invariants;
pub mod kv;
pub mod plugin;
pub mod restore;
pub mod session;
pub mod snapshot;
pub mod stored;
pub mod tables;
pub mod txn;
mod write;

#[cfg(test)]
mod properties;
#[doc(hidden)]
pub mod test_harness;

pub use apply::apply;
pub use command::{ApplyResult, Command, Proposal, Refusal, Reply};
pub use stored::DecodeError;
pub use tables::State;

/// A query result and its index for blocking queries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueryResult<T> {
    /// The index of the last change that could have affected the value. It is never zero and never decreases.
    pub index: tables::Index,
    /// The result.
    pub value: T,
}
