//! Opens connections. A site tries the addresses of its hub over the preferred transport (UDP or TCP), and then over
//! the other transport. A pool member or cluster peer does the same with one address.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_runtime::env::{QuicSocket, Stream};
use agent_runtime::silence;
use agent_tls::HostPort;
use agent_tls::proxy::{Proxy, ProxySettings};
use quinn::{Connecting, ConnectionError, Endpoint, TokioRuntime, TransportErrorCode};
use rustls::AlertDescription;
use tokio::time::{Instant, timeout};

use crate::config::{Config, KEEP_ALIVE_DEFAULT, KEEP_ALIVE_RANGE, Role};
use crate::congestion::PeerRespondedFlag;
use crate::connection::{NetworkPath, Transport, Uplink};
use crate::{ConnectError, EndpointError, reset_key, tunnel};

const DEFAULT_PORT: u16 = 8302;

/// How long to wait for a response from an address before the next address is tried.
const UDP_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const TCP_RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

/// The response timeout of a site's second UDP attempt. The site makes this attempt if the hub did not respond over
/// UDP, but then turned out to be reachable over TCP.
const SECOND_UDP_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for all attempts over one transport, including DNS lookups and handshakes. Like the other
/// timeouts, it grows with the round-trip time once that is known.
const DIAL_TIMEOUT_PER_TRANSPORT: Duration = Duration::from_secs(15);

/// The maximum number of addresses to try per host name.
const ADDRESSES_MAX: usize = 16;

/// How to connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialOptions {
    /// The keepalive interval, clamped to [`KEEP_ALIVE_RANGE`]. Over TCP the interval is 2.2 times as long. A site's
    /// idle timeout is `3 * keep_alive` plus 5 seconds.
    pub keep_alive: Duration,
    /// The transport to try first.
    pub prefer: Transport,
    /// The proxy for TCP.
    pub proxy: ProxySettings,
}

impl Default for DialOptions {
    fn default() -> Self {
        DialOptions { keep_alive: KEEP_ALIVE_DEFAULT, prefer: Transport::Quic, proxy: ProxySettings::default() }
    }
}

/// Why no connection could be opened.
///
/// `causes` has one message for each failed attempt. The messages are sorted, so that the same failure has the same
/// text regardless of the order of the addresses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum DialError {
    /// The hub's address is malformed.
    #[error("{address:?} is not a valid hub address: use HOST or HOST:PORT")]
    InvalidAddress { address: String },
    /// Every attempt failed, and at least one was rejected. See [`ConnectError::is_rejection`].
    #[error("{}", .causes.join("; "))]
    Rejected { causes: Vec<String> },
    /// Every attempt failed, and none was rejected.
    #[error("{}", .causes.join("; "))]
    Unreachable { causes: Vec<String> },
}

/// Opens connections from the UDP port on which the endpoint listens.
#[derive(Clone)]
pub struct Dialer {
    pub(crate) endpoint: Endpoint,
    /// The endpoint for IPv6 addresses, if `endpoint` has an IPv4 address. It is opened on first use.
    pub(crate) ipv6: Arc<OnceLock<Endpoint>>,
    pub(crate) config: Arc<Config>,
    /// The expected round-trip time, or zero.
    pub(crate) round_trip: Duration,
}

impl Dialer {
    /// Returns a dialer with a UDP port of its own. Firewalls and NATs treat its packets as a new flow.
    ///
    /// # Errors
    /// No port can be bound.
    pub fn with_new_port(&self) -> Result<Dialer, EndpointError> {
        let endpoint = self.open_endpoint(self.endpoint.local_addr()?.ip())?;
        Ok(Dialer { endpoint, ipv6: Arc::default(), ..self.clone() })
    }

    /// Returns a dialer that waits long enough for a path on which this round-trip time was measured.
    #[must_use]
    pub fn with_round_trip(self, round_trip: Duration) -> Dialer {
        Dialer { round_trip, ..self }
    }

