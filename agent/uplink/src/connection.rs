//! An open connection and its streams.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use agent_runtime::env::Stream;
use agent_runtime::silence;
use agent_tls::sites::SITE_PROTOCOL;
use bytes::Bytes;
use parking_lot::Mutex;
use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, ConnectionError, RecvStream, SendStream, VarInt};
use rustls::pki_types::CertificateDer;
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::address::{AllowList, unmapped};
use crate::liveness::Silence;
use crate::priority::{TrafficClass, TunnelTracker, build_prioritized_stream};
use crate::round_trip::RoundTrip;
use crate::{ConnectionOutcome, StreamError};

/// How long [`Uplink::keep_nat_open`] keeps sending packets after a request. That method sends one packet every
/// `NAT_REFRESH_INTERVAL`.
const KEEP_NAT_OPEN_DURATION: Duration = Duration::from_secs(60);
const NAT_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The QUIC application error code that is sent whenever a connection is closed.
pub(crate) const CLOSE_CODE: VarInt = VarInt::from_u32(1);

/// The close reason that a site sends when its keepalive gets no response.
pub(crate) const SILENCE_CLOSE_REASON: &str = "the hub server did not answer a keepalive";

/// The protocol that carries a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// QUIC over UDP.
    Quic,
    /// TLS over TCP, possibly through a proxy.
    Tcp,
}

impl Transport {
    /// Returns the name that the API and the log use.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Transport::Quic => "quic",
            Transport::Tcp => "tcp",
        }
    }

    /// Returns the transport to fall back to if this one fails.
    #[must_use]
    pub fn other(self) -> Transport {
        match self {
            Transport::Quic => Transport::Tcp,
            Transport::Tcp => Transport::Quic,
        }
    }
}

/// The traffic of a connection, without UDP, TCP and IP headers.
#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct TrafficCounters {
    /// Bytes sent, including retransmissions.
    pub bytes_sent: u64,
    /// Bytes received.
    pub bytes_received: u64,
    /// QUIC packets sent.
    pub packets_sent: u64,
    /// Sent packets that were lost.
    pub packets_lost: u64,
    /// Datagrams in both directions.
    #[serde(skip)]
    pub datagrams: u64,
}

pub(crate) enum NetworkPath {
    /// A UDP path. The other side may migrate to any address on the allow list.
    Udp(AllowList),
    Tcp,
}

/// A connection to another server. It closes when its last clone and its last stream are dropped.
///
/// Dropping a stream delivers the written data and ends the stream normally. Closing or losing the connection makes
/// unfinished streams fail.
#[derive(Clone)]
pub struct Uplink {
    pub(crate) shared: Arc<ConnectionState>,
    /// The unverified certificate chain of the other side, leaf first.
    pub chain: Arc<[CertificateDer<'static>]>,
}

impl PartialEq for Uplink {
    /// Whether both are handles of the same connection.
    fn eq(&self, other: &Uplink) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }
}

pub(crate) struct ConnectionState {
    pub connection: Connection,
    /// The number of this connection's bytes that [`Uplink::take_uncounted_bytes`] has already reported.
    pub counted_bytes: AtomicU64,
    path: NetworkPath,
    is_site: bool,
    pub(crate) tunnels: Arc<TunnelTracker>,
    /// The signal that a request was sent or received on the connection.
    used: Notify,
    pub reply_expected: Notify,
    pub round_trip: Arc<RoundTrip>,
    pub silence: Mutex<Option<Silence>>,
    /// The reason why this side closed the connection. quinn does not store that reason.
    local_reason: OnceLock<String>,
}

impl ConnectionState {
    pub fn close(&self, reason: &str) {
        // Close only once, because a second close would replace the first reason.
        if self.connection.close_reason().is_none() && self.local_reason.set(reason.to_owned()).is_ok() {
            self.connection.close(CLOSE_CODE, reason.as_bytes());
        }
    }
}

