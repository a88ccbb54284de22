//! Tests whether a server listens at an address, for a fraction of the traffic of a handshake.
//!
//! A knock over UDP is the smallest packet that a QUIC endpoint answers with a stateless reset, so it works with every
//! version. It comes from a port of its own, for which a NAT or firewall at the other end has no mapping.

use std::future::pending;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use agent_wan_rules::dialing::{KNOCK_TIMEOUT, Knock};
use tokio::time::{sleep, timeout};

use crate::Dialer;
use crate::address::unmapped;

/// A reset has at least 21 bytes, and is smaller than the packet that it answers.
const PACKET_BYTES: usize = 22;

/// The first byte of a QUIC packet with a short header.
const SHORT_HEADER: u8 = 0x40;

/// The time between two packets, and the head start of UDP.
const PACKET_INTERVAL: Duration = Duration::from_secs(1);

impl Dialer {
    /// Whether a server answers at `to`. The answer is not authenticated.
    pub async fn knock(&self, to: SocketAddr, Knock { repeats, tries_tcp }: Knock) -> bool {
        let over_tcp = async {
            sleep(PACKET_INTERVAL).await;
            self.config.env.network.connect(to).await
        };
        let knocking = async {
            tokio::select! {
                biased;
                Some(()) = self.knock_over_udp(unmapped(to), repeats) => {}
                Ok(_) = over_tcp, if tries_tcp => {}
                () = pending() => {}
            }
        };
        self.config.allowed.check(to).is_ok() && timeout(KNOCK_TIMEOUT, knocking).await.is_ok()
    }

    async fn knock_over_udp(&self, to: SocketAddr, repeats: bool) -> Option<()> {
        let ip = match self.endpoint.local_addr().ok()?.ip() {
            ip if ip.is_ipv4() == to.is_ipv4() => ip,
            IpAddr::V4(_) => Ipv6Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED.into(),
        };
        let env = &self.config.env;
        let socket = env.network.datagrams(SocketAddr::new(ip, 0)).await.ok()?;
        let packet: [u8; PACKET_BYTES] =
            std::array::from_fn(|index| if index == 0 { SHORT_HEADER } else { env.random.u64() as u8 });
        loop {
            socket.send(&packet, to).await.ok()?;
            let wait = if repeats { PACKET_INTERVAL } else { Duration::MAX };
            // The answer of a host with several addresses may come from any of them.
            if let Ok(received) = timeout(wait, socket.receive(&mut [0; PACKET_BYTES])).await {
                return received.ok().map(drop);
            }
        }
    }
}