    fn open_endpoint(&self, ip: IpAddr) -> Result<Endpoint, EndpointError> {
        let QuicSocket { socket, path_mtu } = self.config.env.network.quic_socket(SocketAddr::new(ip, 0))?;
        let settings = self.config.build_endpoint_config(&reset_key::generate(&self.config.env), path_mtu)?;
        Ok(Endpoint::new_with_abstract_socket(settings, None, socket, Arc::new(TokioRuntime))?)
    }

    fn endpoint_for(&self, to: SocketAddr) -> Result<&Endpoint, EndpointError> {
        if to.is_ipv4() || self.endpoint.local_addr()?.is_ipv6() {
            return Ok(&self.endpoint);
        }
        match self.ipv6.get() {
            Some(endpoint) => Ok(endpoint),
            None => self.open_endpoint(Ipv6Addr::UNSPECIFIED.into()).map(|endpoint| self.ipv6.get_or_init(|| endpoint)),
        }
    }

    /// Connects to a pool member or a cluster peer.
    ///
    /// # Errors
    /// The address is not allowed, or the handshake fails.
    pub async fn dial(&self, to: SocketAddr, options: &DialOptions) -> Result<Uplink, DialError> {
        self.connect(Role::Server, to.into(), options, &[]).await
    }

    async fn connect_tcp(&self, to: SocketAddr) -> Result<Box<dyn Stream>, ConnectError> {
        let started = Instant::now();
        let limit = TCP_RESPONSE_TIMEOUT + report_round_trip(self.round_trip);
        let connected = timeout(limit, self.config.env.network.connect(to)).await;
        let stream = connected.map_err(|_| ConnectError::NoResponse)?.map_err(ConnectError::Unreachable)?;
        report_round_trip(started.elapsed());
        Ok(stream)
    }

    /// Connects a site to its hub. `address` is a host name or an IP address, with an optional port.
    ///
    /// # Errors
    /// The address is malformed, or both transports fail.
    pub async fn dial_hub(&self, address: &str, options: &DialOptions) -> Result<Uplink, DialError> {
        self.dial_hub_avoiding_addresses(address, options, &[]).await
    }

    /// Like [`Dialer::dial_hub`], but tries the addresses in `avoided` last, in the given order. An IPv4 address in
    /// `avoided` must not be in IPv4-mapped IPv6 form.
    ///
    /// # Errors
    /// The address is malformed, or both transports fail.
    pub async fn dial_hub_avoiding_addresses(
        &self,
        address: &str,
        options: &DialOptions,
        avoided: &[IpAddr],
    ) -> Result<Uplink, DialError> {
        let hub = HostPort::parse(address, DEFAULT_PORT)
            .ok_or_else(|| DialError::InvalidAddress { address: address.to_owned() })?;
        self.connect(Role::Site, hub, options, avoided).await
    }

    async fn connect(
        &self,
        role: Role,
        host: HostPort,
        options: &DialOptions,
        avoided: &[IpAddr],
    ) -> Result<Uplink, DialError> {
        let keep_alive = options.keep_alive.clamp(*KEEP_ALIVE_RANGE.start(), *KEEP_ALIVE_RANGE.end());
        let mut attempt = DialAttempt {
            dialer: self,
            role,
            remote: host,
            keep_alive,
            avoided,
            resolved: None,
            silent: Vec::new(),
            unanswered: None,
            causes: Vec::new(),
            is_rejected: false,
        };
        let mut order = [(Transport::Quic, "QUIC"), (Transport::Tcp, "TCP")];
        order.compact_sort_by_key(|(transport, _)| *transport != options.prefer);
        for (transport, name) in order {
            let connecting = async {
                match transport {
                    Transport::Quic => attempt.dial_over_udp().await,
                    Transport::Tcp => attempt.dial_over_tcp(&options.proxy).await,
                }
            };
            match silence::timeout(DIAL_TIMEOUT_PER_TRANSPORT, Box::pin(connecting)).await {
                Ok(Some(uplink)) => return Ok(uplink),
                Ok(None) => {}
                Err(_) => attempt.causes.push(format!("{name} connection to {}: timed out", attempt.remote)),
            }
        }
        let DialAttempt { mut causes, is_rejected, .. } = attempt;
        causes.sort();
        Err(if is_rejected { DialError::Rejected { causes } } else { DialError::Unreachable { causes } })
    }
}

