//! The QUIC and TLS configurations: timeouts, windows and limits.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use agent_runtime::env::{Env, Random};
use agent_tls::WanTls;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{
    ClientConfig, ConnectionId, ConnectionIdGenerator, EndpointConfig, IdleTimeout, ServerConfig, TimeSource,
    TransportConfig, VarInt,
};
use ring::{hkdf, hmac};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::EndpointError;
use crate::Transport;
use crate::address::AllowList;
use crate::congestion::{CongestionControllerFactory, PeerRespondedFlag};
use crate::reset_key::StatelessResetKey;

/// The default keepalive interval. Many NATs drop a UDP mapping after 30 seconds.
pub const KEEP_ALIVE_DEFAULT: Duration = Duration::from_secs(25);

/// The supported keepalive intervals.
pub const KEEP_ALIVE_RANGE: RangeInclusive<Duration> = Duration::from_secs(5)..=Duration::from_secs(300);

/// How long a Retry token is valid. It outlasts the retransmissions of a connection attempt on a slow path.
const RETRY_TOKEN_LIFETIME: Duration = Duration::from_secs(60);

/// The initial limit on streams that the other side opens. quinn reserves memory for each stream.
pub const INITIAL_STREAM_LIMIT: u32 = 4;

/// The initial limit on streams that an authenticated server may open. Applies to WAN pool members and cluster peers.
pub const WAN_POOL_INITIAL_STREAM_LIMIT: u32 = 64;

/// How long a keepalive of a WAN pool member or cluster peer may stay unanswered. The time is shorter than a site's,
/// because the accepting side detects a failed server only through this timeout.
const WAN_POOL_SILENCE_MAX: Duration = Duration::from_secs(20);

/// The maximum number of connection attempts that can be waiting to be accepted. `PENDING_CONNECTION_BYTES_MAX` limits
/// the bytes buffered for each attempt.
pub(crate) const PENDING_CONNECTIONS_MAX: usize = 512;
const PENDING_CONNECTION_BYTES_MAX: u64 = 8 << 10;

/// The flow control window of one stream, in bytes. `CONNECTION_WINDOW` is the window of a whole connection.
pub(crate) const STREAM_WINDOW: u32 = 256 << 10;
pub(crate) const CONNECTION_WINDOW: u32 = 4 << 20;

/// The size of the receive buffer for the datagrams that [`crate::Uplink::keep_nat_open`] sends. The receiver never
/// reads these datagrams. quinn counts a few dozen bytes of overhead per datagram, and closes the connection if a
/// single datagram does not fit.
const DATAGRAM_BUFFER_BYTES: usize = 1 << 10;

/// A site's initial round-trip time estimate.
///
/// The value is high to save traffic when an address does not respond. QUIC waits three times this duration before it
/// first retransmits, and by then the site has given up on the address. The attempt therefore costs only two packets:
/// the initial packet and the one that closes the connection.
const SITE_INITIAL_RTT: Duration = Duration::from_millis(1_100);

/// The maximum jitter that is added to [`SITE_INITIAL_RTT`]. QUIC derives its retransmission delay from that estimate,
/// so the jitter spreads out the sites' retransmissions.
///
/// A busy hub ignores connection attempts. Without jitter, the ignored sites would all retransmit at the same moment,
/// and be ignored again.
///
/// The jitter is small enough that a connection attempt still has time for two retransmissions.
const RTT_JITTER_MS_MAX: u64 = 400;

/// A server's initial round-trip time estimate. Its first retransmission then comes just after the longest supported round trip. Each
/// needless retransmission would double the time that the handshake takes to recover from a real loss.
const SERVER_INITIAL_RTT: Duration = Duration::from_millis(800);

/// The role in which this side dials.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Site,
    /// A member of the WAN pool, or a cluster peer.
    Server,
}

/// Everything needed to open or accept a connection with one certificate.
pub(crate) struct Config {
    pub env: Env,
    pub allowed: AllowList,
    pub path_mtu: Option<u16>,
    pub server: ServerConfig,
    /// The same configuration as the `server` field, except that it saves memory by sending one packet per system call.
    ///
    /// To send in batches, quinn needs a buffer for at least ten packets per connection. That buffer occupies physical
    /// memory once it has been used.
    pub compact_server: Arc<ServerConfig>,
    pool_client: ClientConfig,
    site_client: ClientConfig,
    pub tunnel_acceptor: TlsAcceptor,
    pub tunnel_connector: TlsConnector,
}

impl Config {
    pub fn new(env: &Env, allowed: AllowList, path_mtu: Option<u16>, tls: &WanTls) -> Result<Config, EndpointError> {
        let mut server = ServerConfig::new(
            Arc::new(QuicServerConfig::try_from(tls.inbound_server_config()?)?),
            generate_retry_token_key(env),
        );
        let inbound_transport = |batches_packets| {
            let mut transport = build_transport_config(path_mtu, idle_timeout(*KEEP_ALIVE_RANGE.end()));
            transport.enable_segmentation_offload(batches_packets);
            Arc::new(transport)
        };
        server
            .transport_config(inbound_transport(true))
            .max_incoming(PENDING_CONNECTIONS_MAX)
            .retry_token_lifetime(RETRY_TOKEN_LIFETIME)
            .incoming_buffer_size(PENDING_CONNECTION_BYTES_MAX)
            .time_source(Arc::new(SteadyClock(env.clone())));
        let mut compact_server = server.clone();
        compact_server.transport_config(inbound_transport(false));
        Ok(Config {
            env: env.clone(),
            allowed,
            path_mtu,
            server,
            compact_server: Arc::new(compact_server),
            pool_client: build_quic_client_config(env, QuicClientConfig::try_from(tls.client_config_for_wan_pool()?)?),
            site_client: build_quic_client_config(env, QuicClientConfig::try_from(tls.client_config_for_hub()?)?),
            tunnel_acceptor: Arc::new(tls.tunnel_server_config()?).into(),
            tunnel_connector: Arc::new(WanTls::tunnel_client_config()?).into(),
        })
    }

