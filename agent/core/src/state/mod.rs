//! The replicated state machine: what every server agrees on.
//!
//! [`tables`] holds the [`State`]: a set of persistent maps, so a clone is a
//! snapshot that costs nothing and never changes. [`command`] lists all that may
//! change it. The other files hold one family each: its records and commands,
//! its rules (called when a command is applied) and its queries (called by the API).
//!
//! Records that will gain members, and those that are only looked up by id or name, need no family of their own: they are
//! a [`document::Collection`]. A new family touches five files:
//!
//! 1. its own, with its records, commands, rules, queries, topics, invariants and
//!    tests: `session.rs` is a small example, `plugin.rs` one with its own indexes;
//! 2. this one: the `mod` line;
//! 3. `tables.rs`: its field of [`State`], its variant of `Record` (the compiler
//!    asks how it is restored, `State::records` has to write it) and its invariants;
//! 4. `command.rs`: one variant of [`Command`] that holds an enum of the family's own,
//!    as [`Command::Kv`] does, the function that applies it, and its [level](crate::level);
//! 5. `tests/golden.rs`: an example of each command. `BLESS=1` appends the bytes.
//!
//! Never reads a clock, configuration or randomness: whatever servers must
//! agree on travels inside the [`command::Proposal`].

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
    /// The last change that could have altered the value; never zero, never going back.
    pub index: tables::Index,
    /// What was found.
    pub value: T,
}
