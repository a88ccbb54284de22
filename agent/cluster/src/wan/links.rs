//! The open connections of the WAN pool, and the paths that they provide to its members.

mod gossip;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_core::sites::WanPoolExclusionReason;
use agent_core::state::tables::Index;
use agent_runtime::env::{Env, Stream};
use agent_runtime::silence::ReportingStream;
use agent_uplink::{Dialer, StreamError, Uplink};
use agent_wan_rules::cache::DatacenterLinkKind;
use agent_wan_rules::pool::Status;
use agent_wan_rules::publication::SharedRecords;
use agent_wan_rules::topology::DatacenterLinks;
use agent_wan_rules::{Input, Pool, Server, datacenter_of};
use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

pub(super) use gossip::InvalidPoolState;

use super::attempts::RequestFailures;
use super::cache::SharedRemoteCache;
use super::exchange::{RequestEnvelope, WanRequest, write_message};
use super::member_connection::SURPLUS_CLOSE_REASON;
use super::open_paths::OpenPaths;
use super::peers::Peers;
use super::site_connections::SiteConnections;
use super::transports::TransportChoices;
use super::{Deps, DialFailureView, LinkView, ServerIdentity, Wan};

/// A server's name: `n1.dc1`.
pub type ServerName = Arc<str>;

/// A path to a server: the connection to the first hop, and the rest of the route.
#[derive(Clone)]
pub(super) struct ServerPath {
    pub uplink: Uplink,
    /// The first hop.
    pub first: ServerName,
    /// The servers after the first hop, with the destination last.
    pub behind: Vec<ServerName>,
    pub rtt_us: u64,
}

/// Why a request could not be sent to another server.
#[derive(Debug, thiserror::Error)]
pub(super) enum OpenError {
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error(transparent)]
    Write(#[from] io::Error),
}

impl ServerPath {
    /// The round-trip time to the destination.
    pub fn rtt(&self) -> Duration {
        Duration::from_micros(self.rtt_us).max(self.uplink.rtt())
    }

    /// Opens a stream and sends a request on it.
    pub async fn open(&self, request: WanRequest<'_>, payload: &[u8]) -> Result<Box<dyn Stream>, OpenError> {
        if request.is_on_behalf_of_client() {
            self.uplink.record_request_activity();
        }
        self.uplink.expect_reply();
        let (mut stream, class) = self.uplink.open_stream_with_class().await?;
        match request {
            WanRequest::Proxy(_) => class.mark_as_tunnel(),
            WanRequest::Pool | WanRequest::Exchange => class.mark_as_gossip(),
            _ => {}
        }
        let envelope = RequestEnvelope { through: self.behind.clone(), asks: request };
        write_message(&mut stream, &envelope, payload).await?;
        // The stream itself knows only the round trip to the first hop.
        Ok(if self.behind.is_empty() { stream } else { Box::new(ReportingStream::new(stream, self.rtt())) })
    }
}

/// Which side dialed a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkDirection {
    Outbound,
    /// The remote server dialed. The value is its cluster ID, if it has one.
    Inbound(Option<u128>),
}

/// A connection to an authenticated server.
struct Link {
    uplink: Uplink,
    datacenter: Arc<str>,
    since: Instant,
    direction: LinkDirection,
    /// The modify index of the datacenter's registry record when the connection was opened, from
    /// [`Links::site_registry_modify_index`]. The connection is closed if that index changes.
    registry_index: Option<Index>,
    /// Whether the datacenter was a recorded member when the connection was opened.
    had_record: bool,
}

