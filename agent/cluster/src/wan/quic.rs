//! The QUIC endpoint and its connections. Hides quinn from the rest of the WAN code.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use agent_compat::cidr::Cidr;
use agent_runtime::env::{Env, QuicSocket, Random, Stream};
use agent_tls::WanTls;
use bytes::Bytes;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ClientConfig, Connection, ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig, IdleTimeout, Incoming,
    ServerConfig, TimeSource, TokioRuntime, TransportConfig, VarInt,
};
use ring::hmac;
use rustls::pki_types::CertificateDer;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::congestion::MinimumWindowFactory;
use super::reset_key::ResetKey;

/// A link that is silent for so long is gone.
const IDLE: Duration = Duration::from_secs(30);

/// How often a silent link says that it lives. Routers forget connections that are silent for half a minute.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// How long a link speaks up every second once somebody has asked by it. A router whose own address changes lets nobody in before
/// something has gone out: whoever is asked again would be silent until then.
const LIVELY_FOR: Duration = Duration::from_secs(60);
const LIVELY_EVERY: Duration = Duration::from_secs(1);

/// What is kept of the datagrams by which the other side speaks up, and which nobody reads. quinn counts some dozens of bytes for each,
/// and ends a link whose datagram is larger than this.
const SPOKEN_BYTES: usize = 1 << 10;

/// Streams that the other side may have open at first. quinn reserves memory for each.
pub(super) const STREAMS_FIRST: u32 = 64;

/// The length of a connection's id.
const ID_BYTES: usize = size_of::<u64>();

/// Handshakes that wait for their turn.
const HANDSHAKES_MAX: usize = 64;

/// Bytes on their way to this server: of one stream, and of a link.
const STREAM_WINDOW: u32 = 256 << 10;
const LINK_WINDOW: u32 = 4 << 20;

/// Opens links and takes them in, on one port.
pub(super) struct Quic {
    endpoint: Endpoint,
    allowed: Allowed,
    env: Env,
    path_mtu: Option<u16>,
}

/// `serf_wan_allowed_cidrs`; empty allows every address.
#[derive(Clone)]
struct Allowed(Arc<[Cidr]>);

impl Allowed {
    fn check(&self, address: SocketAddr) -> Result<(), String> {
        match self.0.is_empty() || self.0.iter().any(|range| range.contains(address.ip())) {
            true => Ok(()),
            false => Err(format!("{} is not in serf_wan_allowed_cidrs", address.ip())),
        }
    }
}

/// What a link has carried.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Counts {
    pub bytes_sent: u64,
    pub bytes_received: u64,
    pub packets_sent: u64,
    pub packets_lost: u64,
}

/// A connection to another server.
#[derive(Clone)]
pub(super) struct Uplink {
    connection: Connection,
    allowed: Allowed,
    /// Told of each question that goes or comes by it.
    used: Arc<Notify>,
    /// What the other side has shown: its certificate first.
    pub chain: Arc<[CertificateDer<'static>]>,
}

fn transport(path_mtu: Option<u16>) -> Arc<TransportConfig> {
    let mut transport = TransportConfig::default();
    transport
        .max_idle_timeout(Some(IdleTimeout::try_from(IDLE).expect("half a minute fits")))
        .keep_alive_interval(Some(KEEP_ALIVE))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .max_concurrent_bidi_streams(VarInt::from_u32(STREAMS_FIRST))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(STREAM_WINDOW))
        .send_window(u64::from(LINK_WINDOW))
        .datagram_receive_buffer_size(Some(SPOKEN_BYTES))
        .congestion_controller_factory(Arc::new(MinimumWindowFactory::default()));
    if let Some(mtu) = path_mtu {
        transport.initial_mtu(mtu).min_mtu(mtu).mtu_discovery_config(None);
    }
    Arc::new(transport)
}

