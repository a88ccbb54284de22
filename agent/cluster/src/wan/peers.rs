//! Connections to peers. Each server of the cluster that redeemed the peering token dials every server that the token
//! lists. Both sides send requests over these connections.
//!
//! A peer is not a member of the WAN pool and learns nothing about the pool. A request from a peer has only that peer's
//! permissions, and a peer's CA authenticates only that peer's servers.
//!
//! A server that was restored onto an empty disk cannot reset its former connections, so those connections become
//! unresponsive. However, a short outage has the same symptom. An unresponsive connection is therefore kept open until
//! it times out, and requests use a newer connection in the meantime.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent_compat::go::{encode_query, escape_path};
use agent_compat::sort::CompactSort;
use agent_core::backoff::Backoff;
use agent_core::state::State;
use agent_core::state::tables::Collection;
use agent_core::watch::Topic;
use agent_http::message::Request;
use agent_mesh_rules::authority::MeshCaRecords;
use agent_mesh_rules::peering::{DisconnectReason, PeerHandshake, PeerInfo, PeeringRecords, StoredPeering, Token};
use agent_runtime::env::Stream;
use agent_runtime::task::SpawnBoxed;
use agent_tls::WanTls;
use agent_uplink::{Dialer, Uplink};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};

use super::ca_rotation::pin_successor_ca_of_peer;
use super::exchange::{RequestEnvelope, WanRequest, read_message_up_to, split_message, write_message};
use super::links::{Links, ServerName, ServerPath};
use super::serving::serve;
use super::trust::verify_peer_server;
use super::{PORT_DISABLED_ERROR, Wan, handshake, keep_alive};
use crate::rpc::frame::ReplyHead;

/// The delay after a connection fails.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

const SPARE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The maximum size of a handshake response.
const PEER_HANDSHAKE_BYTES_MAX: usize = 16 << 10;

/// How long the redemption of a peering token waits for this server's WAN port to open.
const PORT_OPEN_TIMEOUT: Duration = Duration::from_secs(20);

/// The redemption of a token makes at least this many connection attempts while they time out. On a lossy link,
/// all packets of one attempt can be lost.
const REDEMPTION_ATTEMPTS_MIN: usize = 3;

/// An attempt that fails sooner was refused.
const UNANSWERED_ATTEMPT_TIME_MIN: Duration = Duration::from_secs(5);

/// The limit on concurrent connections to one peer.
const LINKS_MAX: usize = 64;

/// The query parameters that are forwarded to a peer.
pub const FORWARDED_QUERY_PARAMETERS: [&str; 8] =
    ["consistent", "filter", "index", "node-meta", "passing", "stale", "tag", "wait"];

/// Returns the path and query string of a request that is forwarded to a peer.
pub(super) fn peer_request_target(request: &Request) -> String {
    let told = request.query.iter().filter(|(name, _)| FORWARDED_QUERY_PARAMETERS.contains(&name.as_str()));
    let query = encode_query(&told.cloned().collect::<Vec<_>>());
    format!("{}{}{query}", escape_path(&request.path), if query.is_empty() { "" } else { "?" })
}

/// Identifies both ends of a peering.
///
/// The peer's name is not enough, because another peering token can give that name to a different cluster. A cluster
/// that was rebuilt at the same addresses also counts as a different cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PeeringIdentity {
    /// The ID of the peering in this cluster.
    id: String,
    /// The ID under which the other cluster stores this peering.
    peer_id: String,
    /// The CA certificate of the other cluster.
    authority: Vec<u8>,
}

impl PeeringIdentity {
    fn of(peer: &StoredPeering) -> PeeringIdentity {
        let known = &peer.content.known;
        let authority = STANDARD.decode(&known.authority).unwrap_or_default();
        PeeringIdentity { id: known.id.clone(), peer_id: known.peer_id.clone(), authority }
    }
}

