//! The context of handlers: the parts that every agent has, and the parts specific to servers and client agents.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use agent_api::template_state::TemplateStates;
use agent_cluster::Server;
use agent_cluster::acl::{AccessControl, Secret};
use agent_cluster::ca::server_certificate::Issuer;
use agent_cluster::client::Servers;
use agent_cluster::gossip::GossipHandle;
use agent_cluster::last_known::LastKnownResults;
use agent_cluster::leader::levels::FeatureLevels;
use agent_cluster::leader::servers::ServerHealth;
use agent_cluster::leader::{LeaderScope, SessionDeadlines};
use agent_cluster::load_shedding::LoadShedding;
use agent_cluster::mesh::{LeafCertificates, MeshCa};
use agent_cluster::notify::Notifiers;
use agent_cluster::replication::Replication;
use agent_cluster::rpc::Pool;
use agent_cluster::wan::Wan;
use agent_core::state::{ApplyResult, Command};
use agent_core::store::Store;
use agent_fleet::Fleet;
use agent_http::message::ApiError;
use agent_local::plugin::Plugins;
use agent_local::sync::LocalHandle;
use agent_monitor_rules::doctor::ConfigSummary;
use agent_raft::Consensus;
use agent_runtime::control::ControlHandle;
use agent_runtime::env::Env;
use agent_runtime::telemetry::{LogStream, Metrics};
use agent_tls::{AgentTls, PortTls};
use arc_swap::{ArcSwap, ArcSwapOption};

use super::snapshot::status::BackupStatus;
use super::stream::shared::InFlightFetches;
use super::subscription::Subscriptions;
use super::ui::sessions::Sessions;
use super::{ApiLimits, AuditLog, BodyCache, ListCache};

/// The names, addresses and role of this agent.
#[derive(Clone, Debug, Default)]
pub struct AgentIdentity {
    /// The datacenter.
    pub datacenter: String,
    /// The DNS domain, which is also the suffix of names in certificates.
    pub domain: String,
    /// The node name.
    pub node_name: String,
    /// The node ID, a UUID.
    pub node_id: String,
    /// The advertised address.
    pub address: String,
    /// The server RPC port.
    pub rpc_port: u16,
    /// The LAN gossip port.
    pub serf_port: u16,
    /// Whether this agent is a server.
    pub server: bool,
    /// Whether this server may elect itself leader of a new cluster.
    pub bootstrap: bool,
    /// Additional fields of `DebugConfig` in `/v1/agent/self`, under Consul's names.
    pub shown: serde_json::Map<String, serde_json::Value>,
}

/// The reloadable settings that the API uses.
#[derive(Clone, Debug)]
pub struct ReloadableSettings {
    /// The node's metadata.
    pub meta: BTreeMap<String, String>,
    /// The limit on concurrent connections from one client address.
    pub connections_per_client_max: usize,
    /// The allowed and the blocked prefixes of `telemetry.prefix_filter`.
    pub metric_prefixes: [Vec<String>; 2],
    /// The summary of the configuration that `lictor doctor` checks.
    pub summary: ConfigSummary,
}

impl Default for ReloadableSettings {
    fn default() -> Self {
        ReloadableSettings {
            meta: BTreeMap::new(),
            connections_per_client_max: 200,
            metric_prefixes: Default::default(),
            summary: ConfigSummary::default(),
        }
    }
}

/// The handler context that every agent has.
pub struct AgentApi {
    /// The clock, network and source of randomness.
    pub env: Env,
    /// The names, addresses and role of this agent.
    pub identity: AgentIdentity,
    /// The limits and options of the API.
    pub limits: ApiLimits,
    /// The reloadable settings.
    pub adjustable: ArcSwap<ReloadableSettings>,
    /// The locally registered services and checks.
    pub local: LocalHandle,
    /// The LAN pool.
    pub gossip: GossipHandle,
    /// Requests a reload or shutdown.
    pub control: ControlHandle,
    /// The agent's metrics.
    pub metrics: Arc<Metrics>,
    /// The agent's plugins; `None` in the simulator.
    pub plugins: Option<Arc<Plugins>>,
    /// The status of the agent's templates.
    pub templates: Arc<TemplateStates>,
    /// What this agent keeps as a node of a site.
    pub site_node: crate::fleet::SiteNode,
    /// The log stream; `None` in the simulator.
    pub log: Option<LogStream>,
    /// The audit log, if it is enabled.
    pub audit: Option<Arc<AuditLog>>,
    /// The certificates for TLS between agents.
    pub agent_tls: Arc<AgentTls>,
    /// The certificates for HTTPS and encrypted DNS.
    pub https_tls: Arc<PortTls>,
    /// Resolves ACL tokens.
    pub access: Arc<AccessControl>,
    /// Rejects requests under memory pressure.
    pub shedding: LoadShedding,
    /// The current resource shortages.
    pub shortages: agent_runtime::shortages::Shortages,
    /// The problems that the agent has found by itself.
    pub findings: crate::AgentFindings,
    /// The busiest callers and data.
    pub load: crate::LoadMeter,
    /// The login sessions of the web UI.
    pub sessions: Sessions,
    /// The queries that are fetching the next event for a streaming response. Streams with the same path, token and
    /// index share one query.
    pub next_events: InFlightFetches,
    /// The views that this agent subscribes to, and the data that it publishes to other agents.
    pub subscriptions: Subscriptions,
    /// The outcome of scheduled backups, if they are configured.
    pub backup: ArcSwapOption<BackupStatus>,
    /// The cached leaf certificates.
    pub leaves: LeafCertificates,
    /// The saved data that proxies need if the agent restarts while no server is reachable; `None` if the agent saves
    /// no such data.
    pub last_known: Option<Arc<LastKnownResults>>,
    /// The metrics of the proxies and gateways that run in this agent.
    pub proxies: Arc<agent_proxy::ProxyMetrics>,
}

