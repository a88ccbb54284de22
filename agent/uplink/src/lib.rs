//! The transport of WAN connections: multiplexed, encrypted streams between two servers.
//!
//! ```text
//! quic.rs              the endpoint, which accepts connections on UDP and TCP
//! dial.rs              opens connections, and falls back from UDP to TCP
//! knock.rs             tests cheaply whether a server listens at an address
//! transport_choice.rs  the transport that the next connection tries first
//! stall.rs             detects a network path that drops all packets after the handshake
//! acknowledgments.rs   whether the other side still receives packets
//! liveness.rs          probes a connection when a request gets no reply
//! round_trip.rs        the round-trip time, including a queue that has just filled
//! retry_limit.rs       stops responding to a connection attempt that the client has abandoned
//! connection.rs        an open connection
//! error.rs             the errors of endpoints, connections and streams
//! hub_failover.rs      detects a dead hub server, and moves to another one
//! metering.rs          counts traffic including packet headers, and sends extra keepalives
//! config.rs            timeouts, windows and limits
//! tunnel.rs            QUIC packets inside TLS over TCP
//! address.rs           `serf_wan_allowed_cidrs`
//! congestion.rs        congestion control
//! queue_limit.rs       keeps the queue on the network path short
//! priority.rs          sends management traffic ahead of mesh tunnels
//! transfer.rs          divides the data of a stream into transfers, such as individual responses
//! reset_key.rs         the stateless reset key
//! ```
//!
//! One port serves two protocols, selected by ALPN: `lictor/1` for the WAN pool and cluster peers, and `lictor/2` for
//! sites. The handshake proves only that the other side has the private key of the leaf certificate in
//! [`Uplink::chain`]. The caller verifies the chain.
//!
//! Only the dialing side sends keepalives. That side also determines the idle timeout, because QUIC uses the shorter of
//! the timeouts that the two sides offer. All I/O goes through [`agent_runtime::env::Env`].
//!
//! # Decisions that affect other crates
//!
//! - **Streams report their progress** and the round-trip time to [`agent_runtime::silence`]. Use its timeout for work
//!   with a trusted server. An untrusted one gets a total limit, from [`Uplink::extend_timeout_for_rtt`].
//! - **WAN connections are tuned for radio links.** CUBIC congestion control slows down after every lost packet, so
//!   lictor sets a minimum congestion window. Slow reads are sent again; writes are not. The dialing side sends
//!   keepalives, which keep NAT mappings open. It probes how long its NAT keeps them (`wan_rules::keep_alive`).

mod acknowledgments;
mod address;
mod config;
mod congestion;
mod connection;
mod dial;
mod error;
mod hub_failover;
mod knock;
mod liveness;
mod metering;
mod priority;
mod queue_limit;
mod quic;
pub mod reset_key;
mod retry_limit;
mod round_trip;
mod stall;
#[cfg(test)]
mod tests;
mod transfer;
mod transport_choice;
mod tunnel;

pub use agent_tls::proxy::{ProxyError, ProxySettings};

pub use config::{INITIAL_STREAM_LIMIT, KEEP_ALIVE_DEFAULT, KEEP_ALIVE_RANGE, WAN_POOL_INITIAL_STREAM_LIMIT};
pub use connection::{TrafficCounters, Transport, Uplink};
pub use dial::{DialError, DialOptions, Dialer};
pub use error::{AddressNotAllowed, ConnectError, EndpointError, StreamError};
pub use hub_failover::UPLINK_TEST_CLOSE_REASON;
pub use priority::{TUNNEL_WINDOW_MIN, TrafficClass};
pub use quic::{IncomingConnection, QuicEndpoint};
pub use stall::StallError;
pub use transport_choice::{ConnectionOutcome, TransportChoice};
