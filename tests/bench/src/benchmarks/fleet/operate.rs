//! Benchmarks fleet operations on a hub: a change for all sites, a staged rollout, queries, the web UI's requests, and
//! the collection of metrics that a `values` block selects.
//!
//! Where possible, each phase of the benchmark polls the simulated sites instead of the hub, because polling the hub
//! would add to the hub's CPU time.

use std::io;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;

use super::sites::{FleetStatus, Sites};
use super::{POLL_INTERVAL, figures_with_label, phase_timeout, values};
use crate::options::Options;
use crate::process::CpuTimer;
use crate::process_under_test::{LoadTarget, ProcessUnderTest};
use crate::report::{Figure, Metric, RESIDENT_MEMORY, TIME, WORST_LATENCY, bytes_to_mib, median};

/// The report label for the time from the start of `fleet apply` until 99% of the sites have the new value.
pub const FLEET_CHANGE_LABEL: &str = "a 1 KiB change, until 99% of the sites have it";
/// The report label for `/v1/sites?failing&service=till`. One in 30 simulated sites matches this query.
pub const FAILING_SITES_QUERY_LABEL: &str = "fleet query for one failing service";
/// The report label for `/v1/sites/summary`.
pub const FLEET_SUMMARY_LABEL: &str = "fleet summary";
/// The report label for `/v1/sites`.
pub const SITE_LIST_LABEL: &str = "list of all sites";
const STAGED_ROLLOUT_LABEL: &str = "a rollout in 3 stages, until it is complete";
const VALUES_DELIVERY_LABEL: &str = "a values block, until every site has delivered a batch";

/// A benchmark query, as a tuple of its label in the report, the paths to request, and a string that the last response
/// must contain. The requests are timed together.
type Query = (&'static str, &'static [&'static str], &'static str);

/// The queries that an operator sends, and the requests that the web UI's pages (`agent/endpoints/ui`) send.
const FLEET_QUERIES: &[Query] = &[
    (FAILING_SITES_QUERY_LABEL, &["/v1/sites?failing&service=till"], "till"),
    (FLEET_SUMMARY_LABEL, &["/v1/sites/summary"], "till"),
    (SITE_LIST_LABEL, &["/v1/sites"], "till"),
    (
        "UI: requests of every page",
        &[
            "/v1/internal/ui/overview?stale",
            "/v1/catalog/datacenters?no-sites",
            "/v1/sites/summary?stale",
            "/v1/fleet/rollout?stale",
        ],
        "complete",
    ),
    ("UI: first page of sites", &["/v1/sites?stale&limit=51"], "shop-0"),
    ("UI: failing sites", &["/v1/sites?stale&status=online&failing=&limit=51"], "till"),
    ("UI: search", &["/v1/sites?stale&search=shop-0&limit=51"], "shop-0"),
    ("UI: one site", &["/v1/site/shop-0?stale"], "till"),
    ("UI: approvals", &["/v1/sites?stale&status=pending&limit=51"], "[]"),
    ("UI: history", &["/v1/fleet/history?stale&limit=100"], "rollout"),
];

const VALUES_PATH: &str = "/v1/sites/values";
const VALUE_QUERIES: &[Query] = &[
    ("scrape of all values", &[VALUES_PATH], values::METRIC_NAME),
    ("UI: values of one site", &["/v1/sites/values/shop-0"], values::METRIC_NAME),
];

/// Whether the response of the query with this label has the same size in any fleet.
pub fn is_page_or_summary(label: &str) -> bool {
    label == FLEET_SUMMARY_LABEL || label.starts_with("UI: ")
}

/// The CPU time that the hub uses for one operation, including the keepalives during the operation.
pub const HUB_CPU_TIME: Metric = Metric { name: "hub's CPU", unit: "ms" };
/// The WAN traffic per site in both directions, including IPv4 and UDP headers and the keepalives during the
/// measurement.
pub const WAN_BYTES: Metric = Metric { name: "WAN traffic", unit: "bytes per site" };
/// The requests and updates that sites received.
pub const MESSAGES_TO_SITES: Metric = Metric { name: "messages to sites", unit: "in all" };
const TIME_UNTIL_REPORTED: Metric = Metric { name: "until the hub shows 99%", unit: "ms" };

/// How long the measurement continues after a change. The extra time covers the report that each site sends once it has
/// converged, and the last acknowledgments.
const EXTRA_MEASUREMENT_TIME: Duration = Duration::from_secs(3);

/// A query is repeated at least this many times, and for at least `QUERY_MEASUREMENT_DURATION_MIN`.
const QUERY_REPETITIONS_MIN: usize = 7;
const QUERY_MEASUREMENT_DURATION_MIN: Duration = Duration::from_millis(500);

/// Applies a fleet revision in which one key's value is `character` repeated to fill 1 KiB. `blocks` is extra HCL for
/// the revision's `assignment` block.
fn apply_fleet_revision(
    options: &Options,
    hub: &ProcessUnderTest,
    (character, blocks): (&str, &str),
    flags: &[&str],
) -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let value = character.repeat(1024);
    let keys = format!(r#"keys "config/" {{ values = {{ prices = "{value}", currency = "EUR" }} }}"#);
    let text = format!("assignment \"all\" {{\n{keys}\n{blocks}\n}}\n");
    std::fs::write(directory.path().join("fleet.hcl"), text)?;
    let mut command = Command::new(&options.lictor);
    let output = command
        .args(["fleet", "apply", "-detach", &format!("-http-addr={}", hub.api())])
        .args(flags)
        .arg(directory.path())
        .output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!("fleet apply failed: {}", String::from_utf8_lossy(&output.stderr)))),
    }
}

