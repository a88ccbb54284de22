//! A harness for end-to-end tests with real processes, sockets, files and clients.
//!
//! Every agent gets either its own loopback address or its own host on a private network that can inject faults. The
//! default ports are therefore always free. The harness treats the agent as a black box: it starts the binary and sends
//! requests to the process.

pub mod address;
pub mod agent;
pub mod cases;
pub mod check_plugin_agent;
pub mod client_scenario;
pub mod command_case;
pub mod devices;
pub mod guests;
pub mod http;
mod hub;
pub mod long_faults;
pub mod machines;
pub mod namespaces;
pub mod nat_datacenters;
pub mod plugins;
pub mod pool;
pub mod readme;
pub mod releases;
pub mod script_examples;
pub mod servers;
pub mod systemd_host;
pub mod tls_files;
pub mod tools;

pub use agent::{Agent, Binary};
