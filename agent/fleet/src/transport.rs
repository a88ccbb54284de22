//! Connects [`Fleet`] to the WAN transport and to notifiers, by implementing [`SiteConnections`] and [`SiteSource`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::notify::SiteSource;
use agent_cluster::rpc::frame::ProxyAddress;
use agent_cluster::wan::exchange::SiblingRequest;
use agent_cluster::wan::site_connections::{
    Links, SiteConnectionFuture, SiteConnections, SiteHandshakeError, SiteRoute,
};
use agent_cluster::wan::{DialFailureView, RemoteError};
use agent_core::ca::invitation::Invitation;
use agent_core::labels::is_valid_name;
use agent_core::state::tables::{Check, DocumentOp};
use agent_fleet_records::alerts::FleetAlertSource;
use agent_http::message::{Request, Response};
use agent_monitor_rules::node_status::SharedFinding;
use agent_runtime::env::{BoxFuture, Stream};
use agent_tls::WanTls;
use agent_uplink::{Dialer, TrafficClass, Uplink};
use bytes::Bytes;
use tokio::sync::watch;

use crate::datacenters::{self, Transport};
use crate::outbound::Destination;
use crate::{Fleet, accept, dial};

impl SiteConnections for Fleet {
    fn run(self: Arc<Self>, links: Arc<Links>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(
                self.dialer.store_configured_invitations(),
                dial::maintain_hub_connections(&self, &links),
                self.track_server_addresses(&links),
                datacenters::offer_sessions(&self, Transport::Federation(Arc::clone(&links)))
            );
        })
    }

    fn set_dialer(&self, dialer: Dialer, tls: Arc<WanTls>) {
        self.dialer.endpoint.send_replace(Some((dialer, tls)));
    }

    fn until_hub(&self) -> BoxFuture<'_, Option<u16>> {
        Box::pin(async {
            self.context.wait_until_datacenter_is_hub().await;
            self.context.settings.extra_tcp_port
        })
    }

    fn accept<'a>(
        self: Arc<Self>,
        links: &'a Arc<Links>,
        uplink: &'a Uplink,
        tls: &'a WanTls,
    ) -> BoxFuture<'a, Result<SiteConnectionFuture, SiteHandshakeError>> {
        Box::pin(async move { accept::handshake(&self, links, uplink, tls).await })
    }

    fn join<'a>(&'a self, invitation: &'a Invitation) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(self.dialer.join_hub(invitation))
    }

    fn track_sibling_site_connections(self: Arc<Self>, sibling: Uplink) -> BoxFuture<'static, ()> {
        Box::pin(self.track_sibling(sibling))
    }

    fn serve_sibling(
        &self,
        request: SiblingRequest,
        stream: Box<dyn Stream>,
        class: TrafficClass,
    ) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(self.serve_sibling_request(request, stream, class))
    }

    fn serve_datacenter(
        self: Arc<Self>,
        links: Arc<Links>,
        request: Bytes,
        stream: Box<dyn Stream>,
    ) -> BoxFuture<'static, io::Result<()>> {
        datacenters::serve(self, Transport::Federation(links), request, stream)
    }

    fn with_history_events(&self, ops: Vec<DocumentOp>) -> Vec<DocumentOp> {
        self.context.with_history_events(ops)
    }

    fn hubs(&self) -> Vec<String> {
        Fleet::hubs(self)
    }

    fn is_hub_target(&self, address: &str, invitation: Option<&Invitation>) -> bool {
        let hubs = self.context.hubs();
        match invitation {
            Some(invitation) => hubs.contains(&invitation.datacenter),
            None => !hubs.is_empty() && self.dialer.attempts.borrow().hub_addresses.contains(address),
        }
    }

    fn is_hub_connection(&self, uplink: &Uplink) -> bool {
        self.dialer.is_connection_to_joined_hub(uplink)
    }

    fn cluster_id_of(&self, name: &str) -> Option<Arc<str>> {
        Some(self.connections.newest_connection_details(name)?.server.cluster.as_str().into())
    }

    fn failures(&self) -> Vec<DialFailureView> {
        self.dialer.attempts.borrow().failures.values().cloned().collect()
    }

    /// Returns the sites or hubs to which a request for `datacenter` can be sent.
    ///
    /// If `datacenter` is one of this datacenter's sites or hubs, returns only `datacenter`. If it is the local
    /// datacenter or a member of the WAN pool, returns nothing. For any other valid name, a site returns its hubs.
    fn next_hops(&self, datacenter: &str, is_in_pool: &dyn Fn() -> bool) -> Vec<String> {
        let hubs = self.context.hubs();
        if self.registry.site(datacenter).is_some() || hubs.iter().any(|hub| hub == datacenter) {
            return vec![datacenter.to_owned()];
        }
        let is_local = datacenter == self.context.identity.datacenter;
        if hubs.is_empty() || is_local || !is_valid_name(datacenter) || is_in_pool() { Vec::new() } else { hubs }
    }

    fn http<'a>(
        &'a self,
        SiteRoute { datacenter, next_hops }: SiteRoute<'a>,
        request: &'a Request,
        limit: Option<Duration>,
    ) -> BoxFuture<'a, Result<Response, RemoteError>> {
        Box::pin(
            async move { Destination { fleet: self, datacenter, next_hops }.send_http_request(request, limit).await },
        )
    }

    fn is_unresponsive_site<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move { self.registry.site(name).is_some() && !self.has_responding_leader(name).await })
    }

    fn tunnel<'a>(
        &'a self,
        SiteRoute { datacenter, next_hops }: SiteRoute<'a>,
        to: &'a ProxyAddress<'a>,
    ) -> BoxFuture<'a, Result<Box<dyn Stream>, RemoteError>> {
        Box::pin(async move { Destination { fleet: self, datacenter, next_hops }.open_tunnel_to_proxy(to).await })
    }
}

impl SiteSource for Fleet {
    type Alerts = FleetAlertSource;

    fn site_changes(&self) -> watch::Receiver<u64> {
        self.connections.site_changes()
    }

    fn refresh_sites(&self, alerts: &mut FleetAlertSource, watches_sites: bool) {
        alerts.set_sites(if watches_sites { self.reports.site_overviews() } else { Vec::new() });
    }

    fn node_status_changes(&self) -> watch::Receiver<()> {
        self.statuses.changed.subscribe()
    }

    fn withdrawn_checks(&self) -> Vec<Check> {
        self.statuses.withdrawn_checks()
    }

    fn findings(&self) -> Vec<SharedFinding> {
        self.statuses.findings()
    }
}
