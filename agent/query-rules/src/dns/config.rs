//! Settings for DNS answers. The daemon reads them from the configuration.

use std::collections::BTreeMap;

use super::recursor::Recursor;

/// The DNS settings. The defaults match Consul's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsConfig {
    /// The served domain, in lowercase, without leading or trailing dots.
    pub domain: String,
    /// An alternate domain that is also served; empty for none. Answers still point to names in `domain`, for example
    /// in SRV records.
    pub alt_domain: String,
    /// Whether to also exclude instances with warnings.
    pub only_passing: bool,
    /// TTL of node answers, in seconds.
    pub node_ttl_s: u32,
    /// TTL of service answers in seconds, keyed by lowercase service name, by a prefix followed by `*`, or by `*`.
    pub service_ttl_s: BTreeMap<String, u32>,
    /// The maximum number of addresses in an answer; zero for no limit.
    pub a_record_limit: usize,
    /// The maximum number of answers over UDP without EDNS. Capped at [`super::trim::UDP_ANSWERS_MAX`].
    pub udp_answer_limit: usize,
    /// Whether to set the truncated flag when answers are omitted.
    pub enable_truncate: bool,
    /// Whether to disable name compression.
    pub disable_compression: bool,
    /// Whether to add node metadata as TXT records when the question is not for TXT.
    pub node_meta_txt: bool,
    /// Whether to return the addresses tagged `wan`, for clients in another datacenter.
    pub wan_addresses: bool,
    /// Timers of the SOA record.
    pub soa: SoaConfig,
    /// The upstream servers for names outside the served domains.
    pub recursors: Vec<Recursor>,
    /// The order in which recursors are queried.
    pub recursor_strategy: RecursorStrategy,
    /// The timeout for each recursor, in milliseconds.
    pub recursor_timeout_ms: u64,
}

/// The order in which recursors are queried.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecursorStrategy {
    /// In the configured order.
    #[default]
    Sequential,
    /// Shuffled for every question.
    Random,
}

/// Timers of the SOA record, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SoaConfig {
    /// The refresh interval of secondary servers.
    pub refresh_s: u32,
    /// The retry interval after a failed refresh.
    pub retry_s: u32,
    /// The time after which a secondary that cannot refresh discards the zone.
    pub expire_s: u32,
    /// How long a negative answer may be cached; also the TTL of the SOA record.
    pub min_ttl_s: u32,
}

impl Default for DnsConfig {
    fn default() -> Self {
        DnsConfig {
            domain: "consul".to_owned(),
            alt_domain: String::new(),
            only_passing: false,
            node_ttl_s: 0,
            service_ttl_s: BTreeMap::new(),
            a_record_limit: 0,
            udp_answer_limit: 3,
            enable_truncate: false,
            disable_compression: false,
            node_meta_txt: true,
            wan_addresses: false,
            soa: SoaConfig { refresh_s: 3600, retry_s: 600, expire_s: 86_400, min_ttl_s: 0 },
            recursors: Vec::new(),
            recursor_strategy: RecursorStrategy::Sequential,
            recursor_timeout_ms: 2_000,
        }
    }
}

impl DnsConfig {
    /// Returns the TTL of a service's answers in seconds. Uses the TTL that is configured for the exact service name,
    /// or else the TTL for the longest matching prefix.
    pub fn service_ttl_s(&self, service: &str) -> u32 {
        if self.service_ttl_s.is_empty() {
            return 0;
        }
        let service = service.to_ascii_lowercase();
        if let Some(ttl) = self.service_ttl_s.get(&service) {
            return *ttl;
        }
        let prefixes = self.service_ttl_s.iter().filter_map(|(pattern, ttl)| Some((pattern.strip_suffix('*')?, *ttl)));
        let matching = prefixes.filter(|(prefix, _)| service.starts_with(prefix));
        matching.max_by_key(|(prefix, _)| prefix.len()).map_or(0, |(_, ttl)| ttl)
    }
}
