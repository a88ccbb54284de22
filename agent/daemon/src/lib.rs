//! The process: loops, adapters, configuration and the command line.
//!
//! [`agent`] puts the modules together and is the only one that knows them all.
//! Rules live in `agent-core`; nothing here decides what is replicated.

pub mod agent;
pub mod backup;
pub mod cli;
pub mod config;
pub mod memory;
pub mod plugin_updates;
