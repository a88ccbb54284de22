//! What handlers work with: what every agent has, and what only servers or only clients have beside it.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use agent_api::template_state::TemplateStates;
use agent_cluster::acl::{AccessControl, Secret};
use agent_cluster::client::Servers;
use agent_cluster::gossip::GossipHandle;
use agent_cluster::leader::levels::Levels;
use agent_cluster::leader::propose::propose;
use agent_cluster::leader::servers::ServerHealth;
use agent_cluster::load_shedding::LoadShedding;
use agent_cluster::replication::Replication;
use agent_cluster::rpc::Pool;
use agent_cluster::wan::Wan;
use agent_core::state::tables::SessionId;
use agent_core::state::{Applied, Command, Reply};
use agent_core::store::Store;
use agent_http::message::ApiError;
use agent_local::plugin::Plugins;
use agent_local::sync::LocalHandle;
use agent_raft::Consensus;
use agent_runtime::control::ControlHandle;
use agent_runtime::env::Env;
use agent_runtime::telemetry::{LogStream, Metrics};
use agent_tls::{AgentTls, PortTls};
use arc_swap::{ArcSwap, ArcSwapOption};
use tokio::sync::mpsc;

use super::snapshot::status::BackupStatus;
use super::stream::shared::NextEvents;
use super::ui::sessions::Sessions;
use super::{Encoded, Limits};

/// Who this agent is.
#[derive(Clone, Debug, Default)]
pub struct AgentIdentity {
    /// The data centre.
    pub datacenter: String,
    /// The domain of DNS, which names in certificates end in, too.
    pub domain: String,
    /// The node name.
    pub node_name: String,
    /// The node id: a UUID in text form.
    pub node_id: String,
    /// The address others reach it at.
    pub address: String,
    /// The port of its servers' RPC.
    pub rpc_port: u16,
    /// The port of LAN gossip.
    pub serf_port: u16,
    /// Whether it is a server.
    pub server: bool,
    /// Whether it may elect itself.
    pub bootstrap: bool,
    /// What else `DebugConfig` of `/v1/agent/self` says of the configuration, by Consul's names.
    pub shown: serde_json::Map<String, serde_json::Value>,
}

/// What a reload may change of this agent, as far as the API shows or minds it.
#[derive(Clone, Debug)]
pub struct Adjustable {
    /// The node's metadata.
    pub meta: BTreeMap<String, String>,
    /// Connections of one client address at a time.
    pub connections_per_client_max: usize,
}

impl Default for Adjustable {
    fn default() -> Self {
        Adjustable { meta: BTreeMap::new(), connections_per_client_max: 200 }
    }
}

/// What every agent answers with: itself, and the pool it is a member of.
pub struct AgentApi {
    /// The outside world.
    pub env: Env,
    /// Who this agent is.
    pub identity: AgentIdentity,
    /// Bounds and habits.
    pub limits: Limits,
    /// What may change while the agent runs.
    pub adjustable: ArcSwap<Adjustable>,
    /// What this agent registered.
    pub local: LocalHandle,
    /// The LAN pool.
    pub gossip: GossipHandle,
    /// What the agent does as a whole.
    pub control: ControlHandle,
    /// Where it is counted.
    pub metrics: Arc<Metrics>,
    /// The plugins of this agent; `None` where there can't be any (the simulator).
    pub plugins: Option<Arc<Plugins>>,
    /// How its templates do.
    pub templates: Arc<TemplateStates>,
    /// The log to follow; `None` where the process has none of its own (the simulator).
    pub log: Option<LogStream>,
    /// The certificates between agents.
    pub agent_tls: Arc<AgentTls>,
    /// The certificates for HTTPS and encrypted DNS.
    pub https_tls: Arc<PortTls>,
    /// Who may do what.
    pub access: Arc<AccessControl>,
    /// What is given up for want of memory.
    pub shedding: LoadShedding,
    /// Who has signed in to the web UI.
    pub sessions: Sessions,
    /// What streams wait for.
    pub next_events: NextEvents,
    /// The outcome of scheduled backups, if they are configured.
    pub backup: ArcSwapOption<BackupStatus>,
    /// The certificates of services that were asked for here.
    pub leaves: super::mesh::leaf::Leaves,
}

/// What a server answers with beside that: the replicated state.
pub struct ServerApi {
    /// What it has in common with clients.
    pub agent: AgentApi,
    /// The replicated state.
    pub store: Arc<Store>,
    /// How it is changed.
    pub consensus: Consensus,
    /// Reaches the other servers.
    pub servers: Pool,
    /// Answers that many ask for.
    pub encoded: Encoded,
    /// Tells the leader's timers that a session was renewed.
    pub renewed: mpsc::Sender<SessionId>,
    /// How the leader cares for the servers.
    pub server_health: Arc<ServerHealth>,
    /// What the agents of the data centre understand.
    pub levels: Arc<Levels>,
    /// Reaches other data centres.
    pub wan: Arc<Wan>,
    /// What is copied from them.
    pub replication: Arc<Replication>,
    /// What the authority of the service mesh begins with, as JSON; `None` where there is to be no mesh.
    pub mesh_authority: Option<Secret>,
}

/// What a client answers with beside that: servers that know more.
pub struct ClientApi {
    /// What it has in common with servers.
    pub agent: AgentApi,
    /// Whom it asks.
    pub servers: Arc<Servers>,
}

/// Everything a handler may touch, by what the agent is.
pub enum Api {
    /// A server.
    Server(Arc<ServerApi>),
    /// A client, which has servers answer whatever is not about itself.
    Client(Arc<ClientApi>),
}

impl Api {
    /// Forgets what was kept to be quicker, or for the time without servers.
    pub fn forget(&self) {
        match self {
            Api::Server(server) => {
                server.encoded.clear();
                server.wan.forget();
            }
            Api::Client(client) => client.servers.forget(),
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
    /// Proposes a command and waits for its result. A refusal becomes Consul's error.
    ///
    /// # Errors
    /// No leader, Raft has stopped, or the command was refused; only the last promises that nothing was written.
    pub async fn write(&self, command: Command) -> Result<Applied, ApiError> {
        let applied = propose(&self.consensus, &self.levels, &self.metrics, command).await;
        let applied = applied.map_err(|error| ApiError::internal(error.to_string()))?;
        match &applied.reply {
            Reply::Refused(refusal) => Err(ApiError::internal(refusal.to_string())),
            Reply::Done | Reply::Bool(_) | Reply::Txn(_) | Reply::TxnRefused(_) => Ok(applied),
        }
    }
}
