//! The bodies of the site and invitation endpoints.

use std::net::SocketAddr;

use agent_compat::go::format_time;
pub use agent_core::fleet::Labels;
pub use agent_core::fleet::policy::SitePolicy;
use serde::{Deserialize, Serialize};

/// Formats Unix milliseconds as RFC 3339.
pub fn timestamp(unix_ms: u64) -> String {
    format_time(i64::try_from(unix_ms).unwrap_or(i64::MAX), "2006-01-02T15:04:05Z07:00")
}

/// The status of a name in the site registry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SiteStatus {
    /// The site is connected.
    Online,
    /// The site is admitted but not connected.
    #[default]
    Offline,
    /// No device is admitted, and at least one waits for approval.
    Pending,
    /// No device is admitted or waiting.
    Removed,
}

impl SiteStatus {
    /// All statuses.
    pub const ALL: [SiteStatus; 4] = [Self::Online, Self::Offline, Self::Pending, Self::Removed];

    /// The name in JSON and in `?status=`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Online => "online",
            Self::Offline => "offline",
            Self::Pending => "pending",
            Self::Removed => "removed",
        }
    }
}

/// A device that holds or requests a site name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DeviceView {
    /// The fingerprint of the device's CA.
    pub fingerprint: String,
    /// The node name of the server that connected.
    pub node: String,
    /// That server's lictor version.
    pub version: String,
    /// The address from which it connected.
    pub address: SocketAddr,
    /// The ID of the device's invitation.
    pub invitation: Option<String>,
    /// When the device was admitted, or began to wait.
    pub since: String,
}

/// A site, as `/v1/sites` lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SiteView {
    /// The datacenter name.
    pub name: String,
    /// The status.
    pub status: SiteStatus,
    /// Since when the site has been online or offline.
    pub since: Option<String>,
    /// The labels.
    pub labels: Labels,
    /// The admitted device.
    pub device: Option<DeviceView>,
    /// The devices that wait for approval.
    pub pending: Vec<DeviceView>,
    /// The hub server that holds the connection.
    pub hub_server: Option<String>,
    /// `quic` or `tcp`.
    pub transport: Option<String>,
    /// How far the site's clock was ahead of the hub's when it connected.
    pub clock_skew_ms: Option<i64>,
    /// The address of a second device that has recently presented the same key.
    pub duplicate: Option<SocketAddr>,
}

/// The body of `PUT /v1/operator/invitation`. Unset fields are omitted, because 0.6 rejects those it does not know.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct InvitationRequest {
    /// Invites a server of this datacenter.
    pub server: bool,
    /// Invites an equal datacenter.
    pub wan: bool,
    /// Invites sites.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub site: bool,
    /// The lifetime; empty for one hour.
    #[serde(rename = "TTL")]
    pub ttl: String,
    /// The addresses to dial instead of the servers' own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// The number of sites that may use the invitation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uses: Option<u32>,
    /// The glob pattern that their names must match.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub names: Option<String>,
    /// The labels that they receive.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// Whether each site waits for approval.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub approve: bool,
}

/// An invitation without its secret.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct InvitationView {
    /// The ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// `client`, `server`, `wan` or `site`.
    pub kind: String,
    /// The expiry time.
    pub expires: String,
    /// How often the invitation may be used.
    pub uses: u32,
    /// How often it has been used.
    pub used: u32,
    /// The pattern for site names.
    pub names: String,
    /// The labels that sites receive.
    pub labels: Labels,
    /// Whether sites wait for approval.
    pub approve: bool,
}
