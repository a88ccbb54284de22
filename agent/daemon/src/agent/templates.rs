//! Runs the templates in an agent's configuration, and restarts them when a reload changes them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_api::template_state::TemplateStates;
use agent_core::digest::Digest;
use agent_endpoints::in_process_api::InProcessApi;
use agent_runtime::sockaddr::evaluate_for_this_host;
use agent_runtime::task::{spawn, spawn_blocking};
use agent_runtime::telemetry::Level;
use agent_template::{DataSource, Renderers, Runner, RunnerControl, RunnerExit, Settings, SystemHost};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::fleet::KvRevisionFence;
use super::remote_template_source::OtherAgent;
use super::template_source::{AgentDataSource, PluginTemplateRenderer};

/// The delay before restarting a failed template runner.
const RESTART_DELAY: Duration = Duration::from_secs(5);

/// How long templates may take to stop, in addition to the kill timeout of their `exec` command.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A running set of templates.
pub(super) struct Templates {
    settings: Arc<Settings>,
    /// The digests of the template source files.
    sources: Vec<Option<Digest>>,
    states: Arc<TemplateStates>,
    controls: mpsc::Sender<RunnerControl>,
    task: JoinHandle<()>,
}

impl Templates {
    /// Starts rendering the templates.
    pub(super) async fn start(settings: Settings, api: InProcessApi, states: Arc<TemplateStates>) -> Templates {
        Templates::start_with_revision_fence(settings, api, states, None).await
    }

    /// Starts rendering the templates.
    ///
    /// Pass a `fence` for a hub's templates. They then receive only the KV keys of the revision that defined them.
    pub(super) async fn start_with_revision_fence(
        settings: Settings,
        api: InProcessApi,
        states: Arc<TemplateStates>,
        fence: Option<Arc<KvRevisionFence>>,
    ) -> Templates {
        let sources = template_source_digests(&settings).await;
        let settings = Arc::new(settings);
        let (controls, ordered) = mpsc::channel(1);
        let task = spawn(render_until_stopped(Arc::clone(&settings), api, Arc::clone(&states), fence, ordered));
        Templates { settings, sources, states, controls, task }
    }

    /// Whether the templates are running with these settings, their source files are unchanged, and their destinations
    /// still exist.
    pub(super) async fn is_up_to_date(&self, settings: &Settings) -> bool {
        *self.settings == *settings
            && self.sources == template_source_digests(settings).await
            && !self.has_missing_destination().await
    }

    /// Whether a file that a template has rendered does not exist.
    async fn has_missing_destination(&self) -> bool {
        let destinations = self.states.rendered_files();
        let is_missing = |path: &PathBuf| path.try_exists().is_ok_and(|exists| !exists);
        spawn_blocking(move || destinations.iter().any(is_missing)).await.unwrap_or_default()
    }

    /// Stops the templates and their `exec` command, if any.
    pub(super) async fn stop(self) {
        let program = self.settings.exec.as_ref().map(|exec| exec.kill_timeout).unwrap_or_default();
        self.stop_within(program).await;
    }

    /// Stops the templates. Waits up to `STOP_TIMEOUT` plus `grace`, so that a running command has time to finish.
    pub(super) async fn stop_within(mut self, grace: Duration) {
        // Sending fails if the runner has already exited.
        let _ = self.controls.send(RunnerControl::Stop).await;
        if tokio::time::timeout(STOP_TIMEOUT + grace, &mut self.task).await.is_err() {
            self.task.abort();
        }
    }
}

/// The files that templates write.
pub(super) fn template_destination_paths(settings: Option<&Settings>) -> Vec<PathBuf> {
    settings
        .iter()
        .flat_map(|settings| &settings.templates)
        .map(|template| template.destination.clone().into())
        .collect()
}

