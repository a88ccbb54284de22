//! The startup steps that differ between a server and a client agent.

use std::sync::Arc;

use agent_cluster::acl::AccessControl;
use agent_cluster::catalog::Catalog;
use agent_cluster::gossip::MemberIdentity;
use agent_cluster::notify::NotificationSender;
use agent_endpoints::{AgentApi, Api};
use agent_runtime::env::Env;
use agent_runtime::telemetry::Metrics;
use agent_tls::AgentTls;

use super::client::ClientParts;
use super::disks::Disks;
use super::server::{self, ServerParts};
use super::{AgentError, BackgroundTasks, Settings};

/// The role-specific resources whose acquisition can fail with an operating system error. They are acquired before the
/// disk is opened.
pub(super) enum RoleResources {
    Server(Box<server::ServerResources>),
    Client(ClientParts),
}

/// The parts that depend on the agent's role.
pub(super) enum RoleParts {
    Server(Box<ServerParts>),
    Client(ClientParts),
}

impl RoleResources {
    pub async fn open(
        settings: &Settings,
        env: &Env,
        metrics: &Arc<Metrics>,
        tls: Arc<AgentTls>,
        access: &Arc<AccessControl>,
    ) -> Result<RoleResources, AgentError> {
        Ok(match settings.identity.server {
            true => RoleResources::Server(Box::new(server::ServerResources::open(settings, env, tls, access).await?)),
            false => RoleResources::Client(ClientParts::open(settings, env, metrics, tls, access)),
        })
    }

    pub async fn start_raft(
        self,
        disks: &dyn Disks,
        settings: &Settings,
        env: &Env,
        metrics: &Arc<Metrics>,
    ) -> Result<RoleParts, AgentError> {
        Ok(match self {
            RoleResources::Server(prepared) => {
                RoleParts::Server(Box::new(prepared.start_raft(disks, settings, env, metrics).await?))
            }
            RoleResources::Client(parts) => RoleParts::Client(parts),
        })
    }
}

impl RoleParts {
    pub fn catalog(&self) -> Arc<dyn Catalog> {
        match self {
            RoleParts::Server(server) => server.catalog(),
            RoleParts::Client(client) => client.catalog(),
        }
    }

    /// Starts the role's tasks, and completes the API.
    pub fn start(
        self,
        agent: AgentApi,
        settings: &Settings,
        who: MemberIdentity,
        sender: Option<Arc<dyn NotificationSender>>,
        running: &mut BackgroundTasks,
    ) -> Api {
        match self {
            RoleParts::Server(server) => Api::Server(server.start(agent, settings, who, sender, running)),
            RoleParts::Client(client) => Api::Client(client.start(agent, settings, running)),
        }
    }
}
