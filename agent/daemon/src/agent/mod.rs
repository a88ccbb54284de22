//! The composition root: builds the components of an agent, connects them, and shuts them down in order.
//!
//! Sockets are bound before any task starts, so a conflict fails early with a specific error. [`command`] adds the
//! process concerns (flags, signals, exit code); the simulator calls [`Agent::start`] directly.

mod acl;
mod address;
mod announce;
mod banner;
mod certificates;
mod changed_files;
mod client;
pub mod command;
pub mod disks;
mod error;
mod fleet;
mod gateways;
mod host_addresses;
mod last_known;
mod reenrollment;
mod reload;
mod running;
mod server;
pub mod settings;
mod shortages;
pub mod sidecars;
pub(crate) mod signals;
mod stored_origins;
pub mod template_source;
mod templates;
#[cfg(test)]
mod tests;
mod unix_socket;
mod validate;
pub mod watches;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_api::watch::Watch;
use agent_cluster::acl::{AccessControl, AgentTokens, TokenUse};
use agent_cluster::catalog::Catalog;
use agent_cluster::gossip::{self, GossipHandle};
use agent_cluster::load_shedding::LoadShedding;
use agent_cluster::notify::NotificationSender;
use agent_cluster::views::Views;
use agent_core::local::Definitions;
use agent_dns::{ClientCatalogResolver, DnsOptions, DnsServer, EncryptedDns, LastKnownDns};
use agent_endpoints::last_known_dns::save_dns_data;
use agent_endpoints::own_api::OwnApi;
use agent_endpoints::{AgentApi, Api, AuditLog, PendingEvents, ServerApi, Sessions, Subscriptions};
use agent_local::checks::Prober;
use agent_local::discovery::{DiscoverDeclarations, Discovery};
use agent_local::persist::RecordStore;
use agent_local::plugin::Plugins;
use agent_local::sync::{self, LocalHandle};
use agent_runtime::control::{self, ControlRequest};
use agent_runtime::env::{BoxFuture, Env, ListenAddress, Listener};
use agent_runtime::release_files::FileStore;
use agent_runtime::telemetry::{LogStream, Metrics};
use agent_tls::{AgentTls, PortTls};
use arc_swap::ArcSwap;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};

use crate::agent::watches::run_watch;
use crate::release::{UpdateDependencies, run_updater};
use disks::Disks;

pub use error::AgentError;
pub(crate) use fleet::limits_from_summary;
pub use settings::Settings;
pub(crate) use validate::validate_startup;

use client::ClientParts;
use running::BackgroundTasks;
use server::ServerParts;
use templates::Templates;

/// The external dependencies that are not in [`Env`], because only the top-level agent uses them.
pub struct AgentDependencies {
    /// Stores the Raft log, and the last known data of proxies and DNS.
    pub disks: Arc<dyn Disks>,
    /// Runs health checks.
    pub prober: Arc<dyn Prober>,
    /// The plugins; `None` if they are unavailable, as in the simulator.
    pub plugins: Option<Arc<Plugins>>,
    /// Delivers the messages of notifiers.
    pub notification_sender: Option<Arc<dyn NotificationSender>>,
    /// The process log, for `/v1/agent/monitor`.
    pub log: Option<LogStream>,
    /// Installs the releases from a hub; `None` if the agent ignores them.
    pub updates: Option<UpdateDependencies>,
}

/// A running agent. Dropping it aborts every task immediately, as a crash would.
pub struct Agent {
    /// Reload and leave requests from the API.
    pub control: mpsc::Receiver<ControlRequest>,
    http: Vec<ListenAddress>,
    https: Vec<ListenAddress>,
    dns: DnsServer,
    api: Arc<Api>,
    prober: Arc<dyn Prober>,
    discovery: Discovery,
    watches: JoinSet<()>,
    templates: Option<Templates>,
    hub: Arc<fleet::HubDefinitions>,
    running: BackgroundTasks,
    /// Outlives the other tasks, because proxies apply changes until they have drained.
    last_known_writer: Option<AbortOnDropTask>,
}

/// How long a stopping server waits for the leadership transfer.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a hub's leader may take to save the reports of its sites.
const SAVE_REPORTS_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a stopping agent waits for its audit log to be written.
const AUDIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the background tasks may take to stop. Other agents' in-flight writes complete during this time.
const STOP_TIMEOUT: Duration = Duration::from_secs(6);

/// The role-specific resources that the operating system can deny. They are acquired before the disk is opened.
enum RoleResources {
    Server(Box<server::ServerResources>),
    Client(ClientParts),
}

