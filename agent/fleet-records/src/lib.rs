//! The records and messages of a hub and its sites, and the rules that `agent-api` or the WAN transport needs.
//! `agent-fleet-rules` has the other rules.
//!
//! A site is a datacenter with one connection to its hub. A site is not a member of the WAN gossip pool, so its traffic
//! does not depend on the number of sites. The hub grants a site only the permissions that
//! [`agent_core::sites::policy`] defines.
//!
//! The registry and the site policies are documents of `Collection::Site`. The registry holds each site's certificate
//! authority (CA). The WAN pool does not trust the CAs in that collection, so a site cannot authenticate as a member of
//! the pool.

pub mod alerts;
pub mod applied;
pub mod clients;
pub mod datacenters;
pub mod delivery;
pub mod desired;
pub mod evidence;
pub mod former_ca;
pub mod forward;
pub mod history;
pub mod hub;
pub mod invitation;
pub mod node_tokens;
pub mod registry;
pub mod release;
pub mod report;
pub mod rollout;
pub mod ticket;
pub mod traffic;
pub mod values;
pub mod window;
pub mod wire;
