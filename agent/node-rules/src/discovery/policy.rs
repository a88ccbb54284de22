//! Validates one discovered service against the operator's `discover` block.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use agent_compat::cidr::Cidr;
use agent_compat::go;
use agent_core::digest::Digest;
use agent_core::state::tables::{Service, ServiceId};

use super::{CheckTemplate, id_prefix};
use crate::health::service_fields::{META_PAIRS_MAX, decode_meta, tag_own_address};
use crate::local::ExternalServiceSource;
use crate::plugin::discovery::DiscoveredService;

const ID_BYTES_MAX: usize = 512;
const TAGS_MAX: usize = 64;
const TAG_BYTES_MAX: usize = 256;

/// The maximum size of a device's metadata in bytes, including the keys.
const META_BYTES_MAX: usize = 4096;

/// The maximum number of characters that are copied from device-supplied text into an ID or a message.
const DEVICE_TEXT_CHARS_MAX: usize = 64;

/// The rules of one `discover` block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// The name of the `discover` block.
    pub name: String,
    /// Patterns of the allowed service names, in lowercase. `None` allows all names.
    pub services: Option<Vec<String>>,
    /// The allowed addresses. `None` allows private IP addresses.
    pub addresses: Option<Vec<AddressRule>>,
    /// Tags for every service.
    pub tags: Vec<String>,
    /// The health checks that are attached to every discovered service.
    pub checks: Vec<CheckTemplate>,
    /// How long a missing service stays registered.
    pub grace_period: Duration,
    /// The maximum number of registered services, including missing services that stay registered for `grace_period`.
    pub services_max: usize,
}

/// An entry of `allow.addresses`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressRule {
    /// The IP addresses in a range.
    Range(Cidr),
    /// One host name.
    Host(String),
    /// The host names with this suffix, which starts with a dot.
    Domain(String),
}

impl AddressRule {
    /// Parses an IP address, a CIDR range, a host name or `*.DOMAIN`.
    pub fn parse(text: &str) -> Option<AddressRule> {
        let text = text.to_ascii_lowercase();
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Cidr::new(ip, if ip.is_ipv4() { 32 } else { 128 }).map(AddressRule::Range);
        }
        match text.strip_prefix("*.") {
            Some(domain) => is_host_name(domain).then(|| AddressRule::Domain(format!(".{domain}"))),
            None if is_host_name(&text) => Some(AddressRule::Host(text)),
            None => Cidr::parse(&text).map(AddressRule::Range),
        }
    }

    fn allows(&self, address: &str) -> bool {
        match self {
            AddressRule::Range(range) => address.parse().is_ok_and(|ip| range.contains(ip)),
            AddressRule::Host(host) => address == host,
            AddressRule::Domain(suffix) => is_host_name(address) && address.ends_with(suffix),
        }
    }
}

/// Why a discovered service is not registered. The error messages truncate and quote any text that comes from a device.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The ID is empty or too long.
    #[error("the ID must have 1 to {ID_BYTES_MAX} bytes")]
    Id,
    /// The name is not a DNS label.
    #[error("the service name {0:?} must have 1 to 63 letters, digits and hyphens")]
    InvalidName(String),
    /// The name is reserved for the servers' own service.
    #[error("the service name \"consul\" is reserved")]
    ReservedName,
    /// `allow.services` excludes the name.
    #[error("the service name {0:?} is not in allow.services")]
    ForbiddenName(String),
    /// The operator has registered a service with this name.
    #[error("the service name {0:?} is in use on this agent: list it in allow.services to add instances to it")]
    NameInUse(String),
    /// The address is malformed, or does not identify a single host.
    #[error("the address {0:?} is not a unicast IP address or a host name")]
    InvalidAddress(String),
    /// `allow.addresses` excludes the address.
    #[error("the address {0:?} is not in allow.addresses, which defaults to the private IP ranges")]
    ForbiddenAddress(String),
    /// An earlier result of the same run has this ID.
    #[error("the plugin returned this ID more than once")]
    Duplicate,
    /// `max_services` is reached.
    #[error("the limit of {0} services is reached: raise max_services")]
    TooMany(usize),
}

