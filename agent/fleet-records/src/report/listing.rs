//! A hub's view of each site, and the conditions by which a fleet query selects sites.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_core::filter::{Filter, Filterable, Value};
use agent_core::labels::{Labels, matches_selector};
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::UnixMs;
use agent_monitor_rules::node_status::problem::Problem;
use serde::{Deserialize, Serialize};

use super::{Health, ProblemCause, Report, ServiceHealth, StoredReport};
use crate::registry::Site;
use crate::wire::ServerInfo;

/// The status of a site in the hub's registry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SiteStatus {
    /// The site is connected.
    Online,
    /// The site is admitted but not connected.
    #[default]
    Offline,
    /// No device is admitted, and at least one device is waiting for approval.
    Pending,
    /// The site was removed: it has no admitted device, and no device is waiting for approval.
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

/// The details of a site connection. All servers of the local datacenter share this information.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionDetails {
    /// The name of the server in this datacenter that holds the connection.
    pub holder: String,
    /// The server at the other end.
    pub server: ServerInfo,
    /// The random ID of the process at the other end. See [`crate::wire::Hello::instance`].
    pub instance: u64,
    /// The address of the other end during the handshake.
    pub address: SocketAddr,
    /// Whether the connection uses TCP instead of QUIC.
    pub is_tcp: bool,
    /// When the connection was opened.
    pub since_ms: UnixMs,
    /// How far ahead the remote clock was during the handshake.
    pub clock_skew_ms: i64,
    /// The last address and time at which another device presented the same key.
    pub duplicate: Option<(SocketAddr, UnixMs)>,
    /// On a repair connection: why the server does not work. Hub servers send this field as the message's payload.
    #[serde(skip)]
    pub fault: Box<str>,
}

impl ConnectionDetails {
    /// Whether this connection must close if `other` is a working connection from the same site. The two servers that
    /// hold the connections reach the same decision: the server whose name sorts earlier keeps its connection.
    pub fn must_close_in_favor_of(&self, other: &ConnectionDetails) -> bool {
        other.holder < self.holder
    }
}

/// One site in the registry, with its connection and its last report.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SiteOverview {
    /// The name.
    pub name: String,
    /// The registry record.
    pub record: Arc<Site>,
    /// The connection of an admitted site, on any hub server.
    pub connection: Option<Arc<ConnectionDetails>>,
    /// The revision that an admitted site should run, if the hub has a desired state.
    pub desired: Option<RevisionId>,
    /// The last report of the current device.
    pub report: Option<StoredReport>,
    /// Whether the site's labels have changed, but the site still runs the bundle for its old labels. See
    /// `agent_fleet_rules::report::RelabeledSites`.
    pub has_outdated_items: bool,
    /// The repair connections of the site's servers that cannot start or have no leader.
    pub broken_servers: Vec<Arc<ConnectionDetails>>,
}

impl SiteOverview {
    /// The status.
    pub fn status(&self) -> SiteStatus {
        match (self.record.is_target(), &self.connection) {
            (true, Some(_)) => SiteStatus::Online,
            (true, None) => SiteStatus::Offline,
            (false, _) if self.record.pending.is_empty() => SiteStatus::Removed,
            (false, _) => SiteStatus::Pending,
        }
    }

    /// The content of the last report.
    pub fn last_report(&self) -> Option<&Report> {
        Some(&self.report.as_ref()?.report)
    }

    /// The site's traffic in the month of `now_ms`, once the site has sent a report.
    pub fn traffic_bytes_this_month(&self, now_ms: UnixMs) -> Option<u64> {
        Some(self.report.as_ref()?.traffic.bytes_this_month(now_ms))
    }

    /// The health according to the last report, unless a server reports that it is broken.
    pub fn health(&self) -> Health {
        if !self.broken_servers.is_empty() {
            return Health::Failing;
        }
        self.last_report().map_or(Health::Unknown, Report::health)
    }

