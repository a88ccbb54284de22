//! The bodies of the site and invitation endpoints.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use agent_compat::go::format_time;
pub use agent_core::labels::Labels;
pub use agent_core::sites::policy::SitePolicy;
use agent_core::state::bundle::RevisionId;
pub use agent_fleet_records::report::{CauseKind, Health, RevertedRevision, ServiceHealth, SiteStatus};
pub use agent_fleet_records::traffic::format_megabytes;
pub use agent_fleet_records::window::Window;
pub use agent_monitor_rules::node_status::problem::{Problem, ProblemKind, RejectedRevision};
use serde::{Deserialize, Serialize};

/// Formats Unix milliseconds as RFC 3339.
pub fn timestamp(unix_ms: u64) -> String {
    format_time(i64::try_from(unix_ms).unwrap_or(i64::MAX), "2006-01-02T15:04:05Z07:00")
}

/// A device that holds or requests a site name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DeviceView {
    /// The fingerprint of the device's CA.
    pub fingerprint: String,
    /// The node name of the site's server that connected to the hub.
    pub node: String,
    /// The lictor version of the server that connected.
    pub version: String,
    /// The address from which the device connected.
    pub address: SocketAddr,
    /// The ID of the device's invitation.
    pub invitation: Option<String>,
    /// When the device was admitted, or began to wait for approval.
    pub since: String,
}

/// A site, as `/v1/sites` lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SiteDetails {
    /// The datacenter name.
    pub name: String,
    /// The status.
    pub status: SiteStatus,
    /// When the site last went online or offline.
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
    /// The time between the keepalives of an online site.
    pub keep_alive_seconds: Option<u16>,
    /// The traffic between the site and the hub in this calendar month (UTC). The total includes both directions and
    /// the IP headers.
    pub bytes_this_month: Option<u64>,
    /// How far the site's clock was ahead of the hub's clock when the site connected.
    pub clock_skew_ms: Option<i64>,
    /// The address of a second device that has recently presented the same key as the admitted device.
    pub duplicate: Option<SocketAddr>,
    /// The health according to the last report.
    pub health: Health,
    /// The revision that the site should run; `None` if the hub has no desired state.
    pub desired_revision: Option<RevisionId>,
    /// Whether the hub is still waiting for the site to report the desired revision as applied.
    pub behind: bool,
    /// The open or next maintenance window; `None` if the site may be changed at any time.
    pub window: Option<SiteWindowView>,
    /// The last report; `None` if the site has sent none.
    pub report: Option<ReportDetails>,
}

/// A site with the details of its health.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct SiteWithHealth {
    /// The other fields.
    #[serde(flatten)]
    pub site: SiteDetails,
    /// Like `Health`, but `unknown` unless the site is online and has reported, and `incomplete` instead of `passing`
    /// while all nodes of one kind are missing.
    pub current_health: String,
    /// The number of warnings in the last report, including those that are not listed.
    pub warning_count: u32,
    /// The checks in the warning state.
    pub warnings: Vec<Problem>,
    /// The number of findings in the last report, including those that are not listed.
    pub finding_count: u32,
    /// The findings of the site's agents, each named after its `doctor` check. They do not affect the site's health.
    pub findings: Vec<Problem>,
    /// The nodes that have left or are in maintenance mode, each with the time at which the hub learned of it.
    pub missing_nodes: BTreeMap<String, String>,
    /// Why a datacenter that a revision selects is offline. Empty for a site.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub offline_reason: String,
}

/// The maintenance window of a site. The window is currently closed if `opens` or `error` is set, and open otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SiteWindowView {
    /// The name of the window.
    pub name: String,
    /// When the window opens.
    pub opens: Option<String>,
    /// Why the window cannot open.
    pub error: Option<String>,
    /// Whether the site is waiting for the closed window to open, either to receive its desired revision or to restart
    /// into a release.
    pub waiting: bool,
}

/// The last report of a site. All strings in the report come from the site, so display them only as plain text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ReportDetails {
    /// When the hub received the report. A site reports only changes, so an old report is still accurate while the site
    /// is online.
    pub received: String,
    /// The time since the hub received the report.
    pub age_seconds: u64,
    /// The revision that the site has applied; 0 for none.
    pub applied_revision: RevisionId,
    /// Whether the site has converged: every live node runs the applied revision, and the report includes the first
    /// results of the revision's checks.
    pub converged: bool,
    /// The desired revision, if the site has rejected it.
    pub rejected: Option<RejectedRevision>,
    /// Whether the site automatically reverts a revision that breaks its connection to the hub.
    pub can_revert: bool,
    /// The revision that the site has reverted automatically. Cleared when the site applies a new change from the hub.
    ///
    /// While the site refuses to apply the reverted revision again, that revision also appears in `rejected`.
    pub reverted: Option<RevertedRevision>,
    /// The number of critical checks, excluding checks in maintenance mode.
    pub checks_critical: u32,
    /// The total number of services, including those that `services` omits.
    pub service_count: u32,
    /// The services, sorted so that those with failing instances come first. `/v1/sites` lists a healthy service only
    /// if the request names it.
    pub services: Vec<ServiceHealth>,
    /// The total number of problems, including those that `problems` omits.
    pub problem_count: u32,
    /// The first entries of the list of problems. The list may be truncated; `problem_count` is the total number.
    pub problems: Vec<Problem>,
}

/// The response of `/v1/sites/summary`, with all of its fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct FleetSummaryView {
    /// The other counts.
    #[serde(flatten, deserialize_with = "summary_from_fields")]
    pub summary: FleetSummary,
    /// The number of online sites whose health is `incomplete`.
    pub incomplete: usize,
}

