//! Sets up the hub servers and the sites' devices. The setup uses configuration files, invitations and API calls.

use agent_runtime::env::Random;
use serde_json::{Value, json};

use super::model::{AdmissionStatus, Device, Node, site_name};
use super::{Fleet, InjectedBug};
use crate::federation::api::ROOT_TOKEN;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::{Host, HostId};

/// The management token of sites with ACLs.
const SITE_TOKEN: &str = "00000000-0000-4000-8000-200000000001";

fn server_numbers(is_cluster: bool) -> std::ops::Range<u8> {
    0..if is_cluster { 3 } else { 1 }
}

fn key_rule(prefix: &str, policy: &str) -> String {
    format!(r#"key_prefix "{prefix}" {{ policy = "{policy}" }}"#)
}

impl Fleet {
    pub(super) fn install_hub_and_sites(&mut self) -> Result<(), String> {
        self.install_hub()?;
        let own_keys = if self.plan.bug == Some(InjectedBug::WidePolicy) { "sites/" } else { "sites/${site}/" };
        for (name, policy) in [
            ("own-keys", json!({ "Rules": key_rule(own_keys, "write") })),
            ("orders", json!({ "From": { "role": "depot" }, "Rules": key_rule("orders", "read") })),
            ("stock", json!({ "To": { "role": "depot" }, "Rules": key_rule("device", "read") })),
        ] {
            self.send_management_request(&format!("PUT sites/policy/{name}"), policy.to_string())?;
        }
        self.send_management_request("PUT kv/orders", "1")?;
        let image = json!({ "Site": true, "Uses": self.plan.sites.len(), "TTL": "8760h", "Names": "shop-*" });
        self.invitation =
            self.send_management_request("PUT operator/invitation", image.to_string())?.json()["Invitation"].take();
        for site in 0..self.plan.sites.len() - 1 {
            let device = self.install_device(site)?;
            self.admit(&device, Default::default())?;
        }
        Ok(())
    }

    /// Destroys the current hub servers, if any, and starts new hub servers that have no data.
    pub(super) fn install_hub(&mut self) -> Result<(), String> {
        let subnet = match self.hub_servers().first() {
            Some(Node::Hub { subnet, .. }) => subnet + u8::from(self.plan.hub_has_names),
            _ => 0,
        };
        self.destroy(&self.hub_servers());
        let servers: Vec<_> =
            server_numbers(self.plan.hub_is_cluster).map(|number| Node::Hub { subnet, number }).collect();
        servers.iter().for_each(|node| self.ground.net.set_dns_name(&node.name(), node.ip()));
        self.model.lock().hub.clone_from(&servers);
        self.start_cluster(&servers, ROOT_TOKEN)
    }

    /// Installs and starts a new device at `site`. All devices use the same invitation, as if they came from one disk
    /// image.
    ///
    /// The hub admits a site's first device automatically. Later devices of that site need approval.
    pub(super) fn install_device(&mut self, site: usize) -> Result<Device, String> {
        let is_first = self.model.lock().devices.iter().all(|device| device.site != site);
        let device =
            self.new_device(site, if is_first { AdmissionStatus::Admitted } else { AdmissionStatus::Unapproved });
        self.start_cluster(&device.servers, device.token)?;
        self.write_device_id(&device).map(|()| device)
    }

    /// Starts a clone of `original`, which must have only one server.
    ///
    /// The clone gets its own ID in the KV key `device`, to distinguish it from the original. Until that key is
    /// written, the clone is disconnected from the hub.
    pub(super) fn install_cloned_device(
        &mut self,
        original: &Device,
        standing: AdmissionStatus,
    ) -> Result<Device, String> {
        let copy = self.new_device(original.site, standing);
        let mut host = self.new_host(copy.servers[0]);
        host.copy_disk(self.host(original.servers[0]));
        self.fault.unplugged = Some(host.node);
        self.start(host)?;
        self.write_device_id(&copy)?;
        self.fault.unplugged = None;
        self.apply_partitions();
        Ok(copy)
    }

    fn write_device_id(&mut self, device: &Device) -> Result<(), String> {
        self.request(device.servers[0], device.token, "PUT kv/device", device.id.to_string()).map(drop)
    }

    fn new_device(&self, site: usize, standing: AdmissionStatus) -> Device {
        let mut model = self.model.lock();
        let conditions = self.plan.sites[site];
        let id = model.devices.len();
        self.ground.trace.note(format_args!("device {id}: {conditions:?}"));
        let servers =
            server_numbers(conditions.is_cluster).map(|number| Node::Site { site, device: id, number }).collect();
        // A site must not gain permissions at the hub by sending the hub's management token. To test that, the
        // applications at a site without ACLs always send that token.
        let token = if conditions.has_acls { SITE_TOKEN } else { ROOT_TOKEN };
        let device = Device { id, site, servers, token, standing, is_destroyed: false, acknowledged: [].into() };
        model.devices.push(device.clone());
        device
    }

    fn start_cluster(&mut self, servers: &[Node], token: &str) -> Result<(), String> {
        self.start(self.new_host(servers[0]))?;
        for node in &servers[1..] {
            let response = self.request(servers[0], token, "PUT operator/invitation", r#"{"Server": true}"#)?;
            let mut host = self.new_host(*node);
            host.config["retry_join"] = json!([response.json()["Invitation"]]);
            self.start(host)?;
        }
        Ok(())
    }

    pub(super) fn start(&mut self, mut host: Host<Node>) -> Result<(), String> {
        let node = host.node;
        host.boot(&self.ground);
        self.hosts.push(host);
        self.apply_partitions();
        self.request(node, "", "GET status/leader", "").map(drop)
    }

    pub(super) fn new_host(&self, node: Node) -> Host<Node> {
        let host = Host::with_config(node, self.configuration(node), self.random.u64(), &self.ground);
        if let Some(site) = node.site().map(|site| self.plan.sites[site]) {
            self.ground.net.replace_nat(node.ip(), site.blocks_udp);
            site.clock.apply_to(&host.wall);
        }
        host
    }

    fn configuration(&self, node: Node) -> Value {
        let (Node::Hub { number, .. } | Node::Site { number, .. }) = node;
        let mut config = json!({
            "node_name": node.name(),
            "datacenter": node.site().map_or("hub".to_owned(), site_name),
            "server": true,
            "bootstrap": number == 0,
            "advertise_addr": node.ip(),
            "advertise_addr_wan": node.ip(),
            "client_addr": "0.0.0.0",
            "ports": { "dns": -1 },
            // Use long intervals, because heartbeats and probes take most of a simulated cluster's CPU time.
            "performance": { "raft_multiplier": 10 },
            "gossip_lan": { "probe_interval": "3s", "gossip_interval": "500ms" },
        });
        if self.plan.has_mesh {
            config["connect"] = json!({ "sidecars": true, "gateways": true });
        }
        let (has_acls, token) = match node.site() {
            Some(site) => (self.plan.sites[site].has_acls, SITE_TOKEN),
            None => (self.plan.hub_has_acls, ROOT_TOKEN),
        };
        if has_acls {
            let tokens = json!({ "initial_management": token, "agent": token });
            config["acl"] = json!({ "enabled": true, "default_policy": "deny", "tokens": tokens });
        }
        if node.site().is_some() {
            config["retry_join_wan"] = json!([self.invitation]);
            if has_acls && !self.plan.hub_has_acls {
                config["wan"]["hub_policy"] = json!(key_rule("", "write"));
            }
            if self.plan.bug == Some(InjectedBug::FrequentKeepalives) {
                config["wan"]["keep_alive"] = json!("10s");
            }
        } else if self.plan.hub_has_names {
            config["wan"]["addresses"] = self.hub_servers().into_iter().map(Node::name).collect();
        }
        config
    }
}
