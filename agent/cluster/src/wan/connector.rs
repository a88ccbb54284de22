//! Maintains this server's WAN connections: opens the port, dials the targets that [`agent_wan_rules`] selects, and
//! accepts authenticated servers.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_core::ca::invitation::{Invitation, InvitationError};
use agent_core::digest::Digest;
use agent_core::state::State;
use agent_runtime::accept::{ConnectionSlot, ConnectionsPerAddress};
use agent_runtime::task::{SpawnBoxed, spawn_blocking};
use agent_tls::{ConfigError, WanTls};
use agent_uplink::reset_key::{self, ResetKeyError};
use agent_uplink::{
    Dialer, EndpointError, IncomingConnection, QuicEndpoint, Transport, UPLINK_TEST_CLOSE_REASON, Uplink,
};
use agent_wan_rules::dialing::{Knock, NO_ANSWER_ERROR, RemoteDatacenter};
use agent_wan_rules::handshake_limit::HandshakeLimit;
use agent_wan_rules::{DialOutcome, DialReason, DialSchedule, DialStep, DialTarget, Server, datacenter_of};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::attempts::forget_ended_outages;
use super::handshake::{self, ConnectError, InboundPeer, OutboundPeer};
use super::keep_alive::LOCAL_KEEP_ALIVE;
use super::links::{LinkDirection, Links};
use super::member_connection::MemberConnection;
use super::outage_grace::OutageGrace;
use super::records::{self, Introduction};
use super::site_connections::SiteConnections;
use super::tcp_port::{self, TcpPort};
use super::{Deps, PORT, Wan, sharing};
use crate::gossip::{JoinError, resolve, roster};

/// The maximum number of connections to federated datacenters and cluster peers. Connections from fleet sites are
/// limited by the site registry instead.
const LINKS_MAX: usize = 2_048;

/// The maximum number of incoming connections that are not authenticated yet. `HANDSHAKES_PER_ADDRESS_MAX` is the limit
/// for one address.
const HANDSHAKES_MAX: usize = 512;
const HANDSHAKES_PER_ADDRESS_MAX: usize = 32;

/// A `join -wan` request.
pub(super) struct JoinRequest {
    pub address: String,
    /// Receives the name of the joined datacenter.
    pub reply: oneshot::Sender<Result<String, JoinError>>,
}

/// A join request whose addresses have not all been tried.
struct PendingJoin {
    addresses: BTreeSet<String>,
    reasons: Vec<String>,
    reply: oneshot::Sender<Result<String, JoinError>>,
}

/// The dialed address, the keepalive interval, and the result of the connection attempt.
type DialResult = (String, Duration, Result<(OutboundPeer, Uplink), ConnectError>);

/// The state of the loop that maintains the WAN connections.
struct Connector {
    links: Arc<Links>,
    quic: QuicEndpoint,
    tls: Arc<WanTls>,
    schedule: DialSchedule,
    outage_grace: OutageGrace,
    joining: Vec<PendingJoin>,
    dials: JoinSet<DialResult>,
    /// Each yields its address, and whether a server has answered.
    knocks: JoinSet<(String, bool)>,
    /// The inbound handshakes in progress.
    inbound: JoinSet<Option<(InboundPeer, Uplink)>>,
    /// The number of inbound handshakes in progress, by address.
    handshakes: ConnectionsPerAddress,
    /// The open connections and the background tasks.
    tasks: JoinSet<()>,
    handshake_rate: HandshakeLimit,
    /// The connections of sites.
    sites: JoinSet<()>,
}