/// Polls the hub until its response satisfies a condition.
fn poll_hub_until(
    options: &Options,
    hub: &mut ProcessUnderTest,
    path: &str,
    is_done: impl Fn(&Value) -> bool,
) -> io::Result<()> {
    let started = Instant::now();
    loop {
        let response: Value = serde_json::from_slice(&hub.caller.get(path)?)?;
        if is_done(&response) {
            return Ok(());
        }
        if started.elapsed() > phase_timeout(options) {
            return Err(io::Error::other(format!("timed out waiting for {path}: {response}")));
        }
        hub.pause(5 * POLL_INTERVAL);
    }
}

/// Waits until the hub shows that `count` sites have applied a revision.
fn wait_until_revision_reported(
    options: &Options,
    hub: &mut ProcessUnderTest,
    revision: u64,
    count: usize,
) -> io::Result<()> {
    poll_hub_until(options, hub, "/v1/sites/summary", |summary| {
        summary["Revisions"][revision.to_string()].as_u64() >= Some(count as u64)
    })
}

/// Waits until `count_done` returns the total number of sites.
fn wait_for_sites(
    options: &Options,
    hub: &mut ProcessUnderTest,
    sites: &Sites,
    count_done: impl Fn(&FleetStatus) -> usize,
) -> io::Result<()> {
    let started = Instant::now();
    loop {
        let done = count_done(&sites.status());
        if done == options.sites {
            return Ok(());
        }
        if started.elapsed() > phase_timeout(options) {
            let rollout = String::from_utf8_lossy(&hub.caller.get("/v1/fleet/rollout")?).into_owned();
            return Err(io::Error::other(format!("timed out after {done} sites; the latest rollout is {rollout}")));
        }
        hub.pause(POLL_INTERVAL);
    }
}

