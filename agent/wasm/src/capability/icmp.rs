//! ICMP echo. The host builds each packet, so a plugin can neither send other types of ICMP message nor choose a
//! packet's content.
//!
//! An unprivileged ping socket is used where `net.ipv4.ping_group_range` allows it, and a raw socket otherwise.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ring::rand::{SecureRandom, SystemRandom};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto};
use tokio::net::UdpSocket;
use tokio::time::Instant;
use wasmtime::component::Resource;

use super::{Reply, os_failure, with_timeout_ms};
use crate::bindings::device::Failure;
use crate::bindings::{bound_icmp, icmp};
use crate::grants::canonical_host;
use crate::state::RunState;

/// The maximum number of echo requests per run.
const ECHOES_MAX: u32 = 100;
/// The maximum payload size of an echo request, which is enough to test jumbo frames.
const PAYLOAD_BYTES_MAX: u16 = 9000;
/// The size of the ICMP header: type, code, checksum, identifier and sequence number.
const HEADER_BYTES: usize = 8;
/// The size of the random token at the start of the payload. The token identifies the reply.
const ECHO_TOKEN_BYTES: usize = 8;
/// Linux's limit on the name of a network interface.
const INTERFACE_NAME_BYTES_MAX: usize = 15;

/// A socket that is connected to one host.
pub struct Target {
    /// The ICMP socket. tokio's UDP type works for any datagram socket.
    socket: UdpSocket,
    ip: IpAddr,
    /// Whether received packets start with the IP header, as they do on raw IPv4 sockets.
    has_ip_header: bool,
    token: [u8; ECHO_TOKEN_BYTES],
    sequence: u16,
}

impl icmp::Host for RunState {
    async fn open(&mut self, host: String) -> Reply<Resource<Target>> {
        let opened = open_ping_target(self, &canonical_host(&host), None).await;
        self.register_resource(opened)
    }
}

impl bound_icmp::Host for RunState {
    async fn open(&mut self, host: String, interface: String) -> Reply<Resource<Target>> {
        // The kernel would cut a longer name, and takes an empty one for any interface.
        if !(1..=INTERFACE_NAME_BYTES_MAX).contains(&interface.len()) || interface.contains('\0') {
            return Ok(Err(Failure::Failed("the interface must be a name such as eth0".to_owned())));
        }
        let opened = open_ping_target(self, &canonical_host(&host), Some(&interface)).await;
        self.register_resource(opened)
    }
}

async fn open_ping_target(run: &mut RunState, host: &str, interface: Option<&str>) -> Result<Target, Failure> {
    let grants = run.grants.clone();
    let denied = |what: &str| format!("was not allowed to ping {host}: add {what:?} to allow.icmp");
    if !grants.icmp.iter().any(|grant| grant.allows_lookup(host)) {
        return Err(run.record_denial(denied(host)));
    }
    let addresses = run.resolve(host).await?;
    let mut granted = addresses.iter().filter(|ip| grants.icmp.iter().any(|grant| grant.allows(host, **ip)));
    let Some(first) = granted.next() else { return Err(run.record_denial(denied(&addresses[0].to_string()))) };
    run.consume_socket_quota()?;
    // Try each granted address, because the name may resolve to IPv6 addresses for which this machine has no route.
    granted.fold(Target::connect(*first, interface), |opened, ip| opened.or_else(|_| Target::connect(*ip, interface)))
}

impl icmp::HostTarget for RunState {
    async fn address(&mut self, target: Resource<Target>) -> wasmtime::Result<String> {
        Ok(self.table.get(&target)?.ip.to_string())
    }

    async fn echo(&mut self, target: Resource<Target>, payload_bytes: u16, timeout_ms: u32) -> Reply<u64> {
        if !(ECHO_TOKEN_BYTES as u16..=PAYLOAD_BYTES_MAX).contains(&payload_bytes) {
            let message = format!("the payload of a ping must have {ECHO_TOKEN_BYTES} to {PAYLOAD_BYTES_MAX} bytes");
            return Ok(Err(Failure::Failed(message)));
        }
        if self.capabilities.echoes_sent == ECHOES_MAX {
            return Ok(Err(self.record_denial(format!("exceeded its limit of {ECHOES_MAX} pings per run"))));
        }
        self.capabilities.echoes_sent += 1;
        let target = self.table.get_mut(&target)?;
        let ip = target.ip;
        let echo = async { target.ping(payload_bytes).await.map_err(os_failure(format!("could not ping {ip}"))) };
        Ok(with_timeout_ms(timeout_ms, echo).await)
    }

