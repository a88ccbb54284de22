//! Rules for the metadata and tagged addresses of a service, which apply to every source of registrations.

use std::collections::BTreeMap;
use std::net::IpAddr;

use agent_core::state::tables::{Service, ServiceAddress};

/// The maximum number of metadata pairs.
pub(crate) const META_PAIRS_MAX: usize = 64;
/// The maximum length of a metadata key, in bytes.
const META_KEY_BYTES_MAX: usize = 128;
/// The maximum length of a metadata value, in bytes.
const META_VALUE_BYTES_MAX: usize = 512;
/// The key prefix reserved for the agent itself.
const META_RESERVED_PREFIX: &str = "consul-";

/// Validates metadata against Consul's limits and returns it unchanged.
///
/// # Errors
/// A limit is exceeded. The message names the pair and the limit.
pub fn decode_meta(meta: BTreeMap<String, String>) -> Result<BTreeMap<String, String>, String> {
    if meta.len() > META_PAIRS_MAX {
        return Err(format!("Node metadata cannot contain more than {META_PAIRS_MAX} key/value pairs"));
    }
    for (key, value) in &meta {
        let valid = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
        let reason = if key.is_empty() {
            "Key cannot be blank".to_owned()
        } else if !key.chars().all(valid) {
            "Key contains invalid characters".to_owned()
        } else if key.len() > META_KEY_BYTES_MAX {
            format!("Key is too long (limit: {META_KEY_BYTES_MAX} characters)")
        } else if key.starts_with(META_RESERVED_PREFIX) {
            format!("Key prefix '{META_RESERVED_PREFIX}' is reserved for internal use")
        } else if value.len() > META_VALUE_BYTES_MAX {
            format!("Value is too long (limit: {META_VALUE_BYTES_MAX} characters)")
        } else {
            continue;
        };
        return Err(format!("Couldn't load metadata pair ('{key}', '{value}'): {reason}"));
    }
    Ok(meta)
}

/// Adds a service's own IP address to its tagged addresses, as the agent does on registration.
pub fn tag_own_address(service: &mut Service) {
    let names = match service.address.parse::<IpAddr>() {
        Ok(IpAddr::V4(_)) => ["lan_ipv4", "wan_ipv4"],
        Ok(IpAddr::V6(_)) => ["lan_ipv6", "wan_ipv6"],
        Err(_) => return,
    };
    for name in names {
        let own = ServiceAddress { address: service.address.clone(), port: service.port };
        service.tagged_addresses.entry(name.to_owned()).or_insert(own);
    }
}
