//! The local agent, with its services and checks: `/v1/agent`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::catalog::Service;
use super::health::{Check, CheckStatus};
use super::{build_call_with_name, encode_json_body, wire};
use crate::{Call, Client, Request};

/// The identity of an agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AgentInfo {
    /// The agent's node name.
    pub node_name: String,
    /// The agent's datacenter.
    pub datacenter: String,
    /// Whether the agent is a server.
    pub server: bool,
    /// The Consul version that the agent reports.
    pub version: String,
}

/// A member of a gossip pool.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Member {
    /// The member's node name.
    pub name: String,
    /// The member's gossip address.
    #[serde(rename = "Addr")]
    pub address: String,
    /// The member's gossip port.
    pub port: u16,
    /// The member's gossip status.
    pub status: MemberStatus,
    /// Tags such as `role`, `dc` and `build`.
    #[serde(deserialize_with = "wire::nullable")]
    pub tags: BTreeMap<String, String>,
}

/// The gossip status of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "i64")]
pub enum MemberStatus {
    /// Reachable.
    Alive,
    /// Leaving gracefully.
    Leaving,
    /// Has left gracefully.
    Left,
    /// Unreachable.
    Failed,
    /// No known status.
    None,
}

impl From<i64> for MemberStatus {
    fn from(code: i64) -> Self {
        match code {
            1 => MemberStatus::Alive,
            2 => MemberStatus::Leaving,
            3 => MemberStatus::Left,
            4 => MemberStatus::Failed,
            _ => MemberStatus::None,
        }
    }
}

impl MemberStatus {
    /// The name that the `members` command prints.
    pub fn as_str(self) -> &'static str {
        match self {
            MemberStatus::Alive => "alive",
            MemberStatus::Leaving => "leaving",
            MemberStatus::Left => "left",
            MemberStatus::Failed => "failed",
            MemberStatus::None => "none",
        }
    }
}

/// A service instance to register.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NewService {
    /// The instance ID; empty to use the name.
    #[serde(rename = "ID")]
    pub id: String,
    /// The service name.
    pub name: String,
    /// The instance's address; empty to use the node's address.
    pub address: String,
    /// The instance's port; 0 for none.
    pub port: u16,
    /// The instance's tags.
    pub tags: Vec<String>,
    /// The service metadata.
    pub meta: BTreeMap<String, String>,
    /// The instance's health checks.
    pub checks: Vec<NewCheck>,
}

/// A health check of a [`NewService`]. It is critical until its first result.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NewCheck {
    /// The check ID; empty to derive it from the instance ID.
    #[serde(rename = "CheckID")]
    pub id: String,
    /// For a TTL check: how often the application must call [`Agent::update_ttl`].
    #[serde(rename = "TTL", serialize_with = "wire::duration")]
    pub ttl: Option<Duration>,
    /// For an HTTP check: the URL.
    #[serde(rename = "HTTP")]
    pub http: Option<String>,
    /// For a TCP check: `host:port`.
    #[serde(rename = "TCP")]
    pub tcp: Option<String>,
    /// The time between runs. HTTP and TCP checks require it.
    #[serde(serialize_with = "wire::duration")]
    pub interval: Option<Duration>,
    /// The timeout of a run; `None` for 10 seconds.
    #[serde(serialize_with = "wire::duration")]
    pub timeout: Option<Duration>,
    /// How long the check may be critical before the instance is deregistered.
    #[serde(serialize_with = "wire::duration")]
    pub deregister_critical_service_after: Option<Duration>,
}

/// The agent endpoints. Created by [`Client::agent`].
pub struct Agent<'a>(pub(super) &'a Client);

impl Agent<'_> {
    /// Reads the agent's identity.
    pub fn info(&self) -> Request<AgentInfo> {
        #[derive(Deserialize)]
        struct Body {
            #[serde(rename = "Config")]
            config: AgentInfo,
        }
        self.0.request(Call::get("/v1/agent/self"), |raw| Ok(raw.json::<Body>()?.config))
    }

    /// Lists the members of the LAN gossip pool.
    pub fn members(&self) -> Request<Vec<Member>> {
        self.0.collection_request(Call::get("/v1/agent/members"))
    }

    /// Lists the servers of all federated datacenters.
    pub fn wan_members(&self) -> Request<Vec<Member>> {
        self.members().with("wan", "1")
    }

    /// Lists the agent's services by instance ID.
    pub fn services(&self) -> Request<BTreeMap<String, Service>> {
        self.0.collection_request(Call::get("/v1/agent/services"))
    }

    /// Lists the agent's checks by ID.
    pub fn checks(&self) -> Request<BTreeMap<String, Check>> {
        self.0.collection_request(Call::get("/v1/agent/checks"))
    }

    /// Registers or replaces a service instance. The agent syncs it to the catalog in the background.
    pub fn register(&self, service: &NewService) -> Request<()> {
        self.0.request_ignoring_response_body(
            Call::new("PUT", "/v1/agent/service/register").body(encode_json_body(service)),
        )
    }

    /// Removes a service instance and its checks.
    pub fn deregister(&self, service_id: &str) -> Request<()> {
        self.0.request_ignoring_response_body(build_call_with_name("PUT", "/v1/agent/service/deregister", service_id))
    }

    /// Reports the result of a TTL check and restarts its TTL.
    pub fn update_ttl(&self, check_id: &str, status: CheckStatus, output: &str) -> Request<()> {
        let body = json!({"Status": status.as_str(), "Output": output});
        self.0
            .request_ignoring_response_body(build_call_with_name("PUT", "/v1/agent/check/update", check_id).json(&body))
    }

    /// Enables maintenance mode for a service instance, or for the node if `service_id` is `None`.
    pub fn enable_maintenance(&self, service_id: Option<&str>, reason: &str) -> Request<()> {
        self.0
            .request_ignoring_response_body(maintenance_call(service_id).with("enable", "true").with("reason", reason))
    }

    /// Disables maintenance mode for a service instance, or for the node if `service_id` is `None`.
    pub fn disable_maintenance(&self, service_id: Option<&str>) -> Request<()> {
        self.0.request_ignoring_response_body(maintenance_call(service_id).with("enable", "false"))
    }
}

fn maintenance_call(service_id: Option<&str>) -> Call {
    match service_id {
        Some(id) => build_call_with_name("PUT", "/v1/agent/service/maintenance", id),
        None => Call::new("PUT", "/v1/agent/maintenance"),
    }
}
