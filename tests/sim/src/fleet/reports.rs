//! Two scenarios for the status reports that sites send to the hub. One measures the traffic that the reports cause.
//! The other checks the hub's view of its sites after failures.

use std::time::Duration;

use agent_core::state::State;
use agent_fleet_records::report::{ReportRecords, SavedReport};
use serde_json::{Value, json};

use super::idle::TRAFFIC_MEASUREMENT_STEP_MS_MAX;
use super::model::{Device, Node, site_name};
use super::{Fleet, Plan, Site, simulate};
use crate::federation::SECONDS_PER_DAY;
use crate::federation::api::ROOT_TOKEN;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::world::Report;

const SERVICE_COUNT: usize = 40;

/// How long the flapping check keeps each status. This interval is not a divisor of the longest report interval, so
/// that the flapping is not in step with the reports.
const FLAP_INTERVAL: Duration = Duration::from_secs(7);

/// The warm-up time before traffic is measured. During this time, the report interval grows to its maximum.
const WARM_UP_TIME: Duration = Duration::from_secs(600);
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(1200);

/// The time limit for each condition that a scenario waits for. It allows for an election, a reconnection and the
/// longest interval between two reports of a site.
const TIMEOUT: Duration = Duration::from_secs(400);

/// Measures the monthly traffic of an idle site and of a site with a flapping check. Writes the results to the trace.
pub fn measure_status_report_traffic(seed: u64) -> Report {
    simulate(seed, Plan::default(), Fleet::measure_traffic)
}

/// Restarts servers of a site and of the hub, and removes a site.
pub fn run_reporting_with_failures(seed: u64) -> Report {
    let mut plan = Plan { hub_is_cluster: true, hub_has_acls: true, ..Plan::default() };
    plan.sites[0] = Site { is_cluster: true, has_acls: true, ..Site::default() };
    simulate(seed, plan, Fleet::check_reports_survive_failures)
}

impl Fleet {
    fn require_admitted_device(&self, site: usize) -> Result<Device, String> {
        self.admitted_device_of_site(site).ok_or_else(|| format!("reports: {} is not admitted", site_name(site)))
    }

    /// Registers a service on a node without an agent.
    fn set_service(&mut self, device: &Device, name: &str, status: &str) -> Result<(), String> {
        let output = format!("{} {}", self.ground.clock.elapsed_us(), "connection refused ".repeat(50));
        let check = json!({"CheckID": name, "Name": name, "ServiceID": name, "Status": status, "Output": output});
        let body = json!({"Node": "counter", "Address": "192.0.2.1", "Service": {"Service": name}, "Check": check});
        self.request(device.servers[0], device.token, "PUT catalog/register", body.to_string()).map(drop)
    }

    /// Waits until every hub server shows the `expected` values for a site. Each value is paired with a JSON pointer
    /// into the hub's response.
    fn wait_for_site_values(&mut self, site: usize, expected: &[(&str, Value)]) -> Result<(), String> {
        let end_us = self.ground.clock.deadline_us(TIMEOUT);
        for node in self.hub_servers() {
            loop {
                let view = self.request(node, ROOT_TOKEN, &format!("GET site/{}", site_name(site)), "")?.json();
                if expected.iter().all(|(pointer, value)| view.pointer(pointer) == Some(value)) {
                    break;
                }
                if self.ground.clock.elapsed_us() > end_us {
                    return Err(format!("reports: {} shows {view}, expected {expected:?}", node.name()));
                }
                self.run_for(Duration::from_secs(1))?;
            }
        }
        Ok(())
    }

    fn flap_check_status(&mut self, device: &Device, time: Duration) -> Result<(), String> {
        let end_us = self.ground.clock.deadline_us(time);
        for status in ["critical", "passing"].into_iter().cycle() {
            if self.ground.clock.elapsed_us() >= end_us {
                break;
            }
            self.set_service(device, "service-number-7", status)?;
            self.run_for(FLAP_INTERVAL)?;
        }
        Ok(())
    }

