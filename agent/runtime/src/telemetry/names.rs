//! The names of counters and timers.
//!
//! Names and meanings follow Consul's telemetry page. The set is fixed, so no request can create a new series.

/// A counter metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counter {
    /// Commands proposed to Raft.
    RaftApply,
    /// Elections that this server won.
    RaftLeader,
    /// Elections that this server started.
    RaftCandidate,
    /// Reads of the catalog and the key/value store.
    Query,
    /// Reads and writes that the agent sent to the servers.
    Rpc,
    /// Reads and writes that no server responded to.
    RpcFailed,
    /// Incoming requests from other agents and servers, including Raft messages.
    RpcRequest,
    /// Incoming requests and connections that were rejected.
    RpcRefused,
    /// Requests and connections that got no response from a server.
    RpcUnanswered,
    /// Requests rejected by `limits.rpc_rate`.
    RpcExceeded,
    /// Requests above `limits.request_limits`.
    RateLimitExceeded,
    /// Updates that replaced a whole view.
    ViewSnapshot,
    /// View updates that contained only the changes, instead of the whole view.
    ViewDelta,
    /// Requests and DNS queries served from a view.
    ViewHit,
    /// Blocking queries that shared the response to an identical query.
    SharedQuery,
}

/// A timer metric, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timer {
    /// A key/value write.
    KvsApply,
    /// A transaction.
    TxnApply,
    /// The creation or destruction of a session.
    SessionApply,
    /// A registration in the catalog.
    CatalogRegister,
    /// A removal from the catalog.
    CatalogDeregister,
    /// The time from a command's proposal until the command is durable and applied.
    RaftCommit,
    /// The time since a follower last responded to the leader.
    RaftLastContact,
    /// The lookup of a request's ACL token.
    ResolveToken,
    /// The time that a `?consistent` read waits.
    ConsistentRead,
    /// The leader's reconciliation of gossip members with the catalog.
    LeaderReconcile,
    /// The leader's removal of old tombstones.
    LeaderReapTombstones,
    /// The invalidation of a session whose TTL expired.
    SessionInvalidate,
    /// A DNS query for the agent's domain.
    DnsDomainQuery,
    /// A reverse DNS query.
    DnsPtrQuery,
}

/// Every counter with its name, in the order of the enum's discriminants.
pub(super) const COUNTERS: [(Counter, &str); 15] = [
    (Counter::RaftApply, "raft.apply"),
    (Counter::RaftLeader, "raft.state.leader"),
    (Counter::RaftCandidate, "raft.state.candidate"),
    (Counter::Query, "rpc.query"),
    (Counter::Rpc, "client.rpc"),
    (Counter::RpcFailed, "client.rpc.failed"),
    (Counter::RpcRequest, "rpc.request"),
    (Counter::RpcRefused, "rpc.request_error"),
    (Counter::RpcUnanswered, "rpc.unanswered"),
    (Counter::RpcExceeded, "client.rpc.exceeded"),
    (Counter::RateLimitExceeded, "rpc.rate_limit.exceeded"),
    (Counter::ViewSnapshot, "view.snapshots"),
    (Counter::ViewDelta, "view.deltas"),
    (Counter::ViewHit, "view.hits"),
    (Counter::SharedQuery, "view.shared_queries"),
];

/// Every timer with its name, in the order of the enum's discriminants.
pub(super) const TIMERS: [(Timer, &str); 14] = [
    (Timer::KvsApply, "kvs.apply"),
    (Timer::TxnApply, "txn.apply"),
    (Timer::SessionApply, "session.apply"),
    (Timer::CatalogRegister, "catalog.register"),
    (Timer::CatalogDeregister, "catalog.deregister"),
    (Timer::RaftCommit, "raft.commitTime"),
    (Timer::RaftLastContact, "raft.leader.lastContact"),
    (Timer::ResolveToken, "acl.ResolveToken"),
    (Timer::ConsistentRead, "rpc.consistentRead"),
    (Timer::LeaderReconcile, "leader.reconcile"),
    (Timer::LeaderReapTombstones, "leader.reapTombstones"),
    (Timer::SessionInvalidate, "session_ttl.invalidate"),
    (Timer::DnsDomainQuery, "dns.domain_query"),
    (Timer::DnsPtrQuery, "dns.ptr_query"),
];

/// The name of the HTTP request timer.
pub(super) const HTTP_TIMER_NAME: &str = "api.http";

/// Metric naming and filtering, from the `telemetry` configuration block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamingConfig {
    /// The prefix of every metric name. May be empty.
    pub prefix: String,
    /// The host name that follows the prefix in gauge names, as in Consul. May be empty.
    pub host: String,
    /// The node name, which DNS timers use as a label.
    pub node: String,
    /// The prefixes of metrics to report.
    pub allow: Vec<String>,
    /// The prefixes of metrics to suppress. The longest match wins, and `block` wins a tie.
    pub block: Vec<String>,
    /// Whether to report metrics that match no prefix.
    pub keep_unmatched: bool,
}

impl Default for NamingConfig {
    fn default() -> Self {
        NamingConfig {
            prefix: "consul".to_owned(),
            host: String::new(),
            node: String::new(),
            allow: Vec::new(),
            block: Vec::new(),
            keep_unmatched: true,
        }
    }
}

impl NamingConfig {
    /// Returns the full name of a counter or timer, or `None` if it is filtered out.
    pub(super) fn counter_or_timer_name(&self, name: &str) -> Option<String> {
        self.filtered_name([&self.prefix, name])
    }

    /// Returns the full name of a gauge, or `None` if it is filtered out.
    pub(super) fn gauge_name(&self, name: &str) -> Option<String> {
        self.filtered_name([&self.prefix, &self.host, name])
    }

    fn filtered_name<const N: usize>(&self, parts: [&str; N]) -> Option<String> {
        let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        let name = parts.join(".");
        let longest =
            |rules: &[String]| rules.iter().filter(|rule| name.starts_with(rule.as_str())).map(String::len).max();
        let keep = match (longest(&self.allow), longest(&self.block)) {
            (None, None) => self.keep_unmatched,
            (allow, block) => allow > block,
        };
        keep.then_some(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_and_timers_are_listed_in_the_order_of_their_enum_variants() {
        assert!(COUNTERS.iter().enumerate().all(|(place, (counter, _))| *counter as usize == place));
        assert!(TIMERS.iter().enumerate().all(|(place, (timer, _))| *timer as usize == place));
    }

    #[test]
    fn the_longest_matching_prefix_decides_whether_a_metric_is_allowed_or_blocked() {
        let rules = |rules: &[&str]| rules.iter().map(|rule| (*rule).to_owned()).collect();
        let naming = NamingConfig {
            prefix: "acme".to_owned(),
            host: "vm".to_owned(),
            allow: rules(&["acme.raft.apply", "acme.same"]),
            block: rules(&["acme.raft", "acme.vm.runtime.heap", "acme.same", "consul.kvs"]),
            ..NamingConfig::default()
        };
        for (name, shown) in [
            ("raft.apply", Some("acme.raft.apply")),
            ("raft.commitTime", None),
            ("kvs.apply", Some("acme.kvs.apply")),
            ("same", None),
        ] {
            assert_eq!(naming.counter_or_timer_name(name).as_deref(), shown, "{name}");
        }
        assert_eq!(naming.gauge_name("raft.applied_index").as_deref(), Some("acme.vm.raft.applied_index"));
        assert_eq!(naming.gauge_name("runtime.heap_objects"), None);
        assert_eq!(NamingConfig { keep_unmatched: false, ..naming }.counter_or_timer_name("kvs.apply"), None);
    }
}
