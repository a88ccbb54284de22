//! lictor's performance targets for each report line, and whether this run met them.

use crate::options::SystemKind;
use crate::parts::churn::{deployment, edge, reads};
use crate::parts::{
    backup, catalog, cluster, dns, failover, fleet, idle, key, mesh, mesh_http, ping, plugin, pool, register, restart,
    script, sites, snapshot, soak, start, streams, template, tls, token, watch,
};
use crate::report::{
    ANONYMOUS_MEMORY, CPU_PER_REQUEST, CPU_PERCENT, DISK_USAGE, ERRORS, MEMORY_GROWTH, MEMORY_PER_ITEM, Metric, P50,
    P99, RATE, RESIDENT_MEMORY, Report, TIME, TOTAL_WRITTEN, WORST_LATENCY, WRITTEN_PER_REQUEST, format_number,
};

#[derive(Clone, Copy, Debug)]
enum Bound {
    /// At least this multiple of Consul's result.
    Times(f64),
    /// At least this multiple of etcd's result.
    TimesEtcd(f64),
    /// At least this multiple of lictor's result on another line.
    TimesLine(f64, &'static str),
    /// At most this multiple of lictor's result on another line.
    ShareOfLine(f64, &'static str),
    /// At most this fraction of Consul's result.
    Share(f64),
    /// A fixed upper limit, independent of the peer's result.
    AtMost(f64),
}

const TARGETS: &[(&str, Metric, Bound)] = &[
    (key::KV_PUT_LINE, RATE, Bound::Times(3.0)),
    (key::SINGLE_CLIENT_PUT_LINE, RATE, Bound::Times(2.5)),
    (key::SINGLE_CLIENT_PUT_LINE, WRITTEN_PER_REQUEST, Bound::Share(0.15)),
    (key::SINGLE_CLIENT_EDGE_PUT_LINE, RATE, Bound::Times(1.0)),
    (key::SINGLE_CLIENT_EDGE_PUT_LINE, WRITTEN_PER_REQUEST, Bound::Share(0.15)),
    (key::KV_GET_LINE, RATE, Bound::Times(3.0)),
    (key::STALE_GET_LINE, RATE, Bound::Times(3.0)),
    (token::TOKEN_READS_LINE, RATE, Bound::Times(3.0)),
    (token::TOKEN_READS_LINE, CPU_PER_REQUEST, Bound::ShareOfLine(1.03, token::ACLS_DISABLED_LINE)),
    (catalog::SERVICE_HEALTH_LINE, RATE, Bound::Times(8.0)),
    (catalog::SERVICE_LIST_LINE, RATE, Bound::Times(8.0)),
    (reads::PASSING_INSTANCES_LINES.large, CPU_PER_REQUEST, Bound::Share(0.05)),
    (reads::FILTERED_INSTANCES_LINES.large, CPU_PER_REQUEST, Bound::Share(0.1)),
    (reads::DNS_QUERY_LINES.large, CPU_PER_REQUEST, Bound::Share(0.03)),
    (reads::SERVICE_LIST_LINES.large, CPU_PER_REQUEST, Bound::Share(0.03)),
    (reads::CRITICAL_CHECKS_LINES.large, CPU_PER_REQUEST, Bound::Share(0.6)),
    (reads::WATCHER_LINES.large, reads::BYTES_SENT_PER_CHANGE, Bound::AtMost(2.0)),
    (reads::CACHED_WATCHER_LINES.large, reads::BYTES_SENT_PER_CHANGE, Bound::AtMost(2.0)),
    // One RPC costs more CPU time than this bound, so the target is met only if the server does no work.
    (reads::CLIENT_DNS_LINES.large, CPU_PER_REQUEST, Bound::AtMost(2.0)),
    (reads::LOADED_CATALOG_LINES.large, ANONYMOUS_MEMORY, Bound::Share(0.12)),
    (reads::DNS_QUERY_LINES.large, CPU_PER_REQUEST, Bound::ShareOfLine(2.0, reads::DNS_QUERY_LINES.small)),
    (reads::CRITICAL_CHECKS_LINES.large, CPU_PER_REQUEST, Bound::ShareOfLine(2.0, reads::CRITICAL_CHECKS_LINES.small)),
    (reads::KEY_LIST_LINES.large, CPU_PER_REQUEST, Bound::ShareOfLine(2.0, reads::KEY_LIST_LINES.small)),
    (deployment::DEPLOYMENT_LINE, P99, Bound::AtMost(100_000.0)),
    (deployment::DEPLOYMENT_LINE, CPU_PER_REQUEST, Bound::Share(0.05)),
    (edge::EDGE_DNS_LINE, P99, Bound::AtMost(10_000.0)),
    (register::CATALOG_REGISTER_LINE, RATE, Bound::Times(4.0)),
    (dns::A_3_INSTANCES_LINE, RATE, Bound::Times(3.0)),
    (dns::SRV_3_INSTANCES_LINE, RATE, Bound::Times(3.0)),
    (dns::A_50_INSTANCES_LINE, RATE, Bound::Times(8.0)),
    (dns::SRV_50_INSTANCES_LINE, RATE, Bound::Times(8.0)),
    (start::DEV_STARTUP_LINE, TIME, Bound::Share(1.0)),
    (start::DURABLE_STARTUP_LINE, TIME, Bound::Share(0.2)),
    (restart::RESTART_LINE, TIME, Bound::Share(0.25)),
    (restart::RESTART_LINE, RESIDENT_MEMORY, Bound::Share(0.25)),
    (restart::RESTART_LINE, DISK_USAGE, Bound::Share(0.25)),
    (backup::SNAPSHOT_SAVE_LINE, backup::PEAK_MEMORY_OVERHEAD, Bound::AtMost(64.0)),
    (backup::RESTORE_ONTO_EMPTY_LINE, backup::PEAK_MEMORY_OVERHEAD, Bound::AtMost(64.0)),
    (backup::RESTORE_OVER_STATE_LINE, backup::PEAK_MEMORY_OVERHEAD, Bound::AtMost(64.0)),
    (snapshot::SNAPSHOT_SAVE_LINE, TIME, Bound::Share(0.1)),
    (snapshot::SNAPSHOT_RESTORE_LINE, TIME, Bound::Share(1.0 / 3.0)),
    (idle::IDLE_SERVER_LINE, RESIDENT_MEMORY, Bound::Share(1.0 / 3.0)),
    (idle::IDLE_SERVER_LINE, ANONYMOUS_MEMORY, Bound::Share(0.5)),
    (idle::IDLE_SERVER_LINE, CPU_PERCENT, Bound::Share(1.0 / 3.0)),
    (idle::IDLE_SERVER_LINE, TOTAL_WRITTEN, Bound::AtMost(0.0)),
    (watch::ONE_KEY_MEMORY_LINE, MEMORY_PER_ITEM, Bound::Share(1.0 / 3.0)),
    (watch::ONE_KEY_MEMORY_LINE, MEMORY_PER_ITEM, Bound::AtMost(25.0)),
    (watch::ONE_KEY_WAKEUP_LINE, TIME, Bound::AtMost(150.0)),
    (watch::MANY_KEYS_MEMORY_LINE, MEMORY_PER_ITEM, Bound::Share(1.0 / 3.0)),
    (watch::MANY_KEYS_MEMORY_LINE, MEMORY_PER_ITEM, Bound::AtMost(25.0)),
    (watch::MANY_KEYS_WAKEUP_LINE, TIME, Bound::AtMost(150.0)),
    (watch::DELETE_ALL_WAKEUP_LINE, TIME, Bound::AtMost(150.0)),
    (streams::SUBSCRIBER_MEMORY_LINE, MEMORY_PER_ITEM, Bound::AtMost(16.0)),
    (streams::LAST_NOTIFIED_LINE, TIME, Bound::AtMost(150.0)),
    (cluster::CLUSTER_PUT_LINE, RATE, Bound::Times(3.0)),
    (cluster::CLUSTER_PUT_LINE, RATE, Bound::TimesEtcd(2.0)),
    (cluster::SINGLE_CLIENT_CLUSTER_PUT_LINE, RATE, Bound::Times(2.5)),
    (tls::TLS_WRITES_LINE, RATE, Bound::Times(3.0)),
    (tls::TLS_WRITES_LINE, RATE, Bound::TimesLine(0.85, tls::PLAINTEXT_WRITES_LINE)),
    (cluster::FOLLOWER_GET_LINE, RATE, Bound::Times(3.0)),
    (cluster::FOLLOWER_CONSISTENT_GET_LINE, RATE, Bound::Times(3.0)),
    (cluster::CLIENT_AGENT_GET_LINE, RATE, Bound::Times(3.0)),
    (cluster::CLIENT_AGENT_CONSISTENT_GET_LINE, RATE, Bound::Times(3.0)),
    (failover::WRITE_RECOVERY_LINE, TIME, Bound::AtMost(3000.0)),
    (failover::FAST_RAFT_WRITE_RECOVERY_LINE, TIME, Bound::Share(0.5)),
    (failover::FAST_RAFT_FAILURE_DETECTION_LINE, TIME, Bound::Share(1.0)),
    (pool::POOL_SERVER_LINE, RESIDENT_MEMORY, Bound::AtMost(20.0)),
    (pool::POOL_CLIENT_LINE, RESIDENT_MEMORY, Bound::AtMost(14.0)),
    (pool::POOL_SERVER_LINE, CPU_PERCENT, Bound::Share(0.5)),
    (pool::POOL_CLIENT_LINE, CPU_PERCENT, Bound::Share(0.5)),
    (pool::POOL_SERVER_LINE, TOTAL_WRITTEN, Bound::AtMost(0.0)),
    (pool::POOL_CLIENT_LINE, TOTAL_WRITTEN, Bound::AtMost(0.0)),
    (plugin::NO_OP_CHECKS_LINE, CPU_PER_REQUEST, Bound::Share(0.05)),
    (plugin::WARM_AGENT_LINE, CPU_PER_REQUEST, Bound::AtMost(80.0)),
    (plugin::NO_OP_CHECKS_LINE, CPU_PERCENT, Bound::AtMost(5.0)),
    (plugin::NATIVE_CHECKS_LINE, WORST_LATENCY, Bound::AtMost(100.0)),
    (plugin::PLUGIN_LOAD_TIME_LINE, TIME, Bound::AtMost(20.0)),
    (plugin::LOADED_PLUGIN_MEMORY_LINE, MEMORY_PER_ITEM, Bound::AtMost(2048.0)),
    (ping::PING_CHECKS_LINE, CPU_PERCENT, Bound::Share(0.1)),
    (ping::PING_CHECKS_LINE, RESIDENT_MEMORY, Bound::AtMost(ping::RESIDENT_MIB_MAX)),
    (script::SCRIPT_CHECKS_LINE, CPU_PER_REQUEST, Bound::AtMost(5000.0)),
    (script::SCRIPT_CHECKS_LINE, MEMORY_PER_ITEM, Bound::AtMost(3072.0)),
    (script::SCRIPT_CHECKS_LINE, RESIDENT_MEMORY, Bound::AtMost(script::RESIDENT_MIB_MAX)),
    (mesh::PERSISTENT_CONNECTIONS_LINE, RATE, Bound::Times(1.0)),
    (mesh::NEW_CONNECTIONS_LINE, RATE, Bound::Times(1.0)),
    (mesh::NEW_CONNECTIONS_LINE, CPU_PER_REQUEST, Bound::Share(0.5)),
    (mesh::SIDECAR_MEMORY_LINE, MEMORY_PER_ITEM, Bound::AtMost(512.0)),
    (mesh_http::ROUTED_HTTP_LINE, RATE, Bound::TimesLine(0.8, mesh_http::HAPROXY_LINE)),
    (mesh_http::IDLE_PROXY_MEMORY_LINE, MEMORY_PER_ITEM, Bound::AtMost(1024.0)),
    (mesh_http::LARGE_DOWNLOAD_MEMORY_LINE, ANONYMOUS_MEMORY, Bound::AtMost(8.0)),
    (template::FIRST_RENDER_LINE, TIME, Bound::AtMost(2_000.0)),
    (template::RERENDER_LATENCY_LINE, P99, Bound::AtMost(20_000.0)),
    (template::TEMPLATE_MEMORY_LINE, MEMORY_PER_ITEM, Bound::AtMost(30.0)),
    // The link's own round trip takes 201 ms.
    (sites::REMOTE_READ_LINE, P50, Bound::AtMost(204_000.0)),
    (sites::REMOTE_READ_LINE, P99, Bound::AtMost(500_000.0)),
    (sites::REMOTE_READ_LINE, P99, Bound::Share(1.0)),
    (fleet::IDLE_HUB_LINE, RESIDENT_MEMORY, Bound::AtMost(400.0)),
    (fleet::IDLE_HUB_LINE, CPU_PERCENT, Bound::AtMost(5.0)),
    (fleet::IDLE_HUB_LINE, fleet::DROPPED_SITES, Bound::AtMost(0.0)),
    (fleet::operate::FLEET_CHANGE_LINE, TIME, Bound::AtMost(5_000.0)),
    (fleet::operate::FLEET_CHANGE_LINE, fleet::operate::WAN_BYTES, Bound::AtMost(3_072.0)),
    (fleet::operate::FAILING_SITES_QUERY_LINE, TIME, Bound::AtMost(50.0)),
    (fleet::operate::FAILING_SITES_QUERY_LINE, fleet::operate::MESSAGES_TO_SITES, Bound::AtMost(0.0)),
    (fleet::operate::FLEET_SUMMARY_LINE, TIME, Bound::AtMost(50.0)),
    (fleet::operate::SITE_LIST_LINE, TIME, Bound::AtMost(50.0)),
    (fleet::HUB_RESTART_LINE, TIME, Bound::AtMost(120_000.0)),
    (fleet::HUB_RESTART_LINE, fleet::FAILED_LOCAL_REQUESTS, Bound::AtMost(0.0)),
    (fleet::HUB_RESTART_LINE, fleet::PEAK_RESIDENT_MEMORY, Bound::AtMost(400.0)),
    (fleet::HUB_SERVER_LOSS_LINE, TIME, Bound::AtMost(60_000.0)),
    (fleet::HUB_SERVER_LOSS_LINE, fleet::DROPPED_SITES, Bound::AtMost(0.0)),
    (soak::SOAK_LINE, ERRORS, Bound::AtMost(0.0)),
    (soak::SOAK_LINE, WORST_LATENCY, Bound::AtMost(1000.0)),
    (soak::SOAK_LINE, MEMORY_GROWTH, Bound::AtMost(10.0)),
];

/// Prints the targets that this run measured, if any, and returns whether all were met.
pub fn print(report: &Report) -> bool {
    let mut all = true;
    let mut rows = Vec::new();
    for (line, metric, bound) in TARGETS {
        let ours = report.median(line, *metric, SystemKind::Lictor);
        let theirs = match bound {
            Bound::TimesEtcd(_) => report.median(line, *metric, SystemKind::Etcd),
            Bound::TimesLine(_, other) | Bound::ShareOfLine(_, other) => {
                report.median(other, *metric, SystemKind::Lictor)
            }
            Bound::Times(_) | Bound::Share(_) | Bound::AtMost(_) => report.median(line, *metric, SystemKind::Consul),
        };
        let Some((promise, measured, met)) = evaluate_target(*bound, *metric, ours, theirs) else { continue };
        let verdict = if met { "met" } else { "NOT MET" };
        rows.push(format!("| {line} | {} | {promise} | {measured} | {verdict} |", metric.name));
        all &= met;
    }
    if !rows.is_empty() {
        println!("\n## the least promised\n\n| line | figure | at least | measured | |\n|---|---|---|---|---|");
        println!("{}", rows.join("\n"));
    }
    all
}

/// Returns a description of the target, the measurement and whether the target was met. Returns `None` if a required
/// measurement is missing.
fn evaluate_target(
    bound: Bound,
    metric: Metric,
    ours: Option<f64>,
    theirs: Option<f64>,
) -> Option<(String, String, bool)> {
    let ours = ours?;
    Some(match bound {
        Bound::Times(times) => {
            let ratio = ours / theirs?;
            (format!("{times} times Consul"), format!("{ratio:.2} times"), ratio >= times)
        }
        Bound::TimesEtcd(times) => {
            let ratio = ours / theirs?;
            (format!("{times} times etcd"), format!("{ratio:.2} times"), ratio >= times)
        }
        Bound::TimesLine(times, other) => {
            let ratio = ours / theirs?;
            (format!("{times} times {other}"), format!("{ratio:.2} times"), ratio >= times)
        }
        Bound::ShareOfLine(times, other) => {
            let ratio = ours / theirs?;
            (format!("{times} times {other} or less"), format!("{ratio:.3} times"), ratio <= times)
        }
        Bound::Share(share) => {
            let ratio = ours / theirs?;
            (format!("{share:.2} of Consul's or less"), format!("{ratio:.3}"), ratio <= share)
        }
        Bound::AtMost(most) => {
            (format!("{} {} or less", format_number(most), metric.unit), format_number(ours), ours <= most)
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_performance_target_is_evaluated_against_its_reference_measurement() {
        let met = |bound, ours, theirs| evaluate_target(bound, RATE, Some(ours), theirs).map(|(_, _, met)| met);
        assert_eq!(met(Bound::Times(3.0), 30.0, Some(10.0)), Some(true));
        assert_eq!(met(Bound::Times(3.0), 29.0, Some(10.0)), Some(false));
        assert_eq!(met(Bound::Share(0.25), 2.5, Some(10.0)), Some(true));
        assert_eq!(met(Bound::AtMost(25.0), 26.0, None), Some(false));
        assert_eq!(met(Bound::Times(3.0), 30.0, None), None, "Consul was not measured");
    }
}
