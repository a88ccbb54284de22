//! WAN connections and dial errors, as the API and the metrics report them.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_uplink::{TrafficCounters, Uplink};
use serde::Serialize;
use tokio::time::Instant;

use super::links::ServerName;

/// An open connection.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct LinkView {
    /// The remote server.
    server: ServerName,
    datacenter: Arc<str>,
    address: SocketAddr,
    /// Whether the remote server opened the connection.
    opened_there: bool,
    up_seconds: u64,
    round_trip_ms: f64,
    #[serde(flatten)]
    counts: TrafficCounters,
}

impl LinkView {
    /// Describes an open connection.
    pub fn new(
        server: ServerName,
        datacenter: Arc<str>,
        uplink: &Uplink,
        since: Instant,
        is_outbound: bool,
    ) -> LinkView {
        LinkView {
            server,
            datacenter,
            address: uplink.address(),
            opened_there: !is_outbound,
            up_seconds: since.elapsed().as_secs(),
            round_trip_ms: f64::from(uplink.rtt_us()) / 1_000.0,
            counts: uplink.traffic_counters(),
        }
    }

    /// The remote server's name, and the connection's metrics.
    pub fn name_and_metrics(&self) -> (&str, [(&'static str, f64); 6]) {
        let TrafficCounters { bytes_sent, bytes_received, packets_sent, packets_lost, .. } = self.counts;
        let figures = [
            ("wan.link.up_seconds", self.up_seconds as f64),
            ("wan.link.round_trip_ms", self.round_trip_ms),
            ("wan.link.bytes_sent", bytes_sent as f64),
            ("wan.link.bytes_received", bytes_received as f64),
            ("wan.link.packets_sent", packets_sent as f64),
            ("wan.link.packets_lost", packets_lost as f64),
        ];
        (&self.server, figures)
    }
}

/// An address whose last connection attempt failed.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DialFailureView {
    /// The address that was dialed.
    pub address: String,
    /// Why the last attempt failed.
    pub last_error: String,
}
