//! Simulated TCP streams and their connection state.
//!
//! This module implements ordering, flow control and closing. [`super::net`] decides when bytes arrive.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::net::{DeferredActions, Net, break_connection};
use super::slow_links;

/// The number of in-flight or unread bytes at which the writer blocks.
const WINDOW_BYTES: usize = 64 << 10;

/// The maximum segment size.
const SEGMENT_BYTES: usize = 16 << 10;

/// The largest segment that passes an MTU black hole.
const BLACK_HOLE_SEGMENT_BYTES_MAX: usize = 1_360;

/// One end of a connection.
pub(super) struct ConnectionEnd {
    pub host: IpAddr,
    /// The boot number of the host when the connection was opened.
    pub life: u64,
    /// Whether this end was dropped or its host crashed.
    pub is_gone: bool,
}

/// The state of a connection. `ends[0]` is the end that dialed. `ways[i]` is the direction that delivers to `ends[i]`.
pub(super) struct Connection {
    pub ends: [ConnectionEnd; 2],
    ways: [OneWayStream; 2],
    is_broken: bool,
    /// Whether a NAT has lost the connection's mapping and therefore drops the connection's packets.
    pub is_unmapped: bool,
    /// How long delivery to either end may stall before the connection breaks, in microseconds.
    breaks_after: u64,
}

/// One direction of a connection. An empty segment closes the direction.
#[derive(Default)]
struct OneWayStream {
    coming: VecDeque<(u64, Bytes)>,
    arrived: BytesMut,
    /// The bytes that are in flight or unread.
    unread: usize,
    last_due: u64,
    is_closed: bool,
    has_ended: bool,
    stuck_since: Option<u64>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Connection {
    pub fn new(hosts: [(IpAddr, u64); 2], breaks_after: u64) -> Self {
        let ends = hosts.map(|(host, life)| ConnectionEnd { host, life, is_gone: false });
        Connection { ends, ways: Default::default(), is_broken: false, is_unmapped: false, breaks_after }
    }

    /// Returns whether data in one direction has been stalled for too long. `to` is the index of the receiving end.
    pub fn has_stalled_too_long(&mut self, to: usize, now: u64) -> bool {
        now - *self.ways[to].stuck_since.get_or_insert(now) > self.breaks_after
    }

    /// Returns whether the next segment in one direction is the empty one that closes the stream. Also returns true if
    /// no segment is queued. `to` is the index of the receiving end.
    pub fn is_direction_closing(&self, to: usize) -> bool {
        self.ways[to].coming.front().is_none_or(|(_, piece)| piece.is_empty())
    }

    /// Delivers all segments that are due. Returns the reader's waker and the due time of the next segment.
    pub fn deliver_due_segments(&mut self, to: usize, now: u64) -> (Option<Waker>, Option<u64>) {
        let way = &mut self.ways[to];
        way.stuck_since = None;
        while let Some((_, piece)) = way.coming.pop_front_if(|(due, _)| *due <= now) {
            way.has_ended |= piece.is_empty();
            way.arrived.extend_from_slice(&piece);
        }
        (way.reader.take(), way.coming.front().map(|(due, _)| *due))
    }

    /// Breaks the connection, and returns the wakers of its readers and writers.
    pub fn abort(&mut self) -> Vec<Waker> {
        self.is_broken = true;
        self.ways.iter_mut().for_each(|way| way.coming.clear());
        self.ways.iter_mut().flat_map(|way| [way.reader.take(), way.writer.take()]).flatten().collect()
    }
}

/// One end of a simulated stream.
pub struct SimStream {
    net: Net,
    connection: u64,
    side: usize,
}

impl SimStream {
    pub(super) fn new(net: Net, connection: u64, side: usize) -> Self {
        SimStream { net, connection, side }
    }

    /// The hosts at this end and at the other end.
    fn route(&self) -> Option<(IpAddr, IpAddr)> {
        let inner = self.net.inner();
        inner.connections.get(&self.connection).map(|open| (open.ends[self.side].host, open.ends[1 - self.side].host))
    }

