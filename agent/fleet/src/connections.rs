//! This datacenter's open site connections, indexed by the name of the remote site or hub.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use agent_cluster::wan::site_connections::ServerName;
use agent_core::state::tables::UnixMs;
use agent_fleet_records::datacenters::SessionError;
use agent_fleet_records::report::{ConnectionDetails, SiteOverview};
use agent_fleet_records::wire::ServerInfo;
use agent_fleet_rules::repair::route_name;
use agent_runtime::env::Env;
use agent_uplink::{Transport, Uplink};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep};

use crate::context::Context;
use crate::quota::FORWARDED_REQUESTS_PER_DESTINATION_MAX;
use crate::sorted_lookup::SortedCursor;
use crate::tunnel_quota::TunnelQuota;

const RECONNECT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Builds the description of a new site connection. `wall_ms` is the wall clock time that the other end reported.
pub(super) fn build_connection_details(
    fleet: &crate::Fleet,
    uplink: &Uplink,
    server: ServerInfo,
    wall_ms: UnixMs,
) -> ConnectionDetails {
    ConnectionDetails {
        address: uplink.address(),
        is_tcp: uplink.transport() == Transport::Tcp,
        ..details_of_new_connection(&fleet.context, server, wall_ms)
    }
}

/// Describes a connection or session that begins now, without its address and transport.
pub(super) fn details_of_new_connection(context: &Context, server: ServerInfo, wall_ms: UnixMs) -> ConnectionDetails {
    let since_ms = context.env.clock.wall_ms();
    ConnectionDetails {
        holder: context.identity.node.clone(),
        server,
        instance: 0,
        address: SocketAddr::from(([0; 4], 0)),
        is_tcp: false,
        since_ms,
        clock_skew_ms: wall_ms.checked_signed_diff(since_ms).unwrap_or(i64::MAX),
        duplicate: None,
        fault: Box::default(),
    }
}

/// A route to a site or a hub.
#[derive(Clone)]
pub(super) struct Route {
    /// Identifies the [`RouteRegistration`] that added the route.
    owner: u64,
    /// The connection to send on. If `is_local` is set, this is the site connection itself. Otherwise it is a
    /// connection to another server of this datacenter, which holds the site connection.
    pub uplink: Uplink,
    pub is_local: bool,
    pub since: Instant,
    pub presence: Arc<ConnectionDetails>,
    /// Limits the number of concurrent requests that the hub forwards from other sites to this route's destination.
    pub forwarding: Arc<Semaphore>,
    /// The permits that limit how many tunnels from other sites are forwarded over this route.
    pub forwarded_tunnels: Arc<Semaphore>,
    /// The quota that counts the tunnels that this server has opened on this route.
    pub tunnels: Arc<TunnelQuota>,
}

/// The pending changes for one subscriber, which is either another server of this datacenter or a local task. Each
/// entry names a site or hub whose connection or report has changed.
#[derive(Default)]
pub(super) struct SiteChangeSubscription {
    names: Mutex<BTreeSet<ServerName>>,
    wake: Notify,
}

impl SiteChangeSubscription {
    /// Records that the named site or hub has changed, and wakes the subscriber.
    pub fn mark_changed(&self, name: &ServerName) {
        self.names.lock().insert(Arc::clone(name));
        self.wake.notify_one();
    }

    /// Removes and returns the names of all sites and hubs that have changed.
    pub fn take_changed_names(&self) -> BTreeSet<ServerName> {
        std::mem::take(&mut *self.names.lock())
    }

    /// Waits until a site or hub has changed, then removes and returns its name.
    pub async fn next_changed_name(&self) -> ServerName {
        loop {
            if let Some(name) = self.names.lock().pop_first() {
                return name;
            }
            self.wake.notified().await;
        }
    }
}

#[derive(Default)]
struct RouteTable {
    /// The routes to each site or hub, newest first. A site has several routes only while it moves between servers.
    /// A repair connection has its own entry, under [`route_name`].
    routes: BTreeMap<ServerName, Vec<Route>>,
    /// The sessions with datacenters, or why there is none. They are not shared with the other servers.
    sessions: BTreeMap<ServerName, Result<Arc<ConnectionDetails>, SessionError>>,
    /// When the last route to each site or hub was lost, or the last session with a datacenter.
    lost_ms: BTreeMap<ServerName, UnixMs>,
    /// The connections of devices that wait for approval, by name and fingerprint.
    waiting: BTreeMap<(String, String), Uplink>,
    subscriptions: Vec<Weak<SiteChangeSubscription>>,
    owners: u64,
}

