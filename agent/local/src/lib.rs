//! An agent's own services, health checks and plugins.
//!
//! The agent is the source of truth for its services and checks; the catalog holds a copy. The rules are in the
//! [`agent_node_rules::local`] state machine, and [`sync`] is its event loop. Handlers use a [`sync::LocalHandle`]. A
//! registration is acknowledged once [`persist`] has written it, whether or not a server is reachable.
//!
//! # Health checks
//!
//! The state machine reports that a check is due, and [`checks`] runs the probe. The outcome returns to the state
//! machine, which applies thresholds and output limits. Anti-entropy then writes the differences to the catalog.
//!
//! - Checks with an interval of at least one second are aligned to 100 ms ticks, which shifts a run by at most 50 ms.
//!   The alignment lets checks share wakeups. On an idle host, a wakeup costs several times as much as a short check.
//! - HTTP checks do not use hyper's client. That client rejects responses of embedded devices that Go accepts, and it
//!   writes header names in lowercase.
//!
//! # Plugins
//!
//! For a plugin check, [`plugin`] looks up the active version and validates the check's config against the version's
//! schema. `agent-wasm` runs the plugin in a fresh store, with only the access that its `allow` block grants. A trap or
//! an exceeded limit is a critical result with the reason, and never stops the agent.
//!
//! When a plugin's file or the key `lictor/plugins/<name>` changes, the daemon loads the new version and runs trials
//! alongside the active version. The daemon then activates the new version, or reports its rejection in the log and
//! `/v1/agent/plugins`.
//!
//! # Containers
//!
//! [`containers`] watches the [`container_engine`], and registers services derived from ports, labels and environment
//! variables. Metadata links each service to its container, so the service is removed when the container stops, even
//! after an agent restart.
//!
//! # Discoverers
//!
//! [`discovery`] runs plugins that find devices, and registers the devices' services in the same way as container
//! services.
//!
//! # Paths through several crates
//!
//! **Discovery.** `local::discovery` runs a discoverer plugin, and `core::discovery` validates the results and plans
//! the registrations.
//!
//! **Migration from Consul.** Each agent copies Consul's local state into a subdirectory (`local::persist::adoption`).
//! `import-consul` writes a snapshot's records through the API. Until it has finished, servers that replace Consul
//! servers reject all other requests for the state (`core::migration`).
//!
//! # Decisions that affect other crates
//!
//! - **An HTTP check marks its requests with a header, and other connections are checked by port.** A header also works
//!   through reverse proxies and at other agents, but the raw TCP of a plugin or proxy cannot carry one.

pub mod checks;
pub mod container_engine;
pub mod containers;
pub mod discovery;
pub mod persist;
pub mod plugin;
pub mod sync;
