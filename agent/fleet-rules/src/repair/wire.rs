//! The messages of a repair connection. The installed binary speaks this protocol and is never updated, so fields and
//! variants are only added.
//!
//! The server sends a site's ordinary hello with [`route_name`] in place of the site's name. All other data is JSON:
//! after that hello, after a ping, or as the response to one.

use agent_core::state::bundle::RevisionId;
use agent_fleet_records::release::AssignedReleases;
use agent_fleet_records::release::transfer::ReleaseRequest;
use agent_monitor_rules::diagnostics::DiagnosticsQuery;
use serde::{Deserialize, Serialize};

use super::RepairAction;

const TEXT_BYTES_MAX: usize = 500;

/// The name under which the hub's servers know a repair connection. No site can have such a name.
pub fn route_name(site: &str, node: &str) -> String {
    format!("{site}/{node}")
}

/// Formats a cluster ID as handshakes do. Zero stands for no cluster.
pub fn format_cluster_id(cluster: u128) -> String {
    format!("{cluster:x}")
}

/// Shortens text from the other end, and makes it safe to print.
pub fn printable(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, " ")
}

/// What follows the hello. The hub responds with `Ok(())` or a rejection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RepairHello {
    /// Why the server does not work.
    pub cause: String,
}

/// A request from the hub. Forwarded ports use the message of a site connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestToServer {
    /// Asks for the [`super::ServerCondition`].
    Inspect,
    /// Asks for the log or for `doctor`'s report.
    Diagnostics(DiagnosticsQuery),
    /// Orders a repair. The server responds once it has stored the order, or with the reason for its refusal.
    Repair(RepairOrder),
    /// Says that a repair has replaced the server's cluster.
    Retire,
}

/// A request from the broken server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestToHub {
    /// Asks for the site's [`OfferedReleases`], and waits while they have this digest.
    Releases(String),
    /// Asks for a part of a release, or whether the server may restart.
    Release(ReleaseRequest),
}

/// The releases of the revision that a site should run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct OfferedReleases {
    /// The hub's identifier for this offer.
    pub digest: String,
    /// The revision.
    pub revision: RevisionId,
    /// The signed manifests.
    pub releases: AssignedReleases,
}

/// An administrator's order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RepairOrder {
    /// A random number. It is also the ID of the new cluster, if the action starts one.
    #[serde(rename = "ID")]
    pub id: u64,
    /// What to do.
    pub action: RepairAction,
    /// The [`super::RepairPlan::confirmation`] of the plan that the administrator has seen.
    pub confirmation: String,
    /// The accessor ID of the administrator's token; empty if the hub has no ACLs.
    pub accessor: String,
}
