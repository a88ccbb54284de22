//! The DNS policy that a client agent sends to a server with each question.
//!
//! The policy holds the settings that affect answers. The recursor addresses are not sent, because a server never
//! contacts an address that a client supplied. New fields may only be added at the end of the encoded policy.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_core::encoding;
use agent_query_rules::dns::DnsConfig;
use agent_query_rules::dns::config::SoaConfig;
use serde::{Deserialize, Serialize};

/// The maximum size of a client agent's encoded DNS policy, in bytes. This is enough for about 1,000 per-service TTLs.
pub(crate) const POLICY_BYTES_MAX: usize = 32 << 10;

/// The maximum domain length in bytes, which leaves space for a one-character label in front.
const DOMAIN_BYTES_MAX: usize = 251;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SerializedPolicy {
    domain: String,
    alt_domain: String,
    only_passing: bool,
    node_ttl_s: u32,
    service_ttl_s: BTreeMap<String, u32>,
    a_record_limit: u64,
    udp_answer_limit: u64,
    enable_truncate: bool,
    disable_compression: bool,
    node_meta_txt: bool,
    soa_s: [u32; 4],
    recursion: bool,
}

/// The DNS settings that a client agent sent with a question, after the server has decoded them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The DNS settings, without recursors.
    pub config: DnsConfig,
    /// Whether the client agent has recursors.
    pub recursion: bool,
}

/// Encodes the settings in `config` that affect answers, to send them to a server. If the result is too large, the
/// service TTLs are dropped with a warning.
pub fn encode(config: &DnsConfig) -> Arc<[u8]> {
    let bytes = serialize_dns_settings(config, config.service_ttl_s.clone());
    if bytes.len() <= POLICY_BYTES_MAX {
        return bytes.into();
    }
    tracing::warn!(
        "dns_config.service_ttl is ignored because it exceeds {POLICY_BYTES_MAX} bytes: shorten it \
         with wildcards such as web-*"
    );
    self::serialize_dns_settings(config, BTreeMap::new()).into()
}

fn serialize_dns_settings(config: &DnsConfig, service_ttl_s: BTreeMap<String, u32>) -> Vec<u8> {
    let soa = config.soa;
    let wire = SerializedPolicy {
        domain: config.domain.clone(),
        alt_domain: config.alt_domain.clone(),
        only_passing: config.only_passing,
        node_ttl_s: config.node_ttl_s,
        service_ttl_s,
        a_record_limit: config.a_record_limit as u64,
        udp_answer_limit: config.udp_answer_limit as u64,
        enable_truncate: config.enable_truncate,
        disable_compression: config.disable_compression,
        node_meta_txt: config.node_meta_txt,
        soa_s: [soa.refresh_s, soa.retry_s, soa.expire_s, soa.min_ttl_s],
        recursion: !config.recursors.is_empty(),
    };
    postcard::to_vec(&wire).expect("DNS settings are serializable")
}

/// Decodes a policy.
///
/// # Errors
/// The policy is too large or malformed.
pub fn decode(bytes: &[u8]) -> Result<Policy, String> {
    if bytes.len() > POLICY_BYTES_MAX {
        return Err(format!("the client agent's DNS settings are larger than {POLICY_BYTES_MAX} bytes"));
    }
    let wire: SerializedPolicy = match encoding::take_from_bytes(bytes) {
        Ok((wire, [])) => wire,
        Ok((_, rest)) => {
            return Err(format!(
                "could not decode the client agent's DNS settings: found {} trailing bytes",
                rest.len()
            ));
        }
        Err(why) => return Err(format!("could not decode the client agent's DNS settings: {why}")),
    };
    if wire.domain.len().max(wire.alt_domain.len()) > DOMAIN_BYTES_MAX {
        return Err(format!("the DNS domain is longer than {DOMAIN_BYTES_MAX} bytes"));
    }
    let [refresh_s, retry_s, expire_s, min_ttl_s] = wire.soa_s;
    let limit = |limit: u64| usize::try_from(limit).unwrap_or(usize::MAX);
    let config = DnsConfig {
        domain: wire.domain,
        alt_domain: wire.alt_domain,
        only_passing: wire.only_passing,
        node_ttl_s: wire.node_ttl_s,
        service_ttl_s: wire.service_ttl_s,
        a_record_limit: limit(wire.a_record_limit),
        udp_answer_limit: limit(wire.udp_answer_limit),
        enable_truncate: wire.enable_truncate,
        disable_compression: wire.disable_compression,
        node_meta_txt: wire.node_meta_txt,
        soa: SoaConfig { refresh_s, retry_s, expire_s, min_ttl_s },
        ..DnsConfig::default()
    };
    Ok(Policy { config, recursion: wire.recursion })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn non_default_config() -> DnsConfig {
        DnsConfig {
            domain: "lictor".to_owned(),
            alt_domain: "alt".to_owned(),
            only_passing: true,
            node_ttl_s: 1,
            service_ttl_s: [("we*".to_owned(), 300)].into(),
            a_record_limit: 2,
            udp_answer_limit: 4,
            enable_truncate: true,
            disable_compression: true,
            node_meta_txt: false,
            soa: SoaConfig { refresh_s: 5, retry_s: 6, expire_s: 7, min_ttl_s: 8 },
            ..DnsConfig::default()
        }
    }

    #[test]
    fn the_forwarded_dns_policy_has_all_settings_except_those_for_recursors() {
        let recursors = vec![([127, 0, 0, 1], 53).into()];

        let arrived = decode(&encode(&DnsConfig { recursors, recursor_timeout_ms: 9, ..non_default_config() }));

        assert_eq!(arrived, Ok(Policy { config: non_default_config(), recursion: true }));
    }

    #[test]
    fn the_wire_format_is_stable() {
        let bytes = b"\x06lictor\x03alt\x01\x01\x01\x03we*\xac\x02\x02\x04\x01\x01\x00\x05\x06\x07\x08\x00";

        assert_eq!(&encode(&non_default_config())[..], bytes);
    }

    #[test]
    fn a_malformed_or_oversized_policy_is_rejected() {
        let sound = encode(&non_default_config());
        let long = encode(&DnsConfig { domain: "x".repeat(252), ..DnsConfig::default() });
        for (bytes, why) in [
            (&sound[..sound.len() - 1], "could not decode the client agent's DNS settings: "),
            (&[&sound[..], &[0]].concat(), "could not decode the client agent's DNS settings: found 1 trailing bytes"),
            (&long, "the DNS domain is longer than 251 bytes"),
            (&vec![0; POLICY_BYTES_MAX + 1], "the client agent's DNS settings are larger than 32768 bytes"),
        ] {
            let refused = decode(bytes).expect_err(why);
            assert!(refused.starts_with(why), "{refused}");
        }
    }

    #[test]
    fn an_oversized_dns_policy_is_forwarded_without_service_ttls() {
        let service_ttl_s = (0..5_000).map(|number| (format!("service-{number}"), 1)).collect();

        let arrived =
            decode(&encode(&DnsConfig { service_ttl_s, ..non_default_config() })).expect("it is small enough");

        assert_eq!(arrived.config, DnsConfig { service_ttl_s: BTreeMap::new(), ..non_default_config() });
    }
}
