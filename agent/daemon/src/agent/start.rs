//! The composition root: builds the components of an agent in order, and connects them.
//!
//! Sockets are bound before any task starts, so a conflict fails early with a specific error.

use std::sync::Arc;

use agent_cluster::acl::{AccessControl, TokenOverrides, TokenPurpose};
use agent_cluster::catalog::Catalog;
use agent_cluster::gossip::{self, GossipHandle};
use agent_cluster::last_known::LastKnownResults;
use agent_cluster::load_shedding::LoadShedding;
use agent_cluster::views::Views;
use agent_dns::{ClientAgentResolver, DnsOptions, DnsServer, EncryptedDns, LastKnownDns};
use agent_endpoints::fleet::SiteNode;
use agent_endpoints::last_known_dns::save_dns_data;
use agent_endpoints::{AgentApi, Api, AuditLog, InFlightFetches, Sessions, Subscriptions};
use agent_local::checks::Prober;
use agent_local::discovery::Discovery;
use agent_local::persist::RecordStore;
use agent_local::sync::{self, LocalHandle};
use agent_node_rules::local::Definitions;
use agent_runtime::control::{self, ControlHandle};
use agent_runtime::env::Env;
use agent_runtime::task::{SpawnBoxed, spawn, spawn_blocking};
use agent_runtime::telemetry::Metrics;
use agent_tls::{AgentTls, PortTls};
use arc_swap::ArcSwap;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::background_tasks::{AbortOnDropTask, BackgroundTasks};
use super::exposure::exposure_warnings;
use super::fleet::{HubDefinitions, StoredHubDefinitions};
use super::listeners::{Listeners, listener_addresses, warn_loopback_unavailable};
use super::role::{ServerOrClientComponents, ServerOrClientResources};
use super::{Agent, AgentDependencies, AgentError, Settings, certificates, last_known};
use crate::release::{UpdaterDependencies, run_updater};

impl Agent {
    /// Binds the sockets, recovers the stored state and starts the background tasks.
    ///
    /// # Errors
    /// [`AgentError`].
    pub async fn start(mut settings: Settings, env: Env, parts: AgentDependencies) -> Result<Agent, AgentError> {
        parts.updates.iter().for_each(|updates| updates.update_gossip_identity(&mut settings.gossip.identity));
        let Listeners { http: plain, https: secure, https_tls } = Listeners::bind(&settings, &env).await?;
        let bound = gossip::bind(&env, settings.gossip.bind).await.map_err(AgentError::Gossip)?;
        let shared = CommonDependencies::open(&settings, &env).await?;
        let CommonDependencies { metrics, agent_tls, access, shedding, audit: _ } = &shared;
        assign_registration_token(access, &mut settings.definitions);
        let restored = StoredHubDefinitions::load(&mut settings, parts.plugins.as_deref(), access).await;
        let prepared = ServerOrClientResources::open(&settings, &env, metrics, Arc::clone(agent_tls), access).await?;
        let views = create_views(&settings, &env, metrics, shedding);
        let last_known = last_known::load(&settings, &env, &*parts.disks).await;
        let last_known_writer = last_known.clone().map(|store| AbortOnDropTask(spawn(store.run())));
        let dns_fallback = last_known.clone().and_then(|store| last_known::dns_fallback(&settings, store, access));
        let dns =
            start_dns(&settings, &env, &prepared, (metrics, access, &views), &https_tls, dns_fallback.clone()).await?;
        let role = prepared.start_raft(&*parts.disks, &settings, &env, metrics).await?;
        if let ServerOrClientComponents::Server(server) = &role {
            settings.gossip.identity.cluster = server.stored_cluster_id();
        }

        let mut running = BackgroundTasks { stop: watch::Sender::new(false), tasks: JoinSet::new() };
        let checks = parts.prober.with_agent_tls(agent_tls).unwrap_or_else(|| Arc::clone(&parts.prober));
        restored.save_start_count().await;
        let who = settings.gossip.identity.clone();
        let catalog = role.catalog();
        let started = async {
            let local = start_local_state(&settings, &env, catalog, &checks, &mut running).await?;
            Ok::<_, AgentError>((start_gossip(&settings, &env, bound, &local, &mut running).await?, local))
        };
        let (gossip, local) = match started.await {
            Ok(started) => started,
            Err(error) => {
                // The next attempt, or a repair, must be able to open the log.
                if let ServerOrClientComponents::Server(server) = role {
                    server.stop_raft().await;
                }
                return Err(error);
            }
        };

        for warning in exposure_warnings(&settings.config, gossip.roster().requires_key) {
            tracing::warn!("{warning}");
        }
        let (door, control) = control::channel();
        let subsystems = Subsystems { shared, https_tls, views, last_known, local, gossip, control: door };
        let agent = subsystems.into_api(&settings, env, &parts);
        let api = Arc::new(role.start(agent, &settings, who, parts.notification_sender, &mut running));
        let http = listener_addresses(&plain);
        let https = listener_addresses(&secure);
        // The memory limit must apply to the first request, and collectors must get its metrics.
        if parts.measures_memory {
            running.enforce_memory_limit(settings.config.limits.memory_bytes_max, &api, &dns);
        }
        running.spawn_metrics_sender(settings.collectors.clone(), &api);
        running.serve(plain.into_iter().chain(secure), &api);
        running.spawn_configured_tasks(&settings, &api);
        if let Some(fallback) = dns_fallback {
            running.spawn_until_stopped(save_dns_data(Arc::clone(&api), fallback));
        }
        let hub = start_hub_tasks(&settings, &api, restored, parts.updates, checks, &mut running);
        Ok(Agent {
            control,
            http,
            https,
            dns,
            api,
            prober: parts.prober,
            discovery: Discovery::default(),
            watches: Default::default(),
            templates: None,
            hub,
            running,
            last_known_writer,
        })
    }
}

