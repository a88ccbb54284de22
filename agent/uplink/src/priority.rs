//! Shares a WAN connection between management traffic and mesh tunnels.
//!
//! QUIC sends the streams with the highest [`Priority`] first, and alternates between streams of equal priority. If all
//! tunnels had the same priority, a new client request would get 1/200 of a slow link that already carries 200
//! downloads. The newest transfers therefore go first. Only a few transfers count as the newest, so that a burst of new
//! requests does not delay management traffic or the next request for long.
//!
//! A priority helps only once the data is in the send buffer and the receiver has capacity for it. Each tunnel
//! therefore enlarges the connection's send and receive windows, instead of using the capacity that is meant for
//! management traffic.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use agent_runtime::env::Stream;
use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::config::{CONNECTION_WINDOW, STREAM_WINDOW};
use crate::transfer::{Phase, Transfer};

/// The bytes that a tunnel may always have in transit, however many other tunnels are stalled.
pub const TUNNEL_WINDOW_MIN: u32 = 32 << 10;

/// The maximum number of tunnels on a site connection for which the connection's windows grow by a whole stream window
/// each. Version 0.7 needs this capacity, because a stalled tunnel fills its whole stream window in that version. Later
/// versions use the capacity for a limited number of fast tunnels.
const FULL_WINDOW_SITE_TUNNELS: u32 = 64;

/// The maximum number of transfers in each phase that get the higher priority for being the newest. For comparison, a
/// browser opens six connections.
const NEWEST_TRANSFERS_MAX: usize = 8;

/// The order in which streams are sent. The values are QUIC stream priorities, and the default priority is zero.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Priority {
    /// Management streams that have sent little data.
    ShortMessage = 0,
    /// Other management streams, which take turns with the newest tunnel transfers in [`Phase::Start`].
    LongMessageOrNewestStart = -1,
    /// The other tunnel transfers in [`Phase::Start`].
    Start = -2,
    /// The newest tunnel transfers in [`Phase::Page`].
    NewestPage = -3,
    /// All other tunnel transfers.
    Bulk = -4,
}

/// Returns the size of a connection's send and receive windows. For each tunnel, the windows grow by 25% more than the
/// tunnel can use, because quinn withholds up to an eighth of the receive window before it announces free space.
fn connection_window(tunnels: u32, is_site: bool) -> u32 {
    let full = if is_site { tunnels.min(FULL_WINDOW_SITE_TUNNELS) } else { tunnels };
    let used = (tunnels - full).saturating_mul(TUNNEL_WINDOW_MIN).saturating_add(full.saturating_mul(STREAM_WINDOW));
    CONNECTION_WINDOW.saturating_add(used).saturating_add(used / 4)
}

/// The tunnels of one connection, in both directions.
pub(crate) struct Tunnels {
    is_site: bool,
    open: AtomicU32,
    /// The highest number of tunnels that were open at once. The windows are sized for this number, because QUIC cannot
    /// shrink a window that it has announced.
    peak: Mutex<u32>,
    starts: NewestTransfers,
    pages: NewestTransfers,
}

impl Tunnels {
    pub fn new(is_site: bool) -> Tunnels {
        Tunnels {
            is_site,
            open: AtomicU32::new(0),
            peak: Mutex::new(0),
            starts: NewestTransfers::new(Priority::LongMessageOrNewestStart, Priority::Start),
            pages: NewestTransfers::new(Priority::NewestPage, Priority::Bulk),
        }
    }

    pub fn count(&self) -> u32 {
        self.open.load(Ordering::Relaxed)
    }

    /// Sets the connection's windows to the base size for an authenticated remote side, plus the capacity for the
    /// tunnels.
    pub fn raise_windows(&self, connection: &Connection) {
        let mut peak = self.peak.lock();
        *peak = self.count().max(*peak);
        let window = connection_window(*peak, self.is_site);
        connection.set_receive_window(window.into());
        connection.set_send_window(window.into());
    }
}

/// The streams that most recently entered a phase, oldest first.
struct NewestTransfers {
    /// Never lock this list while holding the lock of a [`Sender`].
    senders: Mutex<VecDeque<Weak<Mutex<Sender>>>>,
    priority: Priority,
    priority_when_displaced: Priority,
}

impl NewestTransfers {
    fn new(priority: Priority, priority_when_displaced: Priority) -> NewestTransfers {
        NewestTransfers { senders: Mutex::default(), priority, priority_when_displaced }
    }

    fn add(&self, newest: &Arc<Mutex<Sender>>) {
        let mut senders = self.senders.lock();
        senders.retain(|sender| {
            sender
                .upgrade()
                .is_some_and(|sender| !Arc::ptr_eq(&sender, newest) && sender.lock().priority == self.priority)
        });
        if senders.len() == NEWEST_TRANSFERS_MAX
            && let Some(oldest) = senders.pop_front().and_then(|oldest| oldest.upgrade())
        {
            oldest.lock().replace_priority(self.priority, self.priority_when_displaced);
        }
        newest.lock().set_priority(self.priority);
        senders.push_back(Arc::downgrade(newest));
    }
}

