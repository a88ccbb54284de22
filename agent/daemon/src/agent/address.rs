//! Waits for a new advertise address: the first address of a host that started without a network, or a replacement for
//! one that the host lost.
//!
//! The configuration selects the address, and the caller acts on it.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use agent_compat::goflag::ParsedFlags;
use tokio::time::interval;

use super::host_addresses::HostAddresses;
use crate::config;
use crate::config::checked::NetworkConfig;

/// The time between two looks at the interfaces. Nobody looks once there is a network.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Resolves with the address that an agent which was started with `given` should begin again with, where it knows `network`.
pub async fn another(given: &ParsedFlags, network: &NetworkConfig) -> IpAddr {
    if network.is_fallback { better_than_fallback(given).await } else { next_after(given, network.advertise).await }
}

async fn better_than_fallback(given: &ParsedFlags) -> IpAddr {
    let mut looks = interval(LOOK_EVERY);
    loop {
        looks.tick().await;
        if let Some(address) = by_now(given).await {
            return address;
        }
    }
}

/// The address after `current`, once the host has that no more; never where the operator wrote down which to tell.
async fn next_after(given: &ParsedFlags, current: IpAddr) -> IpAddr {
    let mut addresses = HostAddresses::listen();
    loop {
        // One more address is no reason to leave the one that others know.
        let is_gone = tokio::task::spawn_blocking(move || is_gone(current)).await.unwrap_or(false);
        if is_gone && let Some(address) = by_now(given).await.filter(|address| *address != current) {
            return address;
        }
        addresses.changed().await;
    }
}

/// What others would be told by an agent that starts now.
async fn by_now(given: &ParsedFlags) -> Option<IpAddr> {
    let given = given.clone();
    tokio::task::spawn_blocking(move || config::current_advertise_address(&given)).await.ok().flatten()
}

/// Whether an address is none of this host's.
fn is_gone(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}
