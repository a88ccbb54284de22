//! lictor's performance targets for each report line, and whether this run met them.

use crate::options::{SITES_DEFAULT, SITES_FOR_RELEASE, SystemKind};
use crate::parts::churn::{deployment, edge, reads};
use crate::parts::{
    backup, catalog, cluster, dns, failover, fleet, idle, key, mesh, mesh_http, ping, plugin, pool, register, restart,
    script, sites, size, snapshot, soak, start, streams, template, tls, token, watch,
};
use crate::report::{
    ANONYMOUS_MEMORY, CONNECTION_COUNT, CPU_PER_REQUEST, CPU_PERCENT, DISK_USAGE, ERRORS, MEMORY_GROWTH,
    MEMORY_PER_ITEM, Metric, P50, P99, RATE, RESIDENT_MEMORY, Report, TIME, TOTAL_WRITTEN, WORST_LATENCY,
    WRITTEN_PER_REQUEST, format_number, print_table,
};

#[derive(Clone, Copy, Debug)]
enum Bound {
    /// At least this multiple of Consul's result.
    Times(f64),
    /// A target that is met in either of two ways: lictor's result is at least Consul's result multiplied by the first
    /// field, or at least the machine's limit multiplied by the second field. `limit.rs` measures that limit.
    TimesOrLimit(f64, f64),
    /// At least this multiple of etcd's result.
    TimesEtcd(f64),
    /// At least this multiple of lictor's result on the named report line.
    TimesLine(f64, &'static str),
    /// At most this multiple of lictor's result on the named report line.
    ShareOfLine(f64, &'static str),
    /// At most this fraction of Consul's result.
    Share(f64),
    /// A fixed upper limit, independent of the results of other systems.
    AtMost(f64),
    /// An upper limit for a fleet of [`SITES_DEFAULT`] sites. For a larger fleet, the limit grows in proportion.
    PerDefaultFleet(f64),
    /// At least this many sites. In a run with a smaller fleet, the target counts as not measured.
    Sites(usize),
}

/// The size limit of the aarch64 `edge` binary, which equals its size in version 0.7.0.
const ARM_EDGE_MB_MAX: f64 = 15.596_840;

/// The release targets. Each entry starts with the name of the benchmark part that measures the target.
const RELEASE_TARGETS: &[(&str, &str, Metric, Bound)] = &[
    ("get", key::KV_GET_LINE, RATE, Bound::TimesOrLimit(4.0, 0.85)),
    ("lone-put", key::SINGLE_CLIENT_PUT_LINE, RATE, Bound::TimesOrLimit(3.0, 0.85)),
    ("put", key::KV_PUT_LINE, RATE, Bound::Times(5.0)),
    ("cluster-put", cluster::CLUSTER_PUT_LINE, RATE, Bound::Times(6.0)),
    ("churn-deploy", deployment::DEPLOYMENT_LINE, P99, Bound::AtMost(100_000.0)),
    ("churn-deploy", deployment::DEPLOYMENT_LINE, CPU_PER_REQUEST, Bound::Share(0.05)),
    ("mesh-http", mesh_http::ROUTED_HTTP_LINE, RATE, Bound::TimesLine(1.0, mesh_http::HAPROXY_LINE)),
    ("fleet-hub", fleet::IDLE_HUB_LINE, CONNECTION_COUNT, Bound::Sites(SITES_FOR_RELEASE)),
    ("fleet-hub", fleet::IDLE_HUB_LINE, MEMORY_PER_ITEM, Bound::AtMost(30.0)),
    ("fleet-failover", fleet::HUB_SERVER_LOSS_LINE, TIME, Bound::AtMost(45_000.0)),
    ("fleet-hub", fleet::HUB_RESTART_LINE, TIME, Bound::AtMost(60_000.0)),
    ("backup", backup::RESTORE_ONTO_EMPTY_LINE, backup::PEAK_MEMORY_OVERHEAD, Bound::AtMost(64.0)),
    ("backup", backup::RESTORE_OVER_STATE_LINE, backup::PEAK_MEMORY_OVERHEAD, Bound::AtMost(64.0)),
    ("edge-idle", idle::IDLE_EDGE_SERVER_LINE, idle::RESIDENT_MEGABYTES, Bound::AtMost(10.0)),
    ("edge-size", size::ARM_EDGE_BINARY_LINE, size::FILE_SIZE, Bound::AtMost(ARM_EDGE_MB_MAX)),
];

/// The targets that are not release targets.
const TARGETS: &[(&str, Metric, Bound)] = &[
    (key::SINGLE_CLIENT_PUT_LINE, WRITTEN_PER_REQUEST, Bound::Share(0.15)),
    (key::SINGLE_CLIENT_EDGE_PUT_LINE, RATE, Bound::Times(1.0)),
    (key::SINGLE_CLIENT_EDGE_PUT_LINE, WRITTEN_PER_REQUEST, Bound::Share(0.15)),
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
    // This bound is less than the CPU time of one RPC, so the target is met only if the queries cause no work on the
    // server.
    (reads::CLIENT_DNS_LINES.large, CPU_PER_REQUEST, Bound::AtMost(2.0)),
    (reads::LOADED_CATALOG_LINES.large, ANONYMOUS_MEMORY, Bound::Share(0.12)),
    (reads::DNS_QUERY_LINES.large, CPU_PER_REQUEST, Bound::ShareOfLine(2.0, reads::DNS_QUERY_LINES.small)),
    (reads::CRITICAL_CHECKS_LINES.large, CPU_PER_REQUEST, Bound::ShareOfLine(2.0, reads::CRITICAL_CHECKS_LINES.small)),
    (reads::KEY_LIST_LINES.large, CPU_PER_REQUEST, Bound::ShareOfLine(2.0, reads::KEY_LIST_LINES.small)),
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
    (mesh_http::IDLE_PROXY_MEMORY_LINE, MEMORY_PER_ITEM, Bound::AtMost(1024.0)),
    (mesh_http::LARGE_DOWNLOAD_MEMORY_LINE, ANONYMOUS_MEMORY, Bound::AtMost(8.0)),
    (template::FIRST_RENDER_LINE, TIME, Bound::AtMost(2_000.0)),
    (template::RERENDER_LATENCY_LINE, P99, Bound::AtMost(20_000.0)),
    (template::TEMPLATE_MEMORY_LINE, MEMORY_PER_ITEM, Bound::AtMost(30.0)),
    // The round trip over the WAN link alone takes 201 ms.
    (sites::REMOTE_READ_LINE, P50, Bound::AtMost(204_000.0)),
    (sites::REMOTE_READ_LINE, P99, Bound::AtMost(500_000.0)),
    (sites::REMOTE_READ_LINE, P99, Bound::Share(1.0)),
    (fleet::IDLE_HUB_LINE, RESIDENT_MEMORY, Bound::PerDefaultFleet(400.0)),
    (fleet::IDLE_HUB_LINE, CPU_PERCENT, Bound::PerDefaultFleet(5.0)),
    (fleet::IDLE_HUB_LINE, fleet::DROPPED_SITES, Bound::AtMost(0.0)),
    (fleet::operate::FLEET_CHANGE_LINE, TIME, Bound::PerDefaultFleet(5_000.0)),
    (fleet::operate::FLEET_CHANGE_LINE, fleet::operate::WAN_BYTES, Bound::AtMost(3_072.0)),
    (fleet::operate::FAILING_SITES_QUERY_LINE, TIME, Bound::PerDefaultFleet(50.0)),
    (fleet::operate::FAILING_SITES_QUERY_LINE, fleet::operate::MESSAGES_TO_SITES, Bound::AtMost(0.0)),
    (fleet::operate::FLEET_SUMMARY_LINE, TIME, Bound::PerDefaultFleet(50.0)),
    (fleet::operate::SITE_LIST_LINE, TIME, Bound::PerDefaultFleet(50.0)),
    (fleet::HUB_RESTART_LINE, fleet::FAILED_LOCAL_REQUESTS, Bound::AtMost(0.0)),
    (fleet::HUB_RESTART_LINE, fleet::PEAK_RESIDENT_MEMORY, Bound::PerDefaultFleet(400.0)),
    (fleet::HUB_SERVER_LOSS_LINE, fleet::DROPPED_SITES, Bound::AtMost(0.0)),
    (soak::SOAK_LINE, ERRORS, Bound::AtMost(0.0)),
    (soak::SOAK_LINE, WORST_LATENCY, Bound::AtMost(1000.0)),
    (soak::SOAK_LINE, MEMORY_GROWTH, Bound::AtMost(10.0)),
];

/// Whether the named benchmark part measures a release target.
pub fn is_release_part(name: &str) -> bool {
    RELEASE_TARGETS.iter().any(|(part, ..)| *part == name)
}

/// Whether this metric of a report line has a target.
pub fn has_target(line: &str, metric: Metric) -> bool {
    RELEASE_TARGETS.iter().any(|target| (target.1, target.2) == (line, metric))
        || TARGETS.iter().any(|target| (target.0, target.1) == (line, metric))
}

/// Prints the targets of the benchmark parts that ran. Returns false if a target was missed, or if `is_release` is set
/// and a release target was not measured.
pub fn print(report: &Report, parts: &[&str], is_release: bool) -> bool {
    let is_measured = |line: &str, metric: Metric| report.row(line, metric).is_some();
    let others = TARGETS.iter().copied().filter(|(line, metric, _)| is_measured(line, *metric));
    let release = RELEASE_TARGETS.iter().filter(|target| parts.contains(&target.0));
    let others = print_targets(report, "other targets", others);
    let release = print_targets(report, "release targets", release.map(|target| (target.1, target.2, target.3)));
    let is_incomplete = is_release && release.contains(&None);
    !(is_incomplete || others.contains(&Some(false)) || release.contains(&Some(false)))
}

/// Prints one table, and returns whether each target was met. `None` stands for a missing measurement.
fn print_targets(
    report: &Report,
    title: &str,
    targets: impl Iterator<Item = (&'static str, Metric, Bound)>,
) -> Vec<Option<bool>> {
    let (mut rows, mut verdicts) = (Vec::new(), Vec::new());
    for (line, metric, bound) in targets {
        let [(baseline, _), (ours, is_met)] = [SystemKind::Baseline, SystemKind::Lictor]
            .map(|kind| evaluate_target(report, (line, metric, bound), kind).unwrap_or(("–".to_owned(), None)));
        let verdict = is_met.map_or("not measured", |is_met| if is_met { "met" } else { "NOT MET" });
        let label = report.row(line, metric).map_or(line.to_owned(), |row| row.label());
        let target = describe_bound(bound, metric.unit);
        rows.push(format!("{label} | {} | {baseline} | {ours} | {target} | {verdict}", metric.name));
        verdicts.push(is_met);
    }
    if !rows.is_empty() {
        println!("\n## {title}");
        print_table("line | figure | baseline | lictor | target | verdict", &rows);
    }
    verdicts
}

fn describe_bound(bound: Bound, unit: &str) -> String {
    match bound {
        Bound::Times(times) => format!("{times} times Consul"),
        Bound::TimesOrLimit(times, share) => format!("{times} times Consul, or {share} of the limit"),
        Bound::TimesEtcd(times) => format!("{times} times etcd"),
        Bound::TimesLine(times, other) => format!("{times} times {other}"),
        Bound::ShareOfLine(times, other) => format!("{times} times {other} or less"),
        Bound::Share(share) => format!("{share:.2} of Consul's or less"),
        Bound::AtMost(most) => format!("{} {unit} or less", format_number(most)),
        Bound::PerDefaultFleet(most) => format!("{} {unit} or less per {SITES_DEFAULT} sites", format_number(most)),
        Bound::Sites(sites) => format!("{sites} sites"),
    }
}

/// Compares the result of one system with a target. `kind` selects lictor or the baseline. Returns the result in the
/// form that the target uses, such as a ratio, and whether the target is met. If a required measurement is missing,
/// either the whole return value or its second element is `None`.
fn evaluate_target(
    report: &Report,
    (line, metric, bound): (&str, Metric, Bound),
    kind: SystemKind,
) -> Option<(String, Option<bool>)> {
    let row = report.row(line, metric)?;
    let (value, sites) = (row.median(kind)?, row.sites.unwrap_or(0));
    let times = |peer: SystemKind| row.median(peer).map(|theirs| value / theirs);
    let times_line = |other: &str| report.row(other, metric)?.median(kind).map(|theirs| value / theirs);
    let at_least = |ratio: f64, least: f64| (format!("{ratio:.2} times"), Some(ratio >= least));
    let at_most = |ratio: f64, most: f64| (format!("{ratio:.3} times"), Some(ratio <= most));
    Some(match bound {
        Bound::Times(least) => at_least(times(SystemKind::Consul)?, least),
        Bound::TimesOrLimit(least, share) => {
            let ratios = [(times(SystemKind::Consul), least), (times(SystemKind::Limit), share)];
            let [consul, limit] =
                ratios.map(|(ratio, _)| ratio.map_or("–".to_owned(), |ratio| format!("{ratio:.2}")));
            let is_met = ratios.iter().any(|(ratio, least)| ratio.is_some_and(|ratio| ratio >= *least));
            let is_known = is_met || ratios.iter().all(|(ratio, _)| ratio.is_some());
            (format!("{consul} times; {limit} of the limit"), is_known.then_some(is_met))
        }
        Bound::TimesEtcd(least) => at_least(times(SystemKind::Etcd)?, least),
        Bound::TimesLine(least, other) => at_least(times_line(other)?, least),
        Bound::ShareOfLine(most, other) => at_most(times_line(other)?, most),
        Bound::Share(most) => at_most(times(SystemKind::Consul)?, most),
        Bound::AtMost(most) => (format_number(value), Some(value <= most)),
        Bound::PerDefaultFleet(most) => {
            let scaled = value * SITES_DEFAULT as f64 / sites.max(SITES_DEFAULT) as f64;
            (format_number(scaled), Some(scaled <= most))
        }
        Bound::Sites(least) => (format_number(value), (sites >= least).then_some(value >= least as f64)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::PARTS;
    use crate::report::Figure;

    #[test]
    fn a_performance_target_is_evaluated_against_its_reference_measurement() {
        let (consul, limit) = ((SystemKind::Consul, 10.0), (SystemKind::Limit, 40.0));
        assert_eq!(is_met(Bound::Times(3.0), 30.0, &[consul]), Some(true));
        assert_eq!(is_met(Bound::Times(3.0), 29.0, &[consul]), Some(false));
        assert_eq!(is_met(Bound::Share(0.25), 2.5, &[consul]), Some(true));
        assert_eq!(is_met(Bound::AtMost(25.0), 26.0, &[]), Some(false));
        assert_eq!(is_met(Bound::Times(3.0), 30.0, &[]), None, "Consul was not measured");
        assert_eq!(is_met(Bound::TimesOrLimit(4.0, 0.85), 35.0, &[consul, limit]), Some(true));
        assert_eq!(is_met(Bound::TimesOrLimit(4.0, 0.85), 30.0, &[consul, limit]), Some(false));
        assert_eq!(is_met(Bound::TimesOrLimit(4.0, 0.85), 30.0, &[limit]), None, "Consul might decide it");
        assert_eq!(is_met(Bound::PerDefaultFleet(50.0), 100.0, &[]), Some(true));
        assert_eq!(is_met(Bound::Sites(20_000), 10_000.0, &[]), None, "the fleet was too small");
    }

    #[test]
    fn a_release_run_fails_if_a_target_was_not_measured() {
        assert!(!print(&Report::default(), &["edge-size"], true));
        assert!(print(&Report::default(), &["edge-size"], false));
    }

    #[test]
    fn every_release_target_refers_to_an_existing_benchmark_part() {
        for (name, ..) in RELEASE_TARGETS {
            assert!(PARTS.iter().any(|part| part.name == *name), "{name}");
        }
    }

    /// Evaluates a target for a run with 10,000 sites.
    fn is_met(bound: Bound, ours: f64, peers: &[(SystemKind, f64)]) -> Option<bool> {
        let mut report = Report::default();
        for &(kind, value) in peers.iter().chain(&[(SystemKind::Lictor, ours)]) {
            report.add(kind, Some(10_000), Figure { line: "put", metric: RATE, value });
        }
        evaluate_target(&report, ("put", RATE, bound), SystemKind::Lictor)?.1
    }
}
