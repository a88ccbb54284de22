//! UDP sockets that reply from the address that was queried.
//!
//! By default, a wildcard socket replies from the source address that routing selects for the client. If that address
//! differs from the queried address, the client drops the reply. The sockets in this module therefore get each
//! datagram's destination address from the kernel, and use that address as the source of the reply.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;

use nix::libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt, sockopt,
};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind as bind_socket, socket_with};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// A UDP socket for DNS.
pub(super) struct Socket {
    udp: UdpSocket,
    on_all_addresses: bool,
}

/// The destination and source addresses of a reply.
#[derive(Clone, Copy)]
pub(super) struct ReplyAddress {
    client: SocketAddr,
    asked: Option<QueriedAddress>,
}

/// The query's destination address, as reported by the kernel.
#[derive(Clone, Copy)]
enum QueriedAddress {
    V4(in_pktinfo),
    V6(in6_pktinfo),
}

/// A buffer for the control messages of one datagram.
#[repr(align(8))]
struct ControlMessageBuffer([u8; 64]);

impl Socket {
    /// Binds `address` with `SO_REUSEPORT`, so that the kernel spreads clients across this process's sockets.
    pub(super) fn bind(address: SocketAddr) -> io::Result<Socket> {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(family, SocketType::DGRAM, flags, None)?;
        rustix::net::sockopt::set_socket_reuseport(&socket, true)?;
        let on_all_addresses = address.ip().is_unspecified();
        match address {
            SocketAddr::V4(_) if on_all_addresses => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
            SocketAddr::V6(_) if on_all_addresses => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
            SocketAddr::V4(_) | SocketAddr::V6(_) => {}
        }
        bind_socket(&socket, &address)?;
        Ok(Socket { udp: UdpSocket::from_std(std::net::UdpSocket::from(socket))?, on_all_addresses })
    }

    /// Waits until the socket is readable. Fails only if the runtime is shutting down.
    pub(super) async fn readable(&self) -> io::Result<()> {
        self.udp.readable().await
    }

    /// Receives a pending datagram into `buffer`, and returns its length and reply address.
    pub(super) fn try_receive(&self, buffer: &mut [u8]) -> io::Result<(usize, ReplyAddress)> {
        if self.on_all_addresses {
            return self.udp.try_io(Interest::READABLE, || receive(&self.udp, buffer));
        }
        self.udp.try_recv_from(buffer).map(|(length, client)| (length, ReplyAddress { client, asked: None }))
    }

    /// Sends a reply. Send errors are ignored, since any datagram may be lost.
    pub(super) async fn send(&self, reply: &[u8], to: ReplyAddress) {
        let Some(asked) = to.asked else {
            if would_block(&self.udp.try_send_to(reply, to.client)) {
                let _ = self.udp.send_to(reply, to.client).await;
            }
            return;
        };
        let from = asked.into_reply_source();
        let send = || send(&self.udp, reply, to.client, &from);
        if would_block(&self.udp.try_io(Interest::WRITABLE, send)) {
            let _ = self.udp.async_io(Interest::WRITABLE, send).await;
        }
    }
}

fn would_block(sent: &io::Result<usize>) -> bool {
    sent.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}

fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, ReplyAddress)> {
    let mut control = ControlMessageBuffer([0; 64]);
    let mut parts = [IoSliceMut::new(buffer)];
    let received = recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, Some(&mut control.0), MsgFlags::empty())?;
    let client = received.address.as_ref().and_then(to_socket_addr).ok_or(io::ErrorKind::InvalidData)?;
    let asked = received.cmsgs()?.find_map(|message| match message {
        ControlMessageOwned::Ipv4PacketInfo(info) => Some(QueriedAddress::V4(info)),
        // A multicast address cannot be the source of a reply.
        ControlMessageOwned::Ipv6PacketInfo(info) if !packet_info_address(&info).is_multicast() => {
            Some(QueriedAddress::V6(info))
        }
        _ => None,
    });
    Ok((received.bytes, ReplyAddress { client, asked }))
}

fn send(socket: &UdpSocket, reply: &[u8], client: SocketAddr, from: &QueriedAddress) -> io::Result<usize> {
    let from = match from {
        QueriedAddress::V4(info) => ControlMessage::Ipv4PacketInfo(info),
        QueriedAddress::V6(info) => ControlMessage::Ipv6PacketInfo(info),
    };
    let client = SockaddrStorage::from(client);
    Ok(sendmsg(socket.as_raw_fd(), &[IoSlice::new(reply)], &[from], MsgFlags::empty(), Some(&client))?)
}

fn packet_info_address(info: &in6_pktinfo) -> Ipv6Addr {
    info.ipi6_addr.s6_addr.into()
}

fn to_socket_addr(found: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = found.as_sockaddr_in().map(|found| SocketAddr::V4((*found).into()));
    v4.or_else(|| found.as_sockaddr_in6().map(|found| SocketAddr::V6((*found).into())))
}

impl QueriedAddress {
    /// Returns the packet info for the reply. The interface index is cleared so that routing selects the outgoing
    /// interface, except for link-local addresses, which require their interface index.
    fn into_reply_source(self) -> QueriedAddress {
        match self {
            // Clear the interface index, and keep the rest. The kernel has already put the right source address for the
            // reply into `info`. Even for a broadcast query, that is the interface's own address.
            QueriedAddress::V4(info) => QueriedAddress::V4(in_pktinfo { ipi_ifindex: 0, ..info }),
            QueriedAddress::V6(info) if packet_info_address(&info).is_unicast_link_local() => QueriedAddress::V6(info),
            QueriedAddress::V6(info) => QueriedAddress::V6(in6_pktinfo { ipi6_ifindex: 0, ..info }),
        }
    }
}
