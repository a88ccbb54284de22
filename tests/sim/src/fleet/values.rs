//! Two scenarios for the values that health checks measure: the traffic that the values cause, and their delivery to
//! the hub during failures.

pub mod ledger;
mod receiver;

use std::time::Duration;

use agent_core::state::blob::BlobRef;
use agent_fleet_records::desired::{Assignment, Definition, Item, ItemKind, Revision};
use agent_fleet_records::values::{KEY_PREFIX, ValueRule};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use self::receiver::Receiver;
use super::idle::TRAFFIC_MEASUREMENT_STEP_MS_MAX;
use super::model::{Node, site_name};
use super::{Fault, Fleet, Outage, Plan, Site, SiteClock, simulate};
use crate::agents::hosts::{CHECK_ID_WITH_METRICS, METRICS_PER_CHECK};
use crate::federation::SECONDS_PER_DAY;
use crate::federation::api::ROOT_TOKEN;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::world::Report;

/// The warm-up time before traffic is measured. It lets the traffic of a rollout die down, including the connection
/// with which a site confirms the revision.
const WARM_UP_TIME: Duration = Duration::from_secs(1000);

/// How long traffic is measured. This is a common multiple of the reporting interval for values, and of the keepalive
/// intervals over QUIC and over TCP.
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(6600);

/// How much additional traffic the value reports may cause over QUIC, in megabytes per month.
///
/// The limit for TCP below is higher, because a batch of values needs more and larger packets over TCP.
const QUIC_MONTHLY_MEGABYTES_MAX: f64 = 5.0;
const TCP_MONTHLY_MEGABYTES_MAX: f64 = 13.0;

/// The reporting interval for values in the failure scenario, in seconds.
const SHORT_INTERVAL_S: u32 = 10;

/// The timeout for each wait. It allows for an election and a reconnection.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Measures how much traffic a site adds by reporting ten values at the default interval, over QUIC and over TCP. Writes the
/// results to the trace.
pub fn measure_value_traffic(seed: u64) -> Report {
    let mut plan = Plan::default();
    plan.sites[1].blocks_udp = true;
    simulate(seed, plan, Fleet::measure_value_traffic)
}

/// Checks the delivery of check values to the hub during failures. Cuts the uplink of a site whose clock is set to
/// 1970, stops servers of that site and of the hub, and removes another site.
pub fn run_value_delivery_with_failures(seed: u64) -> Report {
    let mut plan = Plan { hub_is_cluster: true, hub_has_acls: true, ..Plan::default() };
    plan.sites[0] = Site { is_cluster: true, has_acls: true, clock: SiteClock::In1970, ..Site::default() };
    simulate(seed, plan, Fleet::check_values_survive_failures)
}

fn to_json(value: Value) -> Vec<u8> {
    value.to_string().into_bytes()
}

impl Fleet {
    /// Rolls out a revision that registers the check `CHECK_ID_WITH_METRICS` on every node. If `interval_seconds` is
    /// set, the revision also makes the sites send that check's metrics to the hub at that interval. `base` is the
    /// number of the previous revision, or 0.
    fn configure_value_reporting(&mut self, interval_seconds: Option<u32>, base: u64) -> Result<(), String> {
        let body =
            json!({ "id": CHECK_ID_WITH_METRICS, "name": CHECK_ID_WITH_METRICS, "ttl": "24h", "status": "passing" });
        let check = to_json(json!(Definition { body, ..Definition::default() }));
        let mut contents = vec![(ItemKind::Check, CHECK_ID_WITH_METRICS.to_owned(), check)];
        if let Some(interval_seconds) = interval_seconds {
            let rule = ValueRule { interval_seconds, ..ValueRule::default() };
            contents.push((ItemKind::Prefix, KEY_PREFIX.to_owned(), Vec::new()));
            contents.push((ItemKind::Key, format!("{KEY_PREFIX}all"), to_json(json!(rule))));
        }
        let items = contents.iter().map(|(kind, name, bytes)| Item {
            kind: *kind,
            name: name.clone(),
            content: BlobRef::of(bytes),
        });
        let assignment = Assignment { name: "all".into(), items: items.collect(), ..Assignment::default() };
        let manifest = Revision::new(0, vec![assignment]).manifest();
        let blobs = contents.iter().map(|(_, _, bytes)| bytes).chain([&manifest]).map(|blob| STANDARD.encode(blob));
        self.send_management_request("PUT fleet/blobs", blobs.collect::<Value>().to_string())?;
        let revision = json!({ "Manifest": BlobRef::of(&manifest), "Base": base });
        let header = self.send_management_request("PUT fleet/revision", revision.to_string())?.json();
        let rollout = json!({ "Revision": header["ID"], "Base": base });
        self.send_management_request("PUT fleet/rollout", rollout.to_string()).map(drop)
    }

    /// Waits until each running hub server has current check values from exactly `nodes` nodes of `site`.
    fn wait_for_nodes_with_values(&mut self, site: usize, nodes: usize) -> Result<(), String> {
        let end_us = self.ground.clock.deadline_us(TIMEOUT);
        let label = format!("site=\"{}\"", site_name(site));
        let servers: Vec<Node> =
            self.hub_servers().into_iter().filter(|node| self.host(*node).life.is_some()).collect();
        for server in servers {
            loop {
                let body = self.request(server, ROOT_TOKEN, "GET sites/values", "")?.body;
                let is_value = |line: &&str| line.starts_with("lictor_check_") && line.contains(&label);
                let count = String::from_utf8_lossy(&body).lines().filter(is_value).count();
                if count == nodes * METRICS_PER_CHECK {
                    break;
                }
                if self.ground.clock.elapsed_us() > end_us {
                    return Err(format!(
                        "values: {} has {count} values with {label}, for {nodes} nodes",
                        server.name()
                    ));
                }
                self.run_for(Duration::from_secs(1))?;
            }
        }
        Ok(())
    }

