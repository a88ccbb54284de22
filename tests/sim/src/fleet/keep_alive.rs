//! Scenarios for NAT probes. A site uses these probes to find out how soon its NAT drops the mapping of an idle UDP
//! flow.

use std::time::Duration;

use serde_json::json;

use super::checks::RECONNECT_TIME_LIMIT;
use super::idle::{OFFLINE_DETECTION_TIMEOUT, TRAFFIC_MEASUREMENT_STEP_MS_MAX};
use super::model::{Node, site_name};
use super::{Fleet, Plan, simulate};
use crate::agents::nat::PortAllocation;
use crate::federation::SECONDS_PER_DAY;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::world::Report;

/// A site's NAT behavior and `keep_alive` setting, and the expected result after the site has adapted to the NAT.
struct NatCase {
    timeout_s: u64,
    ports: PortAllocation,
    keep_alive: &'static str,
    transport: &'static str,
    interval_s: u64,
    monthly_megabytes_max: u64,
}

/// One case for each installed site.
const CASES: [NatCase; 3] = [
    NatCase {
        timeout_s: 20,
        ports: PortAllocation::Changing,
        keep_alive: "25s",
        transport: "tcp",
        interval_s: 55,
        monthly_megabytes_max: 35,
    },
    NatCase {
        timeout_s: 10,
        ports: PortAllocation::Kept,
        keep_alive: "25s",
        transport: "tcp",
        interval_s: 55,
        monthly_megabytes_max: 35,
    },
    NatCase {
        timeout_s: 60,
        ports: PortAllocation::Changing,
        keep_alive: "80s",
        transport: "quic",
        interval_s: 55,
        monthly_megabytes_max: 8,
    },
];

/// How long the sites have to adapt their keepalives to their NATs.
///
/// A site sends probes to measure its NAT's timeout. Other traffic during a probe can spoil the measurement, so this
/// time allows for several probes.
const TIME_TO_ADAPT_TO_NAT: Duration = Duration::from_secs(400);

/// How long traffic is measured: six keepalive intervals.
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(330);

/// How long the scenario leaves the sites idle before it checks that they are still reachable.
///
/// This is long enough for the NATs with short timeouts in `CASES` (10 and 20 seconds) to drop their UDP mappings. It
/// is also shorter than the sites' keepalive interval (55 seconds), so that the sites can stay silent for the whole
/// period.
const QUIET_PERIOD: Duration = Duration::from_secs(45);

/// The time limit for reading from the sites. It is short, because a read must not wait for a site's next keepalive.
const READ_TIME_MAX_US: u64 = 2_000_000;

/// How long to wait after a site has connected, so that the site has sent its first NAT probe but the hub has not yet
/// responded.
const FIRST_PROBE_WAIT_TIME: Duration = Duration::from_secs(6);

/// Cuts the power of a site while the hub has not yet responded to the site's NAT probe. Checks that the hub still
/// lists the site as offline within `OFFLINE_DETECTION_TIMEOUT`.
pub fn run_power_cut_during_probe(seed: u64) -> Report {
    simulate(seed, Plan::default(), |fleet| {
        fleet.install_hub_and_sites()?;
        fleet.run_for(FIRST_PROBE_WAIT_TIME)?;
        let newest = CASES.len() - 1;
        fleet.cut_power(&fleet.nodes(|node| node.site() == Some(newest)));
        fleet.run_for(OFFLINE_DETECTION_TIMEOUT)?;
        fleet.check_site_is_listed_as_offline(newest)
    })
}

/// Lets the sites adapt to their NATs. Then checks each site's traffic, and checks that the hub still reaches every
/// site.
pub fn run_short_nat_timeouts(seed: u64) -> Report {
    simulate(seed, Plan::default(), Fleet::check_sites_adapt_to_their_nats)
}

impl Fleet {
    fn check_sites_adapt_to_their_nats(&mut self) -> Result<(), String> {
        self.install_hub_and_sites()?;
        let servers = self.nodes(|node| node.site().is_some());
        self.cut_power(&servers);
        for host in &mut self.hosts {
            let Some(case) = host.node.site().map(|site| &CASES[site]) else { continue };
            host.config["wan"]["keep_alive"] = json!(case.keep_alive);
            self.ground.net.set_nat_timeout(host.node.ip(), Duration::from_secs(case.timeout_s), case.ports);
        }
        self.boot_stopped_hosts();
        self.check_recovery(RECONNECT_TIME_LIMIT)?;
        self.run_for(TIME_TO_ADAPT_TO_NAT)?;
        self.check_traffic_and_keepalives(&servers)?;
        self.read_from_each_site()?;
        self.run_for(QUIET_PERIOD)?;
        match self.read_from_each_site()? {
            0..READ_TIME_MAX_US => Ok(()),
            time_us => Err(format!("keepalive: reading from the silent sites took {time_us} microseconds")),
        }
    }

    /// Checks that each site's traffic stays within its monthly limit. Also checks that the hub lists each site with
    /// the expected transport and keepalive interval, and with a nonzero traffic count.
    fn check_traffic_and_keepalives(&mut self, servers: &[Node]) -> Result<(), String> {
        let before: Vec<_> = servers.iter().map(|node| self.ground.net.uplink_bytes(node.ip())).collect();
        self.step_ms_max = TRAFFIC_MEASUREMENT_STEP_MS_MAX;
        self.run_for(MEASUREMENT_PERIOD)?;
        for (site, case) in CASES.iter().enumerate() {
            let bytes = (self.ground.net.uplink_bytes(servers[site].ip()) - before[site]) as u64;
            let monthly_bytes = bytes * 30 * SECONDS_PER_DAY.cast_unsigned() / MEASUREMENT_PERIOD.as_secs();
            let view = self.read_site(site)?;
            if monthly_bytes > case.monthly_megabytes_max * 1_000_000
                || view["Transport"] != case.transport
                || view["KeepAliveSeconds"] != case.interval_s
                || view["BytesThisMonth"].as_u64().is_none_or(|counted| counted == 0)
            {
                return Err(format!("keepalive: a site uses {monthly_bytes} bytes a month, and the hub shows {view}"));
            }
        }
        Ok(())
    }

    /// Returns how many microseconds the hub needs to read from all sites in turn.
    fn read_from_each_site(&mut self) -> Result<u64, String> {
        let started_us = self.ground.clock.elapsed_us();
        for site in 0..CASES.len() {
            self.send_management_request(&format!("GET kv/device?consistent&dc={}", site_name(site)), "")?;
        }
        Ok(self.ground.clock.elapsed_us() - started_us)
    }
}