/// Closes and removes a connection when the task that serves it ends or is aborted.
struct ConnectionGuard<'a> {
    links: &'a Links,
    name: &'a str,
    uplink: &'a Uplink,
}

impl Drop for ConnectionGuard<'_> {
    fn drop(&mut self) {
        self.uplink.close("the server is shutting down, or the addresses of the peering have changed");
        if let Some(of_peer) = self.links.peers.lock_open_connections().get_mut(self.name) {
            of_peer.retain(|open| !open.uplink.has_ended());
        }
        self.links.notify_change_subscribers();
    }
}

struct PeerConnection {
    peering: PeeringIdentity,
    server: ServerName,
    uplink: Uplink,
}

/// The status of this server's connections to a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerStatus {
    /// The number of open connections.
    pub open: usize,
    /// The last failure; `None` before the first attempt.
    pub failure: Option<DisconnectReason>,
}

/// All peer connections.
#[derive(Default)]
pub(super) struct Peers {
    open: Mutex<BTreeMap<String, Vec<PeerConnection>>>,
    /// The reason for each peer's disconnection.
    failures: Mutex<BTreeMap<String, DisconnectReason>>,
    /// The dialer and the current certificates for new connections. `None` until `set_dialer` is called.
    dialer_and_tls: watch::Sender<Option<(Dialer, Arc<WanTls>)>>,
}

impl Peers {
    fn lock_open_connections(&self) -> MutexGuard<'_, BTreeMap<String, Vec<PeerConnection>>> {
        self.open.lock()
    }

    /// Sets the dialer and certificates for new connections.
    pub(crate) fn set_dialer(&self, dialer: Dialer, tls: Arc<WanTls>) {
        self.dialer_and_tls.send_replace(Some((dialer, tls)));
    }

    /// Closes the connections to all peers.
    pub(crate) fn close_all(&self, reason: &str) {
        self.lock_open_connections().values().flatten().for_each(|open| open.uplink.close(reason));
    }

    /// The servers of a peer that are connected and respond, nearest first.
    pub fn paths_to_peer(&self, name: &str) -> Vec<(ServerName, ServerPath)> {
        let open = self.lock_open_connections();
        let alive = open.get(&name.to_lowercase()).into_iter().flatten().filter(|open| open.uplink.is_responsive());
        let path = |open: &PeerConnection| {
            let uplink = open.uplink.clone();
            let rtt_us = open.uplink.rtt_us().into();
            (
                Arc::clone(&open.server),
                ServerPath { uplink, first: Arc::clone(&open.server), behind: Vec::new(), rtt_us },
            )
        };
        let mut alive: Vec<_> = alive.collect();
        alive.compact_sort_by_cached_key(|open| open.uplink.rtt_us());
        alive.into_iter().map(path).collect()
    }

    /// Closes the connections of deleted and replaced peerings.
    fn retain_peers(&self, peers: &[StoredPeering]) {
        for (name, links) in self.lock_open_connections().iter() {
            let current = peers.iter().find(|peer| peer.name == *name).map(PeeringIdentity::of);
            for open in links {
                match &current {
                    Some(current) if *current == open.peering => {}
                    Some(current) if (&current.id, &current.peer_id) == (&open.peering.id, &open.peering.peer_id) => {
                        open.uplink.close("the peer has replaced the CA that authenticated this connection");
                    }
                    Some(current) if current.id == open.peering.id => {
                        open.uplink.close("the peering was established again with a new peering token");
                    }
                    _ => open.uplink.close(DisconnectReason::Deleted.to_wire()),
                }
            }
        }
        let mut failures = self.failures.lock();
        failures.retain(|name, _| peers.iter().any(|peer| peer.name == *name));
    }

    /// Records why a peer is disconnected, and logs the reason when it changes.
    fn record_failure(&self, name: &str, why: DisconnectReason) {
        let mut failures = self.failures.lock();
        if failures.get(name) != Some(&why) {
            tracing::warn!(peer = name, "not connected to peer: {why}");
            failures.insert(name.to_owned(), why);
        }
    }
}

