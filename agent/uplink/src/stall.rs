//! Detects a network path that delivers the TLS handshake but drops all later packets.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::{Transport, Uplink};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// How long the other side may go without acknowledging any of the keepalives sent to test the network path. A slow
/// path gets more time.
const SILENCE_MAX: Duration = Duration::from_secs(6);

/// The other side stopped acknowledging packets right after the TLS handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the {} connection went silent after its TLS handshake: check the firewalls on the path",
    match .0 { Transport::Quic => "QUIC", Transport::Tcp => "TCP" }
)]
pub struct StallError(pub Transport);

impl Uplink {
    /// Runs the first exchange of a new connection, and fails if the remote side stops acknowledging packets.
    ///
    /// To detect that, a keepalive is sent each second. An exchange that takes less than a second therefore causes no
    /// keepalive.
    ///
    /// The caller must still apply a timeout to `exchange`, because a server that is merely slow to respond keeps
    /// acknowledging packets.
    ///
    /// # Errors
    /// The other side acknowledges nothing. The connection is then closed.
    pub async fn run_with_stall_detection<T>(&self, exchange: impl Future<Output = T>) -> Result<T, StallError> {
        tokio::select! {
            biased;
            result = exchange => Ok(result),
            () = self.probe_until_unresponsive() => {
                let stalled = StallError(self.transport());
                self.close(&stalled.to_string());
                Err(stalled)
            }
        }
    }

    /// Tests the network path of a newly dialed connection without sending a request. The test is invisible to the
    /// remote application.
    ///
    /// # Errors
    /// The other side acknowledges nothing after the handshake, or the connection has ended.
    pub async fn check_connectivity(&self) -> Result<(), StallError> {
        let exchange = timeout(self.extend_timeout_for_rtt(SILENCE_MAX), self.ping_after_handshake());
        exchange.await.map_err(|_| StallError(self.transport()))
    }

    async fn probe_until_unresponsive(&self) {
        let mut received = self.acknowledgments_received();
        let mut silence = Duration::ZERO;
        // Never return once the connection is closed, because returning would report it as stalled. The caller's
        // request fails on its own in that case, with a more precise error.
        while self.has_ended() || silence < self.extend_timeout_for_rtt(SILENCE_MAX) {
            sleep(PROBE_INTERVAL).await;
            let before = std::mem::replace(&mut received, self.acknowledgments_received());
            silence = if received == before { silence + PROBE_INTERVAL } else { Duration::ZERO };
            self.send_keep_alive();
        }
    }
}