/// The WAN gossip pool, and this server's open connections to its members.
pub struct Links {
    pub(super) env: Env,
    /// This server.
    pub identity: ServerIdentity,
    own_name: ServerName,
    /// The other parts of this server.
    pub deps: Deps,
    /// `wan.keep_alive`.
    pub(super) keep_alive: Duration,
    /// The keepalive interval of a path in `open_paths`.
    pub(super) open_path_keep_alive: Duration,
    pub(super) open_paths: OpenPaths,
    /// For knocks. Its certificate is not renewed.
    pub(super) dialer: Dialer,
    /// The records that this datacenter sends to others.
    pub(super) shared_records: watch::Sender<Arc<SharedRecords>>,
    /// The primary datacenter; empty for this one.
    pub(super) primary: String,
    /// The servers and targets that have recently failed a request.
    pub(super) request_failures: RequestFailures,
    pub(super) fleet: Arc<dyn SiteConnections>,
    cache: Arc<SharedRemoteCache>,
    pool: Mutex<Pool>,
    /// When the pool's next tick is due.
    deadline: watch::Sender<Option<agent_core::Instant>>,
    open: Mutex<BTreeMap<ServerName, Vec<Link>>>,
    /// The last dial error, by address.
    pub(super) failures: ArcSwap<BTreeMap<String, String>>,
    /// A counter that is incremented when a connection or a pool member changes, or when the set of excluded
    /// datacenters may have changed.
    pub changed: watch::Sender<u64>,
    /// Limits the gossip messages in flight: each message holds a permit.
    messages: Arc<Semaphore>,
    /// The connections to cluster peers, which are not members of the pool.
    pub(super) peers: Peers,
    /// The transport to try first for each dialed address.
    pub(super) transports: TransportChoices,
}

impl Links {
    pub(super) fn new(wan: &Wan, deps: Deps, fleet: Arc<dyn SiteConnections>, dialer: Dialer) -> Arc<Links> {
        Arc::new(Links {
            env: wan.env.clone(),
            own_name: wan.advertised_member_record().name,
            identity: wan.identity.clone(),
            keep_alive: wan.settings.keep_alive,
            open_path_keep_alive: wan.settings.open_path_keep_alive,
            open_paths: OpenPaths::default(),
            dialer,
            shared_records: watch::Sender::default(),
            primary: wan.settings.primary.clone(),
            request_failures: RequestFailures::default(),
            deps,
            fleet,
            cache: Arc::clone(&wan.cache),
            pool: Mutex::new(Pool::new(wan.advertised_member_record(), wan.env.random.u64())),
            deadline: watch::Sender::default(),
            open: Mutex::default(),
            failures: ArcSwap::default(),
            changed: watch::Sender::default(),
            messages: Arc::new(Semaphore::new(gossip::MESSAGES_IN_FLIGHT_MAX as usize)),
            peers: Peers::default(),
            transports: TransportChoices::default(),
        })
    }

    fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock()
    }

    fn lock_open_links(&self) -> MutexGuard<'_, BTreeMap<ServerName, Vec<Link>>> {
        self.open.lock()
    }

    /// Returns this server's own member record.
    pub(super) fn own_member_record(&self) -> Server {
        self.pool().me().clone()
    }

    /// All members, this server first.
    pub fn members(&self) -> Vec<(Server, Status)> {
        let pool = self.pool();
        let others = pool.members().map(|(server, status)| (server.clone(), status));
        [(pool.me().clone(), Status::Alive)].into_iter().chain(others).collect()
    }

    /// Returns the reason why a datacenter is excluded from the pool, or `None` if it is not excluded.
    pub(super) fn pool_exclusion_reason(&self, datacenter: &str) -> Option<WanPoolExclusionReason> {
        self.deps
            .store
            .read(|state| state.wan_pool_exclusion_reason(datacenter))
            .filter(|_| datacenter != self.identity.datacenter)
    }

    /// The reachable servers of a datacenter, nearest first.
    pub(super) fn paths(&self, datacenter: &str) -> Vec<(ServerName, ServerPath)> {
        let matches =
            |(server, status): &(&Server, Status)| *status == Status::Alive && *server.datacenter == *datacenter;
        let names: Vec<ServerName> =
            self.pool().members().filter(matches).map(|(server, _)| server.name.clone()).collect();
        let mut paths: Vec<_> =
            names.into_iter().filter_map(|name| self.best_path_to(&name).map(|path| (name, path))).collect();
        paths.compact_sort_by_key(|(_, path)| path.rtt_us);
        paths
    }

    /// The best path to a server.
    pub(super) fn best_path_to(&self, name: &str) -> Option<ServerPath> {
        let route = self.pool().route(name)?;
        let (first, behind) = route.through.split_first()?;
        Some(ServerPath {
            uplink: self.connection_to(first)?,
            first: Arc::clone(first),
            behind: behind.to_vec(),
            rtt_us: route.rtt_us,
        })
    }

    /// Whether every connection of a path still works, as far as this server knows.
    pub(super) fn is_intact(&self, path: &ServerPath) -> bool {
        let mut hops = [&path.first].into_iter().chain(&path.behind).zip(&path.behind);
        path.uplink.is_responsive() && hops.all(|(from, to)| self.pool().directory().are_connected(from, to))
    }

    /// The round-trip time beyond the first hop of a path, as its relays have last announced it.
    pub(super) fn relayed_rtt(&self, path: &ServerPath) -> Duration {
        let hops: BTreeMap<_, _> = [&path.first].into_iter().chain(&path.behind).zip(&path.behind).collect();
        let pool = self.pool();
        let rtts_us =
            hops.iter().filter_map(|(from, to)| pool.directory().connection_list(from)?.links.get(*to).copied());
        Duration::from_micros(rtts_us.map(u64::from).sum())
    }

    /// The connections between this datacenter and another.
    pub(super) fn datacenter_links(&self, datacenter: &str) -> DatacenterLinks {
        DatacenterLinks::of(&mut self.pool(), datacenter)
    }

    /// For this server and each connected sibling, the servers of `datacenter` that it has working connections to.
    pub(super) fn connected_servers(&self, datacenter: &str) -> BTreeMap<ServerName, BTreeSet<ServerName>> {
        let pool = self.pool();
        let neighbors_in = |of: &str, datacenter: &str| {
            let mut neighbors = pool.directory().neighbors_in(of, datacenter);
            neighbors.retain(|name| pool.directory().are_connected(of, name));
            neighbors
        };
        let local = neighbors_in(&self.own_name, &self.identity.datacenter).into_iter().chain([self.own_name.clone()]);
        local.map(|name| (name.clone(), neighbors_in(&name, datacenter))).collect()
    }

    /// Whether a local server's connection may still be open. Only that server can tell silence from a close.
    pub(super) fn may_be_open(&self, local: &str, remote: &str) -> bool {
        *local != *self.own_name || self.lock_open_links().contains_key(remote)
    }

    /// Whether all servers of a datacenter were pruned from the pool.
    pub(super) fn is_pruned(&self, datacenter: &str) -> bool {
        self.pool().is_pruned(datacenter)
    }

    /// Whether the pool has a member in `datacenter`, other than this server.
    pub(crate) fn has_members_in(&self, datacenter: &str) -> bool {
        self.pool().members().any(|(server, _)| *server.datacenter == *datacenter)
    }

    /// Whether `datacenter` belongs to the WAN pool, even if it has been unreachable since this server started.
    pub fn is_in_wan_pool(&self, datacenter: &str) -> bool {
        self.cache.datacenter_link_kind(datacenter) == Some(DatacenterLinkKind::Pool) || self.has_members_in(datacenter)
    }

    /// The members in other datacenters, each with its round-trip time if there is a route.
    pub(crate) fn remote_members(&self) -> Vec<(Server, Option<Duration>)> {
        let mut pool = self.pool();
        let servers = pool.members().map(|(server, _)| server);
        let remote: Vec<_> =
            servers.filter(|server| *server.datacenter != *self.identity.datacenter).cloned().collect();
        let with_rtt = |server: Server| {
            let rtt = pool.route(&server.name).map(|route| Duration::from_micros(route.rtt_us));
            (server, rtt)
        };
        remote.into_iter().map(with_rtt).collect()
    }

    /// The open connections.
    pub(super) fn connection_views(&self) -> Vec<LinkView> {
        let view = |name: &ServerName, Link { uplink, datacenter, since, direction, .. }: &Link| {
            LinkView::new(name.clone(), datacenter.clone(), uplink, *since, *direction == LinkDirection::Outbound)
        };
        self.lock_open_links().iter().flat_map(|(name, links)| links.iter().map(move |link| view(name, link))).collect()
    }

    /// The addresses whose last connection attempt failed.
    pub(crate) fn connection_failures(&self) -> Vec<DialFailureView> {
        let view = |(address, error): (&String, &String)| DialFailureView {
            address: address.clone(),
            last_error: error.clone(),
        };
        self.failures.load().iter().map(view).collect()
    }

    /// The best working connection to a server. Both ends choose the same: the newest that the smaller name has dialed.
    pub(super) fn connection_to(&self, name: &str) -> Option<Uplink> {
        let open = self.lock_open_links();
        let prefers_outbound = *self.own_name < *name;
        let working = open.get(name)?.iter().filter(|link| link.uplink.is_responsive());
        working
            .max_by_key(|link| (link.direction == LinkDirection::Outbound) == prefers_outbound)
            .map(|link| link.uplink.clone())
    }

    /// Tests whether the connections to a server still work.
    pub(super) fn probe(&self, name: &str) {
        self.lock_open_links().get(name).into_iter().flatten().for_each(|link| link.uplink.expect_reply());
    }

    /// Whether a request that arrived on `from` may be relayed through these servers.
    pub(crate) fn may_relay(&self, from: &Uplink, route: &[ServerName]) -> bool {
        let Some(source) = self.datacenter_at(from) else { return false };
        let mut others = route.iter().map(|name| datacenter_of(name)).filter(|name| *name != self.identity.datacenter);
        others.all(|datacenter| self.deps.store.read(|state| state.may_relay(&source, datacenter)))
    }

    /// The datacenter at the other end of a connection.
    fn datacenter_at(&self, uplink: &Uplink) -> Option<Arc<str>> {
        let open = self.lock_open_links();
        open.values().flatten().find(|link| link.uplink == *uplink).map(|link| Arc::clone(&link.datacenter))
    }

    /// Whether a server of this datacenter is at the other end of a connection.
    pub(crate) fn is_within_own_datacenter(&self, uplink: &Uplink) -> bool {
        self.datacenter_at(uplink).is_some_and(|datacenter| *datacenter == self.identity.datacenter)
    }

    /// Whether a different cluster already uses the datacenter name of `server`. `cluster` is the cluster ID of
    /// `server`.
    ///
    /// A server that dials this one reports its cluster ID. There is a conflict if another server with the same
    /// datacenter name has reported a different ID, and is still connected.
    pub(crate) fn has_cluster_id_conflict(&self, server: &Server, cluster: u128) -> bool {
        let conflicts = |link: &Link| {
            link.datacenter == server.datacenter
                && link.uplink.is_responsive()
                && matches!(link.direction, LinkDirection::Inbound(Some(id)) if id != cluster)
        };
        self.lock_open_links().iter().any(|(name, links)| *name != server.name && links.iter().any(conflicts))
    }

    /// The connected servers. A remote server counts only while it responds, so that a silent one is dialed again.
    pub(super) fn neighbors(&self) -> BTreeSet<ServerName> {
        let counts = |link: &Link| *link.datacenter == self.identity.datacenter || link.uplink.is_responsive();
        self.lock_open_links()
            .iter()
            .filter(|(_, links)| links.iter().any(counts))
            .map(|(name, _)| Arc::clone(name))
            .collect()
    }

    /// Adds a connection to an authenticated server.
    pub(super) fn add(self: &Arc<Self>, server: &Server, uplink: Uplink, direction: LinkDirection) {
        tracing::info!(server = %server.name, address = %uplink.address(), "WAN connection established");
        let registry_index = self.site_registry_modify_index(&server.datacenter);
        let link = Link {
            uplink,
            datacenter: Arc::clone(&server.datacenter),
            since: Instant::now(),
            direction,
            registry_index,
            had_record: self.deps.store.read(|state| state.is_federated_with(&server.datacenter)),
        };
        // The server may have restarted, or found its earlier connection dead.
        self.probe(&server.name);
        self.lock_open_links().entry(Arc::clone(&server.name)).or_default().push(link);
        // Check the exclusions again, because the datacenter may have been excluded since the handshake.
        self.close_links_to_excluded_datacenters();
        self.report_links_to_pool();
    }

    /// Returns the modify index of a datacenter's record in the site registry. The record changes when the datacenter
    /// is removed or readmitted.
    fn site_registry_modify_index(&self, datacenter: &str) -> Option<Index> {
        let document = self.deps.store.read(|state| state.site_document(&datacenter.to_ascii_lowercase()));
        document.map(|document| document.modify_index)
    }

    /// Closes the connections to excluded datacenters.
    pub(crate) fn close_links_to_excluded_datacenters(&self) {
        for link in self.lock_open_links().values().flatten() {
            if let Some(exclusion) = self.pool_exclusion_reason(&link.datacenter) {
                link.uplink.close(&format!("datacenter {} {exclusion}", link.datacenter));
            } else if link.had_record && !self.deps.store.read(|state| state.is_federated_with(&link.datacenter)) {
                link.uplink.close("this datacenter has left the federation");
            } else if link.registry_index != self.site_registry_modify_index(&link.datacenter) {
                // The datacenter's record in the site registry has changed since this connection opened. The name may
                // now belong to a different datacenter, so close the connection.
                link.uplink.close(
                    "the WAN connection was closed because the datacenter was removed from the federation (it may \
                     have rejoined since)",
                );
            }
        }
    }

    /// Closes the connections to all other datacenters.
    pub(crate) fn close_links_to_remote_datacenters(&self, reason: &str) {
        let open = self.lock_open_links();
        let remote = open.values().flatten().filter(|link| *link.datacenter != self.identity.datacenter);
        remote.for_each(|link| link.uplink.close(reason));
    }

    /// Removes the closed connections to a server.
    pub(crate) fn remove_closed_links(self: &Arc<Self>, name: &str, cause: &str) {
        let mut open = self.lock_open_links();
        if let Some(links) = open.get_mut(name) {
            links.retain(|link| !link.uplink.has_ended());
            if links.is_empty() {
                open.remove(name);
                match cause.contains(SURPLUS_CLOSE_REASON) {
                    true => tracing::info!(server = name, "WAN connection closed: {SURPLUS_CLOSE_REASON}"),
                    false => tracing::warn!(server = name, "WAN connection lost: {cause}"),
                }
            }
        }
        drop(open);
        self.report_links_to_pool();
    }

    /// Passes the list of working connections to the state machine of the WAN gossip pool.
    pub(super) fn report_links_to_pool(self: &Arc<Self>) {
        let rtt_us = |links: &Vec<Link>| {
            links
                .iter()
                .rfind(|link| link.uplink.is_responsive())
                .map(|link| u32::try_from(link.uplink.rtt().as_micros()).unwrap_or(u32::MAX))
        };
        // Read the connections under the pool's lock. Otherwise two concurrent calls could pass their lists out of
        // order, and leave the pool with the older list.
        self.handle_lazy_gossip_input(|| {
            Input::Links(
                self.lock_open_links()
                    .iter()
                    .filter_map(|(name, links)| Some((name.clone(), rtt_us(links)?)))
                    .collect(),
            )
        });
        self.notify_change_subscribers();
    }

    /// Wakes the subscribers of [`Links::changed`].
    pub(super) fn notify_change_subscribers(&self) {
        self.changed.send_modify(|count| *count += 1);
    }
}
