//! Waits for a new advertise address: the first address of a host that started without a network, or a replacement for
//! an address that the host lost.
//!
//! The configuration determines which address is selected. This module only returns the new address; the caller acts on
//! the change.

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use agent_cluster::gossip::GossipHandle;
use agent_compat::goflag::ParsedFlags;
use agent_runtime::task::spawn_blocking;
use tokio::time::{interval, sleep};

use super::host_addresses::HostAddressWatcher;
use crate::config;
use crate::config::validated_config::NetworkConfig;

/// The interval for polling the network interfaces. Polling stops once there is a network.
const INTERFACE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The time after which a new member is in the data directory, where the choice of the address looks for it.
const MEMBERS_SAVED_DELAY: Duration = Duration::from_secs(3);

/// Waits until there is a new advertise address, and returns it so that the agent can restart with that address.
/// `given` holds the agent's flags, and `network` is the agent's current network configuration.
pub async fn wait_for_new_address(
    given: &ParsedFlags,
    network: &NetworkConfig,
    data_dir: Option<PathBuf>,
    gossip: GossipHandle,
) -> IpAddr {
    if network.is_fallback {
        wait_for_first_address(given).await
    } else {
        wait_for_replacement_address(given, network.advertise, data_dir, gossip).await
    }
}

async fn wait_for_first_address(given: &ParsedFlags) -> IpAddr {
    let mut looks = interval(INTERFACE_POLL_INTERVAL);
    loop {
        looks.tick().await;
        if let Some(address) = resolve_advertise_address(given).await {
            return address;
        }
    }
}

/// Waits until the host loses `current`, and returns the replacement. Never resolves if the advertise address is set
/// explicitly.
async fn wait_for_replacement_address(
    given: &ParsedFlags,
    current: IpAddr,
    data_dir: Option<PathBuf>,
    gossip: GossipHandle,
) -> IpAddr {
    let mut addresses = HostAddressWatcher::listen();
    let mut first_members = std::pin::pin!(async {
        let mut roster = gossip.roster();
        while roster.members.len() < 2 {
            roster = gossip.wait_for_roster_change(roster.version).await;
        }
        sleep(MEMBERS_SAVED_DELAY).await;
    });
    let mut has_members = false;
    loop {
        // Keep the advertised address while the host has it, unless the members' interface has come up late.
        let data_dir = data_dir.clone();
        let is_misplaced = move |path: PathBuf| config::are_members_on_another_interface(&path, current);
        let is_gone = spawn_blocking(move || is_address_unassigned(current) || data_dir.is_some_and(is_misplaced))
            .await
            .unwrap_or(false);
        if is_gone && let Some(address) = resolve_advertise_address(given).await.filter(|address| *address != current) {
            return address;
        }

        tokio::select! {
            biased;
            () = addresses.changed() => {}
            // A server that was set up on its modem learns only from its first member which interface to use.
            () = &mut first_members, if !has_members => has_members = true,
        }
    }
}

/// Returns the address that an agent starting now would advertise.
async fn resolve_advertise_address(given: &ParsedFlags) -> Option<IpAddr> {
    let given = given.clone();
    spawn_blocking(move || config::current_advertise_address(&given)).await.ok().flatten()
}

/// Whether an address is not assigned to this host.
fn is_address_unassigned(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}
