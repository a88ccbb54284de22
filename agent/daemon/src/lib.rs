//! The process: loops, adapters, configuration and the command line.
//!
//! [`agent`] puts the modules together and is the only one that knows them all.
//! Rules live in `agent-core`; nothing here decides what is replicated.

mod accept;
pub mod access;
mod accounts;
pub mod agent;
pub mod agent_requests;
pub mod api_call;
pub mod backup;
pub mod catalog;
pub mod checks;
pub mod cli;
pub mod client;
pub mod config;
mod container_engine;
mod containers;
pub mod control;
pub mod definition;
mod dial;
pub mod dns;
pub mod dns_exchange;
pub mod draft_file;
pub mod durable_file;
pub mod enrolment;
pub mod env;
mod file_watch;
pub mod goflag;
pub mod gossip;
pub mod http;
pub mod leader;
pub mod levels;
pub mod load_shedding;
pub mod lock_keys;
pub mod memory;
mod notify;
pub mod own_api;
pub mod persist;
pub mod plugin;
pub mod plugin_updates;
mod process_group;
pub mod propose;
pub mod reexec;
pub mod replicate;
pub mod retry_join;
pub mod roster;
pub mod rpc;
pub mod servers;
pub mod sidecar;
pub mod sync;
pub mod telemetry;
pub mod template;
pub mod template_state;
pub mod tls;
pub mod wan;
pub mod watch;
