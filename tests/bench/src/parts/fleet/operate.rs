//! Benchmarks operating a fleet from its hub: a change for all sites, and queries about all sites.

use std::io;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tokio::time::Instant;

use super::sites::Sites;
use super::{POLL_INTERVAL, figures_for_line};
use crate::options::Options;
use crate::report::{Figure, Metric, TIME, WORST_LATENCY, median};
use crate::subject::{ProcessUnderTest, Target};

/// The report line for the time from the start of `fleet apply` until 99% of the sites have the new value.
pub const FLEET_CHANGE_LINE: &str = "a 1 KiB change, until 99% of the sites have it";
/// The report line for `/v1/sites?failing&service=till`, which selects every 30th site.
pub const FAILING_SITES_QUERY_LINE: &str = "fleet query for one failing service";
/// The report line for `/v1/sites/summary`.
pub const FLEET_SUMMARY_LINE: &str = "fleet summary";
/// The report line for `/v1/sites`.
pub const SITE_LIST_LINE: &str = "list of all sites";

/// The WAN traffic per site in both directions, including IPv4 and UDP headers and the keepalives during the
/// measurement.
pub const WAN_BYTES: Metric = Metric { name: "WAN traffic", unit: "bytes per site" };
/// The requests and updates that sites received.
pub const MESSAGES_TO_SITES: Metric = Metric { name: "messages to sites", unit: "in all" };
const TIME_UNTIL_REPORTED: Metric = Metric { name: "until the hub shows 99%", unit: "ms" };

const TIMEOUT: Duration = Duration::from_secs(120);

/// The extra measurement time after a change, which covers the second report of each site and the last acknowledgments.
const TRAILING_TRAFFIC_WAIT: Duration = Duration::from_secs(3);

const QUERIES: usize = 20;

/// Applies a fleet revision in which one key's value is `character` repeated to 1 KiB.
fn apply_fleet_revision(options: &Options, hub: &ProcessUnderTest, character: &str) -> io::Result<()> {
    let (directory, value) = (tempfile::tempdir()?, character.repeat(1024));
    let text =
        format!(r#"assignment "all" {{ keys "config/" {{ values = {{ prices = "{value}", currency = "EUR" }} }} }}"#);
    std::fs::write(directory.path().join("fleet.hcl"), text)?;
    let mut command = Command::new(&options.lictor);
    let output = command
        .args(["fleet", "apply", "-detach", &format!("-http-addr={}", hub.api())])
        .arg(directory.path())
        .output()?;
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!("fleet apply failed: {}", String::from_utf8_lossy(&output.stderr)))),
    }
}

/// Waits until the hub shows that `count` sites have applied a revision.
fn wait_until_revision_reported(hub: &mut ProcessUnderTest, revision: u64, count: usize) -> io::Result<()> {
    let started = Instant::now();
    loop {
        let summary: Value = serde_json::from_slice(&hub.caller.get("/v1/sites/summary")?)?;
        if summary["Revisions"][revision.to_string()].as_u64() >= Some(count as u64) {
            return Ok(());
        }
        if started.elapsed() > TIMEOUT {
            return Err(io::Error::other(format!("the sites did not report revision {revision}: {summary}")));
        }
        hub.pause(5 * POLL_INTERVAL);
    }
}

/// Gives every site its first revision.
pub(super) fn apply_first_revision(options: &Options, hub: &mut ProcessUnderTest) -> io::Result<()> {
    apply_fleet_revision(options, hub, "a")?;
    wait_until_revision_reported(hub, 1, options.sites)
}

pub(super) fn measure_fleet_change(
    options: &Options,
    hub: &mut ProcessUnderTest,
    sites: &Sites,
) -> io::Result<Vec<Figure>> {
    let most = (options.sites * 99).div_ceil(100);
    let (bytes, started) = (sites.status().wan_bytes(), Instant::now());
    apply_fleet_revision(options, hub, "b")?;
    wait_until_revision_reported(hub, 2, most)?;
    let reported = started.elapsed();
    wait_until_revision_reported(hub, 2, options.sites)?;
    hub.pause(TRAILING_TRAFFIC_WAIT);
    let status = sites.status();
    let mut arrivals: Vec<Instant> = status.updated.values().copied().collect();
    arrivals.sort();
    let values = [
        (TIME, (arrivals[most - 1] - started).as_secs_f64() * 1e3),
        (TIME_UNTIL_REPORTED, reported.as_secs_f64() * 1e3),
        (WAN_BYTES, status.wan_bytes().saturating_sub(bytes) as f64 / options.sites as f64),
    ];
    Ok(figures_for_line(FLEET_CHANGE_LINE, &values))
}

pub(super) fn measure_fleet_queries(
    options: &Options,
    hub: &mut ProcessUnderTest,
    sites: &Sites,
) -> io::Result<Vec<Figure>> {
    let mut found = Vec::new();
    for (line, path) in [
        (FAILING_SITES_QUERY_LINE, "/v1/sites?failing&service=till"),
        (FLEET_SUMMARY_LINE, "/v1/sites/summary"),
        (SITE_LIST_LINE, "/v1/sites"),
    ] {
        let bytes = sites.status().wan_bytes();
        let (messages, mut times) = (sites.status().messages, Vec::new());
        for _ in 0..QUERIES {
            let sent = Instant::now();
            let body = hub.caller.get(path)?;
            times.push(sent.elapsed().as_secs_f64() * 1e3);
            if !String::from_utf8_lossy(&body).contains("till") {
                return Err(io::Error::other(format!("{path} does not show the failing service")));
            }
        }
        let status = sites.status();
        let values = [
            (TIME, median(&times)),
            (WORST_LATENCY, times.iter().copied().fold(0.0, f64::max)),
            (MESSAGES_TO_SITES, (status.messages - messages) as f64),
            (WAN_BYTES, status.wan_bytes().saturating_sub(bytes) as f64 / options.sites as f64),
        ];
        found.extend(figures_for_line(line, &values));
    }
    Ok(found)
}
