//! What all parts of the fleet share: this server's identity, settings, state and limits.

use std::sync::Arc;

use agent_cluster::Server;
use agent_cluster::acl::AccessControl;
use agent_cluster::leader::LeaderScope;
use agent_cluster::leader::levels::FeatureLevels;
use agent_cluster::load_shedding::ResponseBudget;
use agent_cluster::wan::site_connections::ServerName;
use agent_cluster::wan::{ServerIdentity, Wan};
use agent_core::ca::invitation::Invitation;
use agent_core::sites::FleetMembership;
use agent_core::state::State;
use agent_core::state::tables::{Collection, DocumentOp};
use agent_core::store::Store;
use agent_core::watch::Topic;
use agent_fleet_records::datacenters::DatacenterTargets;
use agent_fleet_records::hub::HubRecords;
use agent_fleet_records::invitation::became_hub_topic;
use agent_fleet_records::wire::ServerInfo;
use agent_fleet_rules::history::{self, ChangeOrigin};
use agent_raft::Consensus;
use agent_runtime::env::Env;
use agent_runtime::telemetry::Metrics;

use crate::periodic_tasks::LEADER_CONTACT_TIMEOUT;
use crate::quota::BufferQuota;
use crate::release_files::FileStore;
use crate::tunnel_quota::TotalWindowGrowth;
use crate::{FleetDeps, FleetSettings};

/// The server that the fleet's tasks run on.
pub(crate) struct Context {
    pub env: Env,
    pub identity: ServerIdentity,
    pub settings: FleetSettings,
    /// The entries of `retry_join_wan`.
    pub configured: Vec<String>,
    /// The instance ID that this server sends in its handshakes. See [`agent_fleet_records::wire::Hello::instance`].
    pub instance: u64,
    pub store: Arc<Store>,
    pub consensus: Consensus,
    pub levels: Arc<FeatureLevels>,
    pub metrics: Arc<Metrics>,
    pub access: Arc<AccessControl>,
    pub release_files: FileStore,
    pub responses: ResponseBudget,
    pub buffers: BufferQuota,
    pub tunnel_windows: Arc<TotalWindowGrowth>,
}

impl Context {
    pub fn new(wan: &Wan, settings: FleetSettings, deps: FleetDeps) -> Context {
        let FleetDeps { store, consensus, levels, metrics, access, release_files, responses } = deps;
        Context {
            env: wan.env.clone(),
            identity: wan.identity.clone(),
            settings,
            configured: wan.settings.join.clone(),
            instance: wan.env.random.u64(),
            store,
            consensus,
            levels,
            metrics,
            access,
            release_files,
            responses,
            buffers: BufferQuota::for_all_sites(),
            tunnel_windows: Arc::default(),
        }
    }

    /// Resolves once this datacenter is a hub.
    pub(crate) async fn wait_until_datacenter_is_hub(&self) {
        let mut changed = self.store.watch(&[became_hub_topic()]);
        while !self.store.read(State::is_hub) {
            (&mut changed).await;
        }
    }

    /// Resolves once this datacenter is a hub of sites, or has a revision that selects datacenters.
    pub(crate) async fn wait_until_targets_are_possible(&self) {
        let mut changed = self.store.watch(&[became_hub_topic(), Topic::documents(Collection::Revision)]);
        while !self.store.read(|state| state.is_hub() || state.selected_datacenters_index() > 0) {
            (&mut changed).await;
        }
    }

    /// The name of the primary datacenter, which can be this one.
    pub(crate) fn primary(&self) -> &str {
        match self.access.settings.primary.as_str() {
            "" => &self.identity.datacenter,
            primary => primary,
        }
    }

    /// This server's name in the WAN pool.
    pub(crate) fn wan_name(&self) -> ServerName {
        format!("{}.{}", self.identity.node, self.identity.datacenter).into()
    }

    /// Whether this server lost contact with the leader at least `LEADER_CONTACT_TIMEOUT` ago. Such a server serves no
    /// sites.
    ///
    /// Returns false if the server has not reached a leader since it started. The hub may then be about to elect one.
    pub(crate) fn is_isolated_from_leader(&self) -> bool {
        self.consensus.time_without_leader_contact().is_some_and(|silence| silence >= LEADER_CONTACT_TIMEOUT)
    }

    /// The hubs of this datacenter.
    pub fn hubs(&self) -> Vec<String> {
        let state = self.store.snapshot();
        let joined =
            state.hubs().filter(|(_, hub)| hub.stage == FleetMembership::Joined).map(|(name, _)| name.to_owned());
        let configured = self.configured_invitations().map(|invitation| invitation.datacenter);
        joined.chain(configured.filter(|name| state.hub(name).is_none())).collect()
    }

    pub fn leader_scope(&self) -> LeaderScope {
        LeaderScope::new(&self.consensus, &self.levels, &self.metrics)
    }

    pub fn server(&self) -> Server<'_> {
        let Context { store, consensus, levels, metrics, .. } = self;
        Server { datacenter: &self.identity.datacenter, env: &self.env, store, consensus, levels, metrics }
    }

    /// The description of this server that is sent to the other end of a connection.
    pub fn server_info(&self) -> ServerInfo {
        let cluster = format!("{:x}", self.consensus.cluster_id().unwrap_or(0));
        ServerInfo { cluster, node: self.identity.node.clone(), version: env!("CARGO_PKG_VERSION").to_owned() }
    }

    pub(crate) fn configured_invitations(&self) -> impl Iterator<Item = Invitation> {
        self.configured.iter().filter_map(|text| Invitation::parse_site_invitation(text))
    }

    /// Returns `ops` together with the history events that describe them. Use this for changes that the hub itself
    /// makes.
    pub(crate) fn with_history_events(&self, ops: Vec<DocumentOp>) -> Vec<DocumentOp> {
        self.store.read(|state| history::add_history_events(state, ops, &ChangeOrigin::hub(self.env.clock.wall_ms())))
    }
}
