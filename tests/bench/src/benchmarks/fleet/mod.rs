//! Benchmarks a hub with thousands of site connections: while it is idle, during fleet operations, after a crash, and
//! after it loses one of its three servers.

pub mod operate;
mod sites;
mod state;
mod values;

use std::io;
use std::process::Command;
use std::time::Duration;

use agent_core::ca::invitation::Invitation;
use agent_uplink::Transport;
use tokio::time::Instant;

use self::sites::{Connection, Sites};
use crate::cluster::Cluster;
use crate::options::{Options, SystemKind};
use crate::process::peak_resident_bytes;
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{
    CONNECTION_COUNT, CPU_PERCENT, Figure, MEMORY_PER_ITEM, Metric, RESIDENT_MEMORY, TIME, WORST_LATENCY, bytes_to_mib,
};

/// The report label for one idle hub server with all sites connected.
pub const IDLE_HUB_LABEL: &str = "hub with idle sites";
/// The report label for the time from killing the hub until the last site has reconnected.
pub const HUB_RESTART_LABEL: &str = "kill -9 and restart of the hub, until all sites are back";
/// The report label for the time from killing a hub server until all its sites have moved to other servers.
pub const HUB_SERVER_LOSS_LABEL: &str = "kill -9 of the leader of 3 hub servers, until its sites have moved";

/// The peak resident memory since the process started.
pub const PEAK_RESIDENT_MEMORY: Metric = Metric { name: "peak resident memory", unit: "MiB" };
/// Local requests that failed while sites were reconnecting.
pub const FAILED_LOCAL_REQUESTS: Metric = Metric { name: "failed local requests", unit: "requests" };
/// The number of sites that lost their connection to a hub server even though that server was still running.
pub const DROPPED_SITES: Metric = Metric { name: "dropped by a running server", unit: "sites" };
/// Sites that were connected to the killed server.
pub const MOVED_SITES: Metric = Metric { name: "moved", unit: "sites" };
const SITES_OVER_TCP: Metric = Metric { name: "fell back to TCP", unit: "sites" };

/// How long the hub is left idle after setup, before a measurement starts or a server is killed.
const HUB_SETTLE_DELAY: Duration = Duration::from_secs(5);
/// The duration of the idle measurement. It equals the keepalive interval, so every site sends one keepalive during the
/// measurement.
const IDLE_PERIOD: Duration = agent_uplink::KEEP_ALIVE_DEFAULT;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `serve-sites INVITATION COUNT`: connects simulated sites to the hub that issued the invitation, until the
/// process is killed.
pub fn serve_sites(mut arguments: impl Iterator<Item = String>) -> io::Result<bool> {
    let invitation = arguments.next().and_then(|text| Invitation::parse_site_invitation(&text));
    let parsed = invitation.zip(arguments.next().and_then(|text| text.parse().ok()));
    let (invitation, count) =
        parsed.ok_or_else(|| io::Error::other("serve-sites needs a site invitation and a count"))?;
    let _sites = Sites::start(count, &invitation)?;
    loop {
        std::thread::park();
    }
}

/// Measures a hub of one server.
pub fn measure_one_server_hub(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut hub = ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?;
    let empty = hub.usage()?;
    let sites = enroll_sites(options, &hub)?;
    let enrolled = Instant::now();
    operate::apply_first_revision(options, &mut hub)?;
    hub.pause(HUB_SETTLE_DELAY);
    let before = hub.usage()?;
    hub.pause(IDLE_PERIOD);
    let after = hub.usage()?;
    let operations = [
        operate::measure_change_for_all_sites(options, &mut hub, &sites)?,
        operate::measure_staged_rollout(options, &mut hub, &sites)?,
        operate::measure_fleet_queries(options, &mut hub, &sites)?,
        operate::measure_values_delivery(options, &mut hub, &sites)?,
    ];
    // The memory and CPU figures below were sampled earlier, while the hub was idle. The connections are counted only
    // now, after the fleet operations, so that the counts also reveal any connections that the operations broke.
    let idle = [
        (CONNECTION_COUNT, count_connections(&sites, |_| true) as f64),
        (DROPPED_SITES, (options.sites - count_connections(&sites, |connection| connection.since <= enrolled)) as f64),
        (SITES_OVER_TCP, count_connections(&sites, |connection| connection.transport == Transport::Tcp) as f64),
        (RESIDENT_MEMORY, bytes_to_mib(after.resident)),
        (MEMORY_PER_ITEM, after.anonymous.saturating_sub(empty.anonymous) as f64 / 1024.0 / options.sites as f64),
        (CPU_PERCENT, 100.0 * (after.cpu - before.cpu).div_duration_f64(IDLE_PERIOD)),
    ];
    let restart = measure_hub_restart(options, &mut hub, &sites)?;
    Ok([figures_with_label(IDLE_HUB_LABEL, &idle), operations.concat(), restart].concat())
}

