//! Describes sites and hubs for `site list`, `members -wan` and metrics.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use agent_api::site::{DeviceView, SiteStatus, SiteView, timestamp};
use agent_core::fleet::registry::{Device, Site};
use agent_core::fleet::wire::ServerInfo;
use agent_core::wan::Server;
use agent_core::wan::pool::Status;

use super::Fleet;
use crate::wan::{FailureView, LinkView};

/// How long a duplicate stays listed. A rejected device tries again within 15 minutes.
const DUPLICATE_MS: u64 = 20 * 60 * 1000;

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

fn member(datacenter: &str, server: &ServerInfo, address: SocketAddr) -> Server {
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
    /// Every name in the registry.
    pub fn views(&self) -> Vec<SiteView> {
        self.all_records().into_iter().map(|(name, site)| self.describe(name, &site)).collect()
    }

    /// One name in the registry.
    pub fn view(&self, name: &str) -> Option<SiteView> {
        Some(self.describe(name.to_owned(), &*self.record(name)?))
    }

    fn describe(&self, name: String, site: &Site) -> SiteView {
        let mut view = SiteView {
            status: if site.pending.is_empty() { SiteStatus::Removed } else { SiteStatus::Pending },
            labels: site.labels.clone(),
            device: site.device.as_ref().map(device_view),
            pending: site.pending.iter().map(|pending| device_view(&pending.device)).collect(),
            name,
            ..SiteView::default()
        };
        let (Some(device), Some(stored)) = (&mut view.device, &site.device) else { return view };
        let Some(presence) = self.connections.presence(&view.name) else {
            let since_ms = self.connections.offline_since(&view.name, site.offline_since_ms).max(stored.since_ms);
            return SiteView { status: SiteStatus::Offline, since: Some(timestamp(since_ms)), ..view };
        };
        let ServerInfo { node, version, .. } = presence.server.clone();
        let address = self.connections.local(&view.name).map_or(presence.address, |route| route.uplink.address());
        (device.node, device.version, device.address) = (node, version, address);
        let duplicate = presence.duplicate.filter(|(_, at_ms)| self.env.clock.wall_ms() < at_ms + DUPLICATE_MS);
        SiteView {
            status: SiteStatus::Online,
            since: Some(timestamp(presence.since_ms)),
            hub_server: Some(presence.holder.clone()),
            transport: Some(if presence.is_tcp { "tcp" } else { "quic" }.to_owned()),
            clock_skew_ms: Some(presence.clock_skew_ms),
            duplicate: duplicate.map(|(address, _)| address),
            ..view
        }
    }

    /// The names of the admitted sites.
    pub fn sites(&self) -> Vec<String> {
        self.all_records().into_iter().filter(|(_, site)| site.device.is_some()).map(|(name, _)| name).collect()
    }

    /// The number of devices that wait for approval.
    pub fn pending_devices(&self) -> usize {
        self.all_records().iter().map(|(_, site)| site.pending.len()).sum()
    }

    /// Whether any local server is connected to this site or hub.
    pub fn is_connected(&self, name: &str) -> bool {
        self.connections.presence(name).is_some()
    }

    /// The ID of the Raft cluster behind the connection to a site or hub.
    pub(in crate::wan) fn cluster_of(&self, name: &str) -> Option<Arc<str>> {
        Some(self.connections.presence(name)?.server.cluster.as_str().into())
    }

    /// One server of each site and of each connected hub, in the form of a WAN pool member.
    pub fn members(&self) -> Vec<(Server, Status)> {
        let listed = |name: String| match self.connections.presence(&name) {
            Some(presence) => Some((member(&name, &presence.server, presence.address), Status::Alive)),
            None => self
                .site(&name)?
                .device
                .as_ref()
                .map(|device| (member(&name, &device.server, device.address), Status::Failed)),
        };
        self.hubs().into_iter().chain(self.sites()).filter_map(listed).collect()
    }

    /// This server's connections to hubs, and with `sites` also those to sites.
    pub fn links(&self, sites: bool) -> Vec<LinkView> {
        let hubs = self.hubs();
        let views = self.connections.all_local().into_iter().filter_map(|(name, route)| {
            let is_ours = hubs.iter().any(|hub| **hub == *name);
            let server = || format!("{}.{name}", route.presence.server.node).into();
            (is_ours || sites).then(|| LinkView::new(server(), Arc::clone(&name), &route.uplink, route.since, is_ours))
        });
        views.collect()
    }

    /// Why this server is not connected to its hubs.
    pub(in crate::wan) fn failures(&self) -> Vec<FailureView> {
        self.attempts.borrow().failures.values().cloned().collect()
    }
}
