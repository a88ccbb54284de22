//! Scenarios for NAT probes. A site uses these probes to find out how soon its NAT drops the mapping of an idle UDP
//! flow.

use std::time::Duration;

use serde_json::json;

use super::checks::RECONNECT_TIME_LIMIT;
use super::idle::{OFFLINE_DETECTION_TIMEOUT, TRAFFIC_MEASUREMENT_STEP_MS_MAX};
use super::model::{Node, site_name};
use super::{Fleet, Plan, simulate};
use crate::agents::nat::PublicPorts;
use crate::federation::SECONDS_PER_DAY;
use crate::federation::driver::Driver;
use crate::federation::host::Address;
use crate::world::Report;

/// A site's NAT behavior and `keep_alive` setting, and the expected result after the site has adapted to the NAT.
struct Case {
    timeout_s: u64,
    ports: PublicPorts,
    keep_alive: &'static str,
    transport: &'static str,
    interval_s: u64,
    monthly_megabytes_max: u64,
}

/// One case for each installed site.
const CASES: [Case; 3] = [
    Case {
        timeout_s: 20,
        ports: PublicPorts::Changing,
        keep_alive: "25s",
        transport: "tcp",
        interval_s: 55,
        monthly_megabytes_max: 35,
    },
    Case {
        timeout_s: 10,
        ports: PublicPorts::Kept,
        keep_alive: "25s",
        transport: "tcp",
        interval_s: 55,
        monthly_megabytes_max: 35,
    },
    Case {
        timeout_s: 60,
        ports: PublicPorts::Changing,
        keep_alive: "80s",
        transport: "quic",
        interval_s: 55,
        monthly_megabytes_max: 8,
    },
];

/// How long the sites have to adapt to their NATs. This time covers several probes, because other traffic makes some
/// probes inconclusive.
const ADAPTATION_TIME: Duration = Duration::from_secs(400);

/// How long traffic is measured: six keepalive intervals.
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(330);

/// How long no requests are sent. This period is longer than the short NAT timeouts, and shorter than the adapted
/// keepalive interval.
const NO_REQUESTS_PERIOD: Duration = Duration::from_secs(45);

/// The time limit for reading from the sites. It is short, because a read must not wait for a site's next keepalive.
const READ_TIME_MAX_US: u64 = 2_000_000;

/// The time from connecting until a site's first probe is pending: the site has sent the probe, but the hub has not
/// responded yet.
const TIME_UNTIL_PROBE_PENDING: Duration = Duration::from_secs(6);

/// Cuts the power of a site while its probe is pending. Checks that the hub lists the site as offline within the usual
/// time.
pub fn run_power_cut_during_probe(seed: u64) -> Report {
    simulate(seed, Plan::default(), |fleet| {
        fleet.install()?;
        fleet.run_for(TIME_UNTIL_PROBE_PENDING)?;
        let newest = CASES.len() - 1;
        fleet.cut_power(&fleet.nodes(|node| node.site() == Some(newest)));
        fleet.run_for(OFFLINE_DETECTION_TIMEOUT)?;
        fleet.check_listed_offline(newest)
    })
}

/// Lets the sites adapt to their NATs. Then checks each site's traffic, and checks that the hub still reaches every
/// site.
pub fn run_short_nat_timeouts(seed: u64) -> Report {
    simulate(seed, Plan::default(), Fleet::check_sites_adapt_to_their_nats)
}

impl Fleet {
    fn check_sites_adapt_to_their_nats(&mut self) -> Result<(), String> {
        self.install()?;
        let servers = self.nodes(|node| node.site().is_some());
        self.cut_power(&servers);
        for host in &mut self.hosts {
            let Some(case) = host.node.site().map(|site| &CASES[site]) else { continue };
            host.config["wan"]["keep_alive"] = json!(case.keep_alive);
            self.ground.net.set_nat_timeout(host.node.ip(), Duration::from_secs(case.timeout_s), case.ports);
        }
        self.boot_stopped_hosts();
        self.check(RECONNECT_TIME_LIMIT)?;
        self.run_for(ADAPTATION_TIME)?;
        self.check_adapted_traffic(&servers)?;
        self.read_from_each_site()?;
        self.run_for(NO_REQUESTS_PERIOD)?;
        match self.read_from_each_site()? {
            0..READ_TIME_MAX_US => Ok(()),
            time_us => Err(format!("keepalive: reading from the silent sites took {time_us} microseconds")),
        }
    }

    /// Checks the traffic of each site's server, and the hub's listing of each site.
    fn check_adapted_traffic(&mut self, servers: &[Node]) -> Result<(), String> {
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
