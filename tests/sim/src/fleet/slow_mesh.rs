//! Mesh traffic between a hub and its sites: it outlasts a slow link and an outage, but no request waits for a dead site.

use std::time::Duration;

use serde_json::json;

use super::model::{Node, site_name};
use super::slow_uplink::{HUB, SITE};
use super::{Fleet, Plan, simulate};
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::federation::mesh_traffic::{ERROR_TIME_MAX, Exchange, MeshTraffic, SUCCESS_TIME_MAX};
use crate::federation::uplink_range::{ProgressChecks, UplinkConditions};
use crate::world::Report;

const HUB_CLIENT: Node = Node::Hub { subnet: 0, number: 3 };
const OTHER_SITE: Node = Node::Site { site: 1, device: 1, number: 0 };

/// The time in which a proxy learns the instances of its upstreams.
const STARTUP_TIME: Duration = Duration::from_secs(60);

/// The time in which a request reaches its service over a fast link.
const DELIVERY_TIME: Duration = Duration::from_secs(2);

fn plan(seed: u64) -> Plan {
    Plan { hub_is_cluster: seed % 2 == 1, has_mesh: true, ..Plan::default() }
}

/// Interrupts a site's uplink while all kinds of traffic cross it in both directions. Call outside a runtime.
pub fn run_outage(seed: u64) -> Report {
    simulate(seed, plan(seed), |fleet| {
        let hub = fleet.install_mesh()?;
        for (seconds, is_short) in [(35, false), (10, true)] {
            let mut calls = fleet.start_calls(&[&hub[..], &[SITE]].concat(), &Exchange::STREAMS, SUCCESS_TIME_MAX);
            let waiting = if is_short { &hub[..] } else { &[SITE] };
            calls.extend(fleet.start_calls(waiting, &[Exchange::LateResponse], SUCCESS_TIME_MAX));
            fleet.run_for(DELIVERY_TIME)?;
            fleet.set_offline_servers(vec![SITE]);
            fleet.run_for(Duration::from_secs(seconds))?;
            fleet.set_offline_servers(Vec::new());
            fleet.finish_calls(calls, &[101, 200])?;
        }
        Ok(())
    })
}

/// A site loses power after it has received requests. Call outside a runtime.
pub fn run_power_cut(seed: u64) -> Report {
    simulate(seed, plan(seed), |fleet| {
        let hub = fleet.install_mesh()?;
        fleet.calls_succeed(&hub, &[Exchange::Quick])?;
        let calls = fleet.start_calls(&hub, &[Exchange::LateResponse; 3], ERROR_TIME_MAX);
        fleet.run_for(DELIVERY_TIME)?;
        fleet.cut_power(&[SITE]);
        fleet.finish_calls(calls, &[503])
    })
}

/// Opens many connections at once, under conditions from the operating range. Call outside a runtime.
pub fn run_slow_link(seed: u64) -> Report {
    simulate(seed, plan(seed), |fleet| {
        let servers = [0, 1, 2].map(|number| Node::Hub { subnet: 0, number }.ip());
        UplinkConditions::from_seed(seed).connect(&fleet.ground, &servers, &[SITE.ip()]);
        fleet.install_mesh()?;
        fleet.install_site(1)?;
        fleet.start_upstreams(OTHER_SITE, &site_name(0))?;
        fleet.run_for(STARTUP_TIME)?;
        let exchanges = [&Exchange::STREAMS[..], &[Exchange::Quick, Exchange::LateResponse]].concat();
        (0..3).try_for_each(|_| fleet.calls_succeed(&[HUB, HUB_CLIENT, SITE, OTHER_SITE], &exchanges))
    })
}

impl Fleet {
    /// Lets a hub and a site call each other's services. Returns the hub's agents.
    fn install_mesh(&mut self) -> Result<Vec<Node>, String> {
        self.install_hub_and_one_site()?;
        self.install_client(HUB_CLIENT, HUB)?;
        let rules = r#"service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }"#;
        for (name, policy) in
            [("hub", json!({ "Rules": rules })), ("shops", json!({ "To": { "name": "shop-*" }, "Rules": rules }))]
        {
            self.send_management_request(&format!("PUT sites/policy/{name}"), policy.to_string())?;
        }
        self.start_services(HUB)?;
        self.start_services(SITE)?;
        self.eventually_succeeds(HUB, &format!("GET kv/device?dc={}", site_name(0)))?;
        let hub = self.nodes(|node| node.site().is_none());
        hub.iter().try_for_each(|node| self.start_upstreams(*node, &site_name(0)))?;
        self.start_upstreams(SITE, "hub")?;
        self.run_for(STARTUP_TIME).map(|()| hub)
    }
}