fn configs(tls: &WanTls, env: &Env, path_mtu: Option<u16>) -> Result<(ServerConfig, ClientConfig), String> {
    let words = |error: &dyn std::fmt::Display| error.to_string();
    let incoming = tls.incoming().map_err(|error| words(&error))?;
    let incoming = QuicServerConfig::try_from(incoming).map_err(|error| words(&error))?;
    let outgoing = tls.outgoing().map_err(|error| words(&error))?;
    let outgoing = QuicClientConfig::try_from(outgoing).map_err(|error| words(&error))?;
    let mut server = ServerConfig::with_crypto(Arc::new(incoming));
    server.transport_config(transport(path_mtu)).max_incoming(HANDSHAKES_MAX);
    server.time_source(Arc::new(SteadyClock(env.clone())));
    let mut client = ClientConfig::new(Arc::new(outgoing));
    client.transport_config(transport(path_mtu));
    Ok((server, client))
}

impl Quic {
    /// Listens on `address` with these certificates. By `reset_key` others learn that a link is from before a restart.
    pub fn listen(
        env: &Env,
        address: SocketAddr,
        allowed: &[Cidr],
        tls: &WanTls,
        reset_key: &ResetKey,
    ) -> Result<Quic, String> {
        let QuicSocket { socket, path_mtu } = env.network.quic_socket(address).map_err(|error| error.to_string())?;
        let (server, client) = configs(tls, env, path_mtu)?;
        let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, reset_key)));
        let random = Arc::clone(&env.random);
        config.rng_seed(Some(std::array::from_fn(|_| random.u64() as u8)));
        config.cid_generator(move || Box::new(RandomIds(Arc::clone(&random))));
        if let Some(mtu) = path_mtu {
            config.max_udp_payload_size(mtu).map_err(|error| error.to_string())?;
        }
        let opened = Endpoint::new_with_abstract_socket(config, Some(server), socket, Arc::new(TokioRuntime));
        let mut endpoint = opened.map_err(|error| error.to_string())?;
        endpoint.set_default_client_config(client);
        Ok(Quic { endpoint, allowed: Allowed(allowed.into()), env: env.clone(), path_mtu })
    }

    /// Shows other certificates from now on. Links that are open stay.
    pub fn renew(&mut self, tls: &WanTls) -> Result<(), String> {
        let (server, client) = configs(tls, &self.env, self.path_mtu)?;
        self.endpoint.set_server_config(Some(server));
        self.endpoint.set_default_client_config(client);
        Ok(())
    }

    /// What opens links.
    pub fn dialer(&self) -> Dialer {
        Dialer(self.endpoint.clone(), self.allowed.clone())
    }

    /// The next connection attempt from an allowed and validated address; `None` at the end.
    pub async fn next(&self) -> Option<IncomingConnection> {
        loop {
            tokio::task::coop::consume_budget().await;
            let incoming = self.endpoint.accept().await?;
            if let Err(cause) = self.allowed.check(incoming.remote_address()) {
                tracing::debug!("rejected a WAN connection: {cause}");
                incoming.refuse();
            } else if incoming.remote_address_validated() {
                return Some(IncomingConnection(incoming, self.allowed.clone()));
            } else {
                // A Retry packet keeps no state, so a spoofed address costs no handshake. It fails only if validated.
                let _ = incoming.retry();
            }
        }
    }
}

/// Dates Retry tokens, so that a clock step during a handshake does not expire them.
struct SteadyClock(Env);

impl TimeSource for SteadyClock {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.0.steady_ms())
    }
}

/// Ids of connections that say nothing. quinn's own are marked by a key that is new with every start, and packets with other marks
/// are dropped without a word: whoever sent them would never learn of the restart.
struct RandomIds(Arc<dyn Random>);

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&self.0.u64().to_be_bytes())
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Opens links from the port on which others are answered: a router that lets nobody in lets answers through.
#[derive(Clone)]
pub(super) struct Dialer(Endpoint, Allowed);

impl Dialer {
    /// Opens one.
    pub async fn dial(&self, to: SocketAddr) -> Result<Uplink, String> {
        self.1.check(to)?;
        // The name is not looked at: what the certificate proves is judged with the greeting.
        let connecting = self.0.connect(to, "server").map_err(|error| error.to_string())?;
        Ok(Uplink::new(connecting.await.map_err(|error| error.to_string())?, self.1.clone()))
    }
}

