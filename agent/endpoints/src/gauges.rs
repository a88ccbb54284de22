//! Gauges, computed when metrics are requested.
//!
//! The gauges have the same names and meanings as in Consul. The gauges for memory and tasks use the names of Go's heap
//! and goroutine metrics, so existing dashboards keep working.

use std::collections::BTreeMap;

use agent_cluster::wan::LinkView;
use agent_core::leader::autopilot::Report;
use agent_core::state::State;
use agent_core::state::tables::UnixMs;
use agent_fleet::Fleet;
use agent_fleet_records::report::SiteOverview;
use agent_gossip::{Counters, Stats};
use agent_local::plugin::{PluginMetric, Plugins};
use agent_mesh_rules::authority::MeshCaRecords;
use agent_raft::consensus;
use agent_runtime::telemetry::exposition::{Gauge, Labels};

use super::Api;

/// The constant whose label is the version that `/v1/agent/self` reports.
pub(crate) fn version_gauge() -> Gauge {
    Gauge { name: "version".into(), labels: vec![("version".into(), agent_core::API_VERSION.to_owned())], value: 1.0 }
}

/// Gauges for the size of the catalog and the KV store.
pub(crate) fn state_gauges(state: &State, datacenter: &str) -> Vec<Gauge> {
    let labels = || vec![("datacenter".into(), datacenter.to_owned())];
    [
        ("state.kv_entries", state.kv.len()),
        ("state.nodes", state.nodes.len()),
        ("state.service_instances", state.services.len()),
        ("state.services", state.service_indexes.len()),
    ]
    .map(|(name, count)| Gauge { name: name.into(), labels: labels(), value: count as f64 })
    .into()
}

/// Gauges for pool membership and gossip activity. The counters are cumulative. `refused_streams` counts the streams
/// that were closed immediately because too many were open.
pub(crate) fn gossip_pool_gauges(stats: &Stats, counters: &Counters, refused_streams: u64) -> Vec<Gauge> {
    let Stats { members, failed, left, health_score, intent_queue, event_queue, query_queue, .. } = *stats;
    let labeled = |name: &'static str, label: &'static str, values: &[(&str, u64)]| -> Vec<Gauge> {
        let gauge = |(value, count): &(&str, u64)| Gauge {
            name: name.into(),
            labels: vec![(label.into(), (*value).to_owned())],
            value: *count as f64,
        };
        values.iter().map(gauge).collect()
    };
    let mut gauges = labeled(
        "memberlist.node.instances",
        "node_state",
        &[("alive", (members - failed - left) as u64), ("failed", failed as u64), ("left", left as u64)],
    );
    gauges.extend(labeled(
        "memberlist.refused",
        "reason",
        &[
            ("key", counters.refused_key),
            ("plain", counters.refused_plain),
            ("pool", counters.refused_label),
            ("version", counters.refused_version),
            ("network", counters.refused_network),
            ("malformed", counters.malformed),
            ("name", counters.name_conflicts),
            ("id", counters.id_conflicts),
            ("full", counters.pool_full),
            ("streams", refused_streams),
        ],
    ));
    gauges.extend(
        [
            ("memberlist.health.score", u64::from(health_score)),
            ("memberlist.udp.received", counters.bytes_in),
            ("memberlist.udp.sent", counters.bytes_out),
            ("memberlist.tcp.accept", counters.streams_in),
            ("memberlist.tcp.connect", counters.streams_out),
            ("memberlist.tcp.failed", counters.streams_failed),
            ("memberlist.msg.skipped", counters.messages_skipped),
            ("memberlist.queue.dropped", counters.rumours_dropped),
            ("memberlist.probes", counters.probes),
            ("memberlist.probes_failed", counters.probes_failed),
            ("memberlist.msg.suspect", counters.suspicions),
            ("memberlist.msg.dead", counters.failures),
            ("memberlist.refutations", counters.refutations),
            ("serf.events", counters.events),
            ("serf.queue.Intent", intent_queue as u64),
            ("serf.queue.Event", event_queue as u64),
            ("serf.queue.Query", query_queue as u64),
        ]
        .map(|(name, count)| unlabeled_gauge(name, count as f64)),
    );
    gauges
}

/// Gauges for this server's Raft progress and leader duties. `report` is set only on the leader.
pub(crate) fn server_gauges(state: &State, stats: consensus::Stats, report: Option<&Report>) -> Vec<Gauge> {
    let leads = report.is_some();
    let with_ttl = || state.sessions.values().filter(|session| session.ttl_ms > 0).count();
    let mut gauges = vec![
        unlabeled_gauge("raft.applied_index", stats.applied_index as f64),
        unlabeled_gauge("raft.last_index", stats.last_log_index as f64),
        unlabeled_gauge("server.isLeader", f64::from(u8::from(leads))),
        unlabeled_gauge("session_ttl.active", if leads { with_ttl() as f64 } else { 0.0 }),
    ];
    if let Some(report) = report {
        gauges.push(unlabeled_gauge("autopilot.failure_tolerance", report.failure_tolerance as f64));
        gauges.push(unlabeled_gauge("autopilot.healthy", f64::from(u8::from(report.healthy))));
    }
    gauges
}

