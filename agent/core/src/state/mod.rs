//! The replicated state machine.
//!
//! [`tables`] holds the [`State`]: a set of persistent maps, so a clone is a cheap, immutable snapshot. [`command`]
//! lists the commands that change the state. Each other file holds one family of records: the family's records and
//! commands, its rules (called when a command is applied) and its queries (called by the API).
//!
//! Records that will gain fields, and records that are only looked up by ID or name, should be a
//! [`document::Collection`] instead of a new family. Adding a family touches five files:
//!
//! 1. The family's own file, with its records, commands, rules, queries, topics, invariants and tests. `session.rs` is
//!    a small example, and `plugin.rs` is an example with its own indexes.
//! 2. This file: the `mod` line.
//! 3. `tables.rs`: the family's field of [`State`], its variant of `Record` (the compiler enforces that the variant is
//!    restored, but not that `State::records` writes it) and its invariants.
//! 4. `command.rs`: one variant of [`Command`] that holds the family's own enum, as [`Command::Kv`] does, the function
//!    that applies the command, and the command's [level](crate::level).
//! 5. `tests/golden.rs`: an example of each command. `BLESS=1` appends the bytes.
//!
//! The state machine never reads a clock, configuration or randomness. Every input that servers must agree on is part
//! of the [`command::Proposal`].

pub mod apply;
mod autopilot;
pub mod bundle;
pub mod catalog;
pub mod command;
pub mod document;
pub mod growth;
pub mod inspect;
pub mod invariants;
pub mod kv;
pub mod plugin;
pub mod proposal_time;
pub mod restore;
pub mod session;
pub mod snapshot;
pub mod stored;
pub mod tables;
pub mod txn;
mod write;

#[cfg(test)]
mod properties;
#[cfg(test)]
pub(crate) mod trial;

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
