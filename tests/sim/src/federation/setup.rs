//! Installs the federation as an operator would: with configuration files, invitations and API calls.

use serde_json::{Value, json};

use super::Federation;
use super::api::{AGENT_TOKEN, REPLICATION_TOKEN, ROOT_TOKEN};
use super::driver::SimulationDriver;
use super::plan::Datacenter::{self, Edge, Hub, Peer, Replica};
use super::plan::{FaultScope, Node};

/// Each policy's name, its rules, and the secret of its token if it has one.
const POLICIES: [(&str, &str, Option<&str>); 3] = [
    ("agent", r#"node_prefix "" { policy = "write" } service "web" { policy = "write" }"#, Some(AGENT_TOKEN)),
    (
        "replication",
        r#"acl = "write" operator = "read" key_prefix "app/" { policy = "read" }"#,
        Some(REPLICATION_TOKEN),
    ),
    ("reader", r#"key_prefix "" { policy = "read" }"#, None),
];

impl Federation {
    pub(super) fn set_up_datacenters(&mut self) -> Result<(), String> {
        self.partition(None);
        for datacenter in [Hub, Peer] {
            self.host(datacenter.first_server()).config["acl"]["tokens"]["initial_management"] = json!(ROOT_TOKEN);
            self.start(datacenter.first_server())?;
            self.create_tokens(datacenter)?;
            self.invite_members(datacenter, ROOT_TOKEN)?;
        }
        for datacenter in [Replica, Edge] {
            let invitation = self.send_management_request(Hub, "PUT operator/invitation", json!({ "Wan": true }))?;
            for node in self.servers(datacenter) {
                self.host(node).config["retry_join_wan"] = json!([invitation["Invitation"]]);
            }
            self.start(datacenter.first_server())?;
            self.invite_members(datacenter, ROOT_TOKEN)?;
        }
        for datacenter in Datacenter::FEDERATED {
            self.send_management_request(datacenter, &format!("PUT kv/ledger/{}/first", datacenter.name()), json!(1))?;
        }
        self.send_management_request(Hub, "PUT kv/app/first", json!(1))?;
        self.send_management_request(
            Hub,
            "PUT config",
            json!({ "Kind": "service-defaults", "Name": "first", "Meta": { "v": "1" } }),
        )?;
        self.establish_peering()
    }

    /// Invites and starts those agents of a datacenter that are not yet running.
    pub(super) fn invite_members(&mut self, datacenter: Datacenter, token: &str) -> Result<(), String> {
        for node in self.nodes(FaultScope::Datacenter(datacenter)) {
            if self.host(node).life.is_none() {
                let body = json!({ "Server": node.is_server }).to_string();
                let response = self.request(datacenter.first_server(), token, "PUT operator/invitation", body)?;
                self.host(node).config["retry_join"] = json!([response.json()["Invitation"]]);
                self.start(node)?;
            }
        }
        Ok(())
    }

    /// Boots a host and waits for its HTTP API.
    pub(super) fn start(&mut self, node: Node) -> Result<(), String> {
        self.boot(FaultScope::Node(node))?;
        self.request(node, "", "GET status/leader", "").map(drop)
    }

    fn create_tokens(&mut self, datacenter: Datacenter) -> Result<(), String> {
        for (name, rules, secret) in POLICIES {
            self.send_management_request(datacenter, "PUT acl/policy", json!({ "Name": name, "Rules": rules }))?;
            if let Some(secret) = secret {
                self.send_management_request(
                    datacenter,
                    "PUT acl/token",
                    json!({ "SecretID": secret, "Policies": [{ "Name": name }] }),
                )?;
            }
        }
        Ok(())
    }

    fn establish_peering(&mut self) -> Result<(), String> {
        let token = self.send_management_request(Hub, "POST peering/token", json!({ "PeerName": "peer" }))?;
        self.send_management_request(
            Peer,
            "POST peering/establish",
            json!({ "PeerName": "hub", "PeeringToken": token["PeeringToken"] }),
        )?;
        let services = json!([{ "Name": "web", "Consumers": [{ "Peer": "peer" }] }]);
        self.send_management_request(Hub, "PUT config", json!({ "Kind": "exported-services", "Services": services }))
            .map(drop)
    }

    fn send_management_request(&mut self, datacenter: Datacenter, request: &str, body: Value) -> Result<Value, String> {
        Ok(self.request(datacenter.first_server(), ROOT_TOKEN, request, body.to_string())?.json())
    }
}