    /// The site's health, if the site is online and has sent a report since it connected. Otherwise `Health::Unknown`.
    pub fn live_health(&self) -> Health {
        let both = self.connection.as_ref().zip(self.report.as_ref());
        let is_live = both.is_some_and(|(connection, stored)| stored.received_ms >= connection.since_ms);
        if is_live { self.health() } else { Health::Unknown }
    }

    /// Whether all nodes of one kind, such as the tills, have left or are in maintenance mode.
    pub fn lacks_node_group(&self) -> bool {
        self.last_report()
            .is_some_and(|report| report.details.has_absent_nodes && !report.details.departed_nodes.is_empty())
    }

    /// What the hub knows of the site's health right now: the name of a [`Health`], or `incomplete`.
    pub fn current_health(&self) -> &'static str {
        match self.live_health() {
            _ if !self.broken_servers.is_empty() => Health::Failing.name(),
            Health::Passing if self.last_report().is_some_and(|report| report.details.has_absent_nodes) => "incomplete",
            health => health.name(),
        }
    }

    /// Whether the site has yet to report that it has applied its desired revision. A site is also behind if its labels
    /// have changed and it still runs the bundle for its old labels.
    pub fn is_behind_desired_revision(&self) -> bool {
        let applied = self.last_report().map_or(0, |report| report.applied);
        let rejected = self.last_report().and_then(|report| Some(report.rejected.as_ref()?.revision));
        self.has_outdated_items || self.desired.is_some_and(|desired| desired != applied || Some(desired) == rejected)
    }

    /// The site's server that is connected to the hub, or that was connected last.
    pub fn server(&self) -> Option<&ServerInfo> {
        let connected = self.connection.as_ref().map(|connection| &connection.server);
        connected.or(self.record.device.as_ref().map(|device| &device.server))
    }

    fn has_problem_cause(&self, is_wanted: impl Fn(&ProblemCause) -> bool) -> bool {
        self.report.iter().flat_map(|stored| stored.onsets.iter()).any(|onset| is_wanted(&onset.cause))
    }
}

/// The conditions of a fleet query. A site must meet all of them.
#[derive(Debug, Default)]
pub struct SiteQuery {
    /// The required status. `None` matches every status except `Removed`. `Pending` also matches a site whose
    /// replacement device is waiting for approval.
    pub status: Option<SiteStatus>,
    /// A label selector.
    pub labels: Labels,
    /// Lowercase words, each of which must be part of the name or of a label's `key=value`.
    pub search: Vec<String>,
    /// Whether the site must be failing. With `service`, that service must be failing.
    pub failing: bool,
    /// Whether to select only sites that have not applied their desired revision.
    pub behind: bool,
    /// A service that the site must have.
    pub service: Option<String>,
    /// If set, selects only sites that have a failure with this cause.
    pub cause: Option<ProblemCause>,
    /// A filter expression over the fields of [`agent_core::filter::RecordKind::Sites`].
    pub filter: Option<Filter>,
}

impl SiteQuery {
    /// Whether a site meets the conditions.
    pub fn matches(&self, site: &SiteOverview) -> bool {
        let has_status = match self.status {
            None => site.status() != SiteStatus::Removed,
            Some(SiteStatus::Pending) => !site.record.pending.is_empty(),
            Some(status) => site.status() == status,
        };
        let is_found = |word: &String| {
            let mut labels = site.record.labels.iter();
            site.name.contains(word)
                || labels.any(|(key, value)| format!("{key}={value}").to_lowercase().contains(word))
        };
        has_status
            && matches_selector(&self.labels, &site.name, &site.record.labels)
            && self.search.iter().all(is_found)
            && (!self.behind || site.is_behind_desired_revision())
            && self.matches_health(site)
            && self.cause.as_ref().is_none_or(|wanted| site.has_problem_cause(|cause| cause == wanted))
            && self.filter.as_ref().is_none_or(|filter| filter.matches(site))
    }

    /// Whether `service` is the service that the query names. As in the catalog, letter case is ignored.
    pub fn selects_service(&self, service: &str) -> bool {
        self.service.as_ref().is_some_and(|wanted| wanted.eq_ignore_ascii_case(service))
    }