/// A peer server to dial.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PeerDialTarget {
    name: String,
    peering: PeeringIdentity,
    server_name: String,
    address: String,
}

impl PeerDialTarget {
    fn of(peer: &StoredPeering) -> Vec<PeerDialTarget> {
        let known = &peer.content.known;
        let target = |address: &String| PeerDialTarget {
            name: peer.name.clone(),
            peering: PeeringIdentity::of(peer),
            server_name: known.server_name.clone(),
            address: address.clone(),
        };
        known.addresses.iter().map(target).collect()
    }
}

/// Maintains connections to all peers that this cluster dials, and closes the connections of deleted peerings, for as
/// long as the future is polled.
pub(super) async fn maintain_peer_connections(links: Arc<Links>) {
    let mut tasks = JoinSet::new();
    let mut reached: BTreeMap<PeerDialTarget, AbortHandle> = BTreeMap::new();
    let mut previous = Vec::new();
    loop {
        let changed = links.deps.store.watch(&[Topic::documents(Collection::Authority)]);
        let peers = links.deps.store.read(State::peers);
        links.peers.retain_peers(&peers);
        let wanted: BTreeSet<PeerDialTarget> = peers.iter().flat_map(PeerDialTarget::of).collect();
        reached.retain(|target, task| {
            let stays = wanted.contains(target);
            if !stays {
                task.abort();
            }
            stays
        });
        for target in wanted {
            let reach =
                |target: &PeerDialTarget| tasks.spawn_boxed(maintain_connection(Arc::clone(&links), target.clone()));
            reached.entry(target).or_insert_with_key(reach);
        }
        while tasks.try_join_next().is_some() {}
        log_replaced_cas(&previous, &peers);
        previous = peers;
        changed.await;
    }
}

fn log_replaced_cas(previous: &[StoredPeering], current: &[StoredPeering]) {
    for peer in current {
        let now = &peer.content.known;
        let mut before = previous.iter().map(|peer| &peer.content.known);
        if before.any(|old| (&old.id, &old.peer_id) == (&now.id, &now.peer_id) && old.authority != now.authority) {
            tracing::info!(peer = peer.name, "stored the new CA of a peer");
        }
    }
}

/// Maintains a connection to one server of a peer.
async fn maintain_connection(links: Arc<Links>, target: PeerDialTarget) {
    let mut backoff = BACKOFF;
    loop {
        let why = match connect_to_target(&links, &target).await {
            Ok(uplink) => {
                backoff.reset();
                serve_with_spare_connection(&links, &target, uplink).await
            }
            Err(why) => DisconnectReason::from_wire(why),
        };
        // Record the failure only if no other connection to the peer is open.
        if links.peers.paths_to_peer(&target.name).is_empty() {
            links.peers.record_failure(&target.name, why);
        }
        let jitter = Duration::from_millis(links.env.random.u64() % 500);
        sleep(backoff.next_delay() + jitter).await;
    }
}

/// Connects to a server of an established peering, and stores the datacenter and trust domain that the peer reports.
async fn connect_to_target(links: &Arc<Links>, target: &PeerDialTarget) -> Result<Uplink, String> {
    let mut dialling = links.peers.dialer_and_tls.subscribe();
    // This cannot fail, because `links` owns the sender.
    let _ = dialling.wait_for(Option::is_some).await;
    let (dialer, tls) = dialling.borrow().clone().ok_or_else(|| PeeringRedeemError::NoCertificate.to_string())?;
    let (about, uplink) = connect_to_peer(links, &dialer, &tls.authority, target, "").await?;
    // Without a leader, the next connection stores the CA.
    let _ = timeout(
        uplink.extend_timeout_for_rtt(handshake::DECISION_TIMEOUT),
        pin_successor_ca_of_peer(links, &uplink, &target.peering.id),
    )
    .await;
    if let Err(error) = links.deps.serve.record_peer_info(target.name.clone(), about).await {
        tracing::debug!(peer = target.name, error, "could not store the peer's datacenter and trust domain");
    }
    Ok(uplink)
}