impl RouteTable {
    fn repair_routes(&self, site: &str) -> impl Iterator<Item = &Route> {
        let prefix = route_name(site, "");
        let from = self.routes.range(ServerName::from(prefix.as_str())..);
        from.take_while(move |(name, _)| name.starts_with(&prefix)).filter_map(|(_, routes)| routes.first())
    }

    fn notify_subscribers(&mut self, name: &ServerName) {
        self.subscriptions
            .retain(|subscription| subscription.upgrade().inspect(|open| open.mark_changed(name)).is_some());
    }
}

/// The connections to sites and hubs, on all servers of this datacenter.
pub struct Connections {
    env: Env,
    started: Instant,
    table: Mutex<RouteTable>,
    /// The subscriptions of [`Connections::subscribe_to_site_changes`].
    observers: Mutex<Vec<Weak<SiteChangeSubscription>>>,
    /// A counter that grows with each change of a connection or a report. The counter is based on the wall clock, so it
    /// also grows across restarts.
    pub(crate) changes: watch::Sender<u64>,
}

/// A guard that owns the routes that use one connection. Dropping the guard removes those routes.
pub(super) struct RouteRegistration<'a> {
    connections: &'a Connections,
    owner: u64,
    uplink: Uplink,
    is_local: bool,
    names: BTreeSet<ServerName>,
}

impl RouteRegistration<'_> {
    /// Adds, updates or removes the route to the named site or hub.
    pub fn set_route(&mut self, name: ServerName, presence: Option<ConnectionDetails>) {
        let owner = self.owner;
        let is_local = self.is_local;
        let mut table = self.connections.table.lock();
        let mut routes = table.routes.remove(&name).unwrap_or_default();
        routes.retain(|route| route.owner != owner);
        self.names.remove(&name);
        if let Some(presence) = presence.map(Arc::new) {
            let forwarding_slots = || Arc::new(Semaphore::new(FORWARDED_REQUESTS_PER_DESTINATION_MAX));
            routes.reserve_exact(1);
            routes.insert(
                0,
                Route {
                    owner,
                    uplink: self.uplink.clone(),
                    is_local,
                    since: Instant::now(),
                    presence,
                    forwarding: forwarding_slots(),
                    forwarded_tunnels: forwarding_slots(),
                    tunnels: Arc::default(),
                },
            );
            self.names.insert(Arc::clone(&name));
        }
        if is_local {
            table.notify_subscribers(&name);
        }
        let repaired_site = name.split_once('/').map(|(site, _)| ServerName::from(site));
        if !routes.is_empty() {
            table.routes.insert(Arc::clone(&name), routes);
        } else if repaired_site.is_none() {
            table.lost_ms.insert(Arc::clone(&name), self.connections.env.clock.wall_ms());
        }
        self.connections.signal_site_change(&repaired_site.unwrap_or(name));
    }
}

impl Drop for RouteRegistration<'_> {
    fn drop(&mut self) {
        while let Some(name) = self.names.pop_first() {
            self.set_route(name, None);
        }
        if self.is_local && !self.uplink.has_ended() {
            self.uplink.close(
                "the server closed the site connection because the server is shutting down or its role has \
                 changed",
            );
        }
    }
}

impl Connections {
    pub(crate) fn new(env: Env) -> Connections {
        let changes = watch::Sender::new(env.clock.wall_ms().max(1));
        Connections { env, started: Instant::now(), table: Mutex::default(), observers: Mutex::default(), changes }
    }

    /// Returns a subscription that reports each site whose connection or report changes, on any server of this
    /// datacenter.
    pub(super) fn subscribe_to_site_changes(&self) -> Arc<SiteChangeSubscription> {
        let subscription = Arc::<SiteChangeSubscription>::default();
        self.observers.lock().push(Arc::downgrade(&subscription));
        subscription
    }

    /// Signals a change of one site's connection or report.
    pub(super) fn signal_site_change(&self, name: &ServerName) {
        self.observers.lock().retain(|observer| observer.upgrade().inspect(|open| open.mark_changed(name)).is_some());
        self.signal_change();
    }

