//! A discoverer that browses DNS-SD service types with multicast DNS (RFC 6762 and RFC 6763).
//!
//! The plugin sends its queries from port 5353, so that devices respond by multicast. If a query comes from any other
//! port, the response is limited to one packet, and host firewalls usually drop it.

mod browser;
mod response;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use lictor_plugin::discover::Service;
use lictor_plugin::{Context, Result, udp};
use serde::Deserialize;

use browser::{Browser, WantedServiceType};

const MDNS_MULTICAST_GROUP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 251)), 5353);

/// The time between queries. Querying faster would not help, because a device multicasts each record at most once per
/// second.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// The default number of query rounds. Three rounds suffice even if a device sends its PTR, SRV and address records in
/// separate rounds.
const QUERY_ROUNDS_DEFAULT: u32 = 3;

#[derive(Deserialize)]
struct Config {
    services: Vec<WantedServiceType>,
    interface: Option<String>,
    wait_seconds: Option<u32>,
}

lictor_plugin::discoverer! {
    summary: "Discovers DNS-SD services with multicast DNS. Requires allow.multicast = [\"224.0.0.251:5353\"].",
    schema: include_str!("../config.schema.json"),
    discover: discover,
}

fn discover(config: Config) -> Result<Vec<Service>> {
    let mut browser = Browser::new(config.services)?;
    let socket = udp::Socket::join(MDNS_MULTICAST_GROUP, config.interface.as_deref())
        .context("could not join the mDNS group (without a default route, set config.interface)")?;
    for round in 0..config.wait_seconds.unwrap_or(QUERY_ROUNDS_DEFAULT) {
        // The browse query is repeated after 1, 2, 4... seconds, in case a packet was lost.
        for query in browser.build_query_packets((round + 1).is_power_of_two())? {
            socket.send(&query).context("could not send an mDNS query")?;
        }
        let end = Instant::now() + QUERY_INTERVAL;
        while let Some(timeout) = end.checked_duration_since(Instant::now())
            && let Some((packet, sender)) = socket.receive(timeout)?
        {
            if sender.port() == MDNS_MULTICAST_GROUP.port() {
                browser.receive(&packet, sender.ip())?;
            }
        }
    }
    Ok(browser.services())
}
