//! The part of the agent that only a client has: the list of known servers.

use std::sync::Arc;

use agent_cluster::acl::AccessControl;
use agent_cluster::ca::renewal;
use agent_cluster::catalog::Catalog;
use agent_cluster::client::{self, ClientAgentCatalog, Servers};
use agent_cluster::rpc;
use agent_endpoints::{AgentApi, ClientApi};
use agent_runtime::env::Env;
use agent_runtime::task::SpawnBoxed;
use agent_runtime::telemetry::Metrics;
use agent_tls::AgentTls;

use super::{BackgroundTasks, Settings, certificates, data_directory};

/// The components of a client agent.
pub(super) struct ClientComponents {
    pub(super) servers: Arc<Servers>,
}

impl ClientComponents {
    pub(super) fn new(
        settings: &Settings,
        env: &Env,
        metrics: &Arc<Metrics>,
        tls: Arc<AgentTls>,
        access: &Arc<AccessControl>,
    ) -> ClientComponents {
        let identity = rpc::PeerIdentity {
            datacenter: settings.identity.datacenter.clone(),
            node: settings.identity.node_name.clone(),
            cluster: Arc::new(|| None),
            tls,
        };
        let pool = rpc::Pool::new(env.clone(), identity).with_metrics(Arc::clone(metrics));
        ClientComponents {
            servers: Servers::new(
                env.clone(),
                pool,
                Arc::clone(metrics),
                Arc::clone(access),
                settings.config.limits.rpc_hold_timeout,
                settings.config.resources.seen_bytes_max,
            )
            .with_rate_limit(Arc::clone(&settings.limits.rates)),
        }
    }

    pub(super) fn catalog(&self) -> Arc<dyn Catalog> {
        Arc::new(ClientAgentCatalog::new(Arc::clone(&self.servers)))
    }

    /// Starts tracking the servers in the LAN pool.
    pub(super) fn start(self, agent: AgentApi, settings: &Settings, running: &mut BackgroundTasks) -> Arc<ClientApi> {
        let ClientComponents { servers } = self;
        let pool = agent.gossip.clone();
        let datacenter = agent.identity.datacenter.clone();
        if settings.issued.is_some() || settings.config.agent_tls.asks_for_certificate {
            let deps = renewal::Deps {
                env: agent.env.clone(),
                applicant: settings.enrollment_identity(),
                datacenter: datacenter.clone(),
                gossip: pool.clone(),
                tls: Arc::clone(&agent.agent_tls),
                https: certificates::uses_auto_encrypt_for_https(settings).then(|| Arc::clone(&agent.https_tls)),
                access: Arc::clone(&agent.access),
                data_dir: settings.config.data_dir.clone(),
                invitation: settings.config.gossip.invitation.clone(),
            };
            running.spawn_until_stopped(renewal::run(deps, settings.issued.clone()));
        }
        if settings.expects_import {
            // No server is known yet, so this precedes every call.
            servers.expect_import();
            let servers = Arc::clone(&servers);
            let data_dir = settings.config.data_dir.clone();
            running.spawn_until_stopped(async move {
                servers.wait_for_import().await;
                if let Some(data_dir) = data_dir {
                    data_directory::record_finished_import(data_dir).await;
                }
            });
        }
        running.tasks.spawn_boxed(client::run(Arc::clone(&servers), pool, datacenter, running.until_stopped()));
        Arc::new(ClientApi { agent, servers })
    }
}