/// The parts that depend on the agent's role.
enum RoleParts {
    Server(Box<ServerParts>),
    Client(ClientParts),
}

impl RoleResources {
    async fn open(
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

    async fn start_raft(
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
    fn catalog(&self) -> Arc<dyn Catalog> {
        match self {
            RoleParts::Server(server) => server.catalog(),
            RoleParts::Client(client) => client.catalog(),
        }
    }
}

fn listener_addresses(listeners: &[Box<dyn Listener>]) -> Vec<ListenAddress> {
    listeners.iter().map(|found| found.local_address()).collect()
}

/// Creates the ACL state, including the node tokens and the agent tokens that were set through the API.
async fn load_access_control(settings: &Settings, env: &Env) -> Arc<AccessControl> {
    let kept = match settings.access.tokens_directory() {
        Some(folder) => spawn_blocking(move || AgentTokens::load_from(&folder)).await.unwrap_or_default(),
        None => AgentTokens::default(),
    };
    let place = (settings.identity.datacenter.as_str(), settings.identity.node_name.as_str());
    let bytes_max = settings.config.resources.rights_bytes_max;
    let access = AccessControl::new(settings.access.clone(), kept, env.clone(), place, bytes_max);
    access.load_node_tokens().await;
    Arc::new(access)
}

async fn open_audit_log(settings: &Settings, env: &Env) -> Result<Option<Arc<AuditLog>>, AgentError> {
    if settings.config.audit.is_empty() {
        return Ok(None);
    }
    let (outputs, clock) = (settings.config.audit.clone(), Arc::clone(&env.clock));
    let opened =
        spawn_blocking(move || AuditLog::open(&outputs, &clock)).await.unwrap_or_else(|error| Err(error.into()));
    Ok(Some(Arc::new(opened.map_err(AgentError::Audit)?)))
}

/// Assigns the registration token, if there is one, to configured services and checks that have no token.
fn assign_registration_token(access: &AccessControl, definitions: &mut Definitions) {
    let Some(token) = access.token_without_default_fallback(TokenUse::Registration) else { return };
    let Definitions { services, checks } = definitions;
    let of_services = services.iter_mut().map(|service| &mut service.token);
    for own in of_services.chain(checks.iter_mut().map(|check| &mut check.token)).filter(|own| own.is_empty()) {
        own.clone_from(&token);
    }
}

impl Agent {
    /// Binds the sockets, recovers the stored state and starts the background tasks.
    ///
    /// # Errors
    /// [`AgentError`].
    pub async fn start(mut settings: Settings, env: Env, parts: AgentDependencies) -> Result<Agent, AgentError> {
        parts.updates.iter().for_each(|updates| updates.describe(&mut settings.gossip.identity));
        let listeners = listen(&settings, &env).await?;
        let https_tls = certificates::load_https_tls(&settings).await;
        let https_listeners = listen_with_tls(&settings, &env, &https_tls).await?;
        let bound = gossip::bind(&env, settings.gossip.bind).await.map_err(AgentError::Gossip)?;
        let audit = open_audit_log(&settings, &env).await?;
        let naming = settings.metrics.clone();
        let metrics =
            Arc::new(Metrics::new(Arc::clone(&env.clock), naming, agent_endpoints::routes::route_metric_names()));
        let agent_tls = certificates::load_agent_tls(&settings, &env).await?;
        let access = load_access_control(&settings, &env).await;
        assign_registration_token(&access, &mut settings.definitions);
        let restored = fleet::StoredHubDefinitions::load(&mut settings, parts.plugins.as_deref(), &access).await;
        let prepared = RoleResources::open(&settings, &env, &metrics, Arc::clone(&agent_tls), &access).await?;
        let views = create_views(&settings, &env, &metrics);
        let last_known = last_known::load(&settings, &env, &*parts.disks).await;
        let last_known_writer = last_known.clone().map(|store| AbortOnDropTask(tokio::spawn(store.run())));
        let dns_fallback = last_known.clone().and_then(|store| last_known::dns_fallback(&settings, store, &access));
        let dns = start_dns(&settings, &env, &prepared, (&metrics, &access, &views), &https_tls, dns_fallback.clone())
            .await?;
        let role = prepared.start_raft(&*parts.disks, &settings, &env, &metrics).await?;
        if let RoleParts::Server(server) = &role {
            settings.gossip.identity.cluster = server.stored_cluster_id();
        }

        let mut running = BackgroundTasks { stop: watch::Sender::new(false), tasks: JoinSet::new() };
        let checks = parts.prober.with_agent_tls(&agent_tls).unwrap_or_else(|| Arc::clone(&parts.prober));
        let local = start_local(&settings, &env, role.catalog(), &checks, &mut running).await?;
        let who = settings.gossip.identity.clone();
        let gossip = start_gossip(&settings, &env, bound, &local, &mut running).await?;

        let (door, control) = control::channel();
        let agent = AgentApi {
            sessions: Sessions::new(env.clone(), &settings.identity.node_id),
            next_events: PendingEvents::default(),
            subscriptions: Subscriptions::new(&env, views),
            backup: arc_swap::ArcSwapOption::empty(),
            leaves: Default::default(),
            last_known,
            proxies: Arc::default(),
            env,
            identity: settings.identity.clone(),
            limits: settings.limits.clone(),
            adjustable: ArcSwap::from_pointee(settings.adjustable.clone()),
            local,
            gossip,
            control: door,
            metrics,
            plugins: parts.plugins,
            templates: Arc::default(),
            hub_templates: Arc::default(),
            hub_progress: watch::Sender::default(),
            update_status: watch::Sender::new(parts.updates.as_ref().map(|_| Default::default())),
            release_files: FileStore::new(settings.config.data_dir.as_deref()),
            log: parts.log,
            diagnostics: agent_endpoints::Diagnostics::new(settings.config.fleet.allow_diagnostics),
            audit,
            agent_tls,
            https_tls,
            access,
            shortages: Default::default(),
            shedding: settings.config.limits.memory_bytes_max.map(LoadShedding::with_limit).unwrap_or_default(),
        };
        let api = Arc::new(match role {
            RoleParts::Server(server) => {
                Api::Server(server.start(agent, &settings, who, parts.notification_sender, &mut running))
            }
            RoleParts::Client(client) => Api::Client(client.start(agent, &settings, &mut running)),
        });
        let (http, https) = (listener_addresses(&listeners), listener_addresses(&https_listeners));
        running.serve(listeners.into_iter().chain(https_listeners), &api);
        running.spawn_configured_tasks(&settings, &api, &dns);
        if let Some(fallback) = dns_fallback {
            running.spawn_until_stopped(save_dns_data(Arc::clone(&api), fallback));
        }
        let hub = restored.start(&api);
        running.spawn_until_stopped(Arc::clone(&hub).run());
        if let Some(updates) = parts.updates {
            let (identity, assignments) = (settings.gossip.identity.clone(), hub.release_assignment.subscribe());
            running.spawn_until_stopped(run_updater(Arc::clone(&api), updates, identity, assignments));
        }
        let selections = hub.value_selection.subscribe();
        running.spawn_until_stopped(agent_endpoints::report_node_values(Arc::clone(&api), checks, selections));
        Ok(Agent {
            control,
            http,
            https,
            dns,
            api,
            prober: parts.prober,
            discovery: Discovery::default(),
            watches: JoinSet::new(),
            templates: None,
            hub,
            running,
            last_known_writer,
        })
    }

    /// The bound HTTP addresses.
    pub(crate) fn http_addresses(&self) -> &[ListenAddress] {
        &self.http
    }

    /// The bound HTTPS addresses.
    pub(crate) fn https_addresses(&self) -> &[ListenAddress] {
        &self.https
    }

    /// The DNS server. It has no addresses if DNS is disabled.
    pub fn dns(&self) -> &DnsServer {
        &self.dns
    }

    /// The local services and checks.
    pub fn local(&self) -> &LocalHandle {
        &self.api.local
    }

    /// The LAN pool.
    pub fn gossip(&self) -> &GossipHandle {
        &self.api.gossip
    }

    /// The server-only components: the replicated state and consensus. `None` on a client.
    pub fn server(&self) -> Option<&Arc<ServerApi>> {
        match &*self.api {
            Api::Server(server) => Some(server),
            Api::Client(_) => None,
        }
    }

    /// Resolves with the cause if Raft stops unexpectedly.
    pub fn raft_failure(&self) -> BoxFuture<'static, String> {
        match self.server().map(|server| server.consensus.clone()) {
            Some(consensus) => Box::pin(async move { consensus.wait_for_fatal_error().await }),
            None => Box::pin(std::future::pending()),
        }
    }

    /// Replaces the running service discovery plugins with those in `declared`.
    pub(crate) async fn replace_discoverers(&mut self, declared: DiscoverDeclarations) {
        if let Some(plugins) = &self.api.plugins {
            self.discovery.configure(declared, plugins, &self.api.local, &self.api.env).await;
        }
    }

    /// Replaces the running watches.
    pub(crate) fn replace_watches(&mut self, watches: Vec<Watch>) {
        self.watches = JoinSet::new();
        for watch in watches {
            self.watches.spawn(run_watch(OwnApi::new(Arc::clone(&self.api)), Arc::clone(&self.prober), watch));
        }
    }

    /// Stops updating rendered files. Otherwise a leaving agent would render them again with its own services missing.
    pub(crate) fn freeze_templates(&self) {
        self.api.templates.freeze();
        self.api.hub_templates.freeze();
        self.hub.ledger.freeze();
    }

    /// Replaces the running templates, unless they are unchanged.
    pub(crate) async fn replace_templates(&mut self, settings: Option<agent_template::Settings>) {
        if let (Some(running), Some(settings)) = (&self.templates, &settings)
            && running.is_up_to_date(settings).await
        {
            return;
        }
        if let Some(running) = self.templates.take() {
            running.stop().await;
        }
        let destinations = templates::template_destination_paths(settings.as_ref());
        self.hub.configure(|node| node.template_destinations = destinations).await;
        self.api.templates.replace(Vec::new());
        if let Some(settings) = settings {
            let (api, states) = (OwnApi::new(Arc::clone(&self.api)), Arc::clone(&self.api.templates));
            self.templates = Some(Templates::start(settings, api, states).await);
        }
    }

    /// The agent's metrics.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.api.metrics
    }