/// Gauges for the WAN connections to servers in other datacenters.
pub(crate) fn wan_connection_gauges(links: &[LinkView]) -> Vec<Gauge> {
    let gauges = links.iter().flat_map(|link| {
        let (server, figures) = link.name_and_metrics();
        figures.map(|(name, value)| Gauge {
            name: name.into(),
            labels: vec![("server".into(), server.to_owned())],
            value,
        })
    });
    gauges.collect()
}

/// Gauges for each site's connection and report, and for each hub connection. An offline site keeps its time series
/// until the site is removed.
pub(crate) fn fleet_gauges(fleet: &Fleet, is_hub: bool, now_ms: UnixMs) -> Vec<Gauge> {
    let labeled = |metric: &'static str, label: &'static str, name: &str, value: u64| Gauge {
        name: metric.into(),
        labels: vec![(label.into(), name.to_owned())],
        value: value as f64,
    };
    let sites = fleet.reports.site_overviews();
    let of_site = |site: &SiteOverview| {
        let values = [
            ("site.up", Some(site.connection.is_some().into())),
            ("site.behind", Some(site.is_behind_desired_revision().into())),
            ("site.checks_critical", site.last_report().map(|report| report.checks_critical.into())),
            ("site.problems", site.last_report().map(|report| report.problem_count.into())),
            ("site.warnings", site.last_report().map(|report| report.details.warning_count.into())),
            ("site.missing_nodes", site.report.as_ref().map(|stored| stored.departures.len() as u64)),
            ("site.report_age", site.report.as_ref().map(|stored| stored.age_seconds(now_ms))),
            ("site.bytes", fleet.connections.bytes_exchanged_with_site(&site.name)),
        ];
        values.map(|(metric, value)| Some(labeled(metric, "site", &site.name, value?)))
    };
    let mut gauges: Vec<Gauge> =
        sites.iter().filter(|site| site.record.is_target()).flat_map(of_site).flatten().collect();
    gauges.extend(
        fleet.hubs().iter().map(|name| labeled("hub.up", "hub", name, fleet.connections.is_connected(name).into())),
    );
    let pending: usize = sites.iter().map(|site| site.record.pending.len()).sum();
    gauges.extend(is_hub.then(|| unlabeled_gauge("site.pending", pending as f64)));
    if let Some(counts) = fleet.values.remote_write_counts() {
        let counts = [
            ("remote_write.queued", counts.queued),
            ("remote_write.sent", counts.sent),
            ("remote_write.dropped", counts.dropped),
        ];
        gauges.extend(counts.map(|(name, count)| unlabeled_gauge(name, count as f64)));
    }
    gauges
}

/// Gauges for the seconds until each certificate in use expires; negative after expiry.
pub(crate) fn certificate_gauges(api: &Api) -> Vec<Gauge> {
    let now_ms = api.env.clock.wall_ms();
    let gauge = |name, until_ms: UnixMs| unlabeled_gauge(name, ((until_ms as f64 - now_ms as f64) / 1000.0).floor());
    let agent = api.agent_tls.expiry();
    let https = api.https_tls.expiry();
    let mesh_root_ms = match api {
        Api::Server(server) => server
            .store
            .read(State::stored_mesh_ca)
            .and_then(|stored| Some(stored.content.known.active_root()?.until_ms)),
        _ => None,
    };
    let expiries = [
        ("agent.tls.cert.expiry", agent.certificate_ms),
        ("agent.tls.ca.expiry", agent.ca_ms),
        ("agent.https.cert.expiry", https.certificate_ms),
        ("agent.https.ca.expiry", https.ca_ms),
        ("mesh.active-root-ca.expiry", mesh_root_ms),
        // The signing CA has the root's expiry, because the root signs leaf certificates itself.
        ("mesh.active-signing-ca.expiry", mesh_root_ms),
    ];
    let gauges = expiries.into_iter().filter_map(|(name, until_ms)| Some(gauge(name, until_ms?)));
    let gauges = gauges.chain(api.leaves.expiry_times_by_service().into_iter().map(|(service, until_ms)| Gauge {
        labels: vec![("service".into(), service)],
        ..gauge("leaf-certs.cert_expiry", until_ms)
    }));
    gauges.collect()
}