impl Uplink {
    pub(crate) fn new(connection: Connection, path: NetworkPath) -> Uplink {
        let chain = connection.peer_identity().and_then(|chain| chain.downcast::<Vec<CertificateDer<'static>>>().ok());
        let handshake = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
        let is_site = handshake.is_some_and(|data| data.protocol.as_deref() == Some(SITE_PROTOCOL));
        Uplink {
            shared: Arc::new(ConnectionState {
                connection,
                counted_bytes: AtomicU64::new(0),
                path,
                is_site,
                tunnels: Arc::new(TunnelTracker::new(is_site)),
                used: Notify::new(),
                reply_expected: Notify::new(),
                round_trip: Arc::default(),
                silence: Mutex::new(None),
                local_reason: OnceLock::new(),
            }),
            chain: chain.map(|chain| *chain).unwrap_or_default().into(),
        }
    }

    pub(crate) fn downgrade(&self) -> Weak<ConnectionState> {
        Arc::downgrade(&self.shared)
    }

    /// Returns the protocol that carries the connection.
    pub fn transport(&self) -> Transport {
        match self.shared.path {
            NetworkPath::Udp(_) => Transport::Quic,
            NetworkPath::Tcp => Transport::Tcp,
        }
    }

    /// Returns whether the connection is between a site and its hub, rather than between pool members or cluster peers.
    pub fn is_site_to_hub(&self) -> bool {
        self.shared.is_site
    }

    /// Notifies [`Uplink::keep_nat_open`] that a request was sent or received on the connection.
    pub fn record_request_activity(&self) {
        self.shared.used.notify_one();
    }

    /// Keeps a NAT's mapping open while the connection is in use. Sends one packet per second, for a minute after each
    /// `record_request_activity` call.
    ///
    /// A NAT's public address can change. Inbound packets are then blocked until an outbound packet creates a new
    /// mapping, so frequent outbound packets keep the interruption short.
    ///
    /// Does nothing over TCP, where a change of the public address breaks the connection anyway.
    pub async fn keep_nat_open(&self) -> Infallible {
        let ConnectionState { connection, used, .. } = &*self.shared;
        loop {
            used.notified().await;
            let mut until = Instant::now() + KEEP_NAT_OPEN_DURATION;
            while self.transport() == Transport::Quic && Instant::now() < until {
                if timeout(NAT_REFRESH_INTERVAL, used.notified()).await.is_ok() {
                    until = Instant::now() + KEEP_NAT_OPEN_DURATION;
                } else {
                    // Ignore the error: the task that serves the connection notices when the connection closes.
                    let _ = connection.send_datagram(Bytes::from_static(&[0]));
                }
            }
        }
    }

    /// Sends a packet every `interval`. Use this when the connection's keepalive interval is too long.
    pub async fn send_heartbeats(&self, interval: Duration) -> Infallible {
        loop {
            tokio::time::sleep(interval).await;
            self.send_keep_alive();
        }
    }

    /// The round-trip time, in microseconds.
    pub fn rtt_us(&self) -> u32 {
        u32::try_from(self.shared.connection.rtt().as_micros()).unwrap_or(u32::MAX)
    }

    /// The current address of the other side, or the proxy's address if the connection goes through a proxy.
    pub fn address(&self) -> SocketAddr {
        unmapped(self.shared.connection.remote_address())
    }

    /// Returns the connection's traffic counters.
    pub fn traffic_counters(&self) -> TrafficCounters {
        let stats = self.shared.connection.stats();
        TrafficCounters {
            bytes_sent: stats.udp_tx.bytes,
            bytes_received: stats.udp_rx.bytes,
            packets_sent: stats.path.sent_packets,
            packets_lost: stats.path.lost_packets,
            datagrams: stats.udp_tx.datagrams + stats.udp_rx.datagrams,
        }
    }

    /// Returns whether the connection has lost more than 1% of the packets that it sent.
    pub fn has_high_packet_loss(&self) -> bool {
        let TrafficCounters { packets_sent, packets_lost, .. } = self.traffic_counters();
        packets_lost * 100 > packets_sent
    }

    /// Opens a stream, waiting if the stream limit is reached. The other side sees the stream after the first write.
    ///
    /// # Errors
    /// The connection is closed.
    pub async fn open_stream(&self) -> Result<Box<dyn Stream>, StreamError> {
        Ok(self.open_stream_with_class().await?.0)
    }

    /// Opens a stream. Also returns its `TrafficClass`, with which the caller can mark the stream as a mesh tunnel.
    ///
    /// # Errors
    /// The connection is closed.
    pub async fn open_stream_with_class(&self) -> Result<(Box<dyn Stream>, TrafficClass), StreamError> {
        silence::report(Instant::now() + silence::ordinary_pause(self.rtt()));
        self.combine_stream_halves(self.shared.connection.open_bi().await)
    }

    /// Accepts the next stream.
    ///
    /// # Errors
    /// The connection is closed.
    pub async fn accept_stream(&self) -> Result<Box<dyn Stream>, StreamError> {
        Ok(self.accept_stream_with_class().await?.0)
    }

    /// Accepts the next stream. Also returns its `TrafficClass`, with which the caller can mark the stream as a mesh
    /// tunnel.
    ///
    /// # Errors
    /// The connection is closed.
    pub async fn accept_stream_with_class(&self) -> Result<(Box<dyn Stream>, TrafficClass), StreamError> {
        self.combine_stream_halves(self.shared.connection.accept_bi().await)
    }

    fn combine_stream_halves(
        &self,
        halves: Result<(SendStream, RecvStream), ConnectionError>,
    ) -> Result<(Box<dyn Stream>, TrafficClass), StreamError> {
        let halves = halves.map_err(|error| {
            let is_closed_by_peer = matches!(error, ConnectionError::ApplicationClosed(_));
            let reason = if self.is_site_to_hub() || is_closed_by_peer {
                self.describe_close_reason(&error)
            } else {
                error.to_string()
            };
            match error {
                ConnectionError::ApplicationClosed(_) => StreamError::ClosedByPeer { reason },
                _ => StreamError::Disconnected { reason },
            }
        })?;
        if let NetworkPath::Udp(allowed) = &self.shared.path {
            allowed.check(self.address()).inspect_err(|cause| self.close(&cause.to_string()))?;
        }
        Ok(build_prioritized_stream(&self.shared.connection, &self.shared.tunnels, &self.shared.round_trip, halves))
    }

    /// Returns the number of streams that are marked as mesh tunnels, whichever side opened them.
    pub fn tunnel_count(&self) -> u32 {
        self.shared.tunnels.open_tunnel_count()
    }

    /// Sets how many streams the other side may have open.
    pub fn set_stream_limit(&self, streams: u32) {
        self.shared.connection.set_max_concurrent_bi_streams(streams.into());
    }

    /// Raises the receive window from 256 KiB to 4 MiB. Call it only after authenticating the other side.
    pub fn raise_receive_window(&self) {
        self.shared.tunnels.raise_flow_control_windows(&self.shared.connection);
    }

    /// Returns whether the connection is closed.
    pub fn has_ended(&self) -> bool {
        self.shared.connection.close_reason().is_some()
    }

    /// Describes a closed connection for [`crate::TransportChoice::record_outcome`].
    pub fn connection_outcome(&self, lasted: Duration, keep_alive: Duration) -> ConnectionOutcome {
        let went_silent = matches!(self.shared.connection.close_reason(), Some(ConnectionError::TimedOut))
            || self.shared.local_reason.get().is_some_and(|reason| reason == SILENCE_CLOSE_REASON);
        ConnectionOutcome { transport: self.transport(), lasted, keep_alive, went_silent }
    }

    /// Closes the connection and sends the reason to the other side. Undelivered stream data is discarded.
    pub fn close(&self, reason: &str) {
        self.shared.close(reason);
    }

    /// Waits until the connection is closed. Returns the reason that either side gave to [`Uplink::close`], or the
    /// transport error.
    pub async fn closed(&self) -> String {
        self.describe_close_reason(&self.shared.connection.closed().await)
    }

    fn describe_close_reason(&self, error: &ConnectionError) -> String {
        let reason = match (error, self.shared.local_reason.get()) {
            (ConnectionError::ApplicationClosed(close), _) if !close.reason.is_empty() => {
                String::from_utf8_lossy(&close.reason).into_owned()
            }
            (_, Some(reason)) => reason.clone(),
            (ConnectionError::ApplicationClosed(_), None) => "closed by peer".to_owned(),
            (_, None) => error.to_string(),
        };
        // Replace control characters, because the other side chooses this text and the text reaches logs and terminals.
        reason.replace(char::is_control, " ")
    }
}