/// `flatten` alone cannot read a map whose keys are numbers.
fn summary_from_fields<'de, D: serde::Deserializer<'de>>(fields: D) -> Result<FleetSummary, D::Error> {
    serde_json::from_value(serde_json::Value::deserialize(fields)?).map_err(serde::de::Error::custom)
}

/// The main fields of [`FleetSummaryView`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FleetSummary {
    /// Whether this datacenter is a hub.
    pub is_hub: bool,
    /// The number of connected sites.
    pub online: usize,
    /// The number of admitted sites that are not connected.
    pub offline: usize,
    /// The number of devices that wait for approval.
    pub pending: usize,
    /// The number of online sites whose health is `failing`.
    pub failing: usize,
    /// The number of online sites whose health is `warning`.
    pub warning: usize,
    /// The number of sites, online or offline, that have not applied their desired revision.
    pub behind: usize,
    /// For each revision, the number of sites that have applied it.
    pub revisions: BTreeMap<RevisionId, usize>,
    /// The number of sites by lictor version, for the 20 most common versions.
    pub versions: BTreeMap<String, usize>,
    /// The total number of failure causes, including those that `causes` omits.
    pub cause_count: usize,
    /// The top 50 failure causes, ranked by the number of online sites that they affect.
    pub causes: Vec<CauseView>,
}

/// A cause of failure that affects one or more sites.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct CauseView {
    /// The ID of the cause, such as `service:till`. Pass it as `?cause=` to list the affected sites.
    #[serde(rename = "ID")]
    pub id: String,
    /// The type of object that is failing, such as a service, a node or a template.
    pub kind: CauseKind,
    /// The name of the failing object, such as a service name. Empty if `kind` is `node`.
    pub name: String,
    /// A sentence, such as `till is failing at 14 sites since revision 42`.
    pub text: String,
    /// The number of affected sites.
    pub site_count: usize,
    /// The first 10 affected sites.
    pub sites: Vec<String>,
    /// The earliest time at which an affected site reported this failure.
    pub since: String,
    /// The revision that was applied just before the failure began. If that revision differs between sites, the field
    /// holds the most common one. `None` if the failure did not start right after a revision was applied.
    pub since_revision: Option<RevisionId>,
    /// The check output or error message at one of the sites.
    pub detail: String,
}

/// The body of `PUT /v1/operator/invitation`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields, default)]
pub struct InvitationRequest {
    /// Invites a server of this datacenter.
    pub server: bool,
    /// Invites another datacenter to join the WAN federation.
    pub wan: bool,
    /// Whether the invitation is for sites to join this hub.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub site: bool,
    /// The invitation's lifetime. An empty string selects one hour.
    #[serde(rename = "TTL")]
    pub ttl: String,
    /// The addresses that the invited party should dial, instead of the servers' own addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// The number of sites that may use the invitation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uses: Option<u32>,
    /// The glob pattern that the names of the invited sites must match.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub names: Option<String>,
    /// The labels that the invited sites receive.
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
    /// The maximum number of uses.
    pub uses: u32,
    /// The number of uses so far.
    pub used: u32,
    /// The pattern for site names.
    pub names: String,
    /// The labels that sites receive.
    pub labels: Labels,
    /// Whether sites wait for approval.
    pub approve: bool,
}

/// An entry of `GET /v1/operator/invitations`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
#[non_exhaustive]
pub struct InvitationDetails {
    /// The basic fields of the invitation.
    #[serde(flatten)]
    pub invitation: InvitationView,
    /// The number of client agents that may use the invitation at each site.
    #[serde(default)]
    pub clients: u32,
}

impl InvitationDetails {
    /// Describes an invitation that admits `clients` client agents at each site.
    pub fn new(invitation: InvitationView, clients: u32) -> InvitationDetails {
        InvitationDetails { invitation, clients }
    }
}

/// A client agent that has joined a site through the hub, in `GET /v1/sites/clients/NAME`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SiteClientView {
    /// The node name.
    pub node: String,
    /// `admitted` or `pending`.
    pub status: String,
    /// The fingerprint of the device key.
    pub fingerprint: String,
    /// The ID of the invitation that the device presented.
    pub invitation: String,
    /// When `status` was set to its current value.
    pub since: String,
}

/// The response of `GET /v1/sites/rejected`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct RejectedDeviceList {
    /// The devices that have tried to connect in the last hour.
    pub devices: Vec<RejectedDeviceView>,
    /// Whether a hub server did not respond, so that devices may be missing.
    pub incomplete: bool,
}

/// A device that the hub has rejected. The names are the device's own claims.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct RejectedDeviceView {
    /// The name of the site.
    pub site: String,
    /// The node name.
    pub node: String,
    /// `server` or `client`.
    pub role: String,
    /// The fingerprint of the device's key.
    pub fingerprint: String,
    /// The IP address from which the attempt came.
    pub address: String,
    /// The time of a recent attempt.
    pub seen: String,
    /// Why the device was rejected.
    pub reason: String,
}

/// The response of `GET /v1/sites/repair/NAME`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct SiteRepairView {
    /// Whether the site's leader responds.
    pub has_leader: bool,
    /// Why each broken server does not work, by node name.
    pub causes: BTreeMap<String, String>,
    /// Each action for each broken server.
    pub actions: Vec<RepairActionView>,
}

/// What one repair would do to one server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct RepairActionView {
    /// The node name.
    pub node: String,
    /// `salvage`, `recover`, `reset` or `rejoin`.
    pub action: String,
    /// Why the action does not apply; empty if it does.
    pub refusal: String,
    /// What is kept and what is lost.
    pub consequences: Vec<String>,
    /// The value of `?confirm=` that orders the action.
    pub confirmation: String,
}