/// Returns a `template.failing` gauge for each template destination. The value is 1 if any template with that
/// destination has an error, and 0 otherwise.
pub(crate) fn template_gauges(api: &Api) -> Vec<Gauge> {
    let mut failing = BTreeMap::<String, bool>::new();
    for state in api.templates.all().iter().chain(api.site_node.templates.all().iter()) {
        *failing.entry(state.destination.clone()).or_default() |= !state.all_errors().is_empty();
    }
    let gauge = |(destination, is_failing): (String, bool)| Gauge {
        labels: vec![("destination".into(), destination)],
        ..unlabeled_gauge("template.failing", f64::from(is_failing))
    };
    failing.into_iter().map(gauge).collect()
}

/// Gauges for whether each resource has a shortage.
pub(crate) fn shortage_gauges(api: &Api) -> impl Iterator<Item = Gauge> {
    let current = api.shortages.all();
    agent_node_rules::shortage::Resource::ALL.into_iter().map(move |resource| Gauge {
        labels: vec![("resource".into(), resource.name().to_owned())],
        ..unlabeled_gauge("agent.shortage", f64::from(current.iter().any(|shortage| shortage.resource == resource)))
    })
}

/// Gauges for the process's memory and tasks. Call inside a runtime; `status` is the content of `/proc/self/status`.
pub(crate) fn memory_and_task_gauges(status: &str) -> Vec<Gauge> {
    let bytes = |field: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
        let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kib as f64 * 1024.0)
    };
    let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let mut gauges = vec![unlabeled_gauge("runtime.num_goroutines", tasks as f64)];
    gauges.extend(bytes("RssAnon").map(|value| unlabeled_gauge("runtime.alloc_bytes", value)));
    gauges.extend(bytes("VmRSS").map(|value| unlabeled_gauge("runtime.sys_bytes", value)));
    gauges
}

/// Gauges for the metrics that plugins report, and for each plugin's status.
pub(crate) fn plugin_gauges(plugins: &Plugins, current: impl Fn(&str) -> bool) -> Vec<Gauge> {
    let measured = plugins.prune_and_list_metrics(current).into_iter().map(|PluginMetric { name, labels, value }| {
        let labels = labels.into_iter().map(|(label, value)| (label.into(), value)).collect();
        Gauge { name: name.into(), labels, value }
    });
    let mut gauges: Vec<Gauge> = measured.collect();
    for (name, slot) in &*plugins.slots() {
        let state = slot.rollout_state();
        let figures = [
            ("plugin.serving", f64::from(u8::from(slot.active_version().is_some()))),
            ("plugin.swapped", state.swapped as f64),
            ("plugin.refused", state.refusals as f64),
        ];
        let gauge = |(figure, value): (&'static str, f64)| Gauge {
            name: figure.into(),
            labels: vec![("plugin".into(), name.clone())],
            value,
        };
        gauges.extend(figures.map(gauge));
    }
    if !gauges.is_empty() {
        gauges.push(unlabeled_gauge("plugin.memory_in_use", plugins.memory_in_use() as f64));
    }
    gauges
}

/// A gauge without labels.
pub(crate) fn unlabeled_gauge(name: &'static str, value: f64) -> Gauge {
    Gauge { name: name.into(), labels: Labels::new(), value }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use agent_core::state::tables::Session;

    use super::*;

    #[tokio::test]
    async fn memory_gauges_are_parsed_from_proc_status() {
        let gauges = memory_and_task_gauges("Name:\tlictor\nVmRSS:\t    3072 kB\nRssAnon:\t    2048 kB\n");
        let values: Vec<(&str, f64)> = gauges.iter().map(|gauge| (&*gauge.name, gauge.value)).collect();
        let expected =
            [("runtime.num_goroutines", 0.0), ("runtime.alloc_bytes", 2_097_152.0), ("runtime.sys_bytes", 3_145_728.0)];
        assert_eq!(values, expected);
    }

    #[test]
    fn only_the_leader_reports_the_session_gauge() {
        let mut state = State::default();
        for (id, ttl_ms) in [("a", 0), ("b", 10_000)] {
            let session = Session { id: id.to_owned(), ttl_ms, ..Session::default() };
            state.sessions.insert(id.to_owned(), Arc::new(session));
        }
        let report = Report { healthy: true, failure_tolerance: 1, servers: Vec::new() };
        let active = |leads: bool| {
            let gauges = server_gauges(&state, consensus::Stats::default(), leads.then_some(&report));
            gauges.iter().find(|gauge| gauge.name == "session_ttl.active").map(|gauge| gauge.value)
        };
        assert_eq!((active(true), active(false)), (Some(1.0), Some(0.0)));
    }
}