/// The handler context of a server.
pub struct ServerApi {
    /// The context that servers have in common with client agents.
    pub agent: AgentApi,
    /// The replicated state.
    pub store: Arc<Store>,
    /// The Raft node.
    pub consensus: Consensus,
    /// Connections to the other servers.
    pub servers: Pool,
    /// Caches the encoded response bodies that list the KV changes under a prefix. Streams use these responses.
    pub encoded: BodyCache,
    /// The cache of encoded lists.
    pub lists: ListCache,
    /// The deadlines of sessions, while this server is the leader.
    pub sessions: SessionDeadlines,
    /// The new gossip keys that members can fetch from this server.
    pub offered_keys: agent_cluster::gossip::key_transfer::OfferedKeys,
    /// Autopilot's view of the servers.
    pub server_health: Arc<ServerHealth>,
    /// The feature level of the datacenter.
    pub levels: Arc<FeatureLevels>,
    /// Connections to other datacenters and peers.
    pub wan: Arc<Wan>,
    /// Connections to sites and hubs.
    pub fleet: Arc<Fleet>,
    /// Replication from other datacenters.
    pub replication: Arc<Replication>,
    /// The `notify` blocks and their delivery status.
    pub notifiers: Arc<Notifiers>,
    /// The plugin statuses that agents reported while this server was the leader.
    pub plugin_reports: crate::plugin::nodes::PluginReports,
    /// The cached keys and connection settings of auth methods.
    pub authenticator: agent_cluster::login::Authenticator,
    /// The initial configuration of the mesh CA, as JSON; `None` if the mesh is not enabled.
    pub mesh_authority: Option<Secret>,
}

/// The handler context of a client agent.
pub struct ClientApi {
    /// The handler context that every agent has, whether client or server.
    pub agent: AgentApi,
    /// The servers to which requests are forwarded.
    pub servers: Arc<Servers>,
}

/// The handler context, by the agent's role.
pub enum Api {
    /// A server.
    Server(Arc<ServerApi>),
    /// A client agent, which forwards every request that is not about the agent itself.
    Client(Arc<ClientApi>),
}

impl Api {
    /// Evicts all cached responses.
    pub fn evict_caches(&self) {
        self.subscriptions.clear();
        match self {
            Api::Server(server) => {
                server.encoded.clear();
                server.lists.clear();
                server.wan.clear_caches();
            }
            Api::Client(client) => client.servers.clear_caches(),
        }
    }
}

impl Deref for Api {
    type Target = AgentApi;

    fn deref(&self) -> &AgentApi {
        match self {
            Api::Server(server) => &server.agent,
            Api::Client(client) => &client.agent,
        }
    }
}

impl Deref for ServerApi {
    type Target = AgentApi;

    fn deref(&self) -> &AgentApi {
        &self.agent
    }
}

impl Deref for ClientApi {
    type Target = AgentApi;

    fn deref(&self) -> &AgentApi {
        &self.agent
    }
}

impl ServerApi {
    /// Returns the handle through which operations access the replicated state.
    pub fn server(&self) -> Server<'_> {
        let ServerApi { agent: AgentApi { identity, env, metrics, .. }, store, consensus, levels, .. } = self;
        Server { datacenter: &identity.datacenter, env, store, consensus, levels, metrics }
    }

    /// Returns the scope for work that only the leader may do.
    pub fn leader_scope(&self) -> LeaderScope {
        LeaderScope::new(&self.consensus, &self.levels, &self.metrics)
    }

    /// Returns an `Issuer` with everything that this server needs to issue its own certificate.
    pub fn certificate_issuer(&self) -> Issuer<'_> {
        Issuer {
            server: self.server(),
            tls: &self.agent_tls,
            node_name: &self.identity.node_name,
            domain: &self.identity.domain,
            lifetime: self.limits.certificate_lifetime,
            data_dir: self.access.settings.data_dir.as_deref(),
        }
    }

    /// The mesh CA.
    pub fn mesh_ca(&self) -> MeshCa<'_> {
        MeshCa {
            server: self.server(),
            initial_config: self.mesh_authority.as_ref().map(|config| config.0.as_str()),
            disabled: self.limits.mesh.connect_disabled,
            limits: &self.leaves.signing,
        }
    }

    /// Proposes a command and waits for its result. A rejection is converted to Consul's error.
    ///
    /// # Errors
    /// There is no leader, Raft has stopped, or the command was rejected. Only a rejection guarantees that nothing was
    /// written.
    pub async fn write(&self, command: Command) -> Result<ApplyResult, ApiError> {
        Ok(self.server().write(command).await?)
    }
}
