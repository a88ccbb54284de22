//! UDP checks: a response or a timeout is passing, and an ICMP error is critical.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use agent_node_rules::health::spec::CheckOutcome;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout_at};

use super::dial::{go_style_os_error, resolve};
use super::{critical_outcome, passing_outcome};

/// The kernel reports after 3 seconds that a neighbor does not answer ARP. Silence before that proves nothing.
const NEIGHBOR_TIMEOUT: Duration = Duration::from_millis(3500);

pub(super) async fn probe(address: &str, timeout: Duration) -> CheckOutcome {
    let deadline = Instant::now() + timeout;
    let peer = match resolve("udp", address, deadline).await.map(|found| found.first().copied()) {
        Ok(Some(peer)) => peer,
        Ok(None) => return critical_outcome(format!("dial udp: lookup {address}: no such host")),
        Err(error) => return critical_outcome(error),
    };
    let deadline = if peer.ip().is_loopback() { deadline } else { deadline.max(Instant::now() + NEIGHBOR_TIMEOUT) };
    match timeout_at(deadline, send_and_await_reply(peer)).await {
        Ok(Err(error)) => critical_outcome(format!("udp {peer}: {}", go_style_os_error(&error))),
        Ok(Ok(())) => passing_outcome(format!("UDP connect {address}: Success")),
        // Services such as syslog never respond.
        Err(_) => passing_outcome(format!("UDP connect {address}: Success, without a response")),
    }
}

/// Sends one datagram and waits for a response. The socket is connected, so that it receives ICMP errors.
async fn send_and_await_reply(peer: SocketAddr) -> std::io::Result<()> {
    let any = match peer {
        SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let socket = UdpSocket::bind(any).await?;
    // Without this option, Linux reports only a closed port, and not an unreachable host or network.
    match peer {
        SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4RecvErr, &true)?,
        SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvErr, &true)?,
    }
    socket.connect(peer).await?;
    socket.send(b"\n").await?;
    socket.recv(&mut [0; 1]).await.map(|_| ())
}
