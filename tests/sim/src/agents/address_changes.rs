//! Simulates hosts that change their address, and DNS names that follow those hosts.
//!
//! Wildcard listeners move with the host. Existing connections keep the old address and stall unless that address comes
//! back.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use super::net::Net;
use super::sockets::HostAddress;

impl Net {
    /// Changes the addresses of several hosts atomically, so that hosts can swap addresses.
    pub fn relocate(&self, moves: &[(HostAddress, IpAddr)]) {
        let targets: BTreeMap<IpAddr, IpAddr> = moves.iter().map(|(host, to)| (host.ip(), *to)).collect();
        let target = |ip: IpAddr| targets.get(&ip).copied().unwrap_or(ip);
        let mut inner = self.inner();
        let up = std::mem::take(&mut inner.up);
        inner.up = up.into_iter().map(|(ip, life)| (target(ip), life)).collect();
        let at = |address: SocketAddr| SocketAddr::new(target(address.ip()), address.port());
        let listeners = std::mem::take(&mut inner.listeners);
        inner.listeners = listeners.into_iter().map(|(address, listener)| (at(address), listener)).collect();
        let sockets = std::mem::take(&mut inner.sockets);
        inner.sockets = sockets.into_iter().map(|(address, socket)| (at(address), socket)).collect();
        moves.iter().for_each(|(host, to)| host.set(*to));
    }

    /// Returns the simulation time of the next in-flight event.
    pub fn next_event_time_us(&self) -> Option<u64> {
        self.inner().events.first_key_value().map(|((us, _), _)| *us)
    }

    /// Makes `name` resolve to `ip`.
    pub fn set_dns_name(&self, name: &str, ip: IpAddr) {
        self.set_dns_addresses(name, vec![ip]);
    }

    /// Makes `name` resolve to all of `ips`.
    pub fn set_dns_addresses(&self, name: &str, ips: Vec<IpAddr>) {
        self.inner().names.insert(name.to_owned(), ips);
    }

    /// Sets the minimum and maximum time that a stream survives a partition before the stream breaks, in microseconds.
    pub fn set_stall_timeout(&self, least_us: u64, most_us: u64) {
        self.inner().patience_us = (least_us, most_us);
    }
}