    fn matches_health(&self, site: &SiteOverview) -> bool {
        if self.service.is_none() {
            return !self.failing || site.health() == Health::Failing;
        }
        let mut services = site.last_report().into_iter().flat_map(|report| &report.services);
        site.has_problem_cause(|cause| cause.kind == super::CauseKind::Service && self.selects_service(&cause.name))
            || !self.failing && services.any(|service| self.selects_service(&service.name))
    }
}

fn int_value<'a>(number: u64) -> Value<'a> {
    Value::Int(i64::try_from(number).unwrap_or(i64::MAX))
}

impl Filterable for SiteOverview {
    fn select(&self, path: &[String]) -> Value<'_> {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        let connection = self.connection.as_deref();
        let selected = match path[..] {
            ["Name"] => Some(self.name.as_str().into()),
            ["Status"] => Some(self.status().name().into()),
            ["Health"] => Some(self.health().name().into()),
            ["CurrentHealth"] => Some(self.current_health().into()),
            ["Behind"] => Some(Value::Bool(self.is_behind_desired_revision())),
            ["DesiredRevision"] => self.desired.map(int_value),
            ["Labels"] => Some(Value::TextMap(&self.record.labels)),
            ["Labels", key] => Some(self.record.labels.get(key).map_or(Value::Missing, |value| value.as_str().into())),
            ["HubServer"] => connection.map(|connection| connection.holder.as_str().into()),
            ["Transport"] => connection.map(|connection| if connection.is_tcp { "tcp" } else { "quic" }.into()),
            ["Device", "Node"] => self.server().map(|server| server.node.as_str().into()),
            ["Device", "Version"] => self.server().map(|server| server.version.as_str().into()),
            ["Report", "Services" | "Problems", _] if self.report.is_none() => Some(Value::Each(Vec::new())),
            ["Report", ref rest @ ..] => self.last_report().and_then(|report| select_report_field(report, rest)),
            _ => None,
        };
        selected.unwrap_or(Value::Unset)
    }
}

fn select_report_field<'a>(report: &'a Report, path: &[&str]) -> Option<Value<'a>> {
    Some(match *path {
        ["AppliedRevision"] => int_value(report.applied),
        ["Converged"] => Value::Bool(report.converged),
        ["Rejected", "Revision"] => int_value(report.rejected.as_ref()?.revision),
        ["Rejected", "Error"] => report.rejected.as_ref()?.error.as_str().into(),
        ["CanRevert"] => Value::Bool(report.details.can_revert),
        ["Reverted", "Revision"] => int_value(report.details.latest_revert()?.revision),
        ["ChecksCritical"] => int_value(report.checks_critical.into()),
        ["ServiceCount"] => int_value(report.service_count.into()),
        ["ProblemCount"] => int_value(report.problem_count.into()),
        ["Services"] => Value::Count(report.services.len()),
        ["Problems"] => Value::Count(report.problems.len()),
        ["Services", field] => {
            Value::Each(report.services.iter().map(|one| select_service_field(one, field)).collect())
        }
        ["Problems", field] => {
            Value::Each(report.problems.iter().map(|one| select_problem_field(one, field)).collect())
        }
        _ => return None,
    })
}

fn select_service_field<'a>(service: &'a ServiceHealth, field: &str) -> Value<'a> {
    match field {
        "Name" => service.name.as_str().into(),
        "Passing" => int_value(service.passing.into()),
        "Warning" => int_value(service.warning.into()),
        "Critical" => int_value(service.critical.into()),
        _ => Value::Unset,
    }
}

fn select_problem_field<'a>(problem: &'a Problem, field: &str) -> Value<'a> {
    match field {
        "Kind" => problem.kind.name().into(),
        "Node" => problem.node.as_str().into(),
        "Service" => problem.service.as_str().into(),
        "Name" => problem.name.as_str().into(),
        "Detail" => problem.detail.as_str().into(),
        _ => Value::Unset,
    }
}
