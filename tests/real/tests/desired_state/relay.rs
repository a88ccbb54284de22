//! A UDP relay in front of a hub. The relay counts the traffic of the uplink, and can cut the uplink.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;

use real::address::unique_address;

/// The combined size of the IPv4 and UDP headers of a packet.
const HEADER_BYTES: u64 = 28;

/// This bit of a QUIC packet's first byte is set only in handshake packets.
const LONG_HEADER_BIT: u8 = 0x80;

/// A UDP relay between a hub and its sites. Its threads run until the test's process exits.
pub struct Relay {
    socket: UdpSocket,
    hub: OnceLock<SocketAddr>,
    replacement: OnceLock<SocketAddr>,
    bytes: AtomicU64,
    limit: AtomicU64,
    blocks_new_flows: AtomicBool,
    stalls_new_flows: AtomicBool,
}

impl Relay {
    pub fn new() -> Arc<Relay> {
        let socket = UdpSocket::bind((unique_address(), 0)).expect("a free port");
        Arc::new(Relay {
            socket,
            hub: OnceLock::new(),
            replacement: OnceLock::new(),
            bytes: AtomicU64::new(0),
            limit: AtomicU64::new(u64::MAX),
            blocks_new_flows: AtomicBool::new(false),
            stalls_new_flows: AtomicBool::new(false),
        })
    }

    /// Returns the hub setting that directs the hub's sites to the relay.
    pub fn hub_config(&self) -> String {
        format!("wan {{ addresses = [\"{}\"] }}", self.socket.local_addr().expect("the socket is bound"))
    }

    pub fn forward_to(self: &Arc<Self>, hub: Ipv4Addr) {
        self.hub.set((hub, 8302).into()).expect("the relay has one hub");
        let relay = Arc::clone(self);
        thread::spawn(move || {
            let mut packet = [0; 2048];
            let mut upstreams = BTreeMap::new();
            while let Ok((size, site)) = relay.socket.recv_from(&mut packet) {
                if relay.blocks_new_flows.load(Ordering::Relaxed) && !upstreams.contains_key(&site) {
                    continue;
                }
                let upstream = upstreams.entry(site).or_insert_with(|| relay.open_upstream_socket(site));
                if relay.admit_and_count_packet(size) {
                    // A failed send counts as a lost UDP packet.
                    let _ = upstream.send_to(&packet[..size], relay.replacement.get().unwrap_or(relay.hub.wait()));
                }
            }
        });
    }

    /// Forwards all later packets to another server of the hub.
    pub fn switch_to(&self, server: Ipv4Addr) {
        self.replacement.set((server, 8302).into()).expect("the relay switches once");
    }

    fn open_upstream_socket(self: &Arc<Self>, site: SocketAddr) -> Arc<UdpSocket> {
        let address = self.socket.local_addr().expect("the socket is bound").ip();
        let upstream = Arc::new(UdpSocket::bind((address, 0)).expect("a free port"));
        let relay = Arc::clone(self);
        let from_hub = Arc::clone(&upstream);
        let is_stalled = self.stalls_new_flows.load(Ordering::Relaxed);
        thread::spawn(move || {
            let mut packet = [0; 2048];
            while let Ok((size, _)) = from_hub.recv_from(&mut packet) {
                if (!is_stalled || packet[0] & LONG_HEADER_BIT != 0) && relay.admit_and_count_packet(size) {
                    let _ = relay.socket.send_to(&packet[..size], site);
                }
            }
        });
        upstream
    }

    fn admit_and_count_packet(&self, size: usize) -> bool {
        let passes = !self.is_cut();
        self.bytes.fetch_add(if passes { size as u64 + HEADER_BYTES } else { 0 }, Ordering::Relaxed);
        passes
    }

    /// The bytes that have passed in both directions, with their headers.
    pub fn relayed_bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Relays `bytes` more bytes, and then drops all packets.
    pub fn cut_after(&self, bytes: u64) {
        self.limit.store(self.relayed_bytes().saturating_add(bytes), Ordering::Relaxed);
    }

    /// Drops the packets of source ports that the relay has not seen yet, as a stateful firewall does.
    pub fn block_new_flows(&self) {
        self.blocks_new_flows.store(true, Ordering::Relaxed);
    }

    /// Makes new connections stall after their handshake. On such a connection, the relay drops all packets from the
    /// hub except handshake packets. A connection is new if the relay has not seen its source port yet.
    pub fn stall_new_flows(&self) {
        self.stalls_new_flows.store(true, Ordering::Relaxed);
    }

    pub fn is_cut(&self) -> bool {
        self.relayed_bytes() >= self.limit.load(Ordering::Relaxed)
    }

    pub fn restore_uplink(&self) {
        self.cut_after(u64::MAX);
        self.blocks_new_flows.store(false, Ordering::Relaxed);
    }
}
