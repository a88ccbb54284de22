//! lictor's performance targets for each benchmark scenario, and whether this run met them.

use crate::benchmarks::churn::{deployment, edge, reads};
use crate::benchmarks::instructions::{INSTRUCTIONS, SMALL_SERVICE_HEALTH_LABEL};
use crate::benchmarks::template_engine::{ENGINE_CPU, ENGINE_GROWTH, ENGINE_MEMORY, WORKLOADS};
use crate::benchmarks::{
    backup, catalog, checks, cluster, dns, failover, federation, federation_scale, fleet, idle, key, mesh, mesh_http,
    ping, plugin, pool, register, restart, script, sites, size, snapshot, soak, start, streams, template, tls, token,
    watch,
};
use crate::options::{RELEASE_BENCHMARK_SITES, SITES_DEFAULT, SystemKind};
use crate::report::{
    ANONYMOUS_MEMORY, CONNECTION_COUNT, CPU_PER_REQUEST, CPU_PERCENT, DELAY_PERCENT, DISK_BYTES_PER_REQUEST,
    DISK_USAGE, ERRORS, MEMORY_GROWTH, MEMORY_PER_ITEM, Metric, P50, P99, RATE, RESIDENT_MEMORY, Report, TIME,
    TOTAL_WRITTEN, WORST_LATENCY, format_number, print_table,
};