/// Returns the digest of each template source file and of each file of the `consul` block, or `None` if it cannot be
/// read.
async fn template_source_digests(settings: &Settings) -> Vec<Option<Digest>> {
    let sources = settings.templates.iter().map(|template| &template.source);
    let paths: Vec<String> = sources.chain(settings.consul.files()).cloned().collect();
    let digested = |path: String| Some(Digest::of(&agent_template::read_input_file(path).ok()?));
    // Ignore a join error, because a task that panics has already reported the panic.
    spawn_blocking(move || paths.into_iter().map(digested).collect()).await.unwrap_or_default()
}

/// Writes a message about templates to the agent's log.
pub(super) fn log_message(level: Level, message: &str) {
    match level {
        Level::Error => tracing::error!("{message}"),
        Level::Warn => tracing::warn!("{message}"),
        Level::Info => tracing::info!("{message}"),
        Level::Debug | Level::Trace => tracing::debug!("{message}"),
    }
}

async fn render_until_stopped(
    settings: Arc<Settings>,
    api: InProcessApi,
    states: Arc<TemplateStates>,
    fence: Option<Arc<KvRevisionFence>>,
    mut controls: mpsc::Receiver<RunnerControl>,
) {
    // Wait until the catalog has this agent's first check results, or until that wait times out. During startup, the
    // agent's own services may be missing from the catalog.
    tokio::select! {
        biased;
        () = std::future::ready(()), if settings.consul.address.is_some() => {}
        () = api.wait_for_first_check_results() => {}
        _ = controls.recv() => return,
    }
    loop {
        let runner = tokio::select! {
            biased;
            _ = controls.recv() => return,
            runner = build_runner(&settings, &api, &states, fence.clone()) => runner,
        };
        let exit = match runner {
            Ok(runner) => runner.run(&mut controls).await,
            Err(cause) => {
                let reason = format!("could not read from the agent at consul.address: {cause}");
                states.begin(settings.templates.iter().map(|one| (one.name().to_owned(), one.destination.clone())));
                states.stopped(&reason);
                RunnerExit::Failed(reason)
            }
        };
        match exit {
            RunnerExit::Done | RunnerExit::Stopped => return,
            RunnerExit::ChildExited(code) => {
                tracing::error!(code, "the template's `exec` command exited; restarting it")
            }
            RunnerExit::Failed(reason) => tracing::error!(%reason, "could not render templates; retrying"),
        }
        tokio::select! {
            biased;
            _ = controls.recv() => return,
            () = tokio::time::sleep(RESTART_DELAY) => {}
        }
    }
}

/// Builds a runner that reads from this agent, or from the agent at `consul.address`.
async fn build_runner(
    settings: &Arc<Settings>,
    api: &InProcessApi,
    states: &Arc<TemplateStates>,
    fence: Option<Arc<KvRevisionFence>>,
) -> Result<Runner, String> {
    let (datacenter, node) = api.datacenter_and_node_name();
    let mut identity = (datacenter.to_owned(), node.to_owned());
    let data: Arc<dyn DataSource> = if settings.consul.address.is_some() {
        let other = OtherAgent::prepare(settings).await?;
        if settings.templates.iter().any(|template| !template.renderer.is_empty()) {
            identity = other.datacenter_and_node_name().await?.unwrap_or(identity);
        }
        Arc::new(other)
    } else {
        Arc::new(AgentDataSource { api: api.clone(), fence })
    };
    let (datacenter, node) = identity;
    let renderers = api.plugins().map(|plugins| Renderers {
        plugins: Arc::new(PluginTemplateRenderer { plugins: Arc::clone(plugins) }),
        node,
        datacenter,
    });
    Ok(Runner {
        settings: Arc::clone(settings),
        is_dry: false,
        data,
        host: SystemHost { addresses: evaluate_for_this_host, memory_limit: api.memory_limit() },
        variables: Vec::new(),
        report: Arc::new(log_message),
        renderers,
        states: Some(Arc::clone(states)),
        manager: None,
    })
}