    /// Transfers leadership, briefly lets in-flight requests finish, stops the background tasks, then stops Raft.
    /// Returns when the disk is closed.
    pub async fn shutdown(self) {
        self.hub.ledger.close().await;
        if let Some(server) = self.server() {
            // A timeout is harmless: each site sends a new report when it reconnects.
            let _ = tokio::time::timeout(SAVE_REPORTS_TIMEOUT, server.fleet.save_reports()).await;
        }
        let consensus = self.server().map(|server| server.consensus.clone());
        let audit = self.api.audit.clone();
        let Agent {
            control,
            http: _,
            https: _,
            dns,
            api,
            discovery,
            watches,
            templates,
            hub,
            prober: _,
            running,
            last_known_writer,
        } = self;
        let BackgroundTasks { stop, mut tasks } = running;
        if let Some(templates) = templates {
            templates.stop().await;
        }
        // Dropping a watch kills its running handler.
        drop((discovery, watches, hub, api));
        if let Some(consensus) = &consensus {
            // If the transfer times out, the cluster has no leader until the next election.
            let _ = tokio::time::timeout(LEADERSHIP_TRANSFER_TIMEOUT, consensus.step_down()).await;
        }
        // Sending fails only if every task has already stopped.
        let _ = stop.send(true);
        drop(control);
        dns.shutdown().await;
        let ended = async { while tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(STOP_TIMEOUT, ended).await.is_err() {
            tracing::debug!("canceling the tasks that did not stop within {STOP_TIMEOUT:?}");
        }
        tasks.shutdown().await;
        drop(last_known_writer);
        if let Some(audit) = audit {
            // A disk that hangs must not keep the agent from stopping.
            let _ = tokio::time::timeout(AUDIT_FLUSH_TIMEOUT, audit.flush()).await;
        }
        if let Some(consensus) = consensus {
            consensus.shutdown().await;
        }
    }
}

/// A task that is aborted on drop, like the tasks of a [`JoinSet`].
struct AbortOnDropTask(JoinHandle<()>);

impl AbortOnDropTask {
    async fn wait_for_exit(mut self) {
        if let Err(error) = (&mut self.0).await
            && error.is_panic()
        {
            tracing::error!("the task for local services and checks panicked: {error}");
        }
    }
}

impl Drop for AbortOnDropTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

async fn listen(settings: &Settings, env: &Env) -> Result<Vec<Box<dyn Listener>>, AgentError> {
    let mut listeners = listen_on("HTTP", &settings.config.network.http, settings, env).await?;
    if let Some(address) = settings.config.network.http_extra_loopback {
        match env.network.listen(&ListenAddress::Tcp(address)).await {
            Ok(listener) => listeners.push(listener),
            Err(error) => warn_loopback_unavailable("HTTP", address, &error),
        }
    }
    Ok(listeners)
}

async fn listen_on(
    what: &'static str,
    addresses: &[ListenAddress],
    settings: &Settings,
    env: &Env,
) -> Result<Vec<Box<dyn Listener>>, AgentError> {
    let mut listeners = Vec::new();
    for address in addresses {
        let refused = |error| AgentError::Listen { what, address: address.clone(), error };
        unix_socket::remove_stale_socket(address).await.map_err(refused)?;
        listeners.push(env.network.listen(address).await.map_err(refused)?);
        unix_socket::set_socket_permissions(address, &settings.config.unix_sockets).await.map_err(refused)?;
    }
    Ok(listeners)
}

/// The response that Go's HTTPS server sends to a plaintext client.
const PLAINTEXT_CLIENT_RESPONSE: &str =
    "HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

async fn listen_with_tls(
    settings: &Settings,
    env: &Env,
    tls: &Arc<PortTls>,
) -> Result<Vec<Box<dyn Listener>>, AgentError> {
    let listeners = listen_on("HTTPS", &settings.config.network.https, settings, env).await?;
    let timeout = settings.config.https_tls.handshake_timeout;
    Ok(listeners.into_iter().map(|listener| tls.wrap_listener(listener, timeout, PLAINTEXT_CLIENT_RESPONSE)).collect())
}

/// Logs a failure to bind an implicit loopback address. The agent starts without that listener, because another process
/// may own the port.
fn warn_loopback_unavailable(what: &str, address: SocketAddr, error: &io::Error) {
    tracing::warn!(%address, %error, "could not listen for {what} on this loopback address; continuing on the agent's other addresses");
}

fn create_views(settings: &Settings, env: &Env, metrics: &Arc<Metrics>) -> Arc<Views> {
    Views::new(env.clone(), Arc::clone(metrics), &settings.identity.node_name, settings.config.resources.view_bytes_max)
}

async fn start_dns(
    settings: &Settings,
    env: &Env,
    prepared: &RoleResources,
    (metrics, access, views): (&Arc<Metrics>, &Arc<AccessControl>, &Arc<Views>),
    certificate: &Arc<PortTls>,
    last_known: Option<Arc<LastKnownDns>>,
) -> Result<DnsServer, AgentError> {
    let source = match prepared {
        RoleResources::Server(prepared) => prepared.dns_source(),
        RoleResources::Client(parts) => agent_dns::Source::Servers(Arc::new(ClientCatalogResolver {
            servers: Arc::clone(&parts.servers),
            views: Arc::clone(views),
            datacenter: settings.identity.datacenter.as_str().into(),
            env: env.clone(),
            last_known: last_known.clone(),
        })),
    };
    let mut addresses = settings.config.network.dns.clone();
    if let Some(address) = settings.config.network.dns_extra_loopback {
        match TcpListener::bind(address).await {
            Ok(_) => addresses.push(address),
            Err(error) => warn_loopback_unavailable("DNS", address, &error),
        }
    }
    let options = DnsOptions {
        addresses,
        config: settings.config.dns.clone(),
        datacenter: settings.identity.datacenter.clone(),
        source,
        last_known,
        env: env.clone(),
        metrics: Arc::clone(metrics),
        access: Arc::clone(access),
        sockets_max: settings.config.resources.dns_sockets_max,
        encrypted: EncryptedDns {
            addresses: settings.config.network.encrypted_dns.clone(),
            certificate: Arc::clone(certificate),
            protocols: settings.config.https_tls.protocols.clone(),
        },
    };
    agent_dns::start(options).await.map_err(AgentError::Dns)
}

/// Starts LAN gossip, with access to this agent's local registrations.
async fn start_gossip(
    settings: &Settings,
    env: &Env,
    bound: gossip::GossipSockets,
    local: &LocalHandle,
    running: &mut BackgroundTasks,
) -> Result<GossipHandle, AgentError> {
    let registered = local.clone();
    let deps = gossip::Deps {
        env: env.clone(),
        settings: settings.gossip.clone(),
        bound,
        local: Box::new(move || registered.view()),
    };
    let stopped = running.stop.subscribe();
    gossip::start(deps, &mut running.tasks, &stopped).await.map_err(AgentError::Gossip)
}

/// Starts the local state task. Returns once all persisted and configured definitions are loaded.
async fn start_local(
    settings: &Settings,
    env: &Env,
    catalog: Arc<dyn Catalog>,
    prober: &Arc<dyn Prober>,
    running: &mut BackgroundTasks,
) -> Result<LocalHandle, AgentError> {
    let (local, sync) = sync::start(sync::Deps {
        env: env.clone(),
        catalog,
        prober: Arc::clone(prober),
        persist: settings.config.data_dir.clone().map(RecordStore::new),
        settings: settings.local.clone(),
        config: settings.definitions.clone(),
    })
    .await
    .map_err(AgentError::Definitions)?;
    // The API is not served yet, so every request sees all definitions.
    running.tasks.spawn(AbortOnDropTask(sync).wait_for_exit());
    Ok(local)
}