#[derive(Clone, Copy, Debug)]
enum TargetBound {
    /// At least this multiple of Consul's result.
    Times(f64),
    /// Two alternative lower bounds, of which lictor must meet one. For example, `TimesOrLimit(4.0, 0.85)` requires
    /// either 4 times Consul's result, or 85% of this machine's limit. The minimal program in `baseline_programs.rs`
    /// measures that limit.
    TimesOrLimit(f64, f64),
    /// At least this multiple of etcd's result.
    TimesEtcd(f64),
    /// At least this multiple of lictor's own result in another scenario. The string is that scenario's label in the
    /// report.
    TimesLine(f64, &'static str),
    /// At most this multiple of lictor's own result in another scenario. The string is that scenario's label in the
    /// report.
    ShareOfLine(f64, &'static str),
    /// At most this fraction of Consul's result.
    Share(f64),
    /// A fixed upper limit, independent of the results of other systems.
    AtMost(f64),
    /// An upper limit for a fleet of [`SITES_DEFAULT`] sites. For a larger fleet, the limit grows in proportion.
    PerDefaultFleet(f64),
    /// At least this many sites must be connected to the hub. If the benchmark simulates fewer sites than that, the
    /// target is neither met nor missed.
    Sites(usize),
}

/// The size limit of the aarch64 `edge` binary.
const ARM_EDGE_BINARY_MB_MAX: f64 = 17.75;

/// The performance targets that a release must meet. Each entry starts with the name of the benchmark that measures it.
const REQUIRED_TARGETS: &[(&str, &str, Metric, TargetBound)] = &[
    ("instructions", key::KV_GET_LABEL, INSTRUCTIONS, TargetBound::AtMost(17_000.0)),
    ("instructions", SMALL_SERVICE_HEALTH_LABEL, INSTRUCTIONS, TargetBound::AtMost(20_000.0)),
    ("instructions", key::SINGLE_CLIENT_PUT_LABEL, INSTRUCTIONS, TargetBound::AtMost(80_000.0)),
    ("instructions", mesh_http::ROUTED_HTTP_LABEL, INSTRUCTIONS, TargetBound::AtMost(75_000.0)),
    ("get", key::KV_GET_LABEL, RATE, TargetBound::Times(3.2)),
    ("lone-put", key::SINGLE_CLIENT_PUT_LABEL, RATE, TargetBound::TimesOrLimit(3.0, 0.85)),
    ("put", key::KV_PUT_LABEL, RATE, TargetBound::Times(5.0)),
    ("cluster-put", cluster::CLUSTER_PUT_LABEL, RATE, TargetBound::Times(6.0)),
    ("churn-deploy", deployment::DEPLOYMENT_LABEL, P99, TargetBound::AtMost(100_000.0)),
    ("churn-deploy", deployment::DEPLOYMENT_LABEL, CPU_PER_REQUEST, TargetBound::Share(0.05)),
    ("mesh-http", mesh_http::ROUTED_HTTP_LABEL, RATE, TargetBound::TimesLine(0.9, mesh_http::HAPROXY_LABEL)),
    ("fleet-hub", fleet::IDLE_HUB_LABEL, CONNECTION_COUNT, TargetBound::Sites(RELEASE_BENCHMARK_SITES)),
    ("fleet-hub", fleet::IDLE_HUB_LABEL, MEMORY_PER_ITEM, TargetBound::AtMost(30.0)),
    ("fleet-failover", fleet::HUB_SERVER_LOSS_LABEL, TIME, TargetBound::AtMost(45_000.0)),
    ("fleet-hub", fleet::HUB_RESTART_LABEL, TIME, TargetBound::AtMost(60_000.0)),
    ("backup", backup::RESTORE_TO_EMPTY_SERVER_LABEL, backup::PEAK_MEMORY_OVERHEAD, TargetBound::AtMost(64.0)),
    ("backup", backup::RESTORE_OVER_EXISTING_DATA_LABEL, backup::PEAK_MEMORY_OVERHEAD, TargetBound::AtMost(64.0)),
    ("edge-idle", idle::IDLE_EDGE_SERVER_LABEL, idle::RESIDENT_MEGABYTES, TargetBound::AtMost(10.0)),
    ("edge-size", size::ARM_EDGE_BINARY_LABEL, size::FILE_SIZE, TargetBound::AtMost(ARM_EDGE_BINARY_MB_MAX)),
];

/// The performance targets that are not in `REQUIRED_TARGETS`. Each is checked only if its scenario was measured.
const OTHER_TARGETS: &[(&str, Metric, TargetBound)] = &[
    (key::SINGLE_CLIENT_PUT_LABEL, DISK_BYTES_PER_REQUEST, TargetBound::Share(0.15)),
    (key::SINGLE_CLIENT_EDGE_PUT_LABEL, RATE, TargetBound::Times(1.0)),
    (key::SINGLE_CLIENT_EDGE_PUT_LABEL, DISK_BYTES_PER_REQUEST, TargetBound::Share(0.15)),
    (key::STALE_GET_LABEL, RATE, TargetBound::Times(3.0)),
    (token::READS_WITH_TOKENS_LABEL, RATE, TargetBound::Times(3.0)),
    (token::READS_WITH_TOKENS_LABEL, CPU_PER_REQUEST, TargetBound::ShareOfLine(1.03, token::ACLS_DISABLED_LABEL)),
    (catalog::SERVICE_HEALTH_LABEL, RATE, TargetBound::Times(8.0)),
    (catalog::SERVICE_LIST_LABEL, RATE, TargetBound::Times(8.0)),
    (reads::PASSING_INSTANCES_LABELS.large, CPU_PER_REQUEST, TargetBound::Share(0.05)),
    (reads::FILTERED_INSTANCES_LABELS.large, CPU_PER_REQUEST, TargetBound::Share(0.1)),
    (reads::DNS_SCENARIO_LABELS.large, CPU_PER_REQUEST, TargetBound::Share(0.03)),
    (reads::SERVICE_LIST_LABELS.large, CPU_PER_REQUEST, TargetBound::Share(0.03)),
    (reads::CRITICAL_CHECKS_LABELS.large, CPU_PER_REQUEST, TargetBound::Share(0.6)),
    (reads::WATCHER_LABELS.large, reads::BYTES_SENT_PER_CHANGE, TargetBound::AtMost(2.0)),
    (reads::CACHED_WATCHER_LABELS.large, reads::BYTES_SENT_PER_CHANGE, TargetBound::AtMost(2.0)),
    // The client agent must answer these queries without contacting the server. This bound enforces that, because a
    // single RPC would exceed it.
    (reads::CLIENT_DNS_LABELS.large, CPU_PER_REQUEST, TargetBound::AtMost(2.0)),
    (reads::POPULATED_CATALOG_LABELS.large, ANONYMOUS_MEMORY, TargetBound::Share(0.12)),
    (
        reads::DNS_SCENARIO_LABELS.large,
        CPU_PER_REQUEST,
        TargetBound::ShareOfLine(2.0, reads::DNS_SCENARIO_LABELS.small),
    ),
    (
        reads::CRITICAL_CHECKS_LABELS.large,
        CPU_PER_REQUEST,
        TargetBound::ShareOfLine(2.0, reads::CRITICAL_CHECKS_LABELS.small),
    ),
    (reads::KV_LISTING_LABELS.large, CPU_PER_REQUEST, TargetBound::ShareOfLine(2.0, reads::KV_LISTING_LABELS.small)),
    (edge::EDGE_DNS_LABEL, P99, TargetBound::AtMost(10_000.0)),
    (register::CATALOG_REGISTER_LABEL, RATE, TargetBound::Times(4.0)),
    (dns::SMALL_SERVICE_A_QUERY_LABEL, RATE, TargetBound::Times(3.0)),
    (dns::SMALL_SERVICE_SRV_QUERY_LABEL, RATE, TargetBound::Times(3.0)),
    (dns::LARGE_SERVICE_A_QUERY_LABEL, RATE, TargetBound::Times(8.0)),
    (dns::LARGE_SERVICE_SRV_QUERY_LABEL, RATE, TargetBound::Times(8.0)),
    (start::DEV_STARTUP_LABEL, TIME, TargetBound::Share(1.0)),
    (start::NEW_SERVER_STARTUP_LABEL, TIME, TargetBound::Share(0.2)),
    (restart::RESTART_LABEL, TIME, TargetBound::Share(0.25)),
    (restart::RESTART_LABEL, RESIDENT_MEMORY, TargetBound::Share(0.25)),
    (restart::RESTART_LABEL, DISK_USAGE, TargetBound::Share(0.25)),
    (backup::SNAPSHOT_SAVE_LABEL, backup::PEAK_MEMORY_OVERHEAD, TargetBound::AtMost(64.0)),
    (snapshot::SNAPSHOT_SAVE_LABEL, TIME, TargetBound::Share(0.1)),
    (snapshot::SNAPSHOT_RESTORE_LABEL, TIME, TargetBound::Share(1.0 / 3.0)),
    (idle::IDLE_SERVER_LABEL, RESIDENT_MEMORY, TargetBound::Share(1.0 / 3.0)),
    (idle::IDLE_SERVER_LABEL, ANONYMOUS_MEMORY, TargetBound::Share(0.5)),
    (idle::IDLE_SERVER_LABEL, CPU_PERCENT, TargetBound::Share(1.0 / 3.0)),
    (idle::IDLE_SERVER_LABEL, TOTAL_WRITTEN, TargetBound::AtMost(0.0)),
    (watch::MEMORY_WITH_ONE_KEY_LABEL, MEMORY_PER_ITEM, TargetBound::Share(1.0 / 3.0)),
    (watch::MEMORY_WITH_ONE_KEY_LABEL, MEMORY_PER_ITEM, TargetBound::AtMost(25.0)),
    (watch::WAKEUP_WITH_ONE_KEY_LABEL, TIME, TargetBound::AtMost(150.0)),
    (watch::MEMORY_WITH_MANY_KEYS_LABEL, MEMORY_PER_ITEM, TargetBound::Share(1.0 / 3.0)),
    (watch::MEMORY_WITH_MANY_KEYS_LABEL, MEMORY_PER_ITEM, TargetBound::AtMost(25.0)),
    (watch::WAKEUP_WITH_MANY_KEYS_LABEL, TIME, TargetBound::AtMost(150.0)),
    (watch::WAKEUP_AFTER_DELETE_LABEL, TIME, TargetBound::AtMost(150.0)),
    (streams::SUBSCRIBER_MEMORY_LABEL, MEMORY_PER_ITEM, TargetBound::AtMost(16.0)),
    (streams::NOTIFICATION_LATENCY_LABEL, TIME, TargetBound::AtMost(150.0)),
    (cluster::CLUSTER_PUT_LABEL, RATE, TargetBound::TimesEtcd(2.0)),
    (cluster::SINGLE_CLIENT_CLUSTER_PUT_LABEL, RATE, TargetBound::Times(3.5)),
    (tls::TLS_WRITES_LABEL, RATE, TargetBound::Times(3.0)),
    (tls::TLS_WRITES_LABEL, RATE, TargetBound::TimesLine(0.85, tls::PLAINTEXT_WRITES_LABEL)),
    (cluster::FOLLOWER_GET_LABEL, RATE, TargetBound::Times(3.0)),
    (cluster::FOLLOWER_CONSISTENT_GET_LABEL, RATE, TargetBound::Times(3.0)),
    (cluster::CLIENT_AGENT_GET_LABEL, RATE, TargetBound::Times(3.0)),
    (cluster::CLIENT_AGENT_CONSISTENT_GET_LABEL, RATE, TargetBound::Times(3.0)),
    (failover::WRITE_RECOVERY_LABEL, TIME, TargetBound::AtMost(3000.0)),
    (failover::FAST_RAFT_WRITE_RECOVERY_LABEL, TIME, TargetBound::Share(0.5)),
    (failover::FAST_RAFT_FAILURE_DETECTION_LABEL, TIME, TargetBound::Share(1.0)),
    (pool::POOL_SERVER_LABEL, RESIDENT_MEMORY, TargetBound::AtMost(20.0)),
    (pool::POOL_CLIENT_LABEL, RESIDENT_MEMORY, TargetBound::AtMost(14.0)),
    (pool::POOL_SERVER_LABEL, CPU_PERCENT, TargetBound::Share(0.5)),
    (pool::POOL_CLIENT_LABEL, CPU_PERCENT, TargetBound::Share(0.5)),
    (pool::POOL_SERVER_LABEL, TOTAL_WRITTEN, TargetBound::AtMost(0.0)),
    (pool::POOL_CLIENT_LABEL, TOTAL_WRITTEN, TargetBound::AtMost(0.0)),
    (plugin::NO_OP_CHECKS_LABEL, CPU_PER_REQUEST, TargetBound::Share(0.05)),
    (plugin::HIGH_RATE_CHECKS_LABEL, CPU_PER_REQUEST, TargetBound::AtMost(80.0)),
    (plugin::NO_OP_CHECKS_LABEL, CPU_PERCENT, TargetBound::AtMost(5.0)),
    (plugin::TCP_CHECK_JITTER_LABEL, WORST_LATENCY, TargetBound::AtMost(100.0)),
    (plugin::PLUGIN_LOAD_TIME_LABEL, TIME, TargetBound::AtMost(20.0)),
    (plugin::LOADED_PLUGIN_MEMORY_LABEL, MEMORY_PER_ITEM, TargetBound::AtMost(2048.0)),
    (checks::COST_LABELS[0][0], CPU_PER_REQUEST, TargetBound::Share(0.5)),
    (checks::COST_LABELS[0][1], CPU_PER_REQUEST, TargetBound::Share(0.5)),
    (checks::COST_LABELS[1][0], CPU_PER_REQUEST, TargetBound::Share(0.5)),
    (checks::COST_LABELS[1][1], CPU_PER_REQUEST, TargetBound::Share(0.5)),
    (checks::COST_LABELS[2][0], CPU_PER_REQUEST, TargetBound::Share(0.5)),
    (checks::COST_LABELS[2][1], CPU_PER_REQUEST, TargetBound::Share(0.5)),
    (checks::COST_LABELS[3][0], CPU_PER_REQUEST, TargetBound::Share(0.5)),
    (checks::COST_LABELS[3][1], CPU_PER_REQUEST, TargetBound::Share(0.5)),
    (checks::COST_LABELS[4][0], CPU_PER_REQUEST, TargetBound::Share(0.5)),
    (checks::COST_LABELS[4][1], CPU_PER_REQUEST, TargetBound::Share(0.5)),
    (checks::OUTAGE_LABEL, DELAY_PERCENT, TargetBound::AtMost(10.0)),
    (checks::EDGE_OUTAGE_LABEL, DELAY_PERCENT, TargetBound::AtMost(10.0)),
    (checks::EDGE_OUTAGE_LABEL, RESIDENT_MEMORY, TargetBound::AtMost(64.0)),
    (ping::PING_CHECKS_LABEL, CPU_PERCENT, TargetBound::Share(0.1)),
    (ping::PING_CHECKS_LABEL, RESIDENT_MEMORY, TargetBound::AtMost(ping::RESIDENT_MIB_MAX)),
    (script::SCRIPT_CHECKS_LABEL, CPU_PER_REQUEST, TargetBound::AtMost(2500.0)),
    (script::SCRIPT_CHECKS_LABEL, MEMORY_PER_ITEM, TargetBound::AtMost(1024.0)),
    (script::SCRIPT_CHECKS_LABEL, RESIDENT_MEMORY, TargetBound::AtMost(32.0)),
    (mesh::ECHO_ROUND_TRIP_LABEL, RATE, TargetBound::Times(1.0)),
    (mesh::NEW_CONNECTIONS_LABEL, RATE, TargetBound::Times(1.0)),
    (mesh::NEW_CONNECTIONS_LABEL, CPU_PER_REQUEST, TargetBound::Share(0.5)),
    (mesh::SIDECAR_MEMORY_LABEL, MEMORY_PER_ITEM, TargetBound::AtMost(512.0)),
    (mesh_http::IDLE_PROXY_MEMORY_LABEL, MEMORY_PER_ITEM, TargetBound::AtMost(1024.0)),
    (mesh_http::LARGE_DOWNLOAD_MEMORY_LABEL, ANONYMOUS_MEMORY, TargetBound::AtMost(8.0)),
    (template::FIRST_RENDER_LABEL, TIME, TargetBound::AtMost(2_000.0)),
    (template::RERENDER_LATENCY_LABEL, P99, TargetBound::AtMost(20_000.0)),
    (template::TEMPLATE_MEMORY_LABEL, MEMORY_PER_ITEM, TargetBound::AtMost(30.0)),
    // The round trip over the WAN link alone takes 201 ms.
    (sites::REMOTE_READ_LABEL, P50, TargetBound::AtMost(204_000.0)),
    (sites::REMOTE_READ_LABEL, P99, TargetBound::AtMost(500_000.0)),
    (sites::REMOTE_READ_LABEL, P99, TargetBound::Share(1.0)),
    (federation::SERVER_LOSS_LABEL, TIME, TargetBound::AtMost(3000.0)),
    (federation::DATACENTER_LOSS_LABEL, TIME, TargetBound::AtMost(3000.0)),
    (federation::IDLE_SINGLE_LABEL, federation::MONTHLY_TRAFFIC, TargetBound::AtMost(50.0)),
    (federation::IDLE_CLUSTER_LABEL, federation::MONTHLY_TRAFFIC, TargetBound::AtMost(150.0)),
    (federation_scale::START_LABEL, federation_scale::EVENT_TRAFFIC, TargetBound::AtMost(500.0)),
    (federation_scale::RESTART_LABEL, federation_scale::EVENT_TRAFFIC, TargetBound::AtMost(30.0)),
    (federation_scale::ABSENCE_LABEL, federation_scale::EVENT_TRAFFIC, TargetBound::AtMost(100.0)),
    (federation_scale::STAYS_OFF_LABEL, federation::MONTHLY_TRAFFIC, TargetBound::AtMost(10.0)),
    (fleet::IDLE_HUB_LABEL, RESIDENT_MEMORY, TargetBound::PerDefaultFleet(400.0)),
    (fleet::IDLE_HUB_LABEL, CPU_PERCENT, TargetBound::PerDefaultFleet(5.0)),
    (fleet::IDLE_HUB_LABEL, fleet::DROPPED_SITES, TargetBound::AtMost(0.0)),
    (fleet::operate::FLEET_CHANGE_LABEL, TIME, TargetBound::PerDefaultFleet(5_000.0)),
    (fleet::operate::FLEET_CHANGE_LABEL, fleet::operate::WAN_BYTES, TargetBound::AtMost(3_072.0)),
    (fleet::operate::FAILING_SITES_QUERY_LABEL, TIME, TargetBound::PerDefaultFleet(50.0)),
    (fleet::operate::FAILING_SITES_QUERY_LABEL, fleet::operate::MESSAGES_TO_SITES, TargetBound::AtMost(0.0)),
    (fleet::operate::FLEET_SUMMARY_LABEL, TIME, TargetBound::PerDefaultFleet(50.0)),
    (fleet::operate::SITE_LIST_LABEL, TIME, TargetBound::PerDefaultFleet(50.0)),
    (fleet::HUB_RESTART_LABEL, fleet::FAILED_LOCAL_REQUESTS, TargetBound::AtMost(0.0)),
    (fleet::HUB_RESTART_LABEL, fleet::PEAK_RESIDENT_MEMORY, TargetBound::PerDefaultFleet(400.0)),
    (fleet::HUB_SERVER_LOSS_LABEL, fleet::DROPPED_SITES, TargetBound::AtMost(0.0)),
    (soak::SOAK_LABEL, ERRORS, TargetBound::AtMost(0.0)),
    (soak::SOAK_LABEL, WORST_LATENCY, TargetBound::AtMost(1000.0)),
    (soak::SOAK_LABEL, MEMORY_GROWTH, TargetBound::AtMost(10.0)),
];

/// The targets that a release need not meet.
fn other_targets() -> impl Iterator<Item = (&'static str, Metric, TargetBound)> {
    let engine = WORKLOADS.iter().flat_map(|workload| {
        let line = workload.labels[1];
        let shares = [(line, ENGINE_CPU, TargetBound::Share(0.5)), (line, ENGINE_MEMORY, TargetBound::Share(0.25))];
        let growth = (line, ENGINE_GROWTH, TargetBound::AtMost(12.0));
        shares.into_iter().filter(|_| workload.peer.is_some()).chain([growth])
    });
    OTHER_TARGETS.iter().copied().chain(engine)
}

/// Whether the benchmark `name` measures a performance target that a release must meet.
pub fn is_required_for_release(name: &str) -> bool {
    REQUIRED_TARGETS.iter().any(|(part, ..)| *part == name)
}

/// Whether this metric of a report line has a target.
pub fn has_performance_target(line: &str, metric: Metric) -> bool {
    REQUIRED_TARGETS.iter().any(|target| (target.1, target.2) == (line, metric))
        || other_targets().any(|target| (target.0, target.1) == (line, metric))
}

/// Prints the performance targets of the benchmarks that ran. Returns false if a target was missed, or if `is_release`
/// is set and a target in `REQUIRED_TARGETS` was not measured.
pub fn print_and_check(report: &Report, parts: &[&str], is_release: bool) -> bool {
    let is_measured = |line: &str, metric: Metric| report.row(line, metric).is_some();
    let others = other_targets().filter(|(line, metric, _)| is_measured(line, *metric));
    let release = REQUIRED_TARGETS.iter().filter(|target| parts.contains(&target.0));
    let others = print_targets(report, "other targets", others);
    let release = print_targets(report, "release targets", release.map(|target| (target.1, target.2, target.3)));
    let is_incomplete = is_release && release.contains(&None);
    !(is_incomplete || others.contains(&Some(false)) || release.contains(&Some(false)))
}

/// Prints one table, and returns whether each target was met. `None` stands for a missing measurement.
fn print_targets(
    report: &Report,
    title: &str,
    targets: impl Iterator<Item = (&'static str, Metric, TargetBound)>,
) -> Vec<Option<bool>> {
    let mut rows = Vec::new();
    let mut verdicts = Vec::new();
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

fn describe_bound(bound: TargetBound, unit: &str) -> String {
    match bound {
        TargetBound::Times(times) => format!("{times} times Consul"),
        TargetBound::TimesOrLimit(times, share) => format!("{times} times Consul, or {share} of the limit"),
        TargetBound::TimesEtcd(times) => format!("{times} times etcd"),
        TargetBound::TimesLine(times, other) => format!("{times} times {other}"),
        TargetBound::ShareOfLine(times, other) => format!("{times} times {other} or less"),
        TargetBound::Share(share) => format!("{share:.2} of Consul's or less"),
        TargetBound::AtMost(most) => format!("{} {unit} or less", format_number(most)),
        TargetBound::PerDefaultFleet(most) => {
            format!("{} {unit} or less per {SITES_DEFAULT} sites", format_number(most))
        }
        TargetBound::Sites(sites) => format!("{sites} sites"),
    }
}

/// Compares a measurement with a target. `kind` is the system to evaluate: the current lictor or the earlier version.
///
/// Returns the value to display, such as a ratio, and whether the target is met. The second element is `None` if there
/// is too little data to decide. The whole result is `None` if even the value cannot be computed.
fn evaluate_target(
    report: &Report,
    (line, metric, bound): (&str, Metric, TargetBound),
    kind: SystemKind,
) -> Option<(String, Option<bool>)> {
    let row = report.row(line, metric)?;
    let value = row.median(kind)?;
    let sites = row.sites.unwrap_or(0);
    let times = |peer: SystemKind| row.median(peer).map(|theirs| value / theirs);
    let times_line = |other: &str| report.row(other, metric)?.median(kind).map(|theirs| value / theirs);
    let at_least = |ratio: f64, least: f64| (format!("{ratio:.2} times"), Some(ratio >= least));
    let at_most = |ratio: f64, most: f64| (format!("{ratio:.3} times"), Some(ratio <= most));
    Some(match bound {
        TargetBound::Times(least) => at_least(times(SystemKind::Consul)?, least),
        TargetBound::TimesOrLimit(least, share) => {
            let ratios = [(times(SystemKind::Consul), least), (times(SystemKind::Limit), share)];
            let [consul, limit] =
                ratios.map(|(ratio, _)| ratio.map_or("–".to_owned(), |ratio| format!("{ratio:.2}")));
            let is_met = ratios.iter().any(|(ratio, least)| ratio.is_some_and(|ratio| ratio >= *least));
            let is_known = is_met || ratios.iter().all(|(ratio, _)| ratio.is_some());
            (format!("{consul} times; {limit} of the limit"), is_known.then_some(is_met))
        }
        TargetBound::TimesEtcd(least) => at_least(times(SystemKind::Etcd)?, least),
        TargetBound::TimesLine(least, other) => at_least(times_line(other)?, least),
        TargetBound::ShareOfLine(most, other) => at_most(times_line(other)?, most),
        TargetBound::Share(most) => at_most(times(SystemKind::Consul)?, most),
        TargetBound::AtMost(most) => (format_number(value), Some(value <= most)),
        TargetBound::PerDefaultFleet(most) => {
            let scaled = value * SITES_DEFAULT as f64 / sites.max(SITES_DEFAULT) as f64;
            (format_number(scaled), Some(scaled <= most))
        }
        TargetBound::Sites(least) => (format_number(value), (sites >= least).then_some(value >= least as f64)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::benchmarks::PARTS;
    use crate::report::Figure;

    #[test]
    fn each_kind_of_performance_target_is_evaluated_correctly() {
        let consul = (SystemKind::Consul, 10.0);
        let limit = (SystemKind::Limit, 40.0);
        assert_eq!(is_met(TargetBound::Times(3.0), 30.0, &[consul]), Some(true));
        assert_eq!(is_met(TargetBound::Times(3.0), 29.0, &[consul]), Some(false));
        assert_eq!(is_met(TargetBound::Share(0.25), 2.5, &[consul]), Some(true));
        assert_eq!(is_met(TargetBound::AtMost(25.0), 26.0, &[]), Some(false));
        assert_eq!(is_met(TargetBound::Times(3.0), 30.0, &[]), None, "Consul was not measured");
        assert_eq!(is_met(TargetBound::TimesOrLimit(4.0, 0.85), 35.0, &[consul, limit]), Some(true));
        assert_eq!(is_met(TargetBound::TimesOrLimit(4.0, 0.85), 30.0, &[consul, limit]), Some(false));
        assert_eq!(is_met(TargetBound::TimesOrLimit(4.0, 0.85), 30.0, &[limit]), None, "Consul might decide it");
        assert_eq!(is_met(TargetBound::PerDefaultFleet(50.0), 100.0, &[]), Some(true));
        assert_eq!(is_met(TargetBound::Sites(20_000), 10_000.0, &[]), None, "the fleet was too small");
    }

    #[test]
    fn the_release_benchmarks_fail_if_a_required_measurement_is_missing() {
        assert!(!print_and_check(&Report::default(), &["edge-size"], true));
        assert!(print_and_check(&Report::default(), &["edge-size"], false));
    }

    #[test]
    fn every_performance_target_for_a_release_names_an_existing_benchmark() {
        for (name, ..) in REQUIRED_TARGETS {
            assert!(PARTS.iter().any(|part| part.name == *name), "{name}");
        }
    }

    /// Evaluates a target for a run with 10,000 sites.
    fn is_met(bound: TargetBound, ours: f64, peers: &[(SystemKind, f64)]) -> Option<bool> {
        let mut report = Report::default();
        for &(kind, value) in peers.iter().chain(&[(SystemKind::Lictor, ours)]) {
            report.add(kind, Some(10_000), Figure { line: "put", metric: RATE, value });
        }
        evaluate_target(&report, ("put", RATE, bound), SystemKind::Lictor)?.1
    }
}
