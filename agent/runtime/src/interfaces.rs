//! Lists the host's addresses.
//!
//! [`agent_core::host_address`] selects the address to advertise. In a sandbox without netlink the list is empty, and
//! addresses must be configured literally.

use std::ffi::OsString;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use agent_compat::cidr::Cidr;
use agent_compat::sort::CompactSort;
use agent_core::host_address::HostAddress;
use if_addrs::IfAddr;

/// One address of an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    /// The interface name.
    pub name: String,
    /// The IP address.
    pub address: IpAddr,
    /// The network prefix length.
    pub prefix: u8,
    /// The kernel's `IFF_` bits of the interface.
    pub flags: u32,
    /// Whether the default route uses this interface.
    pub default_route: bool,
    /// Whether the interface is a bridge that connects only to this host's containers or VMs.
    pub only_guests: bool,
}

impl Interface {
    fn from_if_addrs(found: &if_addrs::Interface, default_route: Option<&str>) -> Interface {
        // Strip the label from the name: a secondary address may be listed under a name such as `eth0:1`.
        let name = found.name.split(':').next().unwrap_or_default().to_owned();
        Interface {
            address: found.ip(),
            prefix: prefix_of(found),
            flags: read_interface_flags(&name).unwrap_or_else(|| u32::from(found.is_oper_up())),
            default_route: default_route == Some(name.as_str()),
            only_guests: is_host_only_bridge(&name),
            name,
        }
    }

    /// The address in CIDR notation. The prefix length is omitted if it is /32 for IPv4 or /128 for IPv6.
    pub fn to_cidr_string(&self) -> String {
        let bits = if self.address.is_ipv4() { 32 } else { 128 };
        if self.prefix == bits { self.address.to_string() } else { format!("{}/{}", self.address, self.prefix) }
    }
}

/// Every address of this host, by interface.
pub fn all() -> Vec<Interface> {
    let mut found = if_addrs::get_if_addrs().unwrap_or_default();
    // Sort to group the addresses by interface, because the C library lists the interfaces once for each address
    // family.
    found.compact_sort_by_key(|found| found.index);
    let routes = fs::read_to_string("/proc/net/route").unwrap_or_default();
    let default_route = default_route_interface(&routes);
    found.iter().map(|found| Interface::from_if_addrs(found, default_route)).collect()
}

/// Returns the MAC address of the interface whose subnet contains `neighbor`.
pub fn mac_address_toward(neighbor: IpAddr) -> Option<[u8; 6]> {
    let has_neighbor = |found: &if_addrs::Interface| {
        Cidr::new(found.ip(), prefix_of(found)).is_some_and(|subnet| subnet.contains(neighbor))
    };
    Some(if_addrs::get_if_addrs().ok()?.into_iter().find(has_neighbor)?.mac_addr?.0)
}

fn prefix_of(found: &if_addrs::Interface) -> u8 {
    match &found.addr {
        IfAddr::V4(address) => address.prefixlen,
        IfAddr::V6(address) => address.prefixlen,
    }
}

/// Returns the first IPv4 address of an interface.
///
/// # Errors
/// The interface has no IPv4 address. The message lists the interfaces that have an IPv4 address.
pub fn ipv4_of(name: &str) -> Result<IpAddr, String> {
    let mut found = all();
    found.retain(|found| found.address.is_ipv4());
    let known: Vec<&str> = found.iter().map(|found| found.name.as_str()).collect();
    let address = found.iter().find(|found| found.name == name).map(|found| found.address);
    address.ok_or_else(|| {
        format!("interface {name:?} has no IPv4 address; these interfaces have an IPv4 address: {}", known.join(", "))
    })
}

/// Reads an interface's flags; `None` without `/sys`. The lowest bit means that the interface is up.
fn read_interface_flags(name: &str) -> Option<u32> {
    let text = fs::read_to_string(format!("/sys/class/net/{name}/flags")).ok()?;
    u32::from_str_radix(text.trim().strip_prefix("0x")?, 16).ok()
}

/// Returns the interface of the first default route, which has a zero mask. `routes` is the contents of
/// `/proc/net/route`; malformed lines are skipped.
fn default_route_interface(routes: &str) -> Option<&str> {
    routes.lines().skip(1).find_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        (u32::from_str_radix(words.get(7)?, 16) == Ok(0)).then_some(*words.first()?)
    })
}

/// Whether an interface is a bridge without a connection to any network device. A container engine's bridge is an
/// example.
fn is_host_only_bridge(name: &str) -> bool {
    let interfaces = Path::new("/sys/class/net");
    let entries = |folder: PathBuf| Some(fs::read_dir(folder).ok()?.flatten().map(|entry| entry.file_name()));
    // A bond or a virtual network has no `device` entry of its own, but has `lower_` entries for the interfaces that it
    // is layered on.
    let leads_out = |port: OsString| {
        let mut entries = entries(interfaces.join(port)).into_iter().flatten();
        entries.any(|entry| entry == "device" || entry.to_string_lossy().starts_with("lower_"))
    };
    entries(interfaces.join(name).join("brif")).is_some_and(|mut ports| !ports.any(leads_out))
}

/// Returns the candidates for the advertised address.
pub fn advertise_address_candidates(interfaces: &[Interface]) -> Vec<HostAddress> {
    let of = |found: &Interface| HostAddress {
        address: found.address,
        default_route: found.default_route,
        only_guests: found.only_guests,
    };
    interfaces.iter().map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUTES: &str = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\n\
        nonsense\n\
        eth1\t0002010A\t0\t1\t0\t0\t0\t00FFFFFF\n\
        eth0\t00000000\t0101FEA9\t3\t0\t0\t0\t00000000\n\
        eth2\t00000000\t0101FEA9\t3\t0\t0\t9\t00000000\n";

    #[test]
    fn the_first_route_with_a_zero_mask_is_the_default_route() {
        assert_eq!(default_route_interface(ROUTES), Some("eth0"));
        assert_eq!(default_route_interface(""), None);
    }

    #[test]
    fn this_host_has_a_loopback_interface() {
        assert_eq!(ipv4_of("lo"), Ok(IpAddr::from([127, 0, 0, 1])));
        let error = ipv4_of("none").unwrap_err();
        assert!(
            error.starts_with("interface \"none\" has no IPv4 address; these interfaces have an IPv4 address: ")
                && error.contains("lo"),
            "{error}"
        );
        let found = all().into_iter().find(|found| found.address == IpAddr::from([127, 0, 0, 1])).expect("it has");
        assert_eq!((found.to_cidr_string().as_str(), found.flags & 1), ("127.0.0.1/8", 1));
    }
}
