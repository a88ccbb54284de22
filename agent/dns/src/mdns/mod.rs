//! Multicast DNS (RFC 6762 and RFC 6763). The client browses one service on every interface, for `retry_join`. The
//! responder implements the `announce` setting.
//!
//! Each query is sent twice: from port 5353 and from an ephemeral port. The first gets multicast responses, which host
//! firewalls usually accept. The second gets unicast responses, and is needed because some responders send only unicast
//! responses.

mod announcement;
mod browser;
mod responder;

use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::task::Poll;
use std::time::Duration;

use agent_node_rules::auto_join::MdnsQuery;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::io::ReadBuf;
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

pub use announcement::{Announcement, SERVER_SERVICE_TYPE};
pub use browser::{Browser, Instance};
pub use responder::respond;

const PORT: u16 = 5353;
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);

/// The time between queries. A responder multicasts each record at most once per second.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of combinations of interface and address family that are queried.
const LINKS_MAX: usize = 32;

/// The size limit of an mDNS message.
const PACKET_BYTES_MAX: usize = 9000;

/// A socket, and the multicast group that it sends to.
type Link = (UdpSocket, SocketAddr);

/// The addresses of the instances that respond within the query's timeout.
///
/// # Errors
/// The service name is invalid, or no interface can send multicast packets.
pub async fn browse(query: &MdnsQuery) -> Result<Vec<SocketAddr>, String> {
    Ok(run_browser(query).await?.addresses())
}

/// The instances that respond within the query's timeout.
///
/// # Errors
/// The service name is invalid, or no interface can send multicast packets, as in [`browse`].
pub async fn browse_instances(query: &MdnsQuery) -> Result<Vec<Instance>, String> {
    Ok(run_browser(query).await?.instances())
}

async fn run_browser(query: &MdnsQuery) -> Result<Browser, String> {
    let mut browser = Browser::new(query)?;
    let links = open_links(query);
    let end = Instant::now() + query.timeout;
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    let mut round = 0_u32;
    let mut has_sent = false;
    while Instant::now() < end {
        round += 1;
        // The browse query is repeated after 1, 2, 4... seconds, in case a packet was lost.
        for packet in browser.build_query_packets(round.is_power_of_two()) {
            for (socket, group) in &links {
                has_sent |= socket.send_to(&packet, *group).await.is_ok();
            }
        }
        if !has_sent {
            return Err("no network interface can send multicast packets".to_owned());
        }
        let round_end = end.min(Instant::now() + QUERY_INTERVAL);
        while Instant::now() < round_end {
            if let Ok(Some((_, length, sender))) = timeout_at(round_end, receive(&links, &mut buffer)).await
                && sender.port() == PORT
            {
                browser.receive(&buffer[..length]);
            }
        }
    }
    Ok(browser)
}

/// Receives the next packet on any socket. Returns the socket's index in `links`, the packet's length and the sender's
/// address.
async fn receive(links: &[Link], buffer: &mut [u8]) -> Option<(usize, usize, SocketAddr)> {
    poll_fn(|context| {
        for (position, (socket, _)) in links.iter().enumerate() {
            let mut packet = ReadBuf::new(buffer);
            if let Poll::Ready(sender) = socket.poll_recv_from(context, &mut packet) {
                return Poll::Ready(sender.ok().map(|sender| (position, packet.filled().len(), sender)));
            }
        }
        Poll::Pending
    })
    .await
}

/// Opens the sockets for every interface. Skips the sockets that cannot be opened: an interface may lack multicast, or
/// another process may own port 5353.
fn open_links(query: &MdnsQuery) -> Vec<Link> {
    let links = usable_interfaces(&if_addrs::get_if_addrs().unwrap_or_default(), query.v4, query.v6).into_iter();
    links
        .flat_map(|(index, is_v4)| [true, false].map(|is_member| open_multicast_socket(index, is_v4, is_member)))
        .flatten()
        .collect()
}

/// Returns an `(interface index, is_ipv4)` pair for each address family of each non-loopback interface. `v4` and `v6`
/// select the address families to include.
fn usable_interfaces(interfaces: &[if_addrs::Interface], v4: bool, v6: bool) -> Vec<(u32, bool)> {
    let usable = interfaces.iter().filter(|interface| !interface.is_loopback());
    let mut wanted: Vec<(u32, bool)> = usable
        .filter_map(|interface| Some((interface.index?, interface.ip().is_ipv4())))
        .filter(|(_, is_v4)| if *is_v4 { v4 } else { v6 })
        .collect();
    wanted.sort_unstable();
    wanted.dedup();
    wanted.truncate(LINKS_MAX);
    wanted
}

/// Opens a socket that sends multicast on one interface. The default hop limit of 1 keeps the packets on the local
/// link.
fn open_multicast_socket(interface: u32, is_v4: bool, is_member: bool) -> io::Result<Link> {
    let family = if is_v4 { AddressFamily::INET } else { AddressFamily::INET6 };
    let fd = rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    let (group, any): (SocketAddr, IpAddr) = if is_v4 {
        let any = Ipv4Addr::UNSPECIFIED;
        sockopt::set_ip_multicast_if_with_ifindex(&fd, &any, &any, interface)?;
        if is_member {
            sockopt::set_ip_add_membership_with_ifindex(&fd, &GROUP_V4, &any, interface)?;
        }
        ((GROUP_V4, PORT).into(), any.into())
    } else {
        sockopt::set_ipv6_v6only(&fd, true)?;
        sockopt::set_ipv6_multicast_if(&fd, interface)?;
        if is_member {
            sockopt::set_ipv6_add_membership(&fd, &GROUP_V6, interface)?;
        }
        (SocketAddrV6::new(GROUP_V6, PORT, 0, interface).into(), Ipv6Addr::UNSPECIFIED.into())
    };
    // A member of the multicast group must coexist with other mDNS daemons, such as Avahi. Allow sharing the port with
    // them. Also bind to the group's address, so that unicast packets still reach those daemons.
    sockopt::set_socket_reuseaddr(&fd, is_member)?;
    rustix::net::bind(&fd, &if is_member { group } else { SocketAddr::new(any, 0) })?;
    Ok((UdpSocket::from_std(fd.into())?, group))
}
