//! Fallbacks for configured addresses that the host does not have yet.
//!
//! With the fallbacks, a device that boots without a network can still serve its local processes. On a host with a
//! network, the agent waits for a missing address before it starts.

use std::net::{IpAddr, Ipv4Addr};

use agent_core::host_address;
use agent_runtime::interfaces::{self, Interface};

use super::address::{self, Address};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The host's interfaces, and the configured addresses that are missing from them.
pub(super) struct AddressFallbacks<'a> {
    pub(super) host: &'a [Interface],
    is_offline: bool,
    missing: Vec<String>,
}

impl<'a> AddressFallbacks<'a> {
    pub(super) fn for_host(host: &'a [Interface]) -> AddressFallbacks<'a> {
        // An empty interface list means that the host's network state is unknown, not that the host is offline.
        let is_offline =
            !host.is_empty() && host_address::is_host_offline(&interfaces::advertise_address_candidates(host));
        AddressFallbacks { host, is_offline, missing: Vec::new() }
    }

    /// An address expression (`{{ ... }}`) may find no address because the host has no network yet. Returns whether
    /// that is the case for `text`, the value of the setting `key`. The caller then treats the setting as unset.
    ///
    /// If so, also adds the setting to the list of missing addresses.
    pub(super) fn is_unresolved_expression(&mut self, key: &str, text: &str) -> bool {
        let is_missing = self.is_offline
            && text.contains("{{")
            && self.parse_addresses(key, text).is_some_and(|found| found.is_empty());
        if is_missing {
            self.record_missing_address(key, text);
        }
        is_missing
    }

    /// Returns the loopback address as a replacement for `text`, if the host is offline and one of these is true:
    ///
    /// - `text` is a single address that the host lacks.
    /// - `text` is an expression that matches no address.
    pub(super) fn loopback_fallback(&mut self, key: &str, text: &str) -> Option<IpAddr> {
        if self.is_unresolved_expression(key, text) {
            return Some(LOOPBACK);
        }
        let is_missing = self.is_offline
            && matches!(self.parse_addresses(key, text)?.as_slice(), [one] if !self.host_has_address(one));
        is_missing.then(|| {
            self.record_missing_address(key, text);
            LOOPBACK
        })
    }

    /// On an offline host, removes the listen addresses that the host does not have. Returns the loopback address if
    /// none remain.
    pub(super) fn filter_available_addresses(
        &mut self,
        key: &str,
        text: &str,
        addresses: Vec<Address>,
    ) -> Vec<Address> {
        if self.is_unresolved_expression(key, text) {
            return vec![Address::Ip(LOOPBACK)];
        }
        if !self.is_offline || addresses.iter().all(|address| self.host_has_address(address)) {
            return addresses;
        }
        self.record_missing_address(key, text);
        let present: Vec<Address> = addresses.into_iter().filter(|address| self.host_has_address(address)).collect();
        if present.is_empty() { vec![Address::Ip(LOOPBACK)] } else { present }
    }

    /// Returns a warning about the missing addresses, if there are any.
    pub(super) fn warning(&self) -> Option<String> {
        let missing = self.missing.join(", ");
        (!missing.is_empty()).then(|| {
            format!("this host has no network: ignoring the configured {missing} until the network is available")
        })
    }

    fn host_has_address(&self, address: &Address) -> bool {
        match address {
            Address::Unix(_) => true,
            Address::Ip(ip) => {
                ip.is_unspecified() || ip.is_loopback() || self.host.iter().any(|found| found.address == *ip)
            }
        }
    }

    fn parse_addresses(&self, key: &str, text: &str) -> Option<Vec<Address>> {
        address::parse_address_list(key, text, self.host).ok()
    }

    fn record_missing_address(&mut self, key: &str, text: &str) {
        self.missing.push(format!("{key} = {text:?}"));
    }
}