fn measure_hub_restart(options: &Options, hub: &mut ProcessUnderTest, sites: &Sites) -> io::Result<Vec<Figure>> {
    let killed = Instant::now();
    hub.crash_and_restart(options)?;
    hub.wait_for_leadership()?;
    let mut failed = 0;
    let mut worst = Duration::ZERO;
    while !are_all_sites_connected(options, sites, killed, |connection| connection.since > killed)? {
        let sent = Instant::now();
        failed += u32::from(hub.caller.put("/v1/kv/local", b"x").is_err());
        failed += u32::from(hub.caller.get("/v1/kv/local").is_err());
        worst = worst.max(sent.elapsed());
        hub.pause(POLL_INTERVAL);
    }
    let values = [
        (TIME, killed.elapsed().as_secs_f64() * 1e3),
        (FAILED_LOCAL_REQUESTS, failed.into()),
        (WORST_LATENCY, worst.as_secs_f64() * 1e3),
        (SITES_OVER_TCP, count_connections(sites, |connection| connection.transport == Transport::Tcp) as f64),
        (PEAK_RESIDENT_MEMORY, bytes_to_mib(peak_resident_bytes(hub.id())?)),
    ];
    Ok(figures_with_label(HUB_RESTART_LABEL, &values))
}

/// Measures a hub of three servers that loses its leader.
pub fn measure_three_server_hub(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut cluster = Cluster::start_and_wait(options, kind, LaunchMode::FastRaft, 0)?;
    let sites = enroll_sites(options, &cluster.servers[0])?;
    cluster.servers[0].pause(HUB_SETTLE_DELAY);
    let leader = cluster.leader()?;
    let victim = cluster.servers.remove(leader);
    let address = victim.address;
    let killed = Instant::now();
    let moved = count_connections(&sites, |connection| connection.server == address);
    victim.kill()?;
    while !are_all_sites_connected(options, &sites, killed, |connection| connection.server != address)? {
        cluster.servers[0].pause(POLL_INTERVAL);
    }
    let dropped = count_connections(&sites, |connection| connection.since > killed).saturating_sub(moved);
    Ok(figures_with_label(
        HUB_SERVER_LOSS_LABEL,
        &[(TIME, killed.elapsed().as_secs_f64() * 1e3), (MOVED_SITES, moved as f64), (DROPPED_SITES, dropped as f64)],
    ))
}

/// Connects all sites with one invitation.
fn enroll_sites(options: &Options, hub: &ProcessUnderTest) -> io::Result<Sites> {
    let flags = [format!("-http-addr={}", hub.api()), format!("-uses={}", options.sites)];
    let output = Command::new(&options.lictor).args(["invite", "-site", "-names=shop-*"]).args(flags).output()?;
    let invitation =
        String::from_utf8_lossy(&output.stdout).split_whitespace().find_map(Invitation::parse_site_invitation);
    let failure = || io::Error::other(format!("invite -site failed: {}", String::from_utf8_lossy(&output.stderr)));
    let sites = Sites::start(options.sites, &invitation.ok_or_else(failure)?)?;
    let started = Instant::now();
    while !are_all_sites_connected(options, &sites, started, |_| true)? {
        hub.pause(POLL_INTERVAL);
    }
    Ok(sites)
}

/// Returns whether every site has a connection that satisfies the condition. Fails once [`phase_timeout`] has passed
/// since `started`.
fn are_all_sites_connected(
    options: &Options,
    sites: &Sites,
    started: Instant,
    matches: impl Fn(&Connection) -> bool,
) -> io::Result<bool> {
    let missing = options.sites - count_connections(sites, matches);
    let timeout = phase_timeout(options);
    if missing > 0 && started.elapsed() > timeout {
        let cause = &sites.status().last_error;
        return Err(io::Error::other(format!("{missing} sites did not connect within {timeout:?}: {cause}")));
    }
    Ok(missing == 0)
}

/// The time after which a phase fails. It grows with the fleet, because a hub limits its rate of handshakes.
fn phase_timeout(options: &Options) -> Duration {
    Duration::from_secs(120) + Duration::from_millis(20) * options.sites as u32
}

fn count_connections(sites: &Sites, matches: impl Fn(&Connection) -> bool) -> usize {
    sites.status().connections.values().filter(|connection| matches(connection)).count()
}

fn figures_with_label(line: &'static str, values: &[(Metric, f64)]) -> Vec<Figure> {
    values.iter().map(|&(metric, value)| Figure { line, metric, value }).collect()
}