/// Somebody who wants a link, before the handshake.
pub(super) struct IncomingConnection(Incoming, Allowed);

impl IncomingConnection {
    /// Its validated address.
    pub fn address(&self) -> SocketAddr {
        self.0.remote_address()
    }

    /// Sends no response, so that the other side retransmits its first packet.
    pub fn postpone(self) {
        self.0.ignore();
    }

    /// Shakes hands.
    pub async fn accept(self) -> Result<Uplink, String> {
        Ok(Uplink::new(self.0.await.map_err(|error| error.to_string())?, self.1))
    }
}

impl Uplink {
    fn new(connection: Connection, allowed: Allowed) -> Uplink {
        let shown = connection.peer_identity().and_then(|shown| shown.downcast::<Vec<CertificateDer<'static>>>().ok());
        Uplink {
            connection,
            allowed,
            used: Arc::default(),
            chain: shown.map(|chain| *chain).unwrap_or_default().into(),
        }
    }

    /// Somebody asks by it.
    pub fn used(&self) {
        self.used.notify_one();
    }

    /// Speaks up every second that is silent, for as long as the link is in use.
    pub async fn keep_nat_open(&self) -> Infallible {
        loop {
            self.used.notified().await;
            let mut until = Instant::now() + LIVELY_FOR;
            while Instant::now() < until {
                if timeout(LIVELY_EVERY, self.used.notified()).await.is_ok() {
                    until = Instant::now() + LIVELY_FOR;
                } else {
                    // A link that has ended is noticed by whoever serves it.
                    let _ = self.connection.send_datagram(Bytes::from_static(&[0]));
                }
            }
        }
    }

    /// The round trip, in microseconds.
    pub fn rtt_us(&self) -> u32 {
        u32::try_from(self.connection.rtt().as_micros()).unwrap_or(u32::MAX)
    }

    /// Where the other side is now: it may move.
    pub fn address(&self) -> SocketAddr {
        self.connection.remote_address()
    }

    /// What it has carried so far.
    pub fn counts(&self) -> Counts {
        let stats = self.connection.stats();
        Counts {
            bytes_sent: stats.udp_tx.bytes,
            bytes_received: stats.udp_rx.bytes,
            packets_sent: stats.path.sent_packets,
            packets_lost: stats.path.lost_packets,
        }
    }

    /// Whether it loses one packet in a hundred, or more.
    pub fn loses_packets(&self) -> bool {
        let Counts { packets_sent, packets_lost, .. } = self.counts();
        packets_lost * 100 > packets_sent
    }

    /// Opens a stream.
    pub async fn open(&self) -> Result<Box<dyn Stream>, String> {
        let (to, from) = self.connection.open_bi().await.map_err(|error| error.to_string())?;
        self.check_address()?;
        Ok(Box::new(tokio::io::join(from, to)))
    }

    /// The next stream of the other side.
    pub async fn next(&self) -> Result<Box<dyn Stream>, String> {
        let (to, from) = self.connection.accept_bi().await.map_err(|error| error.to_string())?;
        self.check_address()?;
        Ok(Box::new(tokio::io::join(from, to)))
    }

    /// Closes a connection that has migrated to an address that is not allowed.
    fn check_address(&self) -> Result<(), String> {
        self.allowed.check(self.address()).inspect_err(|cause| self.close(cause))
    }

    /// How many streams the other side may have open.
    pub fn allow(&self, streams: u32) {
        self.connection.set_max_concurrent_bi_streams(VarInt::from_u32(streams));
    }

    /// Raises the receive window, which is small until the other side is authenticated.
    pub fn widen(&self) {
        self.connection.set_receive_window(VarInt::from_u32(LINK_WINDOW));
    }

    /// Whether it has ended.
    pub fn has_ended(&self) -> bool {
        self.connection.close_reason().is_some()
    }

    /// Ends it; the other side reads why.
    pub fn close(&self, why: &str) {
        self.connection.close(VarInt::from_u32(1), why.as_bytes());
    }
}