/// Serves a dialed connection, and opens a spare connection whenever the dialed connection is unresponsive. If the
/// dialed connection recovers, the spare is closed. If the dialed connection ends, the spare replaces it. Returns the
/// reason why the last connection ended.
async fn serve_with_spare_connection(
    links: &Arc<Links>,
    target: &PeerDialTarget,
    mut uplink: Uplink,
) -> DisconnectReason {
    let peering = (target.name.as_str(), &target.peering);
    let serve_dialed =
        |uplink: &Uplink| Box::pin(serve_peer_connection(links, peering, &target.address, uplink.clone(), true));
    let mut serving = serve_dialed(&uplink);
    loop {
        let spare = tokio::select! {
            biased;
            why = &mut serving => return why,
            spare = Box::pin(open_spare_connection(links, target, &uplink)) => spare,
        };
        let mut serving_spare = serve_dialed(&spare);
        tokio::select! {
            biased;
            _ = &mut serving => (uplink, serving) = (spare, serving_spare),
            () = uplink.wait_for_next_acknowledgment() => spare.close("the previous connection works again"),
            _ = &mut serving_spare => {}
        }
    }
}

/// Waits until `current` becomes unresponsive, then opens and returns a new connection to `target`. Goes back to
/// waiting if `current` recovers first or the attempt fails.
async fn open_spare_connection(links: &Arc<Links>, target: &PeerDialTarget, current: &Uplink) -> Uplink {
    loop {
        // This cannot fail, because `links` owns the sender.
        let _ = links.changed.subscribe().wait_for(|_| !current.is_responsive()).await;
        tokio::select! {
            biased;
            () = current.wait_for_next_acknowledgment() => {}
            connected = connect_to_target(links, target) => match connected {
                Ok(uplink) => return uplink,
                Err(error) => {
                    tracing::debug!(peer = target.name, error, "could not open a spare connection");
                    sleep(SPARE_RETRY_DELAY).await;
                }
            },
        }
    }
}

/// Serves a peer connection until it closes, and returns the reason.
pub(super) async fn serve_peer_connection(
    links: &Arc<Links>,
    (name, peering): (&str, &PeeringIdentity),
    server: &str,
    uplink: Uplink,
    is_ours: bool,
) -> DisconnectReason {
    let open = PeerConnection { peering: peering.clone(), server: server.into(), uplink: uplink.clone() };
    {
        let mut all = links.peers.lock_open_connections();
        let of_peer = all.entry(name.to_owned()).or_default();
        of_peer.retain(|open| !open.uplink.has_ended());
        if of_peer.len() >= LINKS_MAX {
            let why = "this server has too many connections to the peer".to_owned();
            uplink.close(&why);
            return DisconnectReason::Other(why);
        }
        of_peer.iter().for_each(|older| older.uplink.expect_reply());
        of_peer.push(open);
    }
    let _guard = ConnectionGuard { links, name, uplink: &uplink };
    let since = Instant::now();
    tracing::info!(peer = name, server, "connected to peer");
    links.notify_change_subscribers();
    let serving = serve(Arc::clone(links), uplink.clone(), Some(name.into()));
    let why = tokio::select! {
        biased;
        why = serving => why,
        never = keep_alive::maintain(links, &uplink, is_ours, |_| links.notify_change_subscribers()) => match never {},
    };
    if is_ours {
        links.transports.record_disconnected(&uplink, since.elapsed(), links.keep_alive);
    }
    DisconnectReason::from_wire(why)
}

/// Records why an inbound peer connection closed.
pub(super) fn record_disconnect(links: &Links, name: &str, why: DisconnectReason) {
    if links.peers.paths_to_peer(name).is_empty() && why != DisconnectReason::Introduced {
        links.peers.record_failure(name, why);
    }
}