/// Why the WAN listener could not start.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum StartError {
    /// [`Wan::run`] was called twice.
    #[error("could not start the WAN listener because it is already running")]
    AlreadyRunning,
    /// The TLS settings are unusable.
    #[error(transparent)]
    Tls(#[from] ConfigError),
    /// The QUIC reset key cannot be loaded.
    #[error(transparent)]
    ResetKey(#[from] ResetKeyError),
    /// The task that loads the reset key panicked or was canceled.
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    /// The port cannot be opened.
    #[error("could not listen for WAN connections on {address}: {error}")]
    Listen { address: SocketAddr, error: EndpointError },
    /// A join address is a malformed invitation.
    #[error(transparent)]
    Invitation(#[from] InvitationError),
}

/// Opens the WAN port and maintains the connections until the future is dropped.
pub(super) async fn run(
    wan: &Arc<Wan>,
    deps: Deps,
    fleet: Arc<dyn SiteConnections>,
    mut joins: mpsc::Receiver<JoinRequest>,
) -> Result<(), StartError> {
    let mut certificates = deps.tls.subscribe_to_changes();
    let mut connector = Connector::start(wan, deps, Arc::clone(&fleet)).await?;
    let mut changed = connector.links.changed.subscribe();
    let mut becomes_hub = fleet.until_hub();
    let mut is_hub = false;
    let mut tcp_port = TcpPort::new(&wan.settings, &connector.links);
    loop {
        tcp_port.open_or_close_as_needed(&connector.links, &mut connector.quic).await;
        while connector.tasks.try_join_next().is_some() {}
        let roster_version = connector.links.deps.gossip.roster().version;
        let next = connector.dial_due_targets();
        tokio::select! {
            biased;
            extra_port = &mut becomes_hub, if !is_hub => {
                is_hub = true;
                let bind = wan.settings.bind;
                if let Some(port) = extra_port.filter(|port| *port != bind.port()) {
                    tcp_port::listen(&mut connector.quic, SocketAddr::new(bind.ip(), port)).await;
                }
            }
            Some(_) = connector.sites.join_next() => {}
            Some(Ok(result)) = connector.dials.join_next() => connector.finish_dial(result),
            Some(Ok(result)) = connector.knocks.join_next() => connector.finish_knock(result),
            () = connector.links.open_paths.has_replacements.notified() => connector.replace_connections(),
            Some(peer) = connector.inbound.join_next() => if let Ok(Some((peer, uplink))) = peer {
                connector.serve_inbound(peer, uplink);
            },
            Some(incoming) = connector.quic.next() => connector.start_inbound_handshake(incoming),
            Some(join) = joins.recv() => connector.join(join),
            // `changed` cannot fail, because `links` owns the sender.
            _ = changed.changed() => {}
            // Wake up when the LAN members change, because LAN gossip is how this server finds the other local servers.
            _ = connector.links.deps.gossip.wait_for_roster_change(roster_version) => {}
            () = &mut tcp_port.changed, if !is_hub => {}
            () = certificates.changed() => connector.reload_certificate().await,
            () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
        }
    }
}

impl Connector {
    /// Waits for a certificate, and opens the port.
    async fn start(wan: &Arc<Wan>, deps: Deps, fleet: Arc<dyn SiteConnections>) -> Result<Connector, StartError> {
        let mut certificates = deps.tls.subscribe_to_changes();
        let tls = loop {
            match deps.tls.build_wan_tls().await? {
                Some(tls) => break Arc::new(tls),
                None => certificates.changed().await,
            }
        };
        let settings = &wan.settings;
        let data_dir = settings.data_dir.clone();
        let env = wan.env.clone();
        let key = spawn_blocking(move || reset_key::load(data_dir.as_deref(), &env));
        let key = key.await??;
        let quic = QuicEndpoint::listen(&wan.env, settings.bind, &settings.allowed, &tls, &key)
            .map_err(|error| StartError::Listen { address: settings.bind, error })?;
        tracing::info!(address = %settings.bind, "Started WAN server");
        let links = Links::new(wan, deps, fleet, quic.dialer());
        let mut schedule = DialSchedule::new(settings.retry_interval, wan.env.random.u64());
        for text in settings.join.iter().filter(|text| Invitation::parse_site_invitation(text).is_none()) {
            schedule.add_address_or_invitation(text, DialReason::Configured)?;
        }
        links.peers.set_dialer(quic.dialer(), Arc::clone(&tls));
        links.fleet.set_dialer(quic.dialer(), Arc::clone(&tls));
        // `set` cannot fail, because only this function sets `links`.
        let _ = wan.links.set(Arc::downgrade(&links));
        wan.opened.send_replace(Some(settings.bind.port()));
        let mut tasks = JoinSet::new();
        tasks.spawn_boxed(Arc::clone(&links).run_timers());
        tasks.spawn_boxed(Arc::clone(&links).sync_periodically());
        tasks.spawn_boxed(sharing::track_records(Arc::clone(&links)));
        tasks.spawn_boxed(records::track_pool(Arc::clone(&links)));
        tasks.spawn_boxed(Arc::clone(wan).enforce_pool_exclusions(Arc::clone(&links)));
        tasks.spawn_boxed(Arc::clone(&links.fleet).run(Arc::clone(&links)));
        if settings.peering_enabled {
            tasks.spawn_boxed(super::peers::maintain_peer_connections(Arc::clone(&links)));
        }
        let dials = JoinSet::new();
        let inbound = JoinSet::new();
        Ok(Connector {
            links,
            quic,
            tls,
            schedule,
            outage_grace: OutageGrace::default(),
            joining: Vec::new(),
            dials,
            knocks: JoinSet::new(),
            inbound,
            handshakes: ConnectionsPerAddress::default(),
            tasks,
            handshake_rate: HandshakeLimit::default(),
            sites: JoinSet::new(),
        })
    }

    /// Dials the targets that are due. Returns the time at which the next target is due.
    fn dial_due_targets(&mut self) -> Option<Instant> {
        forget_ended_outages(&self.links);
        let local = local_servers_to_dial(&self.links);
        let mut remote = remote_datacenters(&self.links);
        self.outage_grace.apply(&self.links, &mut remote);
        self.schedule.set_members(self.links.env.now(), &local, &remote);
        let is_excluded = |datacenter: &str| self.links.pool_exclusion_reason(datacenter).is_some();
        for step in self.schedule.take_due_targets(self.links.env.now(), &self.links.neighbors(), &is_excluded) {
            match step {
                DialStep::Handshake(target) if local.contains(&target.address) => self.dial(*target, LOCAL_KEEP_ALIVE),
                DialStep::Handshake(target) if self.links.open_paths.is_open(&target.address) => {
                    self.dial(*target, self.links.open_path_keep_alive);
                }
                DialStep::Handshake(target) => self.dial(*target, self.links.keep_alive),
                DialStep::Knock(address, how) => {
                    _ = self.knocks.spawn_boxed(knock(Arc::clone(&self.links), address, how))
                }
            }
        }
        self.links.failures.store(Arc::new(self.schedule.failures()));
        let next_dial = self.schedule.deadline().map(|at| self.links.env.to_tokio_instant(at));
        next_dial.into_iter().chain(self.outage_grace.deadline()).min()
    }

    fn dial(&mut self, target: DialTarget, keep_alive: Duration) {
        let links = Arc::clone(&self.links);
        let tls = Arc::clone(&self.tls);
        self.dials.spawn_boxed(dial(links, self.quic.dialer(), tls, target, keep_alive));
    }

    /// Dials the addresses whose connections can do with fewer keepalives.
    fn replace_connections(&mut self) {
        for address in self.links.open_paths.take_due_replacements() {
            self.dial(DialTarget { address, invitation: None }, self.links.open_path_keep_alive);
        }
    }

    fn finish_knock(&mut self, (address, has_answered): (String, bool)) {
        if self.schedule.record_knock(self.links.env.now(), &address, has_answered) {
            tracing::warn!(address, "could not open a WAN connection: {NO_ANSWER_ERROR}");
        }
    }

    /// Handles the result of an outbound attempt.
    fn finish_dial(&mut self, (address, keep_alive, result): DialResult) {
        let outcome = match &result {
            Ok((peer, _)) => DialOutcome::Connected(Arc::clone(&peer.server.name)),
            Err(error) => error.outcome(),
        };
        let is_new_error = self.schedule.record_outcome(self.links.env.now(), &address, outcome);
        for mut joining in std::mem::take(&mut self.joining) {
            let was_tried = joining.addresses.remove(&address);
            match &result {
                Ok((peer, _)) if was_tried => {
                    // Ignore a send error, because the caller may have disconnected.
                    let _ = joining.reply.send(Ok(peer.server.datacenter.to_string()));
                    continue;
                }
                Err(cause) if was_tried => joining.reasons.push(format!("Failed to join {address}: {cause}")),
                Ok(_) | Err(_) => {}
            }
            match joining.addresses.is_empty() {
                true => _ = joining.reply.send(Err(JoinError { reasons: joining.reasons })),
                false => self.joining.push(joining),
            }
        }
        match result {
            Ok((OutboundPeer { server, new_ca }, uplink)) => {
                let inviter_ca =
                    uplink.chain.iter().find(|ca| Some(Digest::of(ca)) == new_ca).map(|ca| STANDARD.encode(ca));
                let introduction = Introduction { dialed: Some(address), inviter_ca, ..self.introduction(&uplink) };
                self.serve_member(server, uplink, LinkDirection::Outbound, introduction, keep_alive);
            }
            Err(cause) if is_new_error => tracing::warn!(address, "could not open a WAN connection: {cause}"),
            Err(cause) => tracing::debug!(address, "could not open a WAN connection: {cause}"),
        }
    }

    /// Serves an inbound connection.
    fn serve_inbound(&mut self, peer: InboundPeer, uplink: Uplink) {
        match peer {
            InboundPeer::Enrolled => {}
            InboundPeer::Site(serving) => _ = self.sites.spawn_boxed(serving),
            _ if self.tasks.len() >= LINKS_MAX => uplink.close("this server has too many WAN connections"),
            InboundPeer::Server(server, cluster) => {
                let introduction = self.introduction(&uplink);
                self.serve_member(
                    *server,
                    uplink,
                    LinkDirection::Inbound(cluster),
                    introduction,
                    self.links.keep_alive,
                );
            }
            InboundPeer::Peer(name, peering) => {
                let links = Arc::clone(&self.links);
                self.tasks.spawn_boxed(async move {
                    let server = uplink.address().to_string();
                    let cause =
                        super::peers::serve_peer_connection(&links, (&name, &peering), &server, uplink, false).await;
                    super::peers::record_disconnect(&links, &name, cause);
                });
            }
        }
    }

    fn introduction(&self, uplink: &Uplink) -> Introduction {
        let has_shared_ca = self.tls.verify_chain_and_get_names(&uplink.chain, &*self.links.env.clock).is_ok();
        Introduction { dialed: None, inviter_ca: None, has_shared_ca, own_ca: STANDARD.encode(&self.tls.authority) }
    }

    /// Serves a connection to another server of the WAN federation, until the connection closes.
    fn serve_member(
        &mut self,
        server: Server,
        uplink: Uplink,
        direction: LinkDirection,
        introduction: Introduction,
        keep_alive: Duration,
    ) {
        self.links.add(&server, uplink.clone(), direction);
        if *server.datacenter == self.links.identity.datacenter {
            self.tasks.spawn_boxed(Arc::clone(&self.links.fleet).track_sibling_site_connections(uplink.clone()));
        }
        self.tasks.spawn_boxed(
            MemberConnection { links: Arc::clone(&self.links), server, uplink, introduction, keep_alive }.run(),
        );
    }

    /// Starts an inbound handshake if the limits allow it.
    fn start_inbound_handshake(&mut self, incoming: IncomingConnection) {
        let has_capacity = self.inbound.len() < HANDSHAKES_MAX
            && self.handshake_rate.admit(self.links.env.now(), incoming.address().ip());
        match self
            .handshakes
            .try_acquire_slot(incoming.address().ip(), HANDSHAKES_PER_ADDRESS_MAX)
            .filter(|_| has_capacity)
        {
            Some(slot) => {
                _ = self.inbound.spawn_boxed(accept_and_authenticate(
                    Arc::clone(&self.links),
                    Arc::clone(&self.tls),
                    incoming,
                    slot,
                ))
            }
            None => incoming.ignore_attempt(),
        }
    }

    fn join(&mut self, JoinRequest { address, reply }: JoinRequest) {
        match self.schedule.add_address_or_invitation(&address, DialReason::Operator).map_err(|error| error.to_string())
        {
            Ok(addresses) => match addresses.iter().find_map(|address| self.schedule.connected_server(address)) {
                Some(server) => _ = reply.send(Ok(datacenter_of(server).to_owned())),
                None => self.joining.push(PendingJoin {
                    addresses: addresses.into_iter().collect(),
                    reasons: Vec::new(),
                    reply,
                }),
            },
            // Ignore a send error, because the caller may have disconnected.
            Err(reason) => _ = reply.send(Err(JoinError { reasons: vec![reason] })),
        }
    }

    /// Uses the current certificate for new connections.
    async fn reload_certificate(&mut self) {
        let renewed = match self.links.deps.tls.build_wan_tls().await {
            Ok(Some(tls)) => self.quic.replace_certificate(&tls).map_err(|error| error.to_string()).map(|()| {
                if tls.authority != self.tls.authority && !self.links.deps.tls.uses_certificate_files() {
                    let reason = "the datacenter has a new CA, which the next connection presents";
                    self.links.close_links_to_remote_datacenters(reason);
                    self.links.peers.close_all(reason);
                }
                self.tls = Arc::new(tls);
                self.schedule.retry_now();
                self.links.fleet.set_dialer(self.quic.dialer(), Arc::clone(&self.tls));
                self.links.peers.set_dialer(self.quic.dialer(), Arc::clone(&self.tls));
            }),
            Ok(None) => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = renewed {
            tracing::error!(%error, "could not load the new WAN certificate; still using the previous one");
        }
    }
}

async fn accept_and_authenticate(
    links: Arc<Links>,
    tls: Arc<WanTls>,
    incoming: IncomingConnection,
    _slot: ConnectionSlot,
) -> Option<(InboundPeer, Uplink)> {
    let uplink = incoming.accept().await.ok()?;
    match handshake::accept(&links, &uplink, &tls).await {
        Ok(peer) => Some((peer, uplink)),
        Err(cause) => {
            let was_test = uplink.has_ended() && uplink.closed().await == UPLINK_TEST_CLOSE_REASON;
            if !was_test && !matches!(cause, ConnectError::OwnAddress) {
                let site = if let ConnectError::Site(error) = &cause { error.site.as_deref() } else { None };
                tracing::warn!(site, address = %uplink.address(), "rejected a WAN connection: {cause}");
            }
            uplink.close(&cause.to_string());
            None
        }
    }
}

async fn dial(
    links: Arc<Links>,
    dialer: Dialer,
    tls: Arc<WanTls>,
    target: DialTarget,
    keep_alive: Duration,
) -> DialResult {
    if links.fleet.is_hub_target(&target.address, target.invitation.as_ref()) {
        return (target.address, keep_alive, Err(ConnectError::Hub));
    }
    let initiate = async |uplink: Uplink| handshake::initiate(&links, &uplink, &tls, target.invitation.as_ref()).await;
    let result = handshake::connect(&links, &dialer, (&target.address, keep_alive), initiate).await;
    (target.address, keep_alive, result)
}

async fn knock(links: Arc<Links>, address: String, how: Knock) -> (String, bool) {
    for to in resolve(&*links.env.network, std::slice::from_ref(&address), PORT).await.0 {
        let tries_tcp = how.tries_tcp || links.transports.preferred(to) == Transport::Tcp;
        if links.dialer.knock(to, Knock { tries_tcp, ..how }).await {
            return (address, true);
        }
    }
    (address, false)
}

/// Returns the addresses of the local datacenter's servers that this server dials. In each pair of servers, the server
/// with the smaller name dials.
fn local_servers_to_dial(links: &Links) -> BTreeSet<String> {
    let servers = roster::federated_servers(&links.deps.gossip.roster(), &links.identity.datacenter);
    let later = servers.into_iter().filter(|(name, _)| *name > links.identity.node);
    later.map(|(_, address)| address.to_string()).collect()
}

/// The federated datacenters that this server may dial.
fn remote_datacenters(links: &Links) -> Vec<RemoteDatacenter> {
    let records = links.deps.store.read(State::datacenter_records).into_iter();
    // A datacenter without a stored address is still in its first handshake, and does not trust this one yet.
    let members =
        records.filter(|(_, record)| !record.removed && !record.pruned && record.all_addresses().next().is_some());
    members.map(|(name, record)| RemoteDatacenter { links: links.datacenter_links(&name), name, record }).collect()
}
