//! Decides which addresses may send cluster traffic.
//!
//! Configured networks decide alone. Without them and without a gossip key, the source address is all that tells a
//! member from a stranger. A pool then accepts private networks, its own IPv6 prefix, the addresses that it was asked to
//! join, and the members that those have introduced.

use std::net::{IpAddr, SocketAddr};

use agent_compat::cidr::Cidr;

use super::machine::Gossip;

/// The number of join addresses that stay admitted. Names and auto-join providers yield new ones over time.
const JOIN_ADDRESSES_KEPT_MAX: usize = 512;

/// The length of the prefix that the hosts of one IPv6 link share.
const IPV6_LINK_PREFIX_BITS: u8 = 64;

/// Whether Consul considers an address private when choosing the advertise address.
#[must_use]
pub fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            let shared = v4.to_bits() & 0xffc0_0000 == 0x6440_0000; // 100.64.0.0/10
            v4.is_private() || v4.is_documentation() || shared
        }
        IpAddr::V6(v6) => v6.is_unique_local(),
    }
}

/// Whether a host on the internet can have this address.
#[must_use]
pub fn is_public(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !(is_private(address) || is_link_local || address.is_loopback() || address.is_unspecified())
}

/// How an operator admits a public address.
pub const PUBLIC_ADDRESS_REMEDY: &str = "set the same gossip key (encrypt) on every agent, or list all of the agents' \
    networks, also the private ones, in serf_lan_allowed_cidrs";

/// The start of [`public_address_refusal`].
pub const PUBLIC_ADDRESS_REFUSED: &str = "cluster traffic is not accepted from the public address";

/// Returns the reason for which an agent refuses a connection from `address`.
#[must_use]
pub fn public_address_refusal(address: IpAddr) -> String {
    format!("{PUBLIC_ADDRESS_REFUSED} {}: {PUBLIC_ADDRESS_REMEDY}", address.to_canonical())
}

impl Gossip {
    /// Whether only holders of a gossip key can send to this member.
    pub fn requires_key(&self) -> bool {
        self.config.verify_incoming && !self.envelope.ring.is_empty()
    }

    /// Whether `address` may use a port that does not authenticate its callers.
    pub fn trusts_address(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        let is_listed = match self.config.allowed.as_slice() {
            [] => self.config.accepts_any_address,
            networks => networks.iter().any(|network| network.contains(address)),
        };
        is_listed
            || !is_public(address)
            || self.join_addresses.iter().any(|known| is_same_host_or_link(*known, address))
            || self.table.iter().any(|member| is_same_host_or_link(member.profile.address.ip(), address))
    }

    /// Whether gossip from `address` is read.
    pub(super) fn admits_sender(&self, address: IpAddr) -> bool {
        self.config.allows_address(address) && (self.requires_key() || self.trusts_address(address))
    }

    /// Trusts the addresses of a join from now on.
    pub(super) fn trust_join_addresses(&mut self, addresses: &[SocketAddr]) {
        for address in addresses.iter().map(SocketAddr::ip).filter(|address| is_public(*address)) {
            self.join_addresses.retain(|known| *known != address);
            self.join_addresses.push_front(address);
        }
        self.join_addresses.truncate(JOIN_ADDRESSES_KEPT_MAX);
    }
}

/// An IPv6 host often sends from a temporary address with the same prefix as the one that it advertises.
fn is_same_host_or_link(known: IpAddr, sender: IpAddr) -> bool {
    match known.to_canonical() {
        IpAddr::V4(known) => sender == known,
        known @ IpAddr::V6(_) => Cidr::new(known, IPV6_LINK_PREFIX_BITS).is_some_and(|link| link.contains(sender)),
    }
}
