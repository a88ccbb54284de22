//! The background tasks of an agent, and their shutdown.

use std::sync::Arc;

use agent_dns::DnsServer;
use agent_endpoints::Api;
use agent_local::container_engine::Engine;
use agent_local::containers::ContainerWatcher;
use agent_local::sync::LocalHandle;
use agent_node_rules::container::RegistrationRules;
use agent_runtime::env::{BoxFuture, Listener, hostname};
use agent_runtime::task::SpawnBoxed;
use agent_runtime::telemetry::collector::Collector;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use super::{Settings, announce, gateways, gossip_keys, shortages, sidecars};
use crate::config::validated_config::ContainersConfig;
use crate::memory::MemoryMonitor;

/// An agent's background tasks and their stop signal.
pub(super) struct BackgroundTasks {
    pub stop: watch::Sender<bool>,
    pub tasks: JoinSet<()>,
}

impl BackgroundTasks {
    /// Resolves when the agent is stopped or dropped.
    pub fn until_stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut stopped = self.stop.subscribe();
        async move {
            // An error means that the agent was dropped, which also counts as a stop.
            let _ = stopped.wait_for(|stop| *stop).await;
        }
    }

    /// Serves the HTTP API on the listeners.
    pub fn serve(&mut self, listeners: impl Iterator<Item = Box<dyn Listener>>, api: &Arc<Api>) {
        for listener in listeners {
            self.tasks.spawn(agent_endpoints::server::serve(listener, Arc::clone(api), Box::pin(self.until_stopped())));
        }
    }

    /// Starts the background tasks that the settings enable.
    pub fn spawn_configured_tasks(&mut self, settings: &Settings, api: &Arc<Api>) {
        self.spawn_until_stopped(shortages::track_shortages(Arc::clone(api)));
        let data_dir = settings.config.data_dir.clone();
        let stopped = self.until_stopped();
        self.tasks.spawn_boxed(agent_endpoints::monitor_findings(Arc::clone(api), data_dir, stopped));
        self.spawn_until_stopped(agent_endpoints::acl::node_tokens::run(Arc::clone(api)));
        self.spawn_until_stopped(gossip_keys::keep_current(settings, Arc::clone(api)));
        self.spawn_until_stopped(agent_endpoints::fleet::report_node_status(Arc::clone(api)));
        self.spawn_until_stopped(agent_endpoints::fleet::answer_diagnostic_queries(Arc::clone(api)));
        self.watch_containers(&settings.config.containers, &api.local);
        self.spawn_subscriptions_task(api);
        if let Some(plugins) = api.plugins.clone() {
            let local = api.local.clone();
            let saved = Arc::clone(&plugins);
            let stopped = self.until_stopped();
            self.tasks.spawn_boxed(async move { saved.save_lasting_states(stopped).await });
            self.spawn_until_stopped(async move { plugins.histories.prune(&local).await });
        }
        if let (Some(backup), Api::Server(server)) = (&settings.config.backup, &**api) {
            self.spawn_until_stopped(crate::backup::run(Arc::clone(server), backup.clone()));
        }
        if let (true, Api::Server(server)) = (settings.config.server.announce, &**api) {
            self.spawn_until_stopped(announce::run(
                Arc::clone(server),
                settings.gossip.advertise,
                settings.gossip.bind,
            ));
        }
        if settings.config.runs_sidecars {
            self.run_proxies(api, |api, tasks| Box::pin(sidecars::supervise(api, tasks)));
        }
        if let Some(settings) = settings.config.gateways.clone() {
            self.run_proxies(api, |api, tasks| Box::pin(gateways::supervise(api, settings, tasks)));
        }
    }

    fn spawn_subscriptions_task(&mut self, api: &Arc<Api>) {
        let api = Arc::clone(api);
        let stopped = self.until_stopped();
        self.tasks.spawn_boxed(async move { api.subscriptions.run(stopped).await });
    }

    /// Starts the task that keeps the memory use of the whole process below `limit_bytes`, if a limit is set.
    pub fn enforce_memory_limit(&mut self, limit_bytes: Option<u64>, api: &Arc<Api>, dns: &DnsServer) {
        if let Some(monitor) = limit_bytes.and_then(|limit_bytes| MemoryMonitor::start(limit_bytes, api)) {
            self.spawn_until_stopped(monitor.run(Arc::clone(api), dns.cache_evictor()));
        }
    }

    /// Pushes metrics to the configured collectors.
    pub fn spawn_metrics_sender(&mut self, collectors: Vec<Collector>, api: &Arc<Api>) {
        if !collectors.is_empty() {
            let metrics = Arc::clone(&api.metrics);
            let api = Arc::clone(api);
            let look = move || -> BoxFuture<'static, _> {
                let api = Arc::clone(&api);
                Box::pin(async move { agent_endpoints::collect_current_gauges(&api).await })
            };
            self.spawn_until_stopped(agent_runtime::telemetry::collector::send(metrics, collectors, look));
        }
    }

    /// Registers and deregisters services as their containers start and stop.
    fn watch_containers(&mut self, containers: &ContainersConfig, local: &LocalHandle) {
        if let Some(socket) = containers.socket.clone() {
            let rules = RegistrationRules {
                host: hostname(),
                address: containers.address.clone(),
                internal: containers.internal,
                explicit: containers.explicit,
                tags: containers.tags.clone(),
            };
            let source = ContainerWatcher {
                engine: Engine::with_socket(socket),
                rules,
                local: local.clone(),
                token: containers.token.clone(),
            };
            self.spawn_until_stopped(source.watch_containers());
        }
    }

    /// Runs proxies or gateways. When the agent stops, the proxies or gateways close their listeners and finish their
    /// in-flight HTTP requests.
    fn run_proxies(
        &mut self,
        api: &Arc<Api>,
        supervise: impl for<'a> FnOnce(&'a Arc<Api>, &'a mut JoinSet<()>) -> BoxFuture<'a, ()> + Send + 'static,
    ) {
        let api = Arc::clone(api);
        let stopped = self.until_stopped();
        self.tasks.spawn_boxed(async move {
            let mut proxies = JoinSet::new();
            tokio::select! {
                biased;
                () = stopped => {}
                () = supervise(&api, &mut proxies) => {}
            }
            api.proxies.until_idle().await;
        });
    }

    /// Spawns a long-running task that is canceled when the agent stops.
    pub fn spawn_until_stopped(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed_until_stopped(Box::pin(work));
    }

    fn spawn_boxed_until_stopped(&mut self, work: BoxFuture<'static, ()>) {
        let stopped = self.until_stopped();
        self.tasks.spawn_boxed(async move {
            tokio::select! {
                biased;
                () = stopped => {}
                () = work => {}
            }
        });
    }
}

/// A task that is aborted on drop, like the tasks of a [`JoinSet`].
pub(super) struct AbortOnDropTask(pub JoinHandle<()>);

impl AbortOnDropTask {
    pub async fn wait_for_exit(mut self) {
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
