//! Describes sites and hubs for `site list`, `members -wan` and metrics.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use agent_api::site::{DeviceView, ReportDetails, ServiceHealth, SiteDetails, SiteWithHealth, timestamp};
use agent_cluster::wan::LinkView;
use agent_core::state::tables::{Collection, Index, UnixMs};
use agent_fleet_records::datacenters::DatacenterTargets;
use agent_fleet_records::registry::{Device, Site};
use agent_fleet_records::report::{SiteOverview, StoredReport};
use agent_fleet_records::rollout::TargetRevisions;
use agent_fleet_records::wire::ServerInfo;
use agent_monitor_rules::node_status::problem::{Problem, ProblemKind};
use agent_wan_rules::Server;
use agent_wan_rules::pool::Status;
use parking_lot::Mutex;

use crate::Fleet;

/// How long a site's details show that a second device tried to connect as the same site. This exceeds the 15 minutes
/// within which a rejected device retries.
const DUPLICATE_DEVICE_WARNING_TTL_MS: u64 = 20 * 60 * 1000;

/// How far the clock of another hub server may be ahead.
const CLOCK_SKEW_MS_MAX: u64 = 60 * 60 * 1000;

/// Caches the description of each site's device, which would be too slow to compute in each query.
#[derive(Default)]
pub(super) struct SiteStatusCache {
    /// The device views by site name, each with the site record that the view was computed from.
    devices: Mutex<BTreeMap<String, (Weak<Site>, DeviceView)>>,
}

impl SiteStatusCache {
    fn describe_device(&self, site: &SiteOverview) -> Option<DeviceView> {
        let mut devices = self.devices.lock();
        let record = Arc::downgrade(&site.record);
        if let Some((_, view)) = devices.get(&site.name).filter(|(known, _)| known.ptr_eq(&record)) {
            return Some(view.clone());
        }
        let view = device_view(site.record.device.as_ref()?);
        devices.insert(site.name.clone(), (record, view.clone()));
        Some(view)
    }
}

fn report_view(stored: &StoredReport, now_ms: UnixMs, is_listed: impl Fn(&str) -> bool) -> ReportDetails {
    let report = &*stored.report;
    let is_shown = |service: &&ServiceHealth| service.critical > 0 || service.warning > 0 || is_listed(&service.name);
    ReportDetails {
        received: timestamp(stored.received_ms),
        age_seconds: stored.age_seconds(now_ms),
        applied_revision: report.applied,
        converged: report.converged,
        rejected: report.rejected.clone(),
        can_revert: report.details.can_revert,
        reverted: report.details.latest_revert().cloned(),
        checks_critical: report.checks_critical,
        service_count: report.service_count,
        services: report.services.iter().filter(is_shown).cloned().collect(),
        problem_count: report.problem_count,
        problems: report.problems.clone(),
    }
}

fn device_view(device: &Device) -> DeviceView {
    DeviceView {
        fingerprint: device.ca.fingerprint(),
        node: device.server.node.clone(),
        version: device.server.version.clone(),
        address: device.address,
        invitation: device.invitation.map(|id| format!("{id:016x}")),
        since: timestamp(device.since_ms),
    }
}

fn wan_pool_member(datacenter: &str, server: &ServerInfo, address: SocketAddr) -> Server {
    let tags = [
        ("role", "consul"),
        ("dc", datacenter),
        ("build", agent_core::API_VERSION),
        ("vsn", "2"),
        ("lictor", &server.version),
    ];
    Server {
        name: format!("{}.{datacenter}", server.node).into(),
        life: 0,
        datacenter: datacenter.into(),
        id: "".into(),
        address,
        leaves: false,
        tags: Arc::new(BTreeMap::from(tags.map(|(key, value)| (key.to_owned(), value.to_owned())))),
    }
}

impl Fleet {
    /// Returns this server's current index for blocking fleet queries. `of_client` is the index in the client's
    /// request.
    ///
    /// Each hub server counts changes separately, so a client that was last served by another server may send a higher
    /// index than this server's. An index must not go backward, so this server then raises its own index above the
    /// client's. It does not do so for an implausibly high index.
    pub fn blocking_query_index(&self, of_client: Index) -> Index {
        let replicated = self.context.store.read(|state| {
            state.last_document_change_index(Collection::Site)
                + TargetRevisions::last_change_index(state)
                + state.selected_datacenters_index()
        });
        let theirs = of_client.saturating_sub(replicated);
        let changes = &self.connections.changes;
        let is_plausible = theirs <= self.context.env.clock.wall_ms() + CLOCK_SKEW_MS_MAX;
        changes.send_if_modified(|count| {
            *count = if is_plausible && theirs > *count { theirs + 1 } else { *count };
            false
        });
        replicated + *changes.borrow()
    }

    /// Describes one site in the registry, with all its services.
    pub fn site_details(&self, name: &str) -> Option<SiteWithHealth> {
        Some(self.build_site_details(&self.reports.site_overview(name)?, |_| true))
    }

