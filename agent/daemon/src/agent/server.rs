//! The components of a server: the replicated state, Raft, the leader's tasks, and the RPC service.

use std::sync::{Arc, OnceLock};

use agent_cluster::acl::{AccessControl, ServerAdmission};
use agent_cluster::ca::first_server::FirstServerCa;
use agent_cluster::ca::policy::CertificatePolicy;
use agent_cluster::ca::{expulsion, server_certificate, wan_port};
use agent_cluster::catalog::Catalog;
use agent_cluster::leader::levels::FeatureLevels;
use agent_cluster::leader::{self, propose, servers};
use agent_cluster::notify::{self, NotificationSender, Notifiers};
use agent_cluster::wan::{self, Wan};
use agent_cluster::{gossip, replication, rpc};
use agent_core::state::State;
use agent_core::store::{StateReadiness, Store};
use agent_dns::{DnsResponder, LeaderBackedResolver, WanDns};
use agent_endpoints::agent_requests::ServerRpcHandlers;
use agent_endpoints::{AgentApi, ServerApi};
use agent_fleet::{Fleet, FleetDeps};
use agent_local::sync::RaftCatalog;
use agent_node_rules::pressure::RpcConnectionLimits;
use agent_raft::{Consensus, Server};
use agent_runtime::env::{Env, ListenAddress, Listener};
use agent_runtime::telemetry::Metrics;
use agent_tls::AgentTls;
use rustix::process::{Resource, getrlimit};

use super::acl::initialize_acls;
use super::disks::Disks;
use super::{AgentError, BackgroundTasks, Settings};

/// The server resources whose acquisition can fail with an operating system error. They are acquired before Raft
/// starts.
pub(super) struct ServerResources {
    store: Arc<Store>,
    levels: Arc<FeatureLevels>,
    listener: Box<dyn Listener>,
    identity: rpc::PeerIdentity,
    pool: rpc::Pool,
    /// The addresses of the datacenter's servers. Empty until gossip runs.
    book: Arc<rpc::AddressBook>,
    /// The cluster ID. Empty until this server is a member of a cluster.
    cluster: Arc<OnceLock<u128>>,
    /// The Raft handle. Empty until Raft runs.
    started: Arc<OnceLock<Consensus>>,
    wan: Arc<Wan>,
    access: Arc<AccessControl>,
    policy: Arc<CertificatePolicy>,
}

/// The components of a server.
pub(super) struct ServerComponents {
    prepared: ServerResources,
    consensus: Consensus,
    catalog: Arc<RaftCatalog>,
}

impl ServerResources {
    pub(super) async fn open(
        settings: &Settings,
        env: &Env,
        tls: Arc<AgentTls>,
        access: &Arc<AccessControl>,
    ) -> Result<ServerResources, AgentError> {
        let address = ListenAddress::Tcp(settings.rpc_bind);
        let listening = env.network.listen(&address).await;
        let listener = listening.map_err(|error| AgentError::Listen { what: "RPC", address, error })?;
        let cluster = Arc::<OnceLock<u128>>::default();
        let known = Arc::clone(&cluster);
        let identity = rpc::PeerIdentity {
            datacenter: settings.identity.datacenter.clone(),
            node: settings.identity.node_name.clone(),
            cluster: Arc::new(move || known.get().copied()),
            tls,
        };
        let pool = rpc::Pool::new(env.clone(), identity.clone());
        let store = Arc::new(Store::new(State::default()));
        let book = Arc::default();
        // DNS is served while Raft is still loading the state. Mark the store as behind, so that DNS does not report
        // services as missing before they are loaded.
        store.reset_readiness(StateReadiness::Behind);
        if settings.expects_import {
            store.expect_import();
        }
        let levels = Arc::new(FeatureLevels::new(Arc::clone(&store)));
        let policy = CertificatePolicy::install_on(&identity.tls, Arc::clone(&store), Arc::clone(&env.clock));
        let who = &settings.identity;
        let mut tags = settings.gossip.identity.tags();
        let primary = if settings.access.primary.is_empty() { &who.datacenter } else { &settings.access.primary };
        tags.extend(settings.access.enabled.then(|| (wan::primary::PRIMARY_TAG.to_owned(), primary.clone())));
        let wan_identity = wan::ServerIdentity {
            node: who.node_name.clone(),
            datacenter: who.datacenter.clone(),
            domain: who.domain.clone(),
            id: who.node_id.clone(),
            tags,
        };
        let wan = Wan::new(env.clone(), settings.wan.clone(), wan_identity);
        wan.load_cache().await;
        let access = Arc::clone(access);
        Ok(ServerResources {
            store,
            levels,
            listener,
            identity,
            pool,
            book,
            cluster,
            started: Arc::default(),
            wan,
            access,
            policy,
        })
    }

