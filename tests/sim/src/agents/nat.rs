//! Simulated NATs with metered uplinks. A host's NAT handles all traffic between that host and other /24 networks,
//! except for the network of the simulated users.
//!
//! A NAT accepts inbound traffic only in response to outbound traffic. It translates the addresses of datagrams, but
//! not the addresses of TCP connections.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use super::net::Net;
use super::shared_client_state::CLIENT_IP;

/// The default lifetime of a UDP mapping after its last outbound datagram, in microseconds.
const MAPPING_LIFETIME_US: u64 = 30_000_000;

/// The per-packet overhead of UDP. Like `TCP_OVERHEAD_BYTES`, it includes the IPv4 header.
const UDP_OVERHEAD_BYTES: usize = 28;
const TCP_OVERHEAD_BYTES: usize = 52;

const PUBLIC_PORT_BASE: u16 = 20_000;
const FIRST_PUBLIC_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);

/// The bit in a QUIC packet's first byte that is set only in handshake packets.
const LONG_HEADER_BIT: u8 = 0x80;

/// A firewall that always lets QUIC handshakes through. It lets other packets through only for a limited time after a
/// handshake.
struct QuicFirewall {
    lifetime_us: u64,
    open_until_us: u64,
}

impl QuicFirewall {
    fn admit_datagram(&mut self, datagram: &[u8], now_us: u64) -> bool {
        let is_handshake = datagram.first().is_some_and(|byte| byte & LONG_HEADER_BIT != 0);
        if is_handshake {
            self.open_until_us = now_us + self.lifetime_us;
        }
        is_handshake || now_us < self.open_until_us
    }
}

/// How a NAT chooses the public port of a new mapping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortAllocation {
    /// The public port is the same as the host's source port.
    Kept,
    /// Each mapping gets a port that the NAT has not used before.
    Changing,
}

struct Mapping {
    public_port: u16,
    expires_us: u64,
}

struct Nat {
    public: IpAddr,
    blocks_udp: bool,
    ports: PortAllocation,
    last_port: u16,
    mapping_lifetime_us: u64,
    /// The mappings, by local port and remote address.
    mappings: BTreeMap<(u16, SocketAddr), Mapping>,
    bytes: usize,
}