    /// Describes a site. A healthy service is listed only if `is_listed` selects its name.
    pub fn build_site_details(&self, site: &SiteOverview, is_listed: impl Fn(&str) -> bool) -> SiteWithHealth {
        let mut view = SiteWithHealth::default();
        (view.site, view.current_health) = (self.describe_site(site, is_listed), site.current_health().to_owned());
        if site.record.device.is_none()
            && let Some(Err(error)) = self.connections.session(&site.name)
        {
            view.offline_reason = error.to_string();
        }
        if let Some(StoredReport { report, departures, .. }) = &site.report {
            (view.warning_count, view.warnings) = (report.details.warning_count, report.details.warnings.clone());
            (view.finding_count, view.findings) = (report.details.finding_count, report.details.findings.clone());
            view.missing_nodes =
                departures.iter().map(|(node, since_ms)| (node.clone(), timestamp(*since_ms))).collect();
        }
        view
    }

    fn describe_site(&self, site: &SiteOverview, is_listed: impl Fn(&str) -> bool) -> SiteDetails {
        let record = &site.record;
        let now_ms = self.context.env.clock.wall_ms();
        let mut view = SiteDetails {
            name: site.name.clone(),
            status: site.status(),
            labels: record.labels.clone(),
            device: self.views.describe_device(site),
            pending: record.pending.iter().map(|pending| device_view(&pending.device)).collect(),
            health: site.health(),
            desired_revision: site.desired,
            behind: site.is_behind_desired_revision(),
            window: self.windows.maintenance_window_view(site),
            report: site.report.as_ref().map(|stored| report_view(stored, now_ms, is_listed)),
            bytes_this_month: site.traffic_bytes_this_month(now_ms),
            ..SiteDetails::default()
        };
        for server in site.broken_servers.iter().rev() {
            let report = view.report.get_or_insert_with(|| ReportDetails {
                received: timestamp(server.since_ms),
                can_revert: true,
                ..ReportDetails::default()
            });
            let node = server.server.node.clone();
            let detail = format!("{} (see `lictor site repair`)", server.fault);
            report.problems.insert(
                0,
                Problem { kind: ProblemKind::Node, node, service: String::new(), name: String::new(), detail },
            );
            report.problem_count = report.problem_count.saturating_add(1);
        }
        let Some(admitted_ms) = record.target_since_ms() else { return view };
        let Some(presence) = &site.connection else {
            let since_ms = self.connections.offline_since(&view.name, record.offline_since_ms).max(admitted_ms);
            return SiteDetails { since: Some(timestamp(since_ms)), ..view };
        };
        let ServerInfo { node, version, .. } = presence.server.clone();
        let address = self.connections.local_route(&view.name).map_or(presence.address, |route| route.uplink.address());
        let (fingerprint, invitation, since) = match view.device.take() {
            Some(device) => (device.fingerprint, device.invitation, device.since),
            None => (String::new(), None, timestamp(presence.since_ms)),
        };
        view.device = Some(DeviceView { fingerprint, node, version, address, invitation, since });
        let transport = match &record.device {
            Some(_) if presence.is_tcp => "tcp",
            Some(_) => "quic",
            None if site.name == self.context.identity.datacenter => "local",
            None => "federation",
        };
        let duplicate = presence.duplicate.filter(|(_, at_ms)| now_ms < at_ms + DUPLICATE_DEVICE_WARNING_TTL_MS);
        SiteDetails {
            since: Some(timestamp(presence.since_ms)),
            hub_server: Some(presence.holder.clone()),
            transport: Some(transport.to_owned()),
            keep_alive_seconds: site.last_report().and_then(|report| report.details.keep_alive_s),
            clock_skew_ms: Some(presence.clock_skew_ms),
            duplicate: duplicate.map(|(address, _)| address),
            ..view
        }
    }

    /// Lists the sites and the connected hubs in the format of WAN pool members. One server represents each site or
    /// hub.
    pub fn members(&self) -> Vec<(Server, Status)> {
        let listed = |name: String| match self.connections.newest_connection_details(&name) {
            Some(presence) => Some((wan_pool_member(&name, &presence.server, presence.address), Status::Alive)),
            None => self
                .registry
                .site(&name)?
                .device
                .as_ref()
                .map(|device| (wan_pool_member(&name, &device.server, device.address), Status::Failed)),
        };
        self.context.hubs().into_iter().chain(self.registry.sites()).filter_map(listed).collect()
    }

    /// Returns this server's connections to hubs. If `sites` is true, its connections to sites are included.
    pub fn describe_connections(&self, sites: bool) -> Vec<LinkView> {
        let hubs = self.context.hubs();
        let views = self.connections.all_local_routes().into_iter().filter_map(|(name, route)| {
            let is_ours = hubs.iter().any(|hub| **hub == *name);
            let server = || format!("{}.{name}", route.presence.server.node).into();
            (is_ours || sites).then(|| LinkView::new(server(), Arc::clone(&name), &route.uplink, route.since, is_ours))
        });
        views.collect()
    }
}