fn count_sites_updated_since(status: &FleetStatus, started: Instant) -> usize {
    status.updated.values().filter(|updated| **updated > started).count()
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Gives every site its first revision.
pub(super) fn apply_first_revision(options: &Options, hub: &mut ProcessUnderTest) -> io::Result<()> {
    apply_fleet_revision(options, hub, ("a", ""), &[])?;
    wait_until_revision_reported(options, hub, 1, options.sites)
}

pub(super) fn measure_change_for_all_sites(
    options: &Options,
    hub: &mut ProcessUnderTest,
    sites: &Sites,
) -> io::Result<Vec<Figure>> {
    let most = (options.sites * 99).div_ceil(100);
    let bytes = sites.status().wan_bytes();
    let cpu = CpuTimer::start(hub.id())?;
    let started = Instant::now();
    apply_fleet_revision(options, hub, ("b", ""), &[])?;
    wait_for_sites(options, hub, sites, |status| count_sites_updated_since(status, started))?;
    wait_until_revision_reported(options, hub, 2, most)?;
    let reported = started.elapsed();
    wait_until_revision_reported(options, hub, 2, options.sites)?;
    hub.pause(EXTRA_MEASUREMENT_TIME);
    let status = sites.status();
    let mut arrivals: Vec<Instant> = status.updated.values().copied().collect();
    arrivals.sort();
    let values = [
        (TIME, milliseconds(arrivals[most - 1] - started)),
        (HUB_CPU_TIME, milliseconds(cpu.elapsed()?)),
        (TIME_UNTIL_REPORTED, milliseconds(reported)),
        (WAN_BYTES, status.wan_bytes().saturating_sub(bytes) as f64 / options.sites as f64),
    ];
    Ok(figures_with_label(FLEET_CHANGE_LABEL, &values))
}

pub(super) fn measure_staged_rollout(
    options: &Options,
    hub: &mut ProcessUnderTest,
    sites: &Sites,
) -> io::Result<Vec<Figure>> {
    let cpu = CpuTimer::start(hub.id())?;
    let started = Instant::now();
    apply_fleet_revision(options, hub, ("c", ""), &["-stages=1%,10%,100%", "-wait=1s"])?;
    wait_for_sites(options, hub, sites, |status| count_sites_updated_since(status, started))?;
    poll_hub_until(options, hub, "/v1/fleet/rollout", |status| status["Rollout"]["Phase"] == "complete")?;
    let values = [(TIME, milliseconds(started.elapsed())), (HUB_CPU_TIME, milliseconds(cpu.elapsed()?))];
    hub.pause(EXTRA_MEASUREMENT_TIME);
    Ok(figures_with_label(STAGED_ROLLOUT_LABEL, &values))
}

pub(super) fn measure_values_delivery(
    options: &Options,
    hub: &mut ProcessUnderTest,
    sites: &Sites,
) -> io::Result<Vec<Figure>> {
    if is_route_missing_in_baseline(options, hub, VALUES_PATH) {
        return Ok(Vec::new());
    }
    let cpu = CpuTimer::start(hub.id())?;
    let started = Instant::now();
    apply_fleet_revision(options, hub, ("c", r#"values "all" { interval = "5m" }"#), &[])?;
    wait_for_sites(options, hub, sites, |status| status.with_values.len())?;
    let time = started.elapsed();
    hub.pause(EXTRA_MEASUREMENT_TIME);
    let cost = [
        (TIME, milliseconds(time)),
        (HUB_CPU_TIME, milliseconds(cpu.elapsed()?)),
        (RESIDENT_MEMORY, bytes_to_mib(hub.usage()?.resident)),
    ];
    let scraped = String::from_utf8_lossy(&hub.caller.get(VALUES_PATH)?).matches(values::METRIC_NAME).count();
    if scraped != options.sites * values::SERIES_PER_SITE {
        return Err(io::Error::other(format!("the hub has {scraped} values of {} sites", options.sites)));
    }
    Ok([figures_with_label(VALUES_DELIVERY_LABEL, &cost), measure_queries(options, hub, sites, VALUE_QUERIES)?]
        .concat())
}

pub(super) fn measure_fleet_queries(
    options: &Options,
    hub: &mut ProcessUnderTest,
    sites: &Sites,
) -> io::Result<Vec<Figure>> {
    measure_queries(options, hub, sites, FLEET_QUERIES)
}

fn is_route_missing_in_baseline(options: &Options, hub: &mut ProcessUnderTest, path: &str) -> bool {
    options.is_baseline && hub.caller.get(path).is_err_and(|error| error.to_string().contains(": 404 "))
}

fn measure_queries(
    options: &Options,
    hub: &mut ProcessUnderTest,
    sites: &Sites,
    queries: &[Query],
) -> io::Result<Vec<Figure>> {
    let mut found = Vec::new();
    for &(line, paths, expected) in queries {
        if is_route_missing_in_baseline(options, hub, paths[0]) {
            continue;
        }
        let messages = sites.status().messages;
        let cpu = CpuTimer::start(hub.id())?;
        let started = Instant::now();
        let mut times = Vec::new();
        let mut body = Vec::new();
        while times.len() < QUERY_REPETITIONS_MIN || started.elapsed() < QUERY_MEASUREMENT_DURATION_MIN {
            let sent = Instant::now();
            for path in paths {
                body = hub.caller.get(path)?;
            }
            times.push(milliseconds(sent.elapsed()));
        }
        let values = [
            (TIME, median(&times)),
            (HUB_CPU_TIME, milliseconds(cpu.elapsed()?) / times.len() as f64),
            (WORST_LATENCY, times.iter().copied().fold(0.0, f64::max)),
            (MESSAGES_TO_SITES, (sites.status().messages - messages) as f64),
        ];
        if !String::from_utf8_lossy(&body).contains(expected) {
            return Err(io::Error::other(format!("the response for {line:?} does not contain {expected:?}")));
        }
        found.extend(figures_with_label(line, &values));
    }
    Ok(found)
}
