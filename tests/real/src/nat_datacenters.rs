//! Three datacenters: a hub, and two behind NAT. Those two can reach the hub, but NAT blocks inbound connections to
//! them.

use serde_json::Value;

use crate::agent::{AGENT_TIMEOUT, Agent};
use crate::namespaces::Network;
use crate::pool::poll_until;

/// A hub and two datacenters behind NAT, each on its own host.
pub struct NatDatacenters {
    /// The network of hosts. The first host is the hub.
    pub network: Network,
    /// The agent on each host.
    pub agents: [Agent; 3],
}

impl NatDatacenters {
    /// The datacenter names.
    pub const NAMES: [&str; 3] = ["hub", "east", "west"];

    /// Starts the agents with sidecar proxies enabled, and waits until all datacenters can reach each other.
    ///
    /// # Panics
    /// If an agent fails to start.
    pub fn start() -> NatDatacenters {
        let network = Network::with_hosts(Self::NAMES.len());
        for place in [1, 2] {
            network.block_inbound(place);
            network.set_nat_address(place, 200 + u8::try_from(place).expect("a small number"));
        }
        let start = |place: usize, more: &[String]| {
            let datacenter = format!("-datacenter={}", Self::NAMES[place]);
            let sidecars = "-hcl=connect { sidecars = true }".to_owned();
            let arguments = ["-dev".to_owned(), format!("-node=n{place}"), datacenter, sidecars];
            let mut agent = Agent::start_on_host(network.host(place), &[], &[&arguments[..], more].concat());
            agent.wait_for_leadership();
            agent
        };
        let hub = start(0, &[]);
        let invited = || {
            let made = request_on_host(&network, 0, "PUT", "/v1/operator/invitation", br#"{"Wan":true}"#);
            let made: Value = serde_json::from_str(&made).expect("JSON");
            vec![format!("-retry-join-wan={}", made["Invitation"].as_str().expect("a line"))]
        };
        let agents = [hub, start(1, &invited()), start(2, &invited())];
        for (place, name) in Self::NAMES.iter().enumerate() {
            request_on_host(&network, place, "PUT", "/v1/kv/where", name.as_bytes());
        }
        let sites = NatDatacenters { network, agents };
        sites.wait_until_all_reachable();
        sites
    }

    /// Returns whether one datacenter can read from another.
    pub fn can_reach(&self, from: usize, to: usize) -> bool {
        let name = Self::NAMES[to];
        request_on_host(&self.network, from, "GET", &format!("/v1/kv/where?raw&dc={name}"), b"") == name
    }

    /// Waits until all datacenters can reach each other.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_until_all_reachable(&self) {
        for (from, to) in (0..3).flat_map(|from| (0..3).map(move |to| (from, to))) {
            poll_until(AGENT_TIMEOUT, Self::NAMES[to], || self.can_reach(from, to).then_some(()));
        }
    }
}

/// Sends a request to a host's agent from that host, and returns the response body.
///
/// # Panics
/// If the agent does not respond.
pub fn request_on_host(network: &Network, place: usize, method: &str, path: &str, body: &[u8]) -> String {
    let mut connection = network.host(place).connect().expect("the agent accepts connections");
    connection.request(method, path, body).expect("the agent answers").text()
}
