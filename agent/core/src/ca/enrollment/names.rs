//! Validates the names that an applicant requests for its certificate. No name may give the applicant a more privileged
//! role.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::ca::identity::{Principal, SubjectAltName};
use agent_gossip::NAME_BYTES_MAX;

/// The maximum number of alternative names in a certificate.
const ALTERNATIVE_NAMES_MAX: usize = 32;

/// The maximum total length of the DNS names. The request must fit into the 4 KiB that an anonymous caller may send.
const DNS_NAMES_BYTES_MAX: usize = 1536;

/// Additional names for the HTTPS certificate of an `auto_encrypt` client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AlternativeNames {
    /// `auto_encrypt.dns_san`.
    pub dns_names: Vec<String>,
    /// `auto_encrypt.ip_san`.
    pub addresses: Vec<IpAddr>,
}

/// Why a certificate cannot be issued for the requested names.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The alternative names exceed a limit.
    #[error(
        "auto_encrypt.dns_san and ip_san are too long: remove some entries (the limits are {ALTERNATIVE_NAMES_MAX} entries in \
         total and {DNS_NAMES_BYTES_MAX} bytes for all DNS names together)"
    )]
    TooLong,
    /// A DNS name is malformed.
    #[error("auto_encrypt.dns_san: {0:?} is not a valid DNS name")]
    InvalidDnsName(String),
    /// A requested DNS name is reserved for identifying agents.
    #[error("auto_encrypt.dns_san: {0:?} is reserved to identify agents; remove it from the list")]
    ReservedDnsName(String),
    /// The node name is empty, too long, or contains control characters.
    #[error("the node name must have 1 to {NAME_BYTES_MAX} bytes and no control characters")]
    InvalidNodeName,
}

impl AlternativeNames {
    /// Checks that a client of this datacenter may have these names.
    ///
    /// # Errors
    /// There are too many names, or a name is malformed or identifies another agent.
    pub fn check(&self, datacenter: &str, domain: &str) -> Result<(), NameError> {
        let bytes: usize = self.dns_names.iter().map(String::len).sum();
        if self.dns_names.len() + self.addresses.len() > ALTERNATIVE_NAMES_MAX || bytes > DNS_NAMES_BYTES_MAX {
            return Err(NameError::TooLong);
        }
        let own_role = Principal::Client { datacenter: datacenter.to_ascii_lowercase(), node: None };
        for name in &self.dns_names {
            if !name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label) {
                return Err(NameError::InvalidDnsName(name.clone()));
            }
            let named = Principal::of([SubjectAltName::Dns(name)], domain, datacenter);
            if named != Principal::Anonymous && named != own_role {
                return Err(NameError::ReservedDnsName(name.clone()));
            }
        }
        Ok(())
    }
}

/// Checks the node name of an applicant. A certificate without a node name would be valid for every node.
///
/// # Errors
/// The name is empty, too long, or contains control characters.
pub fn check_node_name(node: &str) -> Result<(), NameError> {
    match (1..=NAME_BYTES_MAX).contains(&node.len()) && !node.contains(char::is_control) {
        true => Ok(()),
        false => Err(NameError::InvalidNodeName),
    }
}

fn is_label(label: &str) -> bool {
    (1..=63).contains(&label.len()) && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alternative_name_that_could_identify_another_agent_is_rejected() {
        let check = |name: &str| {
            AlternativeNames { dns_names: vec![name.to_owned()], addresses: Vec::new() }.check("dc1", "consul")
        };
        for name in ["web1.example.test", "*.example.test", "consul.service.consul", "client.dc1.consul"] {
            assert_eq!(check(name), Ok(()));
        }
        for name in [
            "Server.DC1.consul",
            "server.dc2.consul",
            "server.dc1.consul.",
            "n1.server.dc1.consul",
            "*.dc1.consul",
            "*.server.dc1.consul",
            "n2.client.dc1.consul",
            "server.*.consul",
            "spiffe://consul/agent/server/dc/dc1/id/n1",
            "",
        ] {
            assert!(check(name).is_err(), "{name}");
        }
    }
}