    /// Returns the data source for the DNS server. It can be used before Raft has started, because the DNS server
    /// starts first.
    pub(super) fn dns_source(&self) -> agent_dns::CatalogSource {
        let started = Arc::clone(&self.started);
        let leader = LeaderBackedResolver {
            substitute: Box::new(move || Some(started.get()?.leader_if_local_disk_is_faulty()?.address)),
            pool: self.pool.clone(),
            access: Arc::clone(&self.access),
        };
        agent_dns::CatalogSource::Here {
            store: Arc::clone(&self.store),
            remote: Some(Arc::new(WanDns(Arc::clone(&self.wan), Arc::clone(&self.access)))),
            leader: Some(Arc::new(leader)),
        }
    }

    /// Recovers the stored state and starts Raft.
    pub(super) async fn start_raft(
        self,
        disks: &dyn Disks,
        settings: &Settings,
        env: &Env,
        metrics: &Arc<Metrics>,
    ) -> Result<ServerComponents, AgentError> {
        let disk = disks.open(settings.config.data_dir.as_deref()).await.map_err(AgentError::Disk)?;
        let identity = &settings.identity;
        let config = agent_raft::Config {
            server: Server {
                id: identity.node_id.clone(),
                node: identity.node_name.clone(),
                address: settings.rpc_address,
                voter: true,
            },
            bootstrap: settings.elects_itself,
            timing: settings.timing,
            hold_time: settings.config.limits.rpc_hold_timeout,
            disk: Arc::clone(&disk),
            transport: Arc::new(rpc::RpcTransport::new(
                self.pool.clone().with_metrics(Arc::clone(metrics)),
                Arc::clone(&self.book),
            )),
            store: Arc::clone(&self.store),
            stamp: propose::id_and_timestamp_generator(env.clone()),
        };
        let consensus = Consensus::start(config).await.map_err(AgentError::Raft)?;
        self.started.get_or_init(|| consensus.clone());
        self.policy
            .init_provisional_ca_state(&self.identity.tls, settings.config.data_dir.as_deref(), disk, &identity.node_id)
            .await;
        if let Some(known) = consensus.cluster_id() {
            // Cannot fail: the cell has not been set yet.
            let _ = self.cluster.set(known);
        }
        let store = Arc::clone(&self.store);
        let levels = Arc::clone(&self.levels);
        let metrics = Arc::clone(metrics);
        let access = Arc::clone(&self.access);
        let node = identity.node_name.clone();
        let catalog =
            RaftCatalog { consensus: consensus.clone(), levels, store, metrics, access, node, pool: self.pool.clone() };
        let catalog = Arc::new(catalog);
        Ok(ServerComponents { prepared: self, consensus, catalog })
    }
}

impl ServerComponents {
    pub(super) async fn stop_raft(self) {
        self.consensus.shutdown().await;
    }

    pub(super) fn catalog(&self) -> Arc<dyn Catalog> {
        Arc::clone(&self.catalog) as Arc<dyn Catalog>
    }

    /// The ID of the cluster that this server belonged to before it stopped.
    pub(super) fn stored_cluster_id(&self) -> Option<u128> {
        self.consensus.cluster_id()
    }