    /// Builds the client configuration for one connection attempt. `responded` is set when the other side responds.
    ///
    /// `keep_alive` is the keepalive interval for UDP. TCP uses a longer interval, for two reasons. A keepalive costs
    /// 2.5 times as much traffic, because of TCP's headers and acknowledgments. NATs also keep TCP mappings longer.
    ///
    /// The default interval for TCP is 55 seconds, just below the idle timeout of many proxies.
    pub(crate) fn client_config(
        &self,
        role: Role,
        over: Transport,
        keep_alive: Duration,
        responded: PeerRespondedFlag,
    ) -> ClientConfig {
        let interval = if over == Transport::Tcp { tcp_keep_alive_interval(keep_alive) } else { keep_alive };
        let (mut client, idle_timeout) = match role {
            Role::Site => (self.site_client.clone(), idle_timeout(keep_alive)),
            Role::Server => (self.pool_client.clone(), interval + WAN_POOL_SILENCE_MAX),
        };
        let mut transport = build_transport_config(self.path_mtu, idle_timeout);
        transport
            .keep_alive_interval(Some(interval))
            .congestion_controller_factory(Arc::new(CongestionControllerFactory::with_peer_responded_flag(responded)));
        match role {
            Role::Site => transport
                .initial_rtt(SITE_INITIAL_RTT + Duration::from_millis(self.env.random.u64() % RTT_JITTER_MS_MAX)),
            Role::Server => transport
                .initial_rtt(SERVER_INITIAL_RTT)
                .max_concurrent_bidi_streams(WAN_POOL_INITIAL_STREAM_LIMIT.into()),
        };
        client.transport_config(Arc::new(transport));
        client
    }

    pub fn build_endpoint_config(
        &self,
        reset_key: &StatelessResetKey,
        packet_bytes_max: Option<u16>,
    ) -> Result<EndpointConfig, EndpointError> {
        let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, reset_key)));
        let random = Arc::clone(&self.env.random);
        config.rng_seed(Some(random_bytes(&*random)));
        config.cid_generator(move || Box::new(RandomConnectionIdGenerator(Arc::clone(&random))));
        // A restarted hub must send a stateless reset to every site, so resets are not rate-limited. A reset is smaller
        // than the packet that triggers it, so it cannot amplify traffic or loop.
        config.min_reset_interval(Duration::ZERO);
        if let Some(bytes) = packet_bytes_max {
            config.max_udp_payload_size(bytes)?;
        }
        Ok(config)
    }
}

/// Generates the key for QUIC Retry tokens from the environment's random source, so that simulator runs are
/// reproducible.
///
/// By default, quinn takes this key from the system's random generator, as it does a client's first connection ID.
/// Retry packets would then have different bytes in each run. That would change the course of a run, because a closing
/// connection's behavior depends on those bytes.
fn generate_retry_token_key(env: &Env) -> Arc<hkdf::Prk> {
    Arc::new(hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(&random_bytes::<64>(&*env.random)))
}

fn build_quic_client_config(env: &Env, tls: QuicClientConfig) -> ClientConfig {
    let mut config = ClientConfig::new(Arc::new(tls));
    let random = Arc::clone(&env.random);
    config.initial_dst_cid_provider(Arc::new(move || ConnectionId::new(&random_bytes::<20>(&*random))));
    config
}

fn random_bytes<const N: usize>(random: &dyn Random) -> [u8; N] {
    std::array::from_fn(|_| random.u64() as u8)
}

pub(crate) fn tcp_keep_alive_interval(keep_alive: Duration) -> Duration {
    keep_alive * 11 / 5
}

fn idle_timeout(keep_alive: Duration) -> Duration {
    keep_alive * 3 + Duration::from_secs(5)
}

fn build_transport_config(path_mtu: Option<u16>, idle_timeout: Duration) -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_idle_timeout(Some(IdleTimeout::try_from(idle_timeout).expect("the timeout is at most 905 seconds")))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .max_concurrent_bidi_streams(INITIAL_STREAM_LIMIT.into())
        .stream_receive_window(STREAM_WINDOW.into())
        .receive_window(STREAM_WINDOW.into())
        .send_window(CONNECTION_WINDOW.into())
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER_BYTES))
        // Disable MTU discovery. Packets above 1,200 bytes would save only 1% of a bulk transfer. The probes would
        // double the cost of a handshake, and repeat every 10 minutes on a path with a small MTU.
        .mtu_discovery_config(None)
        .congestion_controller_factory(Arc::new(CongestionControllerFactory::default()));
    if let Some(mtu) = path_mtu {
        transport.initial_mtu(mtu).min_mtu(mtu);
    }
    transport
}

/// A monotonic time source for Retry tokens, so that a clock step during a handshake does not expire the tokens.
struct SteadyClock(Env);

impl TimeSource for SteadyClock {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.0.monotonic_unix_ms())
    }
}

/// A generator of random connection IDs. quinn's default IDs contain a hash whose key changes at every start. With
/// those IDs, a restarted server would drop packets for its old connections instead of sending a stateless reset.
struct RandomConnectionIdGenerator(Arc<dyn Random>);

impl ConnectionIdGenerator for RandomConnectionIdGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&self.0.u64().to_be_bytes())
    }

    fn cid_len(&self) -> usize {
        size_of::<u64>()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
