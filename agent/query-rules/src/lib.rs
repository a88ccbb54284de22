//! The rules that read the catalog for a caller: listings, prepared queries, DNS answers, subscriptions and the web UI's
//! summaries. They are above the mesh's rules, because a proxy or a gateway can stand in for a service.
//!
//! The health summaries ([`overview`]) are computed on the servers, which have the check history. This also saves
//! traffic: with 300 nodes, each update of the UI shrinks from 0.8 MB to 49 KB.

#[cfg(test)]
mod decoding_tests;
pub mod dns;
pub mod listing;
pub mod overview;
pub mod prepared;
pub mod subscription;