fn local_peer_info(links: &Links) -> PeerInfo {
    let ours = links.deps.store.read(State::stored_mesh_ca);
    let trust_domain = ours.map(|ours| ours.content.known.trust_domain).unwrap_or_default();
    PeerInfo { datacenter: links.identity.datacenter.clone(), trust_domain }
}

/// Connects to a server of a peer and performs the peering handshake.
async fn connect_to_peer(
    links: &Arc<Links>,
    dialer: &Dialer,
    own_ca: &[u8],
    target: &PeerDialTarget,
    secret: &str,
) -> Result<(PeerInfo, Uplink), String> {
    let introduced = async |uplink: Uplink| {
        let introduced = timeout(
            uplink.extend_timeout_for_rtt(handshake::DECISION_TIMEOUT),
            send_peer_handshake(links, &uplink, own_ca, target, secret),
        )
        .await;
        introduced.unwrap_or_else(|_| Err("the peering handshake timed out".to_owned()))
    };
    handshake::connect(links, dialer, (&target.address, links.keep_alive), introduced).await
}

async fn send_peer_handshake(
    links: &Links,
    uplink: &Uplink,
    own_ca: &[u8],
    target: &PeerDialTarget,
    secret: &str,
) -> Result<PeerInfo, String> {
    verify_peer_server(&target.peering.authority, &uplink.chain, &target.server_name, links)?;
    let who = PeerHandshake {
        to: target.peering.peer_id.clone(),
        from: target.peering.id.clone(),
        secret: secret.to_owned(),
        authority: own_ca.to_vec(),
        server_name: links.identity.server_name(),
        about: local_peer_info(links),
    };
    let mut stream = uplink.open_stream().await.map_err(|error| error.to_string())?;
    let envelope = RequestEnvelope { through: Vec::new(), asks: WanRequest::Peer(Box::new(who)) };
    write_message(&mut stream, &envelope, &[]).await.map_err(|error| error.to_string())?;
    let answer = read_message_up_to(&mut stream, PEER_HANDSHAKE_BYTES_MAX).await.map_err(|error| error.to_string())?;
    match split_message::<ReplyHead<'_>>(&answer).map_err(|error| error.to_string())? {
        (ReplyHead::Done, said) => Ok(split_message::<PeerInfo>(&said).map_err(|error| error.to_string())?.0),
        (ReplyHead::Refused(why), _) => Err(why.into_owned()),
        _ => Err("the server does not support the peering protocol".to_owned()),
    }
}

/// Responds to an inbound peering handshake. Returns the peer's name, and the `PeeringIdentity` that the peer
/// presented.
///
/// # Errors
/// The reason for the rejection.
pub(super) async fn accept_peer_handshake(
    links: &Arc<Links>,
    uplink: &Uplink,
    stream: Box<dyn Stream>,
    who: PeerHandshake,
) -> Result<(String, PeeringIdentity), String> {
    let peering = PeeringIdentity { id: who.to.clone(), peer_id: who.from.clone(), authority: who.authority.clone() };
    pin_successor_ca_of_peer(links, uplink, &who.to).await;
    let judged = match verify_peer_server(&who.authority, &uplink.chain, &who.server_name, links) {
        Ok(()) => links.deps.serve.peer(who).await,
        Err(why) => Err(why),
    };
    handshake::send_decision(uplink, stream, judged.as_ref().map(|_| local_peer_info(links))).await?;
    judged.map(|name| (name, peering))
}