    /// Starts the server's background tasks and its RPC service.
    pub(super) fn start(
        self,
        agent: AgentApi,
        settings: &Settings,
        who: gossip::MemberIdentity,
        sender: Option<Arc<dyn NotificationSender>>,
        running: &mut BackgroundTasks,
    ) -> Arc<ServerApi> {
        let ServerComponents { prepared, consensus, catalog } = self;
        let ServerResources { store, levels, listener, identity, pool, book, cluster, started: _, wan, access, policy } =
            prepared;
        let known_cluster = Arc::clone(&cluster);
        let admission = ServerAdmission::new(Arc::clone(&access), Arc::clone(&store), Arc::clone(&identity.tls));
        let admission = Arc::new(admission);
        book.set_gossip_source(agent.gossip.clone(), settings.identity.datacenter.clone(), Arc::clone(&admission));
        let sessions = leader::SessionDeadlines::default();
        let duties = leader::Deps {
            env: agent.env.clone(),
            store: Arc::clone(&store),
            own_name: settings.identity.node_name.clone(),
            datacenter: settings.identity.datacenter.clone(),
            gossip: agent.gossip.clone(),
            sessions: sessions.clone(),
            metrics: Arc::clone(&agent.metrics),
        };
        running.spawn_until_stopped(leader::run(leader::LeaderScope::new(&consensus, &levels, &agent.metrics), duties));
        let server_health =
            Arc::new(servers::ServerHealth::new(settings.config.autopilot.clone(), settings.timing.heartbeat));
        let fleet = Fleet::new_attached_to_wan(&wan, settings.site_connections.clone(), fleet_deps(&catalog, &agent));
        let care = servers::Deps {
            env: agent.env.clone(),
            consensus: consensus.clone(),
            gossip: agent.gossip.clone(),
            identity: who,
            expect: settings.expect,
            server_health: Arc::clone(&server_health),
            admission,
            store: Arc::clone(&store),
            metrics: Arc::clone(&agent.metrics),
            levels: Arc::clone(&levels),
            cluster,
            wan_port: wan.watch_listening_port(),
            is_unregistered: fleet.watch_unregistration(),
        };
        running.spawn_until_stopped(servers::run(care));
        let api = Arc::new(ServerApi {
            lists: agent_endpoints::ListCache::new(settings.config.resources.list_bytes_max)
                .within(&agent.shedding.responses),
            fleet,
            agent,
            store,
            consensus: consensus.clone(),
            servers: pool,
            encoded: agent_endpoints::BodyCache::default(),
            offered_keys: Default::default(),
            plugin_reports: Default::default(),
            authenticator: Default::default(),
            sessions,
            server_health,
            levels,
            wan,
            replication: Arc::new(settings.replication_settings()),
            notifiers: Arc::new(Notifiers::new(settings.config.notifiers.clone(), sender)),
            mesh_authority: settings.config.mesh_authority.clone(),
        });
        running.spawn_until_stopped(initialize_acls(Arc::clone(&api)));
        running.spawn_until_stopped(maintain_certificates(Arc::clone(&api), settings.first_server.clone(), policy));
        running.spawn_until_stopped(agent_endpoints::acl::node_tokens::keep_issued_tokens_updated(Arc::clone(&api)));
        if settings.expects_import {
            running.spawn_until_stopped(agent_endpoints::migration::announce_pending_import(Arc::clone(&api)));
        }
        spawn_server_tasks(&api, &access, running);
        running.spawn_until_stopped(agent_endpoints::mesh::run(Arc::clone(&api), settings.config.mesh_entries.clone()));
        let dns = DnsResponder::new(Arc::clone(&api.store), &api.identity.datacenter, api.env.clone(), access);
        let requests: Arc<dyn rpc::RpcHandlers> =
            Arc::new(ServerRpcHandlers { consensus, api: Arc::clone(&api), catalog, dns });
        running.spawn_until_stopped(run_wan_federation(
            Arc::clone(&api),
            Arc::clone(&identity.tls),
            Arc::clone(&requests),
            known_cluster,
        ));
        let limits = RpcConnectionLimits::for_open_files(getrlimit(Resource::Nofile).current);
        let serving =
            rpc::serve(listener, identity, requests, Arc::default(), limits, Box::pin(running.until_stopped()));
        running.tasks.spawn(serving);
        api
    }
}

