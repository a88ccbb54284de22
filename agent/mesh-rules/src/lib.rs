//! The rules of the service mesh. This module performs no I/O and no cryptography.
//!
//! [`entry`] decodes and stores config entries, and [`check_entry`] validates them. [`intention`] authorizes
//! connections. [`chain`] compiles discovery chains and routes connections through them. [`authority`] holds the state
//! of the mesh CA. [`client_json`] encodes entries for API clients.
//!
//! [`leaf`] and [`rotation`] decide what certificates contain and when they are renewed. [`authorization`] combines
//! intentions with peering and the default policy.
//!
//! [`permission`] lists the ACL permissions that an entry requires. [`proxy_policy`] reads the restrictions that
//! proxies enforce, and [`unsupported`] finds the restrictions that proxies cannot enforce. [`report`] names the fields
//! that have no effect.
//!
//! [`access`] authorizes HTTP requests after [`normalization`] has rewritten them, and verifies JWTs with
//! [`jwt_provider`]. [`gateway`] compiles the listeners of gateways.

pub mod access;
pub mod authority;
pub mod authorization;
pub mod ca_config;
pub mod chain;
pub mod client_json;
pub mod entry;
pub mod gateway;
pub mod inbound;
pub mod instances;
pub mod intention;
pub mod jwt_provider;
mod kind;
mod kinds;
pub mod leaf;
pub mod namespaced;
pub mod normalization;
mod overrides;
pub mod peering;
pub mod permission;
pub mod proxy_policy;
pub mod report;
pub mod rotation;
pub mod routing;
mod rules;
mod shape;
mod typed_views;
pub mod unsupported;
mod validation;
mod value_warnings;

pub use entry::Entry;
pub use kind::{Kind, UnknownKind};
pub use rules::check_entry;
pub use shape::ShapeError;
pub use validation::ValidationError;