impl Nat {
    fn new(public: IpAddr, blocks_udp: bool) -> Nat {
        Nat {
            public,
            blocks_udp,
            ports: PortAllocation::Kept,
            last_port: PUBLIC_PORT_BASE,
            mapping_lifetime_us: MAPPING_LIFETIME_US,
            mappings: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Creates or refreshes a mapping, and returns its public address.
    fn map_outbound(&mut self, port: u16, to: SocketAddr, now_us: u64) -> SocketAddr {
        let public_port = match (self.mappings.get(&(port, to)), self.ports) {
            (Some(mapping), _) if now_us <= mapping.expires_us => mapping.public_port,
            (_, PortAllocation::Kept) => port,
            (_, PortAllocation::Changing) => {
                self.last_port += 1;
                self.last_port
            }
        };
        self.mappings.insert((port, to), Mapping { public_port, expires_us: now_us + self.mapping_lifetime_us });
        SocketAddr::new(self.public, public_port)
    }

    /// Returns the local port for an inbound datagram, or `None` if no unexpired mapping matches the datagram.
    fn map_inbound(&self, from: SocketAddr, to: SocketAddr, now_us: u64) -> Option<u16> {
        self.mappings.iter().find_map(|(&(port, remote), mapping)| {
            let is_match = remote == from && to == SocketAddr::new(self.public, mapping.public_port);
            (is_match && now_us <= mapping.expires_us).then_some(port)
        })
    }
}

#[derive(Default)]
pub(super) struct Nats {
    by_host: BTreeMap<IpAddr, Nat>,
    firewalls: BTreeMap<IpAddr, QuicFirewall>,
    addresses_used: u32,
}

fn is_remote(host: IpAddr, other: IpAddr) -> bool {
    other != CLIENT_IP && !matches!((host, other), (IpAddr::V4(a), IpAddr::V4(b)) if a.octets()[..3] == b.octets()[..3])
}

impl Nats {
    /// Whether `host` is behind a NAT, as seen from `other`.
    pub fn is_behind_nat(&self, host: IpAddr, other: IpAddr) -> bool {
        self.by_host.contains_key(&host) && is_remote(host, other)
    }

    /// If `address` is the public address of a NAT, returns the address of the host behind that NAT. Otherwise returns
    /// `address` unchanged.
    pub fn host_ip_behind_nat(&self, address: IpAddr) -> IpAddr {
        self.by_host.iter().find(|(_, nat)| nat.public == address).map_or(address, |(host, _)| *host)
    }

    fn nat_toward(&mut self, host: IpAddr, other: IpAddr) -> Option<&mut Nat> {
        self.by_host.get_mut(&host).filter(|_| is_remote(host, other))
    }

    /// Returns the source and destination with which a datagram arrives, or `None` if a NAT drops the datagram.
    pub fn translate(
        &mut self,
        mut from: SocketAddr,
        to: SocketAddr,
        datagram: &[u8],
        now_us: u64,
    ) -> Option<(SocketAddr, SocketAddr)> {
        let length = datagram.len();
        let receiver = self.host_ip_behind_nat(to.ip());
        for (host, other) in [(from.ip(), receiver), (receiver, from.ip())] {
            let firewall = self.firewalls.get_mut(&host).filter(|_| is_remote(host, other));
            if firewall.is_some_and(|firewall| !firewall.admit_datagram(datagram, now_us)) {
                return None;
            }
        }
        if let Some(nat) = self.nat_toward(from.ip(), to.ip()) {
            nat.bytes += length + UDP_OVERHEAD_BYTES;
            if nat.blocks_udp {
                return None;
            }
            from = nat.map_outbound(from.port(), to, now_us);
        }
        let mut port = to.port();
        if let Some(nat) = self.nat_toward(receiver, from.ip()) {
            nat.bytes += length + UDP_OVERHEAD_BYTES;
            if nat.blocks_udp {
                return None;
            }
            port = nat.map_inbound(from, to, now_us)?;
        }
        Some((from, SocketAddr::new(receiver, port)))
    }

    /// Counts a TCP segment in either direction, and its acknowledgment.
    pub fn count_segment(&mut self, [client, server]: [IpAddr; 2], length: usize) {
        if let Some(nat) = self.nat_toward(client, server) {
            nat.bytes += length + 2 * TCP_OVERHEAD_BYTES;
        }
    }
}

impl Net {
    /// Puts a host behind a new NAT with a new public address. The host's open TCP connections go silent.
    pub fn replace_nat(&self, host: IpAddr, blocks_udp: bool) {
        let mut inner = self.inner();
        inner.nats.addresses_used += 1;
        let public = Ipv4Addr::from_bits(FIRST_PUBLIC_ADDRESS.to_bits() + inner.nats.addresses_used).into();
        inner.nats.by_host.insert(host, Nat::new(public, blocks_udp));
        for connection in inner.connections.values_mut() {
            connection.is_unmapped |= connection.ends[0].host == host && is_remote(host, connection.ends[1].host);
        }
    }

    /// Sets the idle timeout for UDP mappings in a host's current NAT. `ports` determines how the NAT chooses the
    /// public port when it replaces an expired mapping.
    pub fn set_nat_timeout(&self, host: IpAddr, timeout: Duration, ports: PortAllocation) {
        let mut inner = self.inner();
        let nat = inner.nats.by_host.get_mut(&host).expect("the host is behind a NAT");
        (nat.mapping_lifetime_us, nat.ports) = (u64::try_from(timeout.as_micros()).expect("a short time"), ports);
    }

    /// Puts a host behind a firewall that starts to drop a QUIC connection's packets once `lifetime` has passed since
    /// the handshake.
    pub fn cut_quic_connections_after(&self, host: IpAddr, lifetime: Duration) {
        let lifetime_us = u64::try_from(lifetime.as_micros()).expect("a short time");
        self.inner().nats.firewalls.insert(host, QuicFirewall { lifetime_us, open_until_us: 0 });
    }

    /// The traffic that a host's current NAT has counted, in bytes. Covers both directions, and includes IP headers and
    /// the packets that the NAT dropped.
    pub fn uplink_bytes(&self, host: IpAddr) -> usize {
        self.inner().nats.by_host.get(&host).map_or(0, |nat| nat.bytes)
    }
}