    /// Checks that no hub server has gaps in its history of the metric values from `site`. Every series must have a
    /// value for each reporting interval in the last `span_s` seconds.
    fn check_history_has_no_gaps(&mut self, site: usize, span_s: u64) -> Result<(), String> {
        for server in self.hub_servers() {
            let view = self.request(server, ROOT_TOKEN, &format!("GET sites/values/{}", site_name(site)), "")?.json();
            for series in view["Series"].as_array().into_iter().flatten() {
                let ages: Vec<u64> =
                    series["AgesSeconds"].as_array().into_iter().flatten().filter_map(Value::as_u64).collect();
                let mut steps = ages.windows(2).filter(|pair| pair[0] <= span_s).map(|pair| pair[0] - pair[1]);
                if ages.first() < Some(&span_s) || steps.any(|step| step.abs_diff(SHORT_INTERVAL_S.into()) > 2) {
                    return Err(format!("values: {} has the ages {ages:?} for {}", server.name(), series["Labels"]));
                }
            }
        }
        Ok(())
    }

    /// Returns the traffic of the first two sites in megabytes per month.
    fn measure_monthly_traffic(&mut self) -> Result<[f64; 2], String> {
        self.run_for(WARM_UP_TIME)?;
        let net = self.ground.net.clone();
        let servers = [0, 1].map(|site| self.nodes(|node| node.site() == Some(site))[0]);
        let before = servers.map(|node| net.uplink_bytes(node.ip()));
        self.run_for(MEASUREMENT_PERIOD)?;
        let months = MEASUREMENT_PERIOD.as_secs_f64() / (30 * SECONDS_PER_DAY) as f64;
        Ok([0, 1].map(|site| (net.uplink_bytes(servers[site].ip()) - before[site]) as f64 / 1e6 / months))
    }

    fn measure_value_traffic(&mut self) -> Result<(), String> {
        self.install_hub_and_sites()?;
        self.cut_power(&self.nodes(|node| node.site() == Some(2)));
        self.step_ms_max = TRAFFIC_MEASUREMENT_STEP_MS_MAX;
        self.configure_value_reporting(None, 0)?;
        let idle = self.measure_monthly_traffic()?;
        self.wait_for_nodes_with_values(0, 0)?;
        self.configure_value_reporting(Some(ValueRule::default().interval_seconds), 1)?;
        let busy = self.measure_monthly_traffic()?;
        [0, 1].into_iter().try_for_each(|site| self.wait_for_nodes_with_values(site, 1))?;
        // With remote write, the hub's answer comes too late to carry the transport's acknowledgment.
        let receiver = Receiver::default();
        self.start_receiver(receiver.clone());
        self.inject(Fault::Down(Outage::Hub, Duration::ZERO), 0)?;
        self.wait_until_fault_ends()?;
        self.cut_power(&self.nodes(|node| node.site() == Some(2)));
        let written = self.measure_monthly_traffic()?;
        let written = [0, 1].map(|site| written[site] - idle[site]);
        if receiver.lock().series.len() != 2 * METRICS_PER_CHECK {
            return Err("values: the receiver lacks series".to_owned());
        }
        let [quic, tcp] = [0, 1].map(|site| busy[site] - idle[site]);
        let figures = format!(
            "MB per month for values: {quic:.1} over QUIC, {tcp:.1} over TCP (with remote write: {written:.1?}, idle: {idle:.1?})"
        );
        self.ground.trace.note(format_args!("{figures}"));
        if quic > QUIC_MONTHLY_MEGABYTES_MAX || tcp > TCP_MONTHLY_MEGABYTES_MAX {
            Err(format!("traffic: {figures}"))
        } else {
            Ok(())
        }
    }

    fn check_values_survive_failures(&mut self) -> Result<(), String> {
        self.install_hub_and_sites()?;
        self.configure_value_reporting(Some(SHORT_INTERVAL_S), 0)?;
        [(0, 3), (1, 1), (2, 1)]
            .into_iter()
            .try_for_each(|(site, nodes)| self.wait_for_nodes_with_values(site, nodes))?;
        self.run_for(Duration::from_secs(30))?;

        let started_us = self.ground.clock.elapsed_us();
        self.inject(Fault::StepClock(SiteClock::Ahead(400)), 1)?;
        self.inject(Fault::Down(Outage::Uplink, Duration::from_secs(120)), 0)?;
        self.wait_for_nodes_with_values(0, 0)?;
        self.wait_for_nodes_with_values(0, 3)?;
        let span_s = (self.ground.clock.elapsed_us() - started_us) / 1_000_000;
        [0, 1].into_iter().try_for_each(|site| self.check_history_has_no_gaps(site, span_s))?;

        self.send_management_request(&format!("DELETE site/{}", site_name(2)), "")?;
        self.wait_for_nodes_with_values(2, 0)?;
        self.start_outage(Outage::SiteLeader, 0)?;
        self.start_outage(Outage::Holder, 1)?;
        self.run_for(Duration::from_secs(60))?;
        [(0, 2), (1, 1)].into_iter().try_for_each(|(site, nodes)| self.wait_for_nodes_with_values(site, nodes))
    }
}