impl Policy {
    /// Converts a plugin's result to a service. Invalid tags and metadata are dropped.
    ///
    /// # Errors
    /// The ID, name or address is invalid or not allowed.
    pub fn validate_and_convert(&self, found: &DiscoveredService) -> Result<Service, Rejection> {
        if found.id.is_empty() || found.id.len() > ID_BYTES_MAX {
            return Err(Rejection::Id);
        }
        let address = match found.address.parse::<IpAddr>() {
            Ok(ip) => ip.to_canonical().to_string(),
            Err(_) => found.address.strip_suffix('.').unwrap_or(&found.address).to_ascii_lowercase(),
        };
        let mut service = Service {
            id: self.service_id(&found.id),
            name: found.name.to_ascii_lowercase(),
            address,
            port: found.port,
            tags: self.merge_tags(&found.tags).into(),
            meta: filter_valid_metadata(&found.meta).into(),
            ..Service::default()
        };
        self.check_name_and_address(&service)?;
        ExternalServiceSource::DISCOVERERS.set_owner_in_meta(&mut service.meta, &self.name);
        tag_own_address(&mut service);
        Ok(service)
    }

    /// Checks the restrictions on a service's name and address.
    pub(super) fn check_name_and_address(&self, Service { name, address, .. }: &Service) -> Result<(), Rejection> {
        if !is_label(name) {
            return Err(Rejection::InvalidName(truncate_device_text(name)));
        }
        if name == "consul" {
            return Err(Rejection::ReservedName);
        }
        if self.services.as_ref().is_some_and(|patterns| !patterns.iter().any(|pattern| go::matches(pattern, name))) {
            return Err(Rejection::ForbiddenName(name.clone()));
        }
        let ip = address.parse::<IpAddr>().ok();
        if !ip.map_or_else(|| is_host_name(address), is_unicast) {
            return Err(Rejection::InvalidAddress(truncate_device_text(address)));
        }
        let is_allowed = match &self.addresses {
            Some(rules) => rules.iter().any(|rule| rule.allows(address)),
            None => ip.is_some_and(is_private),
        };
        if is_allowed { Ok(()) } else { Err(Rejection::ForbiddenAddress(truncate_device_text(address))) }
    }

    /// Derives a service ID that is safe in URLs and commands, by replacing unsafe characters. A digest distinguishes
    /// IDs that would otherwise be equal after the replacement.
    fn service_id(&self, id: &str) -> ServiceId {
        let safe = |c: char| if c.is_ascii_alphanumeric() || "._".contains(c) { c.to_ascii_lowercase() } else { '-' };
        let readable: String = id.chars().take(DEVICE_TEXT_CHARS_MAX).map(safe).collect();
        let prefix = id_prefix(&self.name);
        if readable == id {
            return format!("{prefix}{id}");
        }
        let digest = Digest::of(id.as_bytes()).to_string();
        format!("{prefix}{readable}-{}", &digest[digest.len() - 8..])
    }

    /// Returns the device's valid tags and the operator's tags. The tags are sorted, so that a different order does not
    /// count as a change.
    fn merge_tags(&self, found: &[String]) -> Vec<String> {
        let is_valid = |tag: &&String| (1..=TAG_BYTES_MAX).contains(&tag.len()) && !tag.contains(char::is_control);
        let mut tags: Vec<String> = found.iter().filter(is_valid).take(TAGS_MAX).chain(&self.tags).cloned().collect();
        tags.sort();
        tags.dedup();
        tags
    }
}

/// Returns the valid metadata pairs that fit within the size and count limits. Two pairs of the count limit are
/// reserved for the metadata that identifies the service's discoverer.
fn filter_valid_metadata(found: &[(String, String)]) -> BTreeMap<String, String> {
    let mut meta = BTreeMap::new();
    let mut bytes = 0;
    for (key, value) in found {
        let size = key.len() + value.len();
        if meta.len() < META_PAIRS_MAX - 2
            && bytes + size <= META_BYTES_MAX
            && !meta.contains_key(key)
            && !value.contains(char::is_control)
            && let Ok(pair) = decode_meta([(key.clone(), value.clone())].into())
        {
            meta.extend(pair);
            bytes += size;
        }
    }
    meta
}

pub(super) fn truncate_device_text(text: &str) -> String {
    text.chars().take(DEVICE_TEXT_CHARS_MAX).collect()
}

fn is_label(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && !text.starts_with('-')
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

/// Whether `text` is a valid host name. The last label must start with a letter, because resolvers read names such as
/// `0x7f.1` as IP addresses.
fn is_host_name(text: &str) -> bool {
    let last = text.rsplit('.').next().unwrap_or_default();
    text.len() <= 253 && text.split('.').all(is_label) && last.starts_with(|c: char| c.is_ascii_alphabetic())
}

fn is_unicast(ip: IpAddr) -> bool {
    !ip.is_unspecified() && !ip.is_multicast() && !matches!(ip, IpAddr::V4(ip) if ip.is_broadcast())
}

fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private(),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}
