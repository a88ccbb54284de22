//! Answers multicast DNS queries for this server. The responder sends no unsolicited packets, and shares port 5353 with
//! a daemon such as Avahi.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};

use agent_core::token_bucket::{Rate, TokenBucket};
use agent_runtime::env::Env;
use agent_runtime::task::spawn_blocking;
use if_addrs::{IfAddr, Interface};
use socket2::SockRef;

use super::{Announcement, Link, PACKET_BYTES_MAX, PORT, open_multicast_socket, receive, usable_interfaces};

/// The rate limit for multicast responses on one interface, as required by RFC 6762. Each multicast response reaches
/// every host that browses for the service.
const MULTICAST_RATE: Rate = Rate { per_second: 1.0, burst: 1.0 };
const UNICAST_RATE: Rate = Rate { per_second: 10.0, burst: 50.0 };

/// The hop limit that RFC 6762 recommends for responses. Responses still stay on the local link, because routers do not
/// forward packets for the mDNS multicast group.
const HOP_LIMIT: u32 = 255;

/// The state of one combination of interface and address family.
#[derive(Default)]
struct LinkState {
    addresses: Vec<IfAddr>,
    multicast: TokenBucket,
    unicast: TokenBucket,
}

impl LinkState {
    /// Whether `sender` is in a subnet of this link. Other senders get no unicast response, because a response to a
    /// spoofed address could travel over a metered uplink.
    fn is_neighbor(&self, sender: IpAddr) -> bool {
        self.addresses.iter().any(|own| match (own, sender) {
            (IfAddr::V4(own), IpAddr::V4(sender)) => own.ip & own.netmask == sender & own.netmask,
            (IfAddr::V6(own), IpAddr::V6(sender)) => own.ip & own.netmask == sender & own.netmask,
            _ => false,
        })
    }
}

/// Answers queries on the interfaces that exist when this function is called. `attributes` returns the `key=value`
/// strings of the TXT record.
pub async fn respond(env: &Env, announcement: &Announcement, attributes: impl Fn() -> Vec<String>) -> Infallible {
    let interfaces = spawn_blocking(if_addrs::get_if_addrs).await;
    let (links, mut states) = open_links(&interfaces.ok().and_then(Result::ok).unwrap_or_default());
    let all = Vec::from_iter(states.iter().flat_map(|state| &state.addresses).map(IfAddr::ip));
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    loop {
        let Some((position, length, sender)) = receive(&links, &mut buffer).await else { continue };
        let Some(question) = announcement.find_question(&buffer[..length]) else { continue };
        let (socket, group) = &links[position];
        let state = &mut states[position];
        let (to, unicast): (SocketAddr, _) = match sender.port() {
            PORT if state.multicast.try_take(MULTICAST_RATE, env.now()) => (*group, None),
            PORT => continue,
            _ if state.is_neighbor(sender.ip()) && state.unicast.try_take(UNICAST_RATE, env.now()) => {
                (sender, Some(question))
            }
            _ => continue,
        };
        if let Some(address) = announcement.address_on(&Vec::from_iter(state.addresses.iter().map(IfAddr::ip)), &all)
            && let Some(response) = announcement.response(address, attributes(), unicast)
            && let Err(error) = socket.send_to(&response, to).await
        {
            tracing::debug!(%error, "could not answer a multicast DNS query");
        }
    }
}

fn open_links(interfaces: &[Interface]) -> (Vec<Link>, Vec<LinkState>) {
    let open_link = |(index, is_v4): (u32, bool)| {
        let opened = open_responder_link(index, is_v4).inspect_err(|error| {
            tracing::warn!(interface = index, is_v4, %error, "could not listen for multicast DNS on an interface");
        });
        let own = interfaces.iter().filter(|interface| interface.index == Some(index));
        let addresses = own.map(|interface| interface.addr.clone()).collect();
        Some((opened.ok()?, LinkState { addresses, ..LinkState::default() }))
    };
    usable_interfaces(interfaces, true, true).into_iter().filter_map(open_link).unzip()
}

fn open_responder_link(interface: u32, is_v4: bool) -> std::io::Result<Link> {
    let link = open_multicast_socket(interface, is_v4, true)?;
    let socket = SockRef::from(&link.0);
    if is_v4 {
        // Receive only this interface's queries. By default, an IPv4 socket also receives the queries of all other
        // interfaces.
        socket.set_multicast_all_v4(false)?;
        socket.set_multicast_ttl_v4(HOP_LIMIT)?;
    } else {
        socket.set_multicast_hops_v6(HOP_LIMIT)?;
    }
    Ok(link)
}
