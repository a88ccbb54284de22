//! The client agents of a site that join through the hub.
//!
//! Such an agent has a device key, which outlives the site's servers and their CA. The agent sends an application (a
//! request to join) to any server on its LAN. The server relays the application to the hub, and issues a certificate if
//! the hub admits the key. The hub signs its decision, so the agent can verify that the server belongs to the agent's
//! site.
//!
//! ```text
//! application.rs  the messages, and what their signatures cover
//! registry.rs     the hub's records, and the operator's changes to them
//! ```

pub mod application;
pub mod registry;
