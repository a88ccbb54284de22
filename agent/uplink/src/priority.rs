//! Shares a WAN connection between management traffic and mesh tunnels.
//!
//! QUIC sends the streams with the highest [`Priority`] first, and alternates between streams of equal priority. If all
//! tunnels had the same priority, a new client request would get 1/200 of a slow link that already carries 200
//! downloads.
//!
//! The most recently started transfers (requests or responses) therefore get a higher priority. Only a few transfers
//! have it at a time. Without that limit, a burst of requests would all get the higher priority, and could delay
//! management traffic or the next request for a long time.
//!
//! A priority helps only if the data fits in the connection's send and receive windows. Each tunnel therefore enlarges
//! both windows, so that tunnels do not use up the capacity that management traffic needs.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use agent_runtime::env::Stream;
use agent_runtime::silence;
use parking_lot::Mutex;
use quinn::{Connection, RecvStream, SendStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::config::{CONNECTION_WINDOW, STREAM_WINDOW};
use crate::round_trip::RoundTrip;
use crate::transfer::{TransferPhase, TransferTracker};

/// The bytes that a tunnel may always have in transit, however many other tunnels are stalled.
pub const TUNNEL_WINDOW_MIN: u32 = 32 << 10;

/// How many tunnels of a site connection enlarge its flow control window by a whole `STREAM_WINDOW` each. Each further
/// tunnel adds only `TUNNEL_WINDOW_MIN`.
///
/// The larger share lets this many tunnels run fast.
const LARGE_WINDOW_TUNNELS_MAX: u32 = 64;

/// How many recently started requests or responses (transfers) get a higher priority. This is a little more than the
/// six connections that a browser opens.
///
/// There is a group of this size for each `TransferPhase` except `Bulk`.
const PRIORITIZED_TRANSFERS_MAX: usize = 8;

/// The order in which streams are sent. The values are QUIC stream priorities, and the default priority is zero.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Priority {
    /// Management streams that have sent little data.
    ShortMessage = 0,
    /// Two kinds of streams share this priority:
    ///
    /// - Gossip, and management streams that have sent more than a short message.
    /// - The few tunnels that have most recently started a request or response, while they send its first bytes
    ///   ([`TransferPhase::Start`]).
    LongMessageOrNewestStart = -1,
    /// All other tunnels that are sending the first bytes of a request or response ([`TransferPhase::Start`]). A tunnel
    /// drops from `LongMessageOrNewestStart` to this priority when newer ones take its place.
    Start = -2,
    /// The newest small tunnel transfers; see [`TransferPhase::Small`].
    NewestSmall = -3,
    /// The newest medium-sized tunnel transfers; see [`TransferPhase::Medium`].
    NewestMedium = -4,
    /// All other small transfers. They stay ahead of the downloads that begin just after them.
    Small = -5,
    /// The lowest priority. It is for tunnels with a long download or upload, and for medium-sized transfers that no
    /// longer qualify for `NewestMedium`.
    Bulk = -6,
}

/// Returns the size of a connection's send and receive windows, which grow with the number of tunnels.
///
/// quinn reports freed space to the sender with a delay, so up to 12.5% of the receive window can be free but unusable.
/// To make up for that with a margin, the tunnels get 25% more space than they need.
fn connection_window(tunnels: u32, is_site: bool) -> u32 {
    let full = if is_site { tunnels.min(LARGE_WINDOW_TUNNELS_MAX) } else { tunnels };
    let used = (tunnels - full).saturating_mul(TUNNEL_WINDOW_MIN).saturating_add(full.saturating_mul(STREAM_WINDOW));
    CONNECTION_WINDOW.saturating_add(used).saturating_add(used / 4)
}

/// A response becomes a download when this much of it has been read.
const DOWNLOAD_BYTES_MIN: usize = 32 << 10;

/// The highest numbers of tunnels and downloads that were open at once. The connection's flow control windows are sized
/// for these peaks, not for the current numbers, because QUIC cannot shrink a window that it has announced.
#[derive(Default)]
struct StreamPeaks {
    tunnels: u32,
    downloads: u32,
}

