//! ACLs fail closed: regression tests against real agents, and generated cases that are checked against a model
//! (`property`) and against Consul (`differential`).

mod agents;
pub mod api;
mod case;
mod definitions;
mod differential;
mod enforcement;
mod federation;
mod issuer;
mod listeners;
mod login;
mod policy;
mod property;
mod reads;
mod strangers;
mod writes;
