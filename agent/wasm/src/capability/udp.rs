//! UDP with timeouts and multicast. A socket has one destination, which is authorized when the socket is opened.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::os::fd::OwnedFd;

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{Ipv4RecvErr, Ipv6RecvErr};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice, sockopt};
use socket2::SockRef;
use tokio::net::UdpSocket;
use wasmtime::component::Resource;

use super::{Reply, os_failure, with_timeout_ms};
use crate::bindings::device::Failure;
use crate::bindings::udp::{self, Datagram};
use crate::state::RunState;

/// The maximum number of datagrams that one run may send.
const DATAGRAMS_MAX: u32 = 1024;
/// The upper limit on the size of a datagram, in bytes.
const DATAGRAM_BYTES_MAX: usize = 1 << 16;

const SNMP_PORT: u16 = 161;

/// A socket with one destination.
pub struct Socket {
    socket: UdpSocket,
    destination: SocketAddr,
}

impl udp::Host for RunState {
    async fn connect(&mut self, address: String) -> Reply<Resource<Socket>> {
        let connected = connect(self, &address).await;
        self.register_resource(connected)
    }

    async fn multicast(&mut self, group: String, interface: String, join: bool) -> Reply<Resource<Socket>> {
        let opened = match group.parse().ok().filter(|group| self.grants.multicast.contains(group)) {
            None => Err(self.record_denial(format!(
                "was not allowed to use multicast group {group}: add {group:?} to allow.multicast"
            ))),
            Some(group) => self.consume_socket_quota().and_then(|()| {
                let on = if interface.is_empty() { String::new() } else { format!(" on the interface {interface:?}") };
                open_multicast_socket(group, &interface, join)
                    .map_err(os_failure(format!("could not use multicast group {group}{on}")))
            }),
        };
        self.register_resource(opened)
    }
}

async fn connect(run: &mut RunState, address: &str) -> Result<Socket, Failure> {
    let granted = run.resolve_granted_addresses(address, "send to").await?;
    run.consume_socket_quota()?;
    let first = open_unicast_socket(granted[0]);
    let connected = granted[1..].iter().fold(first, |connected, to| connected.or_else(|_| open_unicast_socket(*to)));
    connected.map_err(os_failure(format!("could not connect to {address}")))
}

fn create_udp_socket_for(destination: SocketAddr) -> io::Result<OwnedFd> {
    let family = if destination.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    Ok(rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?)
}

/// Opens a socket that is connected to `destination`, so that the kernel delivers only datagrams from that address.
fn open_unicast_socket(destination: SocketAddr) -> io::Result<Socket> {
    let fd = create_udp_socket_for(destination)?;
    rustix::net::connect(&fd, &destination)?;
    // A device with several addresses may answer SNMP from any of them. The connection has only tested the route.
    if destination.port() == SNMP_PORT {
        rustix::net::connect_unspec(&fd)?;
        // Without this option, only a connected socket learns that the port is closed.
        match destination {
            SocketAddr::V4(_) => setsockopt(&fd, Ipv4RecvErr, &true)?,
            SocketAddr::V6(_) => setsockopt(&fd, Ipv6RecvErr, &true)?,
        }
    }
    Ok(Socket { socket: UdpSocket::from_std(fd.into())?, destination })
}

/// Opens a socket for a multicast group. The default hop limit of 1 keeps the datagrams on the local link.
fn open_multicast_socket(group: SocketAddr, interface: &str, join: bool) -> io::Result<Socket> {
    let fd = create_udp_socket_for(group)?;
    let index = if interface.is_empty() { 0 } else { netdevice::name_to_index(&fd, interface)? };
    let (destination, any) = match group.ip() {
        IpAddr::V4(ip) => {
            sockopt::set_ip_multicast_if_with_ifindex(&fd, &Ipv4Addr::UNSPECIFIED, &Ipv4Addr::UNSPECIFIED, index)?;
            if join {
                sockopt::set_ip_add_membership_with_ifindex(&fd, &ip, &Ipv4Addr::UNSPECIFIED, index)?;
                // Turn off `IP_MULTICAST_ALL`. By default, Linux also delivers datagrams from every interface on which
                // another socket has joined the group.
                SockRef::from(&fd).set_multicast_all_v4(false)?;
            }
            (group, IpAddr::from(Ipv4Addr::UNSPECIFIED))
        }
        IpAddr::V6(ip) => {
            sockopt::set_ipv6_v6only(&fd, true)?;
            sockopt::set_ipv6_multicast_if(&fd, index)?;
            if join {
                sockopt::set_ipv6_add_membership(&fd, &ip, index)?;
            }
            (SocketAddrV6::new(ip, group.port(), 0, index).into(), IpAddr::from(Ipv6Addr::UNSPECIFIED))
        }
    };
    if join {
        // Allow the port to be shared, and bind to the group's address. With that address, the socket receives no
        // datagrams for other groups. It also receives no unicast datagrams meant for a daemon such as Avahi.
        sockopt::set_socket_reuseaddr(&fd, true)?;
        rustix::net::bind(&fd, &destination)?;
    } else {
        rustix::net::bind(&fd, &SocketAddr::new(any, 0))?;
    }
    Ok(Socket { socket: UdpSocket::from_std(fd.into())?, destination })
}

impl udp::HostSocket for RunState {
    async fn send(&mut self, socket: Resource<Socket>, payload: Vec<u8>) -> Reply<()> {
        if self.capabilities.datagrams_sent == DATAGRAMS_MAX {
            return Ok(Err(self.record_denial(format!("exceeded its limit of {DATAGRAMS_MAX} datagrams per run"))));
        }
        self.capabilities.datagrams_sent += 1;
        let Socket { socket, destination } = self.table.get_mut(&socket)?;
        let sent = socket.send_to(&payload, *destination).await;
        Ok(sent.map(drop).map_err(os_failure(format!("could not send to {destination}"))))
    }

    async fn receive(&mut self, socket: Resource<Socket>, timeout_ms: u32) -> Reply<Datagram> {
        let Socket { socket, destination } = self.table.get_mut(&socket)?;
        let received = with_timeout_ms(timeout_ms, async {
            let mut payload = vec![0; DATAGRAM_BYTES_MAX];
            let received = socket.recv_from(&mut payload).await;
            let (length, sender) = received.map_err(os_failure(format!("could not receive from {destination}")))?;
            payload.truncate(length);
            Ok(Datagram { sender: sender.to_string(), payload })
        });
        Ok(received.await)
    }

    async fn drop(&mut self, socket: Resource<Socket>) -> wasmtime::Result<()> {
        self.table.delete(socket)?;
        Ok(())
    }
}
