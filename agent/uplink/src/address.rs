//! Checks the addresses of other hosts against `serf_wan_allowed_cidrs`.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_compat::cidr::Cidr;

use crate::AddressNotAllowed;

/// The address ranges in `serf_wan_allowed_cidrs`. An empty list allows every address.
#[derive(Clone, Default)]
pub(crate) struct AllowList(pub Arc<[Cidr]>);

impl AllowList {
    pub fn allows_all(&self) -> bool {
        self.0.is_empty()
    }

    pub fn check(&self, address: SocketAddr) -> Result<(), AddressNotAllowed> {
        match self.allows_all() || self.0.iter().any(|range| range.contains(address.ip())) {
            true => Ok(()),
            false => Err(AddressNotAllowed(address.ip())),
        }
    }
}

/// Converts the IPv4-mapped address, as which a dual-stack socket reports an IPv4 peer.
pub(crate) fn unmapped(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}