/// Why a peering token could not be redeemed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum PeeringRedeemError {
    /// The WAN port is disabled.
    #[error("{PORT_DISABLED_ERROR}")]
    PortDisabled,
    /// The WAN port did not open in time. The value is the port number.
    #[error("this server is not listening on WAN port {0} yet: try again")]
    NotListening(u16),
    /// The agent is shutting down.
    #[error("the agent is shutting down")]
    ShuttingDown,
    /// The WAN listener is not running.
    #[error("the WAN listener of this server has not started yet: try again")]
    NotStarted,
    /// This server has no certificate to present.
    #[error("this server has no certificate yet: try again")]
    NoCertificate,
    /// The token lists no server.
    #[error("the peering token contains no server address")]
    NoAddress,
    /// Every server was unreachable or rejected the token. The fields describe the last attempt.
    #[error("peering with {address} failed: {cause}")]
    Handshake { address: String, cause: String },
}

impl Wan {
    /// Redeems a peering token and returns the peer's description of itself. `from` is the ID of the peering in this
    /// cluster.
    ///
    /// # Errors
    /// No server of the peer responds or accepts the token.
    pub(crate) async fn redeem_peering_token(
        &self,
        token: &Token,
        authority: &[u8],
        from: &str,
    ) -> Result<PeerInfo, PeeringRedeemError> {
        if self.port() == 0 {
            return Err(PeeringRedeemError::PortDisabled);
        }
        self.ask_to_open_port();
        let mut opened = self.watch_listening_port();
        let is_open = timeout(PORT_OPEN_TIMEOUT, opened.wait_for(Option::is_some)).await;
        is_open
            .map_err(|_| PeeringRedeemError::NotListening(self.port()))?
            .map_err(|_| PeeringRedeemError::ShuttingDown)?;
        let links = self.links_if_running().ok_or(PeeringRedeemError::NotStarted)?;
        let dialling = links.peers.dialer_and_tls.borrow().clone();
        let (dialer, tls) = dialling.ok_or(PeeringRedeemError::NoCertificate)?;
        let mut failure = PeeringRedeemError::NoAddress;
        let addresses = &token.server_addresses;
        let mut has_timed_out = true;
        for (attempt, address) in addresses.iter().cycle().enumerate() {
            if attempt >= addresses.len() && (attempt >= REDEMPTION_ATTEMPTS_MIN || !has_timed_out) {
                break;
            }
            let started = Instant::now();
            let target = PeerDialTarget {
                name: String::new(),
                peering: PeeringIdentity {
                    id: from.to_owned(),
                    peer_id: token.peer_id.clone(),
                    authority: authority.to_owned(),
                },
                server_name: token.server_name.clone(),
                address: address.clone(),
            };
            match connect_to_peer(&links, &dialer, &tls.authority, &target, &token.establishment_secret).await {
                Ok((about, uplink)) => {
                    uplink.close(DisconnectReason::Introduced.to_wire());
                    return Ok(about);
                }
                Err(cause) => failure = PeeringRedeemError::Handshake { address: address.clone(), cause },
            }
            has_timed_out = started.elapsed() >= UNANSWERED_ATTEMPT_TIME_MIN;
        }
        Err(failure)
    }

    /// The status of the connections to a peer.
    pub fn peer_connection_status(&self, name: &str) -> PeerStatus {
        let Some(links) = self.links_if_running() else { return PeerStatus::default() };
        let failures = links.peers.failures.lock();
        PeerStatus { open: links.peers.paths_to_peer(name).len(), failure: failures.get(name).cloned() }
    }

    /// Waits up to `longest` for a connection to a peer.
    pub(crate) async fn wait_for_peer_connection(&self, name: &str, longest: Duration) {
        let Some(links) = self.links_if_running() else { return };
        // The peering may have just been replaced. Close the old peering's connections, so that the wait below does not
        // mistake them for connections of the new peering.
        links.peers.retain_peers(&links.deps.store.read(State::peers));
        let mut changed = links.changed.subscribe();
        let linked = async { while links.peers.paths_to_peer(name).is_empty() && changed.changed().await.is_ok() {} };
        // Connection attempts continue after the timeout.
        let _ = timeout(longest, linked).await;
    }
}
