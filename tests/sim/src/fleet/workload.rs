//! The workload that runs while faults are injected. It sends both allowed and forbidden requests. It also sends
//! requests to and from devices that are revoked or not yet approved.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::model::{DEPOT_SITE, Device, Node, SharedModel, site_name};
use crate::agents::clock::Clock;
use crate::environment::SimRandom;
use crate::federation::api::Api;
use crate::federation::host::HostId;

/// The client that sends requests during an episode. Cheap to clone.
#[derive(Clone)]
pub(super) struct Workload {
    pub api: Api,
    pub clock: Clock,
    pub random: SimRandom,
    pub model: SharedModel,
    pub hub_has_acls: bool,
    /// The site that gets most requests.
    pub focus: usize,
}

/// Returns requests that this site must not make, because no site policy allows them.
fn forbidden_requests(site: usize) -> Vec<String> {
    let sibling = site_name(if site == 1 { 2 } else { 1 });
    let depot = site_name(DEPOT_SITE);
    let mut requests = vec![
        format!("PUT kv/sites/{sibling}/forbidden?dc=hub"),
        format!("GET kv/sites/{sibling}/open?dc=hub&stale"),
        format!("PUT kv/forbidden?dc={sibling}"),
        format!("GET kv/device?dc={sibling}"),
        "PUT kv/orders/forbidden?dc=hub".to_owned(),
        "GET snapshot?dc=hub&stale".to_owned(),
        "GET sites?dc=hub&stale".to_owned(),
    ];
    if site != DEPOT_SITE {
        requests.extend(["GET kv/orders?dc=hub&stale".to_owned(), format!("PUT kv/device/forbidden?dc={depot}")]);
    }
    requests
}

fn device_id(entry: &Value) -> Option<usize> {
    String::from_utf8(STANDARD.decode(entry["Value"].as_str()?).ok()?).ok()?.parse().ok()
}

impl Workload {
    /// Sends requests until the task is aborted. A request that hangs does not delay the next request.
    pub async fn run(self) {
        let mut in_flight = JoinSet::new();
        loop {
            in_flight.spawn(self.clone().send_random_request());
            tokio::time::sleep(Duration::from_millis(self.random.below(1_500))).await;
            while let Some(finished) = in_flight.try_join_next() {
                if let Err(panic) = finished {
                    self.model.lock().record_violation(format!("workload: {panic}"));
                }
            }
        }
    }

    fn pick_hub_server_and_device(&self) -> (Node, Device) {
        let model = self.model.lock();
        let working = model.devices.iter().filter(|device| !device.is_destroyed);
        let weighted = working.flat_map(|device| vec![device; if device.site == self.focus { 6 } else { 1 }]);
        (self.random.pick(&model.hub), self.random.pick(&weighted.collect::<Vec<_>>()).clone())
    }

    async fn send_random_request(self) {
        let (hub, device) = self.pick_hub_server_and_device();
        let unique = self.random.below(1 << 40);
        let started_us = self.clock.elapsed_us();
        let server = self.random.pick(&device.servers);
        let name = site_name(device.site);
        let request = match self.random.below(12) {
            0 if self.hub_has_acls => {
                return self.expect_forbidden(hub, "", &format!("PUT kv/forbidden?dc={name}")).await;
            }
            0..4 => return self.write_to_site(hub, device.site, format!("ledger/{unique}")).await,
            4..6 => {
                let requests = forbidden_requests(device.site);
                return self.expect_forbidden(server, device.token, &requests[unique as usize % requests.len()]).await;
            }
            6 if device.site != DEPOT_SITE => format!("GET kv/device/{unique}?dc={}", site_name(DEPOT_SITE)),
            6..8 => format!("PUT kv/sites/{name}/open?dc=hub"),
            // Use a stale read, which the hub server can serve without a leader. Use a new key, for which the site has
            // no cached response.
            _ => format!("GET kv/sites/{name}/{unique}?dc=hub&stale"),
        };
        if self.is_request_served(server, device.token, &request).await {
            self.model.lock().record_served_request(device.id, started_us);
        }
    }

    async fn is_request_served(&self, node: Node, token: &str, request: &str) -> bool {
        let response = self.api.with_token(token).send(node, request, "").await;
        response.is_ok_and(|response| [200, 404].contains(&response.status))
    }

    async fn expect_forbidden(&self, node: Node, token: &str, request: &str) {
        if self.is_request_served(node, token, request).await {
            self.model.lock().record_violation(format!("policy: {}: {request} was served", node.name()));
        }
    }

    /// Writes a key at a site. The same transaction reads the `device` key, to identify the device that stored the
    /// write.
    async fn write_to_site(&self, hub: Node, site: usize, key: String) {
        let operations = json!([{ "KV": { "Verb": "get", "Key": "device" } }, { "KV": { "Verb": "set", "Key": key } }]);
        let request = format!("PUT txn?dc={}", site_name(site));
        let started_us = self.clock.elapsed_us();
        let Ok(response) = self.api.send_ok(hub, &request, operations.to_string()).await else { return };
        let mut model = self.model.lock();
        match device_id(&response.json()["Results"][0]["KV"]).filter(|id| model.devices[*id].site == site) {
            Some(id) => {
                model.devices[id].acknowledged.insert(key);
                model.record_served_request(id, started_us);
            }
            None => {
                model.record_violation(format!("durability: {request} reached another datacenter: {}", response.json()))
            }
        }
    }
}
