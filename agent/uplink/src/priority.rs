//! Shares a site connection between management traffic and mesh tunnels.
//!
//! QUIC sends the streams with the highest priority first, and takes turns among equals. The order is:
//!
//! 1. short management messages
//! 2. the first bytes of a tunnel, which suffice for a TLS handshake and a small response
//! 3. large management transfers
//! 4. other tunnels, starting with those that have sent the least
//!
//! A priority helps only once the data is in the send buffer and the other side has room for it. Tunnels therefore
//! enlarge both windows of their connection, instead of using the share of management traffic.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use agent_runtime::env::Stream;
use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use tokio::io::AsyncWrite;
use tokio::time::Instant;

use crate::config::{CONNECTION_WINDOW, STREAM_WINDOW};

/// The bytes that a tunnel may always have in transit, however many other tunnels are stalled.
pub const TUNNEL_WINDOW_MIN: u32 = 32 << 10;

/// The number of tunnels for which a connection has room for a whole stream window. The tunnels of version 0.7 fill that
/// window when they stall. Later versions use the room for a limited number of fast tunnels.
const FULL_WINDOW_TUNNELS: u32 = 64;

const SHORT_MESSAGE_BYTES_MAX: u64 = 64 << 10;
const TUNNEL_START_BYTES: u64 = 8 << 10;

/// The amount of sent data beyond which all tunnels have the same priority.
const BULK_TUNNEL_BYTES: u64 = 128 << 10;

/// A stream counts as new again if it sends less than `SMALL_BURST_BYTES` and then pauses for `PAUSE`. A download that
/// only waits for flow control sends larger bursts.
const SMALL_BURST_BYTES: u64 = 4 << 10;
const PAUSE: Duration = Duration::from_secs(1);

/// What a stream has sent recently.
#[derive(Default)]
struct Usage {
    bytes: u64,
    burst_bytes: u64,
    last_write: Option<Instant>,
}

impl Usage {
    fn record(&mut self, bytes: usize, now: Instant) {
        if self.last_write.replace(now).is_some_and(|last| now - last >= PAUSE)
            && std::mem::take(&mut self.burst_bytes) < SMALL_BURST_BYTES
        {
            self.bytes = 0;
        }
        self.bytes += bytes as u64;
        self.burst_bytes += bytes as u64;
    }

    fn priority(&self, is_tunnel: bool) -> i32 {
        match is_tunnel {
            false if self.bytes <= SHORT_MESSAGE_BYTES_MAX => 0,
            true if self.bytes < TUNNEL_START_BYTES => -1,
            false => -2,
            true => -3 - (self.bytes.min(BULK_TUNNEL_BYTES) / TUNNEL_START_BYTES).ilog2().cast_signed(),
        }
    }
}

/// Returns the size of a connection's send and receive windows. A tunnel adds a quarter more than it can use, because
/// quinn withholds up to an eighth of the receive window before it announces free space.
fn connection_window(tunnels: u32) -> u32 {
    let full = tunnels.min(FULL_WINDOW_TUNNELS);
    let used = (tunnels - full).saturating_mul(TUNNEL_WINDOW_MIN).saturating_add(full * STREAM_WINDOW);
    CONNECTION_WINDOW.saturating_add(used).saturating_add(used / 4)
}

/// The number of tunnels on a connection.
#[derive(Default)]
pub(crate) struct TunnelCount {
    open: u32,
    /// The windows follow the peak, because QUIC cannot take back a window that it has announced.
    peak: u32,
}

/// One open tunnel in a [`TunnelCount`].
struct CountedTunnel(Arc<Mutex<TunnelCount>>);

impl Drop for CountedTunnel {
    fn drop(&mut self) {
        self.0.lock().open -= 1;
    }
}

/// The kind of traffic on a stream. A stream carries management traffic until it is marked as a tunnel.
pub struct TrafficClass {
    connection: Connection,
    tunnels: Arc<Mutex<TunnelCount>>,
    tunnel: Arc<OnceLock<CountedTunnel>>,
}

impl TrafficClass {
    pub(crate) fn new(connection: &Connection, tunnels: &Arc<Mutex<TunnelCount>>) -> TrafficClass {
        TrafficClass { connection: connection.clone(), tunnels: Arc::clone(tunnels), tunnel: Arc::default() }
    }

    /// Joins the halves of a stream whose priority follows this class.
    pub(crate) fn prioritize(&self, rx: RecvStream, tx: SendStream) -> Box<dyn Stream> {
        let tx = PrioritizedSender { tx, usage: Usage::default(), priority: 0, tunnel: Arc::clone(&self.tunnel) };
        Box::new(tokio::io::join(rx, tx))
    }

    /// Lowers the stream's priority, and enlarges the connection's windows for it. Call it only for an authorized tunnel.
    pub fn mark_as_tunnel(self) {
        let mut count = self.tunnels.lock();
        count.open += 1;
        if count.open > count.peak {
            count.peak = count.open;
            let window = connection_window(count.peak);
            self.connection.set_receive_window(window.into());
            self.connection.set_send_window(window.into());
        }
        drop(count);
        self.tunnel.get_or_init(|| CountedTunnel(Arc::clone(&self.tunnels)));
    }
}

struct PrioritizedSender {
    tx: SendStream,
    usage: Usage,
    priority: i32,
    tunnel: Arc<OnceLock<CountedTunnel>>,
}

impl AsyncWrite for PrioritizedSender {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(AsyncWrite::poll_write(Pin::new(&mut this.tx), context, data))?;
        this.usage.record(written, Instant::now());
        let priority = this.usage.priority(this.tunnel.get().is_some());
        if std::mem::replace(&mut this.priority, priority) != priority {
            // Ignore the error: a closed stream has nothing left to send.
            let _ = this.tx.set_priority(priority);
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tx).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tx).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the priority of a stream that has sent `bursts`, with a pause after each.
    fn priority_after(bursts: &[usize], is_tunnel: bool) -> i32 {
        let (mut usage, mut now) = (Usage::default(), Instant::now());
        for bytes in bursts {
            usage.record(*bytes, now);
            now += PAUSE;
        }
        usage.priority(is_tunnel)
    }

    #[test]
    fn management_traffic_precedes_tunnels_except_for_their_first_bytes() {
        let order = [(1_000, false), (1_000, true), (1 << 20, false), (10_000, true), (50_000, true), (1 << 20, true)];
        let priorities = order.map(|(bytes, is_tunnel)| priority_after(&[bytes], is_tunnel));
        assert!(priorities.is_sorted_by(|first, second| first > second), "{priorities:?}");
    }

    #[test]
    fn long_downloads_have_equal_priority_even_if_they_pause() {
        assert_eq!(priority_after(&[8 << 10; 16], true), priority_after(&[1 << 30], true));
    }

    #[test]
    fn a_tunnel_regains_its_priority_when_it_returns_to_small_messages() {
        assert_eq!(priority_after(&[1 << 20, 500, 500], true), priority_after(&[500], true));
    }

    #[test]
    fn stalled_tunnels_leave_most_of_the_management_window_free() {
        for (tunnels, bytes_each) in [(1, STREAM_WINDOW), (64, STREAM_WINDOW), (4_096, TUNNEL_WINDOW_MIN)] {
            let announced = connection_window(tunnels) / 8 * 7;
            assert!(announced - tunnels * bytes_each >= CONNECTION_WINDOW / 8 * 7);
        }
    }
}