/// Tracks the mesh tunnels of one connection, whichever side opened them.
pub(crate) struct TunnelTracker {
    is_site: bool,
    open: AtomicU32,
    /// The long responses to this side's requests. Their readers can stall, like those of tunnels.
    downloads: AtomicU32,
    /// The bytes that the streams have carried in both directions, except for gossip.
    pub used_bytes: AtomicU64,
    /// `None` until the windows are first raised.
    peaks: Mutex<Option<StreamPeaks>>,
    starts: PrioritizedTransfers,
    small: PrioritizedTransfers,
    pages: PrioritizedTransfers,
}

impl TunnelTracker {
    pub fn new(is_site: bool) -> TunnelTracker {
        TunnelTracker {
            is_site,
            used_bytes: AtomicU64::new(0),
            open: AtomicU32::new(0),
            downloads: AtomicU32::new(0),
            peaks: Mutex::new(None),
            starts: PrioritizedTransfers::new(Priority::LongMessageOrNewestStart, Priority::Start),
            small: PrioritizedTransfers::new(Priority::NewestSmall, Priority::Small),
            pages: PrioritizedTransfers::new(Priority::NewestMedium, Priority::Bulk),
        }
    }

    pub fn open_tunnel_count(&self) -> u32 {
        self.open.load(Ordering::Relaxed)
    }

    /// Enlarges the connection's send and receive windows to `CONNECTION_WINDOW`, plus a share for each tunnel. Call
    /// this only after the other side is authenticated.
    pub fn raise_flow_control_windows(&self, connection: &Connection) {
        let mut peaks = self.peaks.lock();
        let StreamPeaks { tunnels, downloads } = peaks.get_or_insert_default();
        *tunnels = self.open_tunnel_count().max(*tunnels);
        *downloads = self.downloads.load(Ordering::Relaxed).max(*downloads);
        connection.set_receive_window(connection_window(*tunnels + *downloads, self.is_site).into());
        connection.set_send_window(connection_window(*tunnels, self.is_site).into());
    }
}

/// Gives a long response its own part of the receive window, so that it blocks no other stream if its reader stalls.
struct ResponseWindow {
    tracker: Arc<TunnelTracker>,
    read_bytes: usize,
}

impl ResponseWindow {
    fn is_download(&self) -> bool {
        self.read_bytes >= DOWNLOAD_BYTES_MIN
    }

    fn record_read(&mut self, bytes: usize, connection: &Connection) {
        self.read_bytes += bytes;
        if self.is_download() {
            self.tracker.downloads.fetch_add(1, Ordering::Relaxed);
            let is_authenticated = self.tracker.peaks.lock().is_some();
            if is_authenticated {
                self.tracker.raise_flow_control_windows(connection);
            }
        }
    }
}

impl Drop for ResponseWindow {
    fn drop(&mut self) {
        self.tracker.downloads.fetch_sub(self.is_download().into(), Ordering::Relaxed);
    }
}

/// Gives a higher priority to the few newest requests or responses (transfers) in one `TransferPhase`.
///
/// When the list is full, adding a transfer removes the oldest one, which drops to `priority_when_displaced`.
struct PrioritizedTransfers {
    /// The streams, oldest first. Never lock this list while holding the lock of a [`StreamSender`].
    senders: Mutex<VecDeque<Weak<Mutex<StreamSender>>>>,
    priority: Priority,
    priority_when_displaced: Priority,
}

impl PrioritizedTransfers {
    fn new(priority: Priority, priority_when_displaced: Priority) -> PrioritizedTransfers {
        PrioritizedTransfers { senders: Mutex::default(), priority, priority_when_displaced }
    }