/// The dependencies that are created first, because most subsystems need them.
struct CommonDependencies {
    audit: Option<Arc<AuditLog>>,
    metrics: Arc<Metrics>,
    agent_tls: Arc<AgentTls>,
    access: Arc<AccessControl>,
    shedding: LoadShedding,
}

impl CommonDependencies {
    async fn open(settings: &Settings, env: &Env) -> Result<CommonDependencies, AgentError> {
        let audit = open_audit_log(settings, env).await?;
        let naming = settings.metrics.clone();
        let metrics =
            Arc::new(Metrics::new(Arc::clone(&env.clock), naming, agent_endpoints::routes::route_metric_names()));
        let agent_tls = certificates::load_agent_tls(settings, env).await?;
        let access = load_access_control(settings, env).await;
        let shedding = settings.config.limits.memory_bytes_max.map(LoadShedding::with_limit).unwrap_or_default();
        Ok(CommonDependencies { audit, metrics, agent_tls, access, shedding })
    }
}

/// The subsystems that the API of every role uses.
struct Subsystems {
    shared: CommonDependencies,
    https_tls: Arc<PortTls>,
    views: Arc<Views>,
    last_known: Option<Arc<LastKnownResults>>,
    local: LocalHandle,
    gossip: GossipHandle,
    control: ControlHandle,
}

impl Subsystems {
    fn into_api(self, settings: &Settings, env: Env, parts: &AgentDependencies) -> AgentApi {
        let Subsystems { shared, https_tls, views, last_known, local, gossip, control } = self;
        let CommonDependencies { audit, metrics, agent_tls, access, shedding } = shared;
        AgentApi {
            sessions: Sessions::new(env.clone(), &settings.identity.node_id),
            next_events: InFlightFetches::default(),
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
            control,
            metrics,
            plugins: parts.plugins.clone(),
            templates: Arc::default(),
            site_node: SiteNode::new(
                settings.config.data_dir.as_deref(),
                settings.crashes,
                parts.updates.is_some(),
                settings.config.fleet.allow_diagnostics,
            ),
            log: parts.log.clone(),
            audit,
            agent_tls,
            https_tls,
            access,
            shortages: Default::default(),
            findings: Default::default(),
            load: Default::default(),
            shedding,
        }
    }
}

