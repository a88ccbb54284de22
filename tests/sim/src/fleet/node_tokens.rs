//! A scenario with a secured site whose agents have no configured tokens. The site's client agent receives node tokens
//! along with its certificate. The client agent must keep, replace or lose those tokens as the site and the hub change.

use std::time::Duration;

use agent_core::acl::node_token::{NodeTokenPurpose, NodeTokens};
use agent_core::state::blob::BlobRef;
use agent_fleet_records::desired::{Assignment, Definition, Item, ItemKind, Revision};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::model::Node;
use super::{Fleet, Plan, simulate};
use crate::federation::api::{RECOVERY_TIMEOUT, ROOT_TOKEN, retry};
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::world::Report;

const SERVER: Node = Node::Site { site: 0, device: 0, number: 0 };
const CLIENT_AGENT: Node = Node::Site { site: 0, device: 0, number: 1 };

const SITE_TOKEN: &str = "00000000-0000-4000-8000-200000000002";

/// The time in which an agent must have noticed a change.
const SETTLE_TIME: Duration = Duration::from_secs(30);

/// Runs the scenario. Call outside a runtime.
pub fn run(seed: u64) -> Report {
    simulate(seed, Plan::default(), Fleet::check_node_tokens)
}

fn require(holds: bool, failure: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(format!("node tokens: {failure}")) }
}

impl Fleet {
    fn check_node_tokens(&mut self) -> Result<(), String> {
        self.install_site_with_acls_and_tls()?;
        self.assign_service_to_client_agent("first")?;
        self.wait_for_service("first")?;
        let issued = self.client_agent_tokens();

        self.cut_power(&[SERVER, CLIENT_AGENT]);
        self.boot_stopped_hosts();
        self.assign_service_to_client_agent("second")?;
        self.wait_for_service("second")?;
        require(
            self.client_agent_tokens().get(&NodeTokenPurpose::Hub) == issued.get(&NodeTokenPurpose::Hub),
            "a power cut replaced a token",
        )?;

        for secret in issued.secrets() {
            let token = self.request(SERVER, secret, "GET acl/token/self", "")?.json();
            let accessor = token["AccessorID"].as_str().unwrap_or_default();
            self.request(SERVER, SITE_TOKEN, &format!("DELETE acl/token/{accessor}"), "")?;
        }
        self.assign_service_to_client_agent("third")?;
        self.wait_for_service("third")?;
        let replaced = self.client_agent_tokens();
        require(replaced.secrets().all(|new| issued.secrets().all(|old| old != new)), "a deleted secret returned")?;
        let has_dns_token = |tokens: &NodeTokens| tokens.get(&NodeTokenPurpose::Dns).is_some();
        require(has_dns_token(&issued) && has_dns_token(&replaced), "the till lacks the shared DNS token")?;

        self.run_for(SETTLE_TIME)?;
        let index = self.site_raft_index();
        self.run_for(SETTLE_TIME)?;
        require(self.site_raft_index() == index, "an idle site writes")?;

        self.cut_power(&[CLIENT_AGENT]);
        let prefix = Item { kind: ItemKind::Prefix, name: "config/".to_owned(), content: BlobRef::of(&[]) };
        self.apply_items(vec![prefix], vec![Vec::new()])?;
        self.run_for(SETTLE_TIME)?;
        require(
            self.client_agent_tokens().get(&NodeTokenPurpose::Hub).is_none(),
            "an absent till kept the token of a removed service",
        )?;

        self.boot_stopped_hosts();
        self.request(SERVER, SITE_TOKEN, &format!("PUT operator/revocation/{}", CLIENT_AGENT.name()), "")?;
        self.run_for(SETTLE_TIME)?;
        require(self.client_agent_tokens() == NodeTokens::default(), "a revoked till has tokens")
    }

    fn install_site_with_acls_and_tls(&mut self) -> Result<(), String> {
        self.install_hub()?;
        let hub = self.hub_servers()[0];
        self.invitation =
            self.request(hub, ROOT_TOKEN, "PUT operator/invitation", r#"{"Site": true}"#)?.json()["Invitation"].take();
        for node in [SERVER, CLIENT_AGENT] {
            let mut host = self.new_host(node);
            let config = host.config.as_object_mut().expect("the configuration is an object");
            config.extend(["verify_incoming", "verify_outgoing"].map(|key| (key.to_owned(), json!(true))));
            config.insert("acl".to_owned(), json!({ "enabled": true, "default_policy": "deny" }));
            config.remove("wan");
            if node == SERVER {
                config["acl"]["tokens"] = json!({ "initial_management": SITE_TOKEN });
                config["acl"]["enable_dns_token"] = json!(true);
            } else {
                let invitation = self.request(SERVER, SITE_TOKEN, "PUT operator/invitation", "{}")?.json();
                config.retain(|key, _| !key.ends_with("_wan"));
                config.insert("server".to_owned(), json!(false));
                config.insert("retry_join".to_owned(), json!([invitation["Invitation"]]));
            }
            self.start(host)?;
        }
        Ok(())
    }

    fn assign_service_to_client_agent(&mut self, name: &str) -> Result<(), String> {
        let definition = Definition {
            nodes: [("name".to_owned(), CLIENT_AGENT.name())].into(),
            body: json!({ "name": name }),
            ..Definition::default()
        };
        let content = serde_json::to_vec(&definition).expect("JSON");
        let item = Item { kind: ItemKind::Service, name: name.to_owned(), content: BlobRef::of(&content) };
        self.apply_items(vec![item], vec![content])
    }

    fn apply_items(&mut self, items: Vec<Item>, mut blobs: Vec<Vec<u8>>) -> Result<(), String> {
        let hub = self.hub_servers()[0];
        let mut send = |request: &str, body: Value| -> Result<Value, String> {
            let body = if body.is_null() { String::new() } else { body.to_string() };
            Ok(serde_json::from_slice(&self.request(hub, ROOT_TOKEN, request, body)?.body).unwrap_or_default())
        };
        let manifest =
            Revision::new(0, vec![Assignment { name: "all".into(), items, ..Assignment::default() }]).manifest();
        let reference = BlobRef::of(&manifest);
        let base = send("GET fleet/rollout", Value::Null)?["Stable"].take();
        blobs.push(manifest);
        send("PUT fleet/blobs", blobs.iter().map(|blob| STANDARD.encode(blob)).collect())?;
        let header = send("PUT fleet/revision", json!({ "Manifest": reference, "Base": base }))?;
        send("PUT fleet/rollout", json!({ "Revision": header["ID"], "Base": base })).map(drop)
    }

    fn wait_for_service(&mut self, name: &str) -> Result<(), String> {
        let api = self.api.with_token(SITE_TOKEN);
        let path = format!("catalog/service/{name}");
        self.complete(async move {
            let is_registered = || async {
                let instances = api.list(SERVER, &path, "").await?;
                require(instances.len() == 1, &format!("{path} has {} instances", instances.len()))
            };
            retry("registration", Instant::now() + RECOVERY_TIMEOUT, is_registered).await
        })
    }

    fn client_agent_tokens(&self) -> NodeTokens {
        let store = self.host(SERVER).life.as_ref().and_then(|life| life.store());
        store.expect("the server runs").read(|state| NodeTokens::for_node(state, &CLIENT_AGENT.name()))
    }

    fn site_raft_index(&self) -> Option<u64> {
        Some(self.host(SERVER).life.as_ref()?.store()?.read(|state| state.index))
    }
}
