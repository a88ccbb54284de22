//! The response of `/v1/operator/datacenters`.

use serde::{Deserialize, Serialize};

/// Another member of the WAN federation, as one server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct DatacenterView {
    /// The name.
    pub name: String,
    /// `direct`, `relayed`, `unreachable` or `removed`.
    pub status: String,
    /// The datacenter that has introduced this member; empty if the member has invited this one, or shares its CA.
    pub introduced_by: String,
    /// The stored addresses of its servers.
    pub addresses: Vec<String>,
}