    fn measure_traffic(&mut self) -> Result<(), String> {
        self.install_hub_and_sites()?;
        let devices = [self.require_admitted_device(0)?, self.require_admitted_device(1)?];
        self.cut_power(&self.require_admitted_device(2)?.servers);
        for (device, number) in devices.iter().flat_map(|device| (0..SERVICE_COUNT).map(move |number| (device, number)))
        {
            self.set_service(device, &format!("service-number-{number}"), "passing")?;
        }
        self.flap_check_status(&devices[1], WARM_UP_TIME)?;
        self.wait_for_site_values(0, &[("/Report/ServiceCount", json!(SERVICE_COUNT))])?;
        let net = self.ground.net.clone();
        let hub = self.hub_servers()[0];
        let bytes = || devices.each_ref().map(|device| net.uplink_bytes(device.servers[0].ip()));
        let saved = |state: &State| {
            [0, 1].map(|site| SavedReport::decode(&*state.report_document(&site_name(site))?).map(|saved| saved.streak))
        };
        let before = bytes();
        let saved_before = self.read_state(hub, saved);
        let started_us = self.ground.clock.elapsed_us();
        self.step_ms_max = TRAFFIC_MEASUREMENT_STEP_MS_MAX;
        self.flap_check_status(&devices[1], MEASUREMENT_PERIOD)?;
        let months = (self.ground.clock.elapsed_us() - started_us) as f64 / 1e6 / (30 * SECONDS_PER_DAY) as f64;
        let [idle, flapping] = [0, 1].map(|site| (bytes()[site] - before[site]) as f64 / 1e6 / months);
        self.ground.trace.note(format_args!("MB per month: {idle:.1} idle, {flapping:.1} with a flapping check"));
        if idle >= 20.0 || flapping >= 40.0 || flapping <= idle {
            return Err(format!("traffic: {idle:.1} MB per month idle, and {flapping:.1} MB with a flapping check"));
        }
        let streaks = self.read_state(hub, saved);
        if streaks[0] != saved_before[0] || streaks[1].is_none_or(|writes| writes > 6) {
            return Err(format!("writes: the hub saved the reports {streaks:?} times, after {saved_before:?}"));
        }
        self.set_service(&devices[1], "service-number-7", "warning")?;
        self.wait_for_site_values(1, &[("/Health", json!("warning"))])
    }

    fn restart(&mut self, nodes: &[Node]) {
        self.cut_power(nodes);
        self.hosts.iter_mut().filter(|host| nodes.contains(&host.node)).for_each(|host| host.boot(&self.ground));
    }

    fn check_reports_survive_failures(&mut self) -> Result<(), String> {
        self.install_hub_and_sites()?;
        let till = || ("/Report/Problems/0/Service", json!("till"));
        for site in 0..3 {
            self.wait_for_site_values(site, &[("/Health", json!("passing")), ("/Report/Converged", json!(true))])?;
        }
        // Give the hub time to save the first reports, so that the next reports must replace saved reports.
        self.run_for(Duration::from_secs(30))?;
        for site in 0..3 {
            self.set_service(&self.require_admitted_device(site)?, "till", "critical")?;
            self.wait_for_site_values(site, &[till()])?;
        }

        let leader = self.read_site(0)?["Device"]["Node"].clone();
        self.cut_power(&[self.nodes(|node| leader == node.name()), self.require_admitted_device(1)?.servers].concat());
        self.wait_for_site_values(0, &[("/Report/Problems/0/Node", leader), ("/Report/ProblemCount", json!(2))])?;
        self.wait_for_site_values(1, &[("/Status", json!("offline")), till()])?;

        self.send_management_request(&format!("DELETE site/{}", site_name(2)), "")?;
        self.wait_for_site_values(2, &[("/Report", Value::Null)])?;
        self.run_for(Duration::from_secs(40))?;
        self.restart(&self.hub_servers());
        self.wait_for_site_values(1, &[("/Status", json!("offline")), till()])?;
        self.wait_for_site_values(0, &[("/Status", json!("online")), ("/Report/ProblemCount", json!(2))])?;
        match self.read_state(self.hub_servers()[0], |state| state.report_document(&site_name(2))) {
            Some(_) => Err("reports: the hub still stores the report of a removed site".to_owned()),
            None => Ok(()),
        }
    }
}