    fn add_transfer(&self, newest: &Arc<Mutex<StreamSender>>) {
        let mut senders = self.senders.lock();
        senders.retain(|sender| {
            sender
                .upgrade()
                .is_some_and(|sender| !Arc::ptr_eq(&sender, newest) && sender.lock().priority == self.priority)
        });
        if senders.len() == PRIORITIZED_TRANSFERS_MAX
            && let Some(oldest) = senders.pop_front().and_then(|oldest| oldest.upgrade())
        {
            oldest.lock().replace_priority(self.priority, self.priority_when_displaced);
        }
        newest.lock().set_priority(self.priority);
        senders.push_back(Arc::downgrade(newest));
    }
}

/// The sending half of a stream. It is shared so that a newer transfer on another stream can lower this stream's
/// priority, even for data that is already in the send buffer.
struct StreamSender {
    tx: SendStream,
    priority: Priority,
    /// The connection's tunnels if this stream is a tunnel, or `None` if it is a management stream.
    tunnels: Option<Arc<TunnelTracker>>,
    /// See [`TrafficClass::fail_unless_shut_down`].
    resets_on_drop: bool,
    /// The stream's share of [`TunnelTracker::used_bytes`]; `None` for gossip.
    used_bytes: Option<u64>,
}

impl StreamSender {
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

impl Drop for StreamSender {
    fn drop(&mut self) {
        if self.resets_on_drop {
            // Ignore the error: the other side has already stopped reading.
            let _ = self.tx.reset(crate::connection::CLOSE_CODE);
        }
        if let Some(tunnels) = &self.tunnels {
            tunnels.open.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// The kind of traffic on a stream. A stream carries management traffic until it is marked as a tunnel.
pub struct TrafficClass {
    connection: Connection,
    tunnels: Arc<TunnelTracker>,
    sender: Weak<Mutex<StreamSender>>,
}

impl TrafficClass {
    /// Makes the other side's read fail if the stream is dropped without a shutdown. Use this for data whose only
    /// delimiter is the end of the stream.
    pub fn fail_unless_shut_down(self) {
        if let Some(sender) = self.sender.upgrade() {
            sender.lock().resets_on_drop = true;
        }
    }

    /// Marks the stream as gossip, which is sent after short requests, and does not count as use of the connection.
    pub fn mark_as_gossip(self) {
        let counted = self.sender.upgrade().and_then(|sender| sender.lock().used_bytes.take());
        self.tunnels.used_bytes.fetch_sub(counted.unwrap_or(0), Ordering::Relaxed);
    }

    /// Marks the stream as a tunnel, which lowers its priority and enlarges the connection's flow control windows. If
    /// the other side opened the stream, authorize the tunnel before calling this method.
    pub fn mark_as_tunnel(self) {
        let Some(sender) = self.sender.upgrade() else { return };
        self.tunnels.open.fetch_add(1, Ordering::Relaxed);
        self.tunnels.raise_flow_control_windows(&self.connection);
        sender.lock().tunnels = Some(self.tunnels);
    }
}

/// Joins the send and receive halves into one stream. The stream's priority depends on its traffic class and on how
/// much data it has sent.
pub(crate) fn build_prioritized_stream(
    connection: &Connection,
    tunnels: &Arc<TunnelTracker>,
    round_trip: &Arc<RoundTrip>,
    (tx, rx): (SendStream, RecvStream),
) -> (Box<dyn Stream>, TrafficClass) {
    let sender = Arc::new(Mutex::new(StreamSender {
        tx,
        priority: Priority::ShortMessage,
        tunnels: None,
        resets_on_drop: false,
        used_bytes: Some(0),
    }));
    let class =
        TrafficClass { connection: connection.clone(), tunnels: Arc::clone(tunnels), sender: Arc::downgrade(&sender) };
    // A site connection reads its responses without pauses.
    let may_stall = !tunnels.is_site && rx.id().initiator() == connection.side();
    let stream = PrioritizedStream {
        response: may_stall.then(|| ResponseWindow { tracker: Arc::clone(tunnels), read_bytes: 0 }),
        rx,
        sender,
        tracker: Arc::clone(tunnels),
        connection: connection.clone(),
        round_trip: Arc::clone(round_trip),
        progressed: Instant::now(),
        transfer: TransferTracker::default(),
        phase: None,
    };
    (Box::new(stream), class)
}

struct PrioritizedStream {
    rx: RecvStream,
    response: Option<ResponseWindow>,
    sender: Arc<Mutex<StreamSender>>,
    tracker: Arc<TunnelTracker>,
    connection: Connection,
    round_trip: Arc<RoundTrip>,
    /// When a read or a write last completed.
    progressed: Instant,
    transfer: TransferTracker,
    /// How far the current transfer had progressed at the last priority update. A tunnel's priority is updated only
    /// when this value changes. `None` at the beginning of a transfer.
    phase: Option<TransferPhase>,
}

impl PrioritizedStream {
    /// Reports the last progress. The pause also covers written data that has not been sent yet: a full stream window
    /// leaves within 8 round trips, even with the smallest congestion window.
    fn report_progress<T>(&mut self, polled: Poll<T>) -> Poll<T> {
        match polled {
            Poll::Ready(_) => self.progressed = Instant::now(),
            Poll::Pending => {
                silence::report(self.progressed + silence::ordinary_pause(self.round_trip.estimate(&self.connection)))
            }
        }
        polled
    }

    fn count_use(&self, bytes: usize) {
        if let Some(used) = &mut self.sender.lock().used_bytes {
            *used += bytes as u64;
            self.tracker.used_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        }
    }

    fn update_priority(&mut self) {
        let tunnels = self.sender.lock().tunnels.clone();
        let Some(tunnels) = tunnels else {
            let is_short = self.transfer.is_sending_short_message() && self.sender.lock().used_bytes.is_some();
            let priority = if is_short { Priority::ShortMessage } else { Priority::LongMessageOrNewestStart };
            return self.sender.lock().set_priority(priority);
        };
        self.response = None;
        let phase = self.transfer.phase();
        if self.phase.replace(phase) != Some(phase) {
            match phase {
                TransferPhase::Start => tunnels.starts.add_transfer(&self.sender),
                TransferPhase::Small => tunnels.small.add_transfer(&self.sender),
                TransferPhase::Medium => tunnels.pages.add_transfer(&self.sender),
                TransferPhase::Bulk => self.sender.lock().set_priority(Priority::Bulk),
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
        let polled = AsyncRead::poll_read(Pin::new(&mut self.rx), context, buffer);
        ready!(self.report_progress(polled))?;
        let this = &mut *self;
        let bytes = buffer.filled().len() - start;
        this.transfer.record_read(bytes);
        this.count_use(bytes);
        if let Some(response) = this.response.as_mut().filter(|response| !response.is_download()) {
            response.record_read(bytes, &this.connection);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PrioritizedStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let now = Instant::now();
        if self.transfer.begin_new_transfer_if_idle(now) {
            self.phase = None;
        }
        // Update the priority before writing, because quinn queues a stream with the priority that the stream has at
        // the time of the write.
        self.update_priority();
        let polled = AsyncWrite::poll_write(Pin::new(&mut self.sender.lock().tx), context, data);
        match polled {
            Poll::Ready(Ok(written)) => {
                self.transfer.record_write(written, now);
                self.count_use(written);
                self.update_priority();
            }
            Poll::Ready(Err(_)) | Poll::Pending => self.transfer.record_blocked_write(),
        }
        self.report_progress(polled)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.sender.lock().tx).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut sender = self.sender.lock();
        sender.resets_on_drop = false;
        Pin::new(&mut sender.tx).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_tunnels_leave_flow_control_capacity_for_management_traffic() {
        let of_sites = [(1, STREAM_WINDOW, true), (64, STREAM_WINDOW, true), (4_096, TUNNEL_WINDOW_MIN, true)];
        for (tunnels, bytes_each, is_site) in of_sites.into_iter().chain([(4_096, STREAM_WINDOW, false)]) {
            let announced = connection_window(tunnels, is_site) / 8 * 7;
            assert!(announced - tunnels * bytes_each >= CONNECTION_WINDOW / 8 * 7);
        }
    }
}
