//! A hub tells a slow site from a dead one: work completes at the first, and requests to the second fail soon.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use super::model::{Node, site_name};
use super::{Fleet, Plan, simulate};
use crate::agents::clients::request_with_timeout;
use crate::agents::shared_client_state::CLIENT_IP;
use crate::agents::slow_links::LinkConditions;
use crate::agents::sockets::HostNetwork;
use crate::client::Client;
use crate::federation::checks::check_equal;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::federation::uplink_range::{ProgressChecks, UplinkConditions};
use crate::world::Report;

pub(super) const HUB: Node = Node::Hub { subnet: 0, number: 0 };
pub(super) const SITE: Node = Node::Site { site: 0, device: 0, number: 0 };
const SITE_CLIENT: Node = Node::Site { site: 0, device: 0, number: 3 };

const GATEWAY_PORT: u16 = 8080;
const GATEWAY_RESPONSE_TIME_MAX: Duration = Duration::from_secs(25);

/// Joins a site, queries it, and delivers a plugin and a release, under conditions from the operating range. Call
/// outside a runtime.
pub fn run(seed: u64) -> Report {
    let mut plan = Plan { hub_is_cluster: seed % 3 == 1, ..Plan::default() };
    plan.sites[0].blocks_udp = seed % 5 == 4;
    simulate(seed, plan, |fleet| {
        let conditions = UplinkConditions::from_seed(seed);
        let site = site_name(0);
        let hub: Vec<IpAddr> = (0..3).map(|number| Node::Hub { subnet: 0, number }.ip()).collect();
        conditions.connect(&fleet.ground, &hub, &[SITE.ip()]);
        fleet.install_hub_and_one_site()?;
        let query = json!({ "Name": "till", "Service": { "Service": "till", "Failover": { "Datacenters": [site] } } });
        fleet.send_management_request("POST query", query.to_string())?;
        fleet.hosts.iter().for_each(|host| host.disks.set_flush_latency(conditions.flush));
        for server in fleet.hub_servers() {
            fleet.eventually_succeeds(server, &format!("GET kv/device?dc={site}"))?;
            fleet.succeeds(server, "GET query/till/execute", "")?;
        }
        fleet.transfers_largest_value(fleet.random.pick(&fleet.hub_servers()), "largest", &site)?;
        super::rollout::release::deliver_plugin_and_release(fleet, SITE)
    })
}

/// A hub's gateway has an open connection to a site that loses power. Call outside a runtime.
pub fn run_gateway_to_dead_site(seed: u64) -> Report {
    simulate(seed, Plan { hub_is_cluster: seed % 2 == 1, has_mesh: true, ..Plan::default() }, |fleet| {
        fleet.install_hub_and_one_site()?;
        fleet.publish_site_api_through_gateways()?;
        for server in fleet.hub_servers() {
            check_equal(server, "status", &fleet.gateway_status(server)?, &Some(200))?;
        }
        fleet.cut_power(&[SITE]);
        for server in fleet.hub_servers() {
            let status = fleet.gateway_status(server)?;
            check_equal(server, "class of the status", &status.map(|status| status / 100), &Some(5))?;
        }
        Ok(())
    })
}

/// Transfers the largest value over TCP, which is slowest at the limit of the operating range. Call outside a runtime.
pub fn run_largest_value_over_tcp(seed: u64) -> Report {
    let mut plan = Plan::default();
    plan.sites[0].blocks_udp = true;
    simulate(seed, plan, |fleet| {
        UplinkConditions::from_seed(0).connect(&fleet.ground, &[HUB.ip()], &[SITE.ip()]);
        fleet.install_hub_and_one_site()?;
        fleet.eventually_succeeds(HUB, &format!("GET kv/device?dc={}", site_name(0)))?;
        fleet.transfers_largest_value(HUB, "largest", &site_name(0))
    })
}

/// A client agent with a fast link to its server contacts a hub behind the worst link. Call outside a runtime.
pub fn run_hub_contact_of_client(seed: u64) -> Report {
    simulate(seed, Plan::default(), |fleet| {
        UplinkConditions::from_seed(0).connect(&fleet.ground, &[HUB.ip()], &[SITE.ip()]);
        fleet.install_hub_and_one_site()?;
        fleet.install_client(SITE_CLIENT, SITE)?;
        fleet.eventually_succeeds(HUB, &format!("GET kv/device?dc={}", site_name(0)))?;
        let request = format!("GET internal/hub-contact/{}", SITE_CLIENT.name());
        (0..100).try_for_each(|_| fleet.succeeds(SITE_CLIENT, &request, "").map(drop))
    })
}

