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

use super::client::ClientComponents;
use super::disks::Disks;
use super::server::{self, ServerComponents};
use super::{AgentError, BackgroundTasks, Settings};

/// The role-specific resources whose acquisition can fail with an operating system error. They are acquired before the
/// disk is opened.
pub(super) enum ServerOrClientResources {
    Server(Box<server::ServerResources>),
    Client(ClientComponents),
}

/// The components that only a server or only a client agent has.
pub(super) enum ServerOrClientComponents {
    Server(Box<ServerComponents>),
    Client(ClientComponents),
}

impl ServerOrClientResources {
    pub async fn open(
        settings: &Settings,
        env: &Env,
        metrics: &Arc<Metrics>,
        tls: Arc<AgentTls>,
        access: &Arc<AccessControl>,
    ) -> Result<ServerOrClientResources, AgentError> {
        Ok(match settings.identity.server {
            true => ServerOrClientResources::Server(Box::new(
                server::ServerResources::open(settings, env, tls, access).await?,
            )),
            false => ServerOrClientResources::Client(ClientComponents::new(settings, env, metrics, tls, access)),
        })
    }

    pub async fn start_raft(
        self,
        disks: &dyn Disks,
        settings: &Settings,
        env: &Env,
        metrics: &Arc<Metrics>,
    ) -> Result<ServerOrClientComponents, AgentError> {
        Ok(match self {
            ServerOrClientResources::Server(prepared) => {
                ServerOrClientComponents::Server(Box::new(prepared.start_raft(disks, settings, env, metrics).await?))
            }
            ServerOrClientResources::Client(parts) => ServerOrClientComponents::Client(parts),
        })
    }
}

impl ServerOrClientComponents {
    pub fn catalog(&self) -> Arc<dyn Catalog> {
        match self {
            ServerOrClientComponents::Server(server) => server.catalog(),
            ServerOrClientComponents::Client(client) => client.catalog(),
        }
    }

    /// Starts the tasks of a server or of a client agent. Returns the full API, which extends `agent` with the parts
    /// for that role.
    pub fn start(
        self,
        agent: AgentApi,
        settings: &Settings,
        who: MemberIdentity,
        sender: Option<Arc<dyn NotificationSender>>,
        running: &mut BackgroundTasks,
    ) -> Api {
        match self {
            ServerOrClientComponents::Server(server) => {
                Api::Server(server.start(agent, settings, who, sender, running))
            }
            ServerOrClientComponents::Client(client) => Api::Client(client.start(agent, settings, running)),
        }
    }
}