/// The state of one call of [`Dialer::connect`].
struct DialAttempt<'a> {
    dialer: &'a Dialer,
    role: Role,
    remote: HostPort,
    keep_alive: Duration,
    /// The addresses to try last.
    avoided: &'a [IpAddr],
    resolved: Option<Vec<SocketAddr>>,
    /// The addresses that did not respond over UDP.
    silent: Vec<SocketAddr>,
    /// A server's QUIC handshake that got no response in time, and continues while TCP is tested. A site abandons its
    /// handshake instead, because the retransmissions would double the traffic of an outage.
    unanswered: Option<(Connecting, PeerRespondedFlag)>,
    causes: Vec<String>,
    /// Whether any attempt was refused, by the hub, a proxy or this side's allowlist, instead of failing for another
    /// reason.
    is_rejected: bool,
}

impl DialAttempt<'_> {
    fn ok_or_record_error<T>(&mut self, result: Result<T, impl fmt::Display>) -> Option<T> {
        result.map_err(|cause| self.causes.push(cause.to_string())).ok()
    }

    fn record_failed_connection(&mut self, context: &str, cause: &ConnectError) {
        self.is_rejected |= cause.is_rejection();
        self.causes.push(format!("{context}: {cause}"));
    }

    /// Returns the allowed addresses of the hub. Both transports share one DNS lookup.
    async fn resolve_allowed_addresses(&mut self) -> Vec<SocketAddr> {
        if let Some(addresses) = &self.resolved {
            return addresses.clone();
        }
        let Config { env, allowed, .. } = &*self.dialer.config;
        let found = self.remote.resolve(env).await;
        let mut addresses = self.ok_or_record_error(found).unwrap_or_default();
        addresses.truncate(ADDRESSES_MAX);
        addresses.retain(|address| {
            let is_allowed = self.ok_or_record_error(allowed.check(*address)).is_some();
            self.is_rejected |= !is_allowed;
            is_allowed
        });
        for avoided in self.avoided {
            let last: Vec<_> = addresses.extract_if(.., |address| address.ip().to_canonical() == *avoided).collect();
            addresses.extend(last);
        }
        self.resolved.insert(addresses).clone()
    }

    async fn dial_over_udp(&mut self) -> Option<Uplink> {
        for to in self.resolve_allowed_addresses().await {
            match self.quic_handshake(to, UDP_RESPONSE_TIMEOUT + report_round_trip(self.dialer.round_trip)).await {
                Ok(uplink) => return Some(uplink),
                Err(cause) => self.record_failed_connection(&format!("QUIC connection to {to}"), &cause),
            }
        }
        None
    }

    async fn quic_handshake(&mut self, to: SocketAddr, limit: Duration) -> Result<Uplink, ConnectError> {
        let config = &self.dialer.config;
        let responded = PeerRespondedFlag::default();
        let client = config.client_config(self.role, Transport::Quic, self.keep_alive, responded.clone());
        let connecting = self.dialer.endpoint_for(to)?.connect_with(client, to, &self.remote.host.to_str())?;
        self.finish_quic_handshake(to, (connecting, responded), limit).await
    }

    async fn finish_quic_handshake(
        &mut self,
        to: SocketAddr,
        (mut connecting, responded): (Connecting, PeerRespondedFlag),
        limit: Duration,
    ) -> Result<Uplink, ConnectError> {
        let result = match timeout(limit, &mut connecting).await {
            Ok(result) => result,
            Err(_) => {
                let Some(round_trip) = responded.round_trip() else {
                    self.silent.push(to);
                    self.unanswered = (self.role == Role::Server).then_some((connecting, responded));
                    return Err(ConnectError::NoResponse);
                };
                // UDP works, but the hub is busy or the path is slow. Keep waiting, because TCP would only add load.
                report_round_trip(round_trip);
                connecting.await
            }
        };
        let unknown_protocol = TransportErrorCode::crypto(AlertDescription::NoApplicationProtocol.into());
        match result {
            Ok(connection) => Ok(Uplink::new(connection, NetworkPath::Udp(self.dialer.config.allowed.clone()))),
            Err(ConnectionError::ConnectionClosed(close))
                if close.error_code == unknown_protocol && self.role == Role::Site =>
            {
                Err(ConnectError::SitesUnsupported)
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn dial_over_tcp(&mut self, settings: &ProxySettings) -> Option<Uplink> {
        if let Some(proxy) = self.ok_or_record_error(settings.proxy_for(&self.remote))? {
            return self.dial_through_proxy(proxy).await;
        }
        for to in self.resolve_allowed_addresses().await {
            match self.dial_without_proxy(to).await {
                Ok(uplink) => return Some(uplink),
                Err(cause) => self.record_failed_connection(&format!("TCP connection to {to}"), &cause),
            }
        }
        None
    }

    async fn dial_without_proxy(&mut self, to: SocketAddr) -> Result<Uplink, ConnectError> {
        if self.silent.contains(&to) {
            // This address did not respond over UDP, but the packet may have been lost, or the hub may have just
            // started. If sites fell back to TCP right away, an outage would leave many of them on TCP.
            //
            // So use TCP only to check that the hub is up, and then try UDP once more. Close that TCP connection at
            // once, so that it holds none of the hub's handshake slots.
            let started = Instant::now();
            let round_trip = self.dialer.connect_tcp(to).await.map(|_| started.elapsed());
            if let Some(late) = self.unanswered.take().filter(|(_, responded)| responded.round_trip().is_some())
                && let Ok(uplink) = self.finish_quic_handshake(to, late, Duration::ZERO).await
            {
                return Ok(uplink);
            }
            let limit = SECOND_UDP_ATTEMPT_TIMEOUT + silence::ordinary_pause(round_trip?);
            if let Ok(uplink) = self.quic_handshake(to, limit).await {
                return Ok(uplink);
            }
            self.unanswered = None;
        }
        self.perform_tunnel_handshake(self.dialer.connect_tcp(to).await?, to).await
    }

    async fn dial_through_proxy(&mut self, proxy: &Proxy) -> Option<Uplink> {
        let target = match self.dialer.config.allowed.allows_all() {
            true => self.remote.clone(),
            // Resolve the name locally, because the proxy could resolve it to an address that is not allowed.
            false => HostPort::from(*self.resolve_allowed_addresses().await.first()?),
        };
        let found = proxy.address.resolve(&self.dialer.config.env).await;
        for to in self.ok_or_record_error(found)?.into_iter().take(ADDRESSES_MAX) {
            let connecting = async {
                let mut stream = self.dialer.connect_tcp(to).await?;
                proxy.request_tunnel(&mut stream, &target).await?;
                self.perform_tunnel_handshake(stream, to).await
            };
            match connecting.await {
                Ok(uplink) => return Some(uplink),
                Err(cause) => self
                    .record_failed_connection(&format!("TCP connection to {target} through proxy {to} failed"), &cause),
            }
        }
        None
    }

    async fn perform_tunnel_handshake(&self, stream: Box<dyn Stream>, to: SocketAddr) -> Result<Uplink, ConnectError> {
        let config = &self.dialer.config;
        let client = config.client_config(self.role, Transport::Tcp, self.keep_alive, PeerRespondedFlag::default());
        tunnel::connect(config, stream, to, &self.remote.host, client).await
    }
}

/// Gives the next step of an attempt time for its retransmissions, and returns that time.
fn report_round_trip(round_trip: Duration) -> Duration {
    let pause = silence::ordinary_pause(round_trip);
    if !pause.is_zero() {
        silence::report(Instant::now() + pause);
    }
    pause
}