/// The sending half of a stream. It is shared, because a newer transfer lowers the priority of data that is already in
/// the send buffer.
struct Sender {
    tx: SendStream,
    priority: Priority,
    /// The connection's tunnels if this stream is a tunnel, or `None` if it is a management stream.
    tunnels: Option<Arc<Tunnels>>,
}

impl Sender {
    fn set_priority(&mut self, priority: Priority) {
        if std::mem::replace(&mut self.priority, priority) != priority {
            // Ignore the error: a closed stream has nothing left to send.
            let _ = self.tx.set_priority(priority as i32);
        }
    }

    fn replace_priority(&mut self, old: Priority, new: Priority) {
        if self.priority == old {
            self.set_priority(new);
        }
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        if let Some(tunnels) = &self.tunnels {
            tunnels.open.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// The kind of traffic on a stream. A stream carries management traffic until it is marked as a tunnel.
pub struct TrafficClass {
    connection: Connection,
    tunnels: Arc<Tunnels>,
    sender: Weak<Mutex<Sender>>,
}

impl TrafficClass {
    /// Lowers the stream's priority, and enlarges the connection's windows for it. If the other side opened the stream,
    /// call this only for an authorized tunnel.
    pub fn mark_as_tunnel(self) {
        let Some(sender) = self.sender.upgrade() else { return };
        self.tunnels.open.fetch_add(1, Ordering::Relaxed);
        self.tunnels.raise_windows(&self.connection);
        sender.lock().tunnels = Some(self.tunnels);
    }
}

/// Joins the send and receive halves into one stream. The stream's priority depends on its traffic class and on how
/// much data it has sent.
pub(crate) fn prioritize(
    connection: &Connection,
    tunnels: &Arc<Tunnels>,
    (tx, rx): (SendStream, RecvStream),
) -> (Box<dyn Stream>, TrafficClass) {
    let sender = Arc::new(Mutex::new(Sender { tx, priority: Priority::ShortMessage, tunnels: None }));
    let class =
        TrafficClass { connection: connection.clone(), tunnels: Arc::clone(tunnels), sender: Arc::downgrade(&sender) };
    (Box::new(PrioritizedStream { rx, sender, transfer: Transfer::default(), phase: None }), class)
}

struct PrioritizedStream {
    rx: RecvStream,
    sender: Arc<Mutex<Sender>>,
    transfer: Transfer,
    /// The phase that the transfer was in when the tunnel's priority was last set. `None` at the beginning of a
    /// transfer.
    phase: Option<Phase>,
}

impl PrioritizedStream {
    fn update_priority(&mut self) {
        let tunnels = self.sender.lock().tunnels.clone();
        let Some(tunnels) = tunnels else {
            let is_short = self.transfer.is_short_message();
            let priority = if is_short { Priority::ShortMessage } else { Priority::LongMessageOrNewestStart };
            return self.sender.lock().set_priority(priority);
        };
        let phase = self.transfer.phase();
        if self.phase.replace(phase) != Some(phase) {
            match phase {
                Phase::Start => tunnels.starts.add(&self.sender),
                Phase::Page => tunnels.pages.add(&self.sender),
                Phase::Bulk => self.sender.lock().set_priority(Priority::Bulk),
            }
        }
    }
}

impl AsyncRead for PrioritizedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(AsyncRead::poll_read(Pin::new(&mut self.rx), context, buffer))?;
        self.transfer.record_read(buffer.filled().len() - start);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PrioritizedStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let now = Instant::now();
        if self.transfer.restart_after_pause(now) {
            self.phase = None;
        }
        // Update the priority before writing, because quinn queues a stream with the priority that the stream has at
        // the time of the write.
        self.update_priority();
        let polled = AsyncWrite::poll_write(Pin::new(&mut self.sender.lock().tx), context, data);
        match polled {
            Poll::Ready(Ok(written)) => {
                self.transfer.record_write(written, now);
                self.update_priority();
            }
            Poll::Ready(Err(_)) | Poll::Pending => self.transfer.record_blocked_write(),
        }
        polled
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.sender.lock().tx).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.sender.lock().tx).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_tunnels_do_not_exhaust_the_window_capacity_reserved_for_management_traffic() {
        let of_sites = [(1, STREAM_WINDOW, true), (64, STREAM_WINDOW, true), (4_096, TUNNEL_WINDOW_MIN, true)];
        for (tunnels, bytes_each, is_site) in of_sites.into_iter().chain([(4_096, STREAM_WINDOW, false)]) {
            let announced = connection_window(tunnels, is_site) / 8 * 7;
            assert!(announced - tunnels * bytes_each >= CONNECTION_WINDOW / 8 * 7);
        }
    }
}
