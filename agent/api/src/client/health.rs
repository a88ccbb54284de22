//! The health of nodes and services: `/v1/health`.

use serde::Deserialize;

use super::catalog::{Node, Service};
use super::{build_call_with_name, wire};
use crate::{Client, Request};

/// The status of a check, ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckStatus {
    /// Healthy.
    Passing,
    /// Degraded.
    Warning,
    /// Failing, or an unknown status.
    #[default]
    #[serde(other)]
    Critical,
}

impl CheckStatus {
    /// The name in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            CheckStatus::Passing => "passing",
            CheckStatus::Warning => "warning",
            CheckStatus::Critical => "critical",
        }
    }
}

/// A health check with its latest result.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Check {
    /// The check ID, which is unique on its node.
    #[serde(rename = "CheckID")]
    pub id: String,
    /// A name for operators.
    pub name: String,
    /// The node name.
    pub node: String,
    /// The latest status.
    pub status: CheckStatus,
    /// The latest output.
    pub output: String,
    /// Notes for operators, or the reason for maintenance.
    pub notes: String,
    /// The ID of the service instance; `None` for a node check.
    #[serde(rename = "ServiceID", deserialize_with = "wire::deserialize_empty_as_none")]
    pub service_id: Option<String>,
}

impl Check {
    /// Whether this check represents the maintenance mode of its node or service.
    pub fn is_maintenance(&self) -> bool {
        self.id == "_node_maintenance" || self.id.starts_with("_service_maintenance:")
    }
}

/// A service instance with its node and checks.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceEntry {
    /// The node.
    pub node: Node,
    /// The instance.
    pub service: Service,
    /// The checks of the node and of the instance.
    #[serde(deserialize_with = "wire::nullable")]
    pub checks: Vec<Check>,
}

impl ServiceEntry {
    /// The address to connect to: the instance's address, or the node's address if the instance has none.
    pub fn address(&self) -> &str {
        if self.service.address.is_empty() { &self.node.address } else { &self.service.address }
    }

    /// The worst status among the checks of the node and the instance.
    pub fn status(&self) -> CheckStatus {
        self.checks.iter().map(|check| check.status).max().unwrap_or(CheckStatus::Passing)
    }
}

impl Request<Vec<ServiceEntry>> {
    /// Restricts the result to instances with this tag. An empty tag has no effect.
    pub fn tag(self, tag: &str) -> Self {
        self.with_nonempty_parameter("tag", tag)
    }

    /// Restricts the result to instances whose checks all pass.
    pub fn passing(self) -> Self {
        self.with("passing", "")
    }
}

/// The health endpoints. Created by [`Client::health`].
pub struct Health<'a>(pub(super) &'a Client);

impl Health<'_> {
    /// Lists the instances of a service. See also [`Request::passing`] and [`Request::tag`].
    pub fn service(&self, service: &str) -> Request<Vec<ServiceEntry>> {
        self.0.collection_request(build_call_with_name("GET", "/v1/health/service", service))
    }

    /// Lists the checks of a service.
    pub fn service_checks(&self, service: &str) -> Request<Vec<Check>> {
        self.0.collection_request(build_call_with_name("GET", "/v1/health/checks", service))
    }

    /// Lists the checks of a node and its services.
    pub fn node_checks(&self, node: &str) -> Request<Vec<Check>> {
        self.0.collection_request(build_call_with_name("GET", "/v1/health/node", node))
    }

    /// Lists the checks that have the given status, or all checks if `status` is `None`.
    pub fn checks(&self, status: Option<CheckStatus>) -> Request<Vec<Check>> {
        self.0.collection_request(build_call_with_name(
            "GET",
            "/v1/health/state",
            status.map_or("any", CheckStatus::as_str),
        ))
    }
}