fn fleet_deps(
    RaftCatalog { store, consensus, levels, metrics, access, .. }: &RaftCatalog,
    agent: &AgentApi,
) -> FleetDeps {
    let store = store.clone();
    let levels = levels.clone();
    let metrics = metrics.clone();
    let access = access.clone();
    FleetDeps {
        store,
        consensus: consensus.clone(),
        levels,
        metrics,
        access,
        release_files: agent.site_node.release_files.clone(),
        responses: agent.shedding.responses.clone(),
    }
}

/// Starts the tasks that apply a hub's desired state, replicate from other datacenters, send notifications, and save
/// the cached responses of remote datacenters to disk.
fn spawn_server_tasks(api: &Arc<ServerApi>, access: &Arc<AccessControl>, running: &mut BackgroundTasks) {
    let copying = replication::Deps {
        datacenter: api.identity.datacenter.clone(),
        env: api.env.clone(),
        store: Arc::clone(&api.store),
        access: Arc::clone(access),
        wan: Arc::clone(&api.wan),
        plugin_trust: api.limits.plugin_trust.clone(),
        memory: api.shedding.data.clone(),
    };
    running.spawn_until_stopped(Arc::clone(&api.fleet).run_tasks(api.gossip.clone()));
    running.spawn_until_stopped(Arc::clone(&api.fleet.receiver).apply_desired_state());
    running.spawn_until_stopped(Arc::clone(&api.fleet.releases).maintain_release_files());
    running.spawn_until_stopped(Arc::clone(&api.replication).run(api.leader_scope(), copying));
    let notifiers = notify::Deps {
        notifiers: Arc::clone(&api.notifiers),
        servers: api.servers.clone(),
        node_id: api.identity.node_id.clone(),
        node_name: api.identity.node_name.clone(),
        datacenter: api.identity.datacenter.clone(),
        env: api.env.clone(),
        store: Arc::clone(&api.store),
        consensus: api.consensus.clone(),
        levels: Arc::clone(&api.levels),
        metrics: Arc::clone(&api.metrics),
    };
    running.spawn_until_stopped(notify::run(notifiers, Arc::clone(&api.fleet)));
    running.tasks.spawn(Arc::clone(&api.wan).persist_cache(running.until_stopped()));
}

/// Runs three tasks. The first issues this server's certificate, and the second applies revocations. The third waits
/// until the WAN port is needed, and then creates the built-in CA, because that port requires a certificate.
///
/// If `lictor init` has prepared a CA, that CA is stored before the tasks start, so that they do not create a different
/// one.
async fn maintain_certificates(
    api: Arc<ServerApi>,
    first_server: Option<FirstServerCa>,
    policy: Arc<CertificatePolicy>,
) {
    if let Some(first_server) = first_server {
        first_server.move_ca_to_replicated_state(api.server(), policy.uses_provisional_ca_state()).await;
    }
    let issuer = api.certificate_issuer();
    tokio::join!(
        server_certificate::run(&issuer, &policy),
        expulsion::exclude_revoked_nodes_from_gossip(&api.store, &api.gossip),
        wan_port::open_wan_port_when_needed(api.server(), &api.wan, &api.gossip, &api.agent_tls)
    );
}

/// Maintains this server's WAN connections to other datacenters, once there are any.
async fn run_wan_federation(
    api: Arc<ServerApi>,
    tls: Arc<AgentTls>,
    serve: Arc<dyn rpc::RpcHandlers>,
    cluster: Arc<OnceLock<u128>>,
) {
    let deps = wan::Deps {
        tls,
        store: Arc::clone(&api.store),
        gossip: api.gossip.clone(),
        consensus: api.consensus.clone(),
        levels: Arc::clone(&api.levels),
        metrics: Arc::clone(&api.metrics),
        has_acls: api.access.settings.enabled,
        serve,
        cluster: Arc::new(move || cluster.get().copied()),
    };
    if let Err(error) = Arc::clone(&api.wan).run(deps).await {
        tracing::error!(%error, "WAN federation is unavailable");
    }
}