/// A hub collects the diagnostics of a client agent that has the worst link to its server. Call outside a runtime.
pub fn run_diagnostics_of_slow_client(seed: u64) -> Report {
    simulate(seed, Plan::default(), |fleet| {
        fleet.install_hub_and_one_site()?;
        fleet.install_client(SITE_CLIENT, SITE)?;
        fleet.ground.net.set_link(&[SITE.ip()], &[SITE_CLIENT.ip()], LinkConditions::WORST_UPLINK);
        fleet.run_for(Duration::from_secs(120))?;
        let request = format!("GET site/{}/agent/doctor?node={}", site_name(0), SITE_CLIENT.name());
        (0..5).try_for_each(|_| {
            let nodes = fleet.succeeds(HUB, &request, "")?.json();
            check_equal(SITE_CLIENT, "error", &nodes[0]["Error"].as_str().unwrap_or_default(), &"")
        })
    })
}

impl Fleet {
    pub(super) fn install_client(&mut self, client: Node, server: Node) -> Result<(), String> {
        let invitation = self.request(server, "", "PUT operator/invitation", "{}")?.json();
        let mut host = self.new_host(client);
        let config = host.config.as_object_mut().expect("an object");
        config
            .retain(|key, _| !["server", "bootstrap", "retry_join_wan", "advertise_addr_wan"].contains(&key.as_str()));
        host.config["retry_join"] = json!([invitation["Invitation"]]);
        host.config["fleet"]["allow_diagnostics"] = json!(client.site().is_some());
        self.start(host)
    }

    pub(super) fn install_hub_and_one_site(&mut self) -> Result<(), String> {
        self.install_hub()?;
        self.install_site(0)
    }

    pub(super) fn install_site(&mut self, site: usize) -> Result<(), String> {
        let image = json!({ "Site": true }).to_string();
        self.invitation = self.send_management_request("PUT operator/invitation", image)?.json()["Invitation"].take();
        self.install_device(site).map(drop)
    }

    fn publish_site_api_through_gateways(&mut self) -> Result<(), String> {
        self.eventually_succeeds(HUB, &format!("GET kv/device?dc={}", site_name(0)))?;
        let defaults = json!({ "Kind": "proxy-defaults", "Name": "global", "Config": { "protocol": "http" } });
        let redirect = json!({ "Service": "api", "Datacenter": site_name(0) });
        let listener =
            json!({ "Port": GATEWAY_PORT, "Protocol": "http", "Services": [{ "Name": "shop", "Hosts": ["*"] }] });
        for (node, entry) in [
            (SITE, defaults.clone()),
            (
                SITE,
                json!({ "Kind": "service-intentions", "Name": "api", "Sources": [{ "Name": "edge", "Action": "allow" }] }),
            ),
            (HUB, defaults),
            (HUB, json!({ "Kind": "service-resolver", "Name": "shop", "Redirect": redirect })),
            (HUB, json!({ "Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener] })),
        ] {
            self.request(node, "", "PUT config", entry.to_string())?;
        }
        let sidecar =
            json!({ "Proxy": { "LocalServiceAddress": SITE.ip() }, "Check": { "TTL": "1h", "Status": "passing" } });
        let service = json!({ "Name": "api", "Port": 8500, "Connect": { "SidecarService": sidecar } });
        self.request(SITE, "", "PUT agent/service/register", service.to_string())?;
        for server in self.hub_servers() {
            self.request(server, "", "PUT agent/service/register", r#"{"Name": "edge", "Kind": "ingress-gateway"}"#)?;
        }
        self.run_for(Duration::from_secs(20))
    }

    fn gateway_status(&mut self, server: Node) -> Result<Option<u16>, String> {
        let network = Arc::new(HostNetwork { net: self.ground.net.clone(), host: CLIENT_IP.into() });
        let mut client =
            Client::new("visitor", SocketAddr::new(server.ip(), GATEWAY_PORT), network, &self.ground.trace);
        self.complete(async move {
            let response = request_with_timeout(&mut client, "GET", "/v1/status/leader", "", GATEWAY_RESPONSE_TIME_MAX);
            Ok(response.await.map(|response| response.status))
        })
    }
}