/// Starts the tasks that watch what the hub sends: definitions, release assignments, and the `values` blocks that
/// select which metrics this node reports.
fn start_hub_tasks(
    settings: &Settings,
    api: &Arc<Api>,
    restored: StoredHubDefinitions,
    updates: Option<UpdaterDependencies>,
    checks: Arc<dyn Prober>,
    running: &mut BackgroundTasks,
) -> Arc<HubDefinitions> {
    let hub = restored.start(api);
    running.spawn_until_stopped(Arc::clone(&hub).run());
    if let Some(updates) = updates {
        let identity = settings.gossip.identity.clone();
        let assignments = hub.release_assignment.subscribe();
        running.spawn_until_stopped(run_updater(Arc::clone(api), updates, identity, assignments));
    }
    let selections = hub.value_selection.subscribe();
    let data_dir = settings.config.data_dir.clone();
    let stopped = running.until_stopped();
    running.tasks.spawn_boxed(agent_endpoints::fleet::report_node_values(
        Arc::clone(api),
        checks,
        selections,
        data_dir,
        stopped,
    ));
    hub
}

/// Creates the ACL state, including the node tokens and the agent tokens that were set through the API.
async fn load_access_control(settings: &Settings, env: &Env) -> Arc<AccessControl> {
    let configured = settings.access.tokens.clone();
    let kept = match settings.access.tokens_directory() {
        Some(folder) => {
            spawn_blocking(move || TokenOverrides::load_from(&folder, &configured)).await.unwrap_or_default()
        }
        None => TokenOverrides::default(),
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
    let outputs = settings.config.audit.clone();
    let clock = Arc::clone(&env.clock);
    let opened =
        spawn_blocking(move || AuditLog::open(&outputs, &clock)).await.unwrap_or_else(|error| Err(error.into()));
    Ok(Some(Arc::new(opened.map_err(AgentError::Audit)?)))
}

/// Assigns the registration token, if there is one, to configured services and checks that have no token.
pub(super) fn assign_registration_token(access: &AccessControl, definitions: &mut Definitions) {
    let Some(token) = access.token_without_default_fallback(TokenPurpose::Registration) else { return };
    let Definitions { services, checks } = definitions;
    let of_services = services.iter_mut().map(|service| &mut service.token);
    for own in of_services.chain(checks.iter_mut().map(|check| &mut check.token)).filter(|own| own.is_empty()) {
        own.clone_from(&token);
    }
}

fn create_views(settings: &Settings, env: &Env, metrics: &Arc<Metrics>, shedding: &LoadShedding) -> Arc<Views> {
    let bytes_max = settings.config.resources.view_bytes_max.min(shedding.responses.capacity().unwrap_or(usize::MAX));
    Views::new(env.clone(), Arc::clone(metrics), &settings.identity.node_name, bytes_max, shedding.responses.clone())
}

async fn start_dns(
    settings: &Settings,
    env: &Env,
    prepared: &ServerOrClientResources,
    (metrics, access, views): (&Arc<Metrics>, &Arc<AccessControl>, &Arc<Views>),
    certificate: &Arc<PortTls>,
    last_known: Option<Arc<LastKnownDns>>,
) -> Result<DnsServer, AgentError> {
    let source = match prepared {
        ServerOrClientResources::Server(prepared) => prepared.dns_source(),
        ServerOrClientResources::Client(parts) => agent_dns::CatalogSource::Servers(Arc::new(ClientAgentResolver {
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

/// Starts LAN gossip. Gossip reads this agent's services from `local`, to decide which user events apply to the agent.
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
async fn start_local_state(
    settings: &Settings,
    env: &Env,
    catalog: Arc<dyn Catalog>,
    prober: &Arc<dyn Prober>,
    running: &mut BackgroundTasks,
) -> Result<LocalHandle, AgentError> {
    let (local, sync) = sync::start(sync::SyncDependencies {
        env: env.clone(),
        catalog,
        prober: Arc::clone(prober),
        persist: settings.config.data_dir.clone().map(RecordStore::new),
        settings: settings.local.clone(),
        config: settings.definitions.clone(),
    })
    .await
    .map_err(AgentError::Definitions)?;
    // `sync::start` has loaded all definitions before the API is served, so no request can see an incomplete set. The
    // task now continues in the background.
    running.tasks.spawn_boxed(AbortOnDropTask(sync).wait_for_exit());
    Ok(local)
}