    async fn drop(&mut self, target: Resource<Target>) -> wasmtime::Result<()> {
        self.table.delete(target)?;
        Ok(())
    }
}

impl Target {
    fn connect(ip: IpAddr, interface: Option<&str>) -> Result<Target, Failure> {
        let (family, protocol) = match ip {
            IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP),
            IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6),
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = |kind| rustix::net::socket_with(family, kind, flags, Some(protocol));
        let (fd, is_raw) = match socket(SocketType::DGRAM) {
            Ok(fd) => (fd, false),
            Err(_) => match socket(SocketType::RAW) {
                Ok(fd) => (fd, true),
                Err(Errno::PERM | Errno::ACCESS) => {
                    let message = "the operating system does not allow the agent to send pings: add the agent's group \
                                   to the sysctl net.ipv4.ping_group_range, or give the agent CAP_NET_RAW, as \
                                   `lictor grant` does for the systemd service";
                    return Err(Failure::Failed(message.to_owned()));
                }
                Err(error) => return Err(os_failure("could not open an ICMP socket")(error)),
            },
        };
        if let Some(name) = interface {
            let bound = socket2::SockRef::from(&fd).bind_device(Some(name.as_bytes()));
            bound.map_err(os_failure(format!("could not use the interface {name:?}")))?;
        }
        rustix::net::connect(&fd, &SocketAddr::new(ip, 0)).map_err(os_failure(format!("could not ping {ip}")))?;
        let socket = UdpSocket::from_std(fd.into()).map_err(os_failure("could not open an ICMP socket"))?;
        let mut token = [0; ECHO_TOKEN_BYTES];
        SystemRandom::new().fill(&mut token).map_err(|_| Failure::Failed("could not read random bytes".to_owned()))?;
        Ok(Target { socket, ip, has_ip_header: is_raw && ip.is_ipv4(), token, sequence: 0 })
    }

    /// Sends an echo request and waits for the reply. Returns the round-trip time in nanoseconds.
    async fn ping(&mut self, payload_bytes: u16) -> io::Result<u64> {
        self.sequence += 1;
        let request = self.build_echo_request(payload_bytes);
        // The buffer holds the longest IPv4 header, the ICMP header and the random token that starts the payload. The
        // kernel discards the rest of the packet.
        let mut reply = [0; 60 + HEADER_BYTES + ECHO_TOKEN_BYTES];
        self.socket.writable().await?;
        let sent = Instant::now();
        self.socket.send(&request).await?;
        loop {
            let length = self.socket.recv(&mut reply).await?;
            if self.is_reply(&reply[..length]) {
                return Ok(u64::try_from(sent.elapsed().as_nanos()).unwrap_or(u64::MAX));
            }
        }
    }

    /// Builds an echo request as in RFC 792 or RFC 4443. For ICMPv6, the kernel replaces the checksum.
    fn build_echo_request(&self, payload_bytes: u16) -> Vec<u8> {
        let kind = if self.ip.is_ipv4() { 8 } else { 128 };
        let mut packet = [&[kind, 0, 0, 0], &self.token[..2], &self.sequence.to_be_bytes(), &self.token].concat();
        // `resize` later pads the packet with zeros, which does not change the checksum.
        let checksum = checksum(&packet);
        packet[2..4].copy_from_slice(&checksum.to_be_bytes());
        packet.resize(HEADER_BYTES + usize::from(payload_bytes), 0);
        packet
    }

    /// Returns whether `packet` is the reply to the last request. Compares the sequence number and the random token in
    /// the payload. The ICMP identifier is not compared, because the kernel overwrites it on ping sockets.
    fn is_reply(&self, packet: &[u8]) -> bool {
        let start = packet.first().filter(|_| self.has_ip_header).map_or(0, |first| usize::from(first & 0xf) * 4);
        let Some([kind, _, _, _, _, _, high, low, payload @ ..]) = packet.get(start..) else { return false };
        *kind == if self.ip.is_ipv4() { 0 } else { 129 }
            && u16::from_be_bytes([*high, *low]) == self.sequence
            && payload.starts_with(&self.token)
    }
}

/// Returns the Internet checksum (RFC 1071) of `bytes`, which must be short and have an even length.
fn checksum(bytes: &[u8]) -> u16 {
    let sum: u32 = bytes.as_chunks().0.iter().map(|&pair| u32::from(u16::from_be_bytes(pair))).sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    !(((folded & 0xffff) + (folded >> 16)) as u16)
}