    /// Wakes the tasks that watch [`Connections::changes`].
    pub(crate) fn signal_change(&self) {
        self.changes.send_modify(|count| *count = self.env.clock.wall_ms().max(*count + 1));
    }

    /// Registers a connection that this server holds, and closes this server's older connections to the same site or
    /// hub. Dropping the returned guard closes the new connection.
    pub(crate) fn add_local_connection(
        &self,
        name: &str,
        uplink: &Uplink,
        presence: ConnectionDetails,
    ) -> RouteRegistration<'_> {
        let mut registration = self.register(uplink, true);
        registration.set_route(name.into(), Some(presence));
        for older in self.routes(name).iter().filter(|route| route.is_local).skip(1) {
            older.uplink.close("this connection was closed because the site opened a newer connection");
        }
        registration
    }

    /// Starts to track the site connections of another server of this datacenter. `uplink` is the connection to that
    /// server.
    pub(crate) fn track_sibling_routes(&self, uplink: &Uplink) -> RouteRegistration<'_> {
        self.register(uplink, false)
    }

    fn register(&self, uplink: &Uplink, is_local: bool) -> RouteRegistration<'_> {
        let mut table = self.table.lock();
        table.owners += 1;
        RouteRegistration {
            connections: self,
            owner: table.owners,
            uplink: uplink.clone(),
            is_local,
            names: BTreeSet::new(),
        }
    }

    /// Tracks the connection of a pending device, and closes the device's previous connection.
    pub(crate) fn track_pending_device(&self, device: (String, String), uplink: &Uplink) {
        if let Some(older) = self.table.lock().waiting.insert(device, uplink.clone()) {
            older.close("this connection was closed because the device opened a newer connection");
        }
    }

    /// Stops tracking the connection of a device that waited for approval, if the connection is closed.
    pub(crate) fn untrack_pending_device(&self, device: &(String, String)) {
        let waiting = &mut self.table.lock().waiting;
        if waiting.get(device).is_some_and(Uplink::has_ended) {
            waiting.remove(device);
        }
    }

    /// The routes to the named site or hub, newest first.
    pub(crate) fn routes(&self, name: &str) -> Vec<Route> {
        self.table.lock().routes.get(name).cloned().unwrap_or_default()
    }

    /// The route to the named site or hub over a connection that this server holds itself, rather than through another
    /// server.
    pub(crate) fn local_route(&self, name: &str) -> Option<Route> {
        self.table.lock().routes.get(name)?.iter().find(|route| route.is_local).cloned()
    }

    /// The newest repair connection of each broken server of `site`.
    pub(crate) fn repair_routes(&self, site: &str) -> Vec<Route> {
        self.table.lock().repair_routes(site).cloned().collect()
    }

    /// Describes the broken servers of `site`.
    pub fn broken_servers(&self, site: &str) -> Vec<Arc<ConnectionDetails>> {
        self.table.lock().repair_routes(site).map(|route| Arc::clone(&route.presence)).collect()
    }

    /// The routes of this server's own site connections. Excludes routes through other servers.
    pub(crate) fn all_local_routes(&self) -> Vec<(ServerName, Route)> {
        let table = self.table.lock();
        let routes = table.routes.iter().flat_map(|(name, routes)| routes.iter().map(move |route| (name, route)));
        routes
            .filter(|(name, route)| route.is_local && !name.contains('/'))
            .map(|(name, route)| (Arc::clone(name), route.clone()))
            .collect()
    }

    /// The newest connection to the named site or hub, on any server of this datacenter.
    pub(crate) fn newest_connection_details(&self, name: &str) -> Option<Arc<ConnectionDetails>> {
        Some(Arc::clone(&self.table.lock().routes.get(name)?.first()?.presence))
    }

    /// Records the start of a session with a datacenter, or why there is none.
    pub(crate) fn set_session(&self, name: &str, session: Result<Arc<ConnectionDetails>, SessionError>) {
        let name = ServerName::from(name);
        let mut table = self.table.lock();
        let before = table.sessions.insert(Arc::clone(&name), session.clone());
        if matches!(before, Some(Ok(_))) {
            table.lost_ms.insert(Arc::clone(&name), self.env.clock.wall_ms());
        }
        if before != Some(session) {
            self.signal_site_change(&name);
        }
    }

    /// This server's session with a datacenter, or why it has none.
    pub(crate) fn session(&self, name: &str) -> Option<Result<Arc<ConnectionDetails>, SessionError>> {
        self.table.lock().sessions.get(name).cloned()
    }

    pub(crate) fn has_session(&self, name: &str) -> bool {
        matches!(self.session(name), Some(Ok(_)))
    }

    /// The newest connection of a site, or the session with a datacenter.
    pub(crate) fn target_connection(&self, name: &str) -> Option<Arc<ConnectionDetails>> {
        self.newest_connection_details(name).or_else(|| self.session(name)?.ok())
    }

    /// Sets the `connection` field of each admitted site to the site's newest connection. `sites` must be sorted by
    /// name.
    pub(crate) fn fill_in_connections(&self, sites: &mut [SiteOverview]) {
        let table = self.table.lock();
        let mut routes = SortedCursor::new(table.routes.iter());
        for site in sites.iter_mut().filter(|site| site.record.is_target()) {
            let newest = routes.advance_to(&site.name).and_then(|routes| routes.first());
            let session = || table.sessions.get(site.name.as_str())?.clone().ok();
            site.connection = newest.map(|route| Arc::clone(&route.presence)).or_else(session);
        }
        for (name, route) in
            table.routes.iter().filter_map(|(name, routes)| Some((name.split_once('/')?.0, routes.first()?)))
        {
            if let Ok(position) = sites.binary_search_by(|site| site.name.as_str().cmp(name)) {
                sites[position].broken_servers.push(Arc::clone(&route.presence));
            }
        }
    }

    /// Returns when the named site or hub went offline. Prefers the time that this server observed, and falls back to
    /// `stored` and then to this server's start time.
    pub(crate) fn offline_since(&self, name: &str, stored: Option<UnixMs>) -> UnixMs {
        let uptime_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let seen = self.table.lock().lost_ms.get(name).copied();
        seen.or(stored).unwrap_or_else(|| self.env.clock.wall_ms().saturating_sub(uptime_ms))
    }

    /// Records that a second device has presented a site's key while the site is connected to this server.
    pub(crate) fn record_duplicate_device(&self, name: &str, address: SocketAddr) {
        let mut table = self.table.lock();
        for route in table.routes.get_mut(name).into_iter().flatten().filter(|route| route.is_local) {
            Arc::make_mut(&mut route.presence).duplicate = Some((address, self.env.clock.wall_ms()));
        }
        let name = ServerName::from(name);
        table.notify_subscribers(&name);
        self.signal_site_change(&name);
    }

    /// Subscribes to changes of this server's connections. The subscription starts with an entry for each connection
    /// that is already open.
    pub(crate) fn subscribe(&self) -> Arc<SiteChangeSubscription> {
        let subscription = Arc::<SiteChangeSubscription>::default();
        let mut table = self.table.lock();
        table.subscriptions.retain(|subscription| subscription.strong_count() > 0);
        table.subscriptions.push(Arc::downgrade(&subscription));
        let local = table.routes.iter().filter(|(_, routes)| routes.iter().any(|route| route.is_local));
        subscription.names.lock().extend(local.map(|(name, _)| Arc::clone(name)));
        subscription
    }

    /// Returns the routes to a site or a hub as soon as a route exists, or an empty list after `wait`.
    pub(crate) async fn wait_for_routes(&self, name: &str, wait: Duration) -> Vec<Route> {
        let deadline = Instant::now() + wait;
        while self.newest_connection_details(name).is_none() && Instant::now() < deadline {
            sleep(RECONNECT_POLL_INTERVAL).await;
        }
        self.routes(name)
    }

    /// Returns a receiver that is notified when a report or a connection changes on any server of this datacenter.
    pub fn site_changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// The bytes that this server's connection to a site has carried in both directions, without UDP and IP headers.
    pub fn bytes_exchanged_with_site(&self, name: &str) -> Option<u64> {
        let counts = self.local_route(name)?.uplink.traffic_counters();
        Some(counts.bytes_sent + counts.bytes_received)
    }

    /// Whether any server of this datacenter is connected to the named site or hub.
    pub fn is_connected(&self, name: &str) -> bool {
        self.newest_connection_details(name).is_some()
    }
}