    /// Sends a segment. An empty segment closes this direction.
    fn send(&self, piece: Bytes) {
        let link_delay = self.route().map_or(0, |(from, to)| self.net.link_delay_us(from, to, piece.len()));
        let due = self.net.segment_arrival_time() + link_delay;
        let route = self.route();
        let mut inner = self.net.inner();
        let is_black_holed =
            route.zip(inner.mtu_black_hole).is_some_and(|((from, to), host)| from == host || to == host);
        let due = if is_black_holed && piece.len() > BLACK_HOLE_SEGMENT_BYTES_MAX { u64::MAX } else { due };
        let to = 1 - self.side;
        let Some(open) = inner.connections.get_mut(&self.connection) else { return };
        let hosts = open.ends.each_ref().map(|end| end.host);
        let length = piece.len();
        let way = &mut open.ways[to];
        way.last_due = due.max(way.last_due);
        let due = way.last_due;
        way.is_closed |= piece.is_empty();
        way.unread += piece.len();
        way.coming.push_back((due, piece));
        if way.coming.len() == 1 {
            Net::schedule_segment(&mut inner, self.connection, to, due);
        }
        inner.nats.count_segment(hosts, length);
    }
}

impl AsyncRead for SimStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.net.inner();
        let Some(open) = inner.connections.get_mut(&self.connection) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let is_broken = open.is_broken;
        let way = &mut open.ways[self.side];
        if !way.arrived.is_empty() {
            let size = buffer.remaining().min(way.arrived.len());
            buffer.put_slice(&way.arrived[..size]);
            way.arrived.advance(size);
            way.unread -= size;
            let writer = way.writer.take();
            drop(inner);
            writer.into_iter().for_each(Waker::wake);
            return Poll::Ready(Ok(()));
        }
        if way.has_ended {
            return Poll::Ready(Ok(()));
        }
        if is_broken {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        way.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let size = {
            let route = self.route();
            let mut inner = self.net.inner();
            let (window, segment) = match route.and_then(|(from, to)| inner.slow_links.between(from, to)) {
                Some(link) => (link.window_bytes(), slow_links::SEGMENT_BYTES),
                None => (WINDOW_BYTES, SEGMENT_BYTES),
            };
            let open = inner.connections.get_mut(&self.connection).filter(|open| !open.is_broken);
            let Some(open) = open else { return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())) };
            let way = &mut open.ways[1 - self.side];
            if way.is_closed {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            if way.unread >= window {
                way.writer = Some(cx.waker().clone());
                return Poll::Pending;
            }
            bytes.len().min(window - way.unread).min(segment)
        };
        if size > 0 {
            self.send(Bytes::copy_from_slice(&bytes[..size]));
        }
        Poll::Ready(Ok(size))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let is_open = {
            let inner = self.net.inner();
            let open = inner.connections.get(&self.connection).filter(|open| !open.is_broken);
            open.is_some_and(|open| !open.ways[1 - self.side].is_closed)
        };
        if is_open {
            self.send(Bytes::new());
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimStream {
    fn drop(&mut self) {
        let (is_open, effects) = {
            let mut inner = self.net.inner();
            let Some(open) = inner.connections.get_mut(&self.connection) else { return };
            // Mark this end as gone. If it was already gone, its host has crashed and must not send anything.
            let was_gone = std::mem::replace(&mut open.ends[self.side].is_gone, true);
            let is_open = !was_gone && !open.is_broken && !open.ways[1 - self.side].is_closed;
            let is_over = open.is_broken || open.ways.iter().all(|way| way.has_ended);
            let effects =
                if is_over { break_connection(&mut inner, self.connection) } else { DeferredActions::default() };
            (is_open && !is_over, effects)
        };
        effects.perform();
        if is_open {
            self.send(Bytes::new());
        }
    }
}
