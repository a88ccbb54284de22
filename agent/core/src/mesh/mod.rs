//! The service mesh: how services are called, found and let in. Rules alone; certificates and connections are the daemon's.
//!
//! People write configuration [`entry`]s, whose members stand in [`kinds`] and are read by [`shape`]; [`rules`] says which make no sense.
//! [`intention`] decides who may talk to whom. [`chain`] says where a service's connections go, and [`way`] where one of them does. [`authority`]
//! keeps what proves who is who.
//!
//! [`permission`] lists the ACL permissions that an entry requires. [`proxy_policy`] reads the restrictions that
//! proxies enforce, and [`unsupported`] finds those that they cannot enforce.

pub mod authority;
pub mod ca_config;
pub mod chain;
mod changed;
pub mod entry;
pub mod intention;
mod kinds;
pub mod namespaced;
pub mod permission;
pub mod proxy_policy;
mod rules;
mod shape;
pub mod unsupported;
pub mod way;

pub use entry::Entry;
pub use rules::check;
