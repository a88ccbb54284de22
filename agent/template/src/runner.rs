//! The main loop: receives updates, renders templates, writes files and runs commands until it is stopped.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_api::template_state::TemplateStates;
use agent_core::Instant;
use agent_render::{Dependency, RenderOutput, Renderer};
use agent_runtime::notify::{ServiceManager, ServiceState};
use agent_runtime::task::{spawn, spawn_blocking};
use agent_runtime::telemetry::Level;
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::Instant as TokioInstant;

use super::data_errors::DataErrors;
use super::data_source::DataSource;
use super::host::SystemHost;
use super::key_names::KeyNames;
use super::notices::ThrottledLog;
use super::output::Output;
use super::plugin::{PluginEvent, PluginRenderer, PluginTemplate, render};
use super::prepare::{PreparedTemplates, prepare_templates};
use super::program::EnvVars;
use super::quarantine::TemplateQuarantines;
use super::settings::Settings;
use super::staging::RenderedOutput;
use super::supervised_process::SupervisedProcess;
use super::vault::{CertificateReuseOptions, Vault};
use super::watcher::{AbortOnDropTask, DependencyUpdate, QueryOptions, watch_dependency};

/// The capacity of the two channels that bring dependency updates and plugin results to the runner.
const UPDATE_QUEUE_CAPACITY: usize = 1_024;

/// The signals that stop a runner that has no supervised process.
pub const STOP_SIGNALS: [Signal; 3] = [Signal::INT, Signal::QUIT, Signal::TERM];

/// Why a runner stopped.
#[derive(Debug, PartialEq, Eq)]
pub enum RunnerExit {
    /// All templates were rendered once, or only parsed.
    Done,
    /// A stop was requested.
    Stopped,
    /// The supervised process exited with this code.
    ChildExited(u8),
    /// A fatal error occurred.
    Failed(String),
}

/// A request to a running [`Runner`].
#[derive(Debug)]
pub enum RunnerControl {
    /// Stops the runner and its supervised process.
    Stop,
    /// Forwards a signal to the supervised process. If there is no supervised process, a termination signal stops the
    /// runner.
    Signal(Signal),
}

/// Receives log messages.
pub type LogCallback = Arc<dyn Fn(Level, &str) + Send + Sync>;

/// The renderer plugins, and the node name and datacenter that are passed to them.
pub struct Renderers {
    /// The plugins.
    pub plugins: Arc<dyn PluginRenderer>,
    /// The agent's node.
    pub node: String,
    /// The agent's datacenter.
    pub datacenter: String,
}

/// Renders a set of templates.
pub struct Runner {
    /// The configuration.
    pub settings: Arc<Settings>,
    /// Whether to print the output instead of writing files and running commands.
    pub is_dry: bool,
    /// The source of catalog and KV data.
    pub data: Arc<dyn DataSource>,
    /// The interface through which template functions access the host.
    pub host: SystemHost,
    /// Additional environment variables for commands.
    pub variables: EnvVars,
    /// The log callback.
    pub report: LogCallback,
    /// The renderer plugins. Only set inside an agent.
    pub renderers: Option<Renderers>,
    /// The status of each template. Only set inside an agent.
    pub states: Option<Arc<TemplateStates>>,
    /// The service manager to notify once all files are written. Always `None` if the runner is part of an agent.
    pub manager: Option<ServiceManager>,
}

/// The state of a running `Runner`: its renderer, and the tasks that watch the templates' dependencies.
struct RenderState {
    renderer: Renderer,
    /// For each template in `renderer`, its index in `Settings::templates`, as in [`PreparedTemplates`].
    places: Vec<usize>,
    quarantines: TemplateQuarantines,
    tasks: BTreeMap<Arc<Dependency>, AbortOnDropTask>,
    data_errors: DataErrors,
    key_names: Arc<KeyNames>,
    options: Arc<QueryOptions>,
    /// The Vault client, and the task that maintains its token.
    vault: Option<(Arc<Vault>, AbortOnDropTask)>,
    tx: mpsc::Sender<DependencyUpdate>,
    begun: TokioInstant,
}

impl Runner {
    /// Renders the templates until the runner is finished or stopped.
    pub async fn run(&self, controls: &mut mpsc::Receiver<RunnerControl>) -> RunnerExit {
        let Some(states) = &self.states else { return self.prepare_and_run(controls).await };
        let templates = self.settings.templates.iter();
        states.begin(templates.map(|template| (template.name().to_owned(), template.destination.clone())));
        let exit = self.prepare_and_run(controls).await;
        if let RunnerExit::Failed(reason) = &exit {
            states.stopped(reason);
        }
        exit
    }

    async fn prepare_and_run(&self, controls: &mut mpsc::Receiver<RunnerControl>) -> RunnerExit {
        let settings = Arc::clone(&self.settings);
        let identity = self.renderers.as_ref().map(|renderers| (renderers.node.clone(), renderers.datacenter.clone()));
        let prepared = spawn_blocking(move || prepare_templates(&settings, identity)).await;
        let prepared = match prepared.map_err(|error| error.to_string()).and_then(|prepared| prepared) {
            Ok(prepared) => prepared,
            Err(reason) => return RunnerExit::Failed(reason),
        };
        if self.settings.parse_only {
            return RunnerExit::Done;
        }
        let mut program = None;
        let ended = self.run_templates(prepared, &mut program, controls).await.unwrap_or_else(RunnerExit::Failed);
        let Some(program) = &mut program else { return ended };
        if !program.stop_process_group(controls).await.stop {
            return ended;
        }
        // A stop request arrived while the runner was waiting for the supervised process to exit. Return `Stopped`
        // instead of the original exit reason, `ended`. Otherwise the caller would not learn of the stop request, and
        // might start another runner. If `ended` is a failure, log it here, because it is not returned.
        if let RunnerExit::Failed(reason) = &ended {
            (self.report)(Level::Error, reason);
        }
        RunnerExit::Stopped
    }

    async fn run_templates(
        &self,
        prepared: PreparedTemplates,
        program: &mut Option<SupervisedProcess>,
        controls: &mut mpsc::Receiver<RunnerControl>,
    ) -> Result<RunnerExit, String> {
        let mut output = Output::new(self).await?;
        for (place, reason) in &prepared.unusable {
            output.handle_template_error(*place, reason.clone())?;
        }
        for (place, reason) in &prepared.disabled {
            output.report_quarantined_template(*place, reason);
        }
        let ended = self.render_all(prepared, &mut output, program, controls).await;
        output.stop().await;
        ended
    }

    async fn render_all(
        &self,
        mut prepared: PreparedTemplates,
        output: &mut Output<'_>,
        program: &mut Option<SupervisedProcess>,
        controls: &mut mpsc::Receiver<RunnerControl>,
    ) -> Result<RunnerExit, String> {
        let (tx, mut updates) = mpsc::channel(UPDATE_QUEUE_CAPACITY);
        let (results_tx, mut made) = mpsc::channel(UPDATE_QUEUE_CAPACITY);
        let settings = &self.settings;
        let options = QueryOptions::new(settings.block_query_wait, settings.max_stale, settings.consul.retry);
        let _plugin_tasks = self.start_plugins(&mut prepared, &options.for_changes_only(), &results_tx);
        let mut followed = self.start_watches(prepared, options, tx);
        let mut is_changed = false;
        let mut untold = self.manager.as_ref();
        let mut notices = ThrottledLog::new(&self.report, Arc::clone(&followed.key_names));
        loop {
            let mut products = self.render_due_templates(&mut followed, output, &mut notices).await?;
            while let Ok((place, made)) = made.try_recv() {
                self.add_plugin_result(place, made, &mut products, output)?;
            }
            is_changed |= output.write_and_run_commands(products).await?;
            if output.is_complete() {
                if let Some(manager) = untold.take() {
                    manager.notify_state(ServiceState::Ready);
                }
                if let Some(ended) = self.start_or_reload_process(program, std::mem::take(&mut is_changed))? {
                    return Ok(ended);
                }
            }
            let due = followed.renderer.next_step_deadline().map(|at| followed.begun + at.since_start());
            let reload_at = program.as_ref().and_then(SupervisedProcess::reload_deadline);
            let retry_at = output.next_retry();
            let mut next = tokio::select! {
                biased;
                control = controls.recv() => match handle_control(control, program.as_ref()) {
                    true => return Ok(RunnerExit::Stopped),
                    false => None,
                },
                code = wait_for_process_exit(program) => return Ok(RunnerExit::ChildExited(code)),
                () = sleep_until(reload_at) => match reload(program, controls).await? {
                    Some(exit) => return Ok(exit),
                    None => None,
                },
                () = sleep_until(notices.next_log_time()) => {
                    notices.log_missing_data(settings.exec.is_some() && program.is_none());
                    None
                }
                () = sleep_until(retry_at) => {
                    is_changed |= output.retry_writes_and_commands().await?;
                    None
                }
                // In once mode, ignore data updates after the child process has started, because only that process
                // still matters.
                first = updates.recv(), if !(settings.once && program.is_some()) => first,
                Some((place, made)) = made.recv() => {
                    let mut products = Vec::new();
                    self.add_plugin_result(place, made, &mut products, output)?;
                    is_changed |= output.write_and_run_commands(products).await?;
                    None
                }
                replacement = output.wait_for_group_result() => {
                    is_changed |= output.handle_group_result(replacement).await?;
                    None
                }
                () = sleep_until(due) => None,
                () = sleep_until(followed.quarantines.earliest_expiry()) => None,
            };
            while let Some(told) = next {
                followed.data_errors.record_read_result(&told, TokioInstant::now());
                self.apply_dependency_update(&mut followed, told, &mut notices)?;
                next = updates.try_recv().ok();
            }
        }
    }

    /// Creates the `RenderState`, and starts the task that maintains the Vault token, if Vault is configured.
    /// Dependencies are not watched until the first render.
    fn start_watches(
        &self,
        prepared: PreparedTemplates,
        options: Arc<QueryOptions>,
        tx: mpsc::Sender<DependencyUpdate>,
    ) -> RenderState {
        let vault = self.settings.vault.clone().map(Vault::new).map(|vault| {
            let task = spawn(Arc::clone(&vault).maintain_token(Arc::clone(&self.report)));
            (vault, AbortOnDropTask(task.abort_handle()))
        });
        let PreparedTemplates { renderer, places, quarantines, key_names, .. } = prepared;
        RenderState {
            renderer,
            places,
            quarantines,
            tasks: BTreeMap::new(),
            data_errors: DataErrors::new(Arc::clone(&key_names)),
            key_names,
            options,
            vault,
            tx,
            begun: TokioInstant::now(),
        }
    }

    /// Renders the templates that are due, and starts or stops the watches of their dependencies. Returns each rendered
    /// output with its template's index.
    async fn render_due_templates(
        &self,
        followed: &mut RenderState,
        output: &Output<'_>,
        notices: &mut ThrottledLog,
    ) -> Result<Vec<(usize, RenderedOutput)>, String> {
        let mut renderer = std::mem::replace(&mut followed.renderer, Renderer::new(Vec::new()));
        let host = self.host.clone();
        let now = Instant::from_start(followed.begun.elapsed());
        let mut quarantines = std::mem::take(&mut followed.quarantines);
        // Render on a blocking thread, because templates may run commands.
        let stepped = spawn_blocking(move || {
            let step = renderer.step_with_template_guard(now, &host, |position| quarantines.begin_render(position));
            (renderer, quarantines, step)
        });
        let mut step;
        (followed.renderer, followed.quarantines, step) = stepped.await.map_err(|error| error.to_string())?;
        // Missing data is worth a warning if it holds up the child process, or keeps a file outdated.
        let delays_child = self.settings.exec.is_some() && !self.is_dry && !output.is_complete();
        let waiting = step.waiting.iter().filter(|(place, _)| delays_child || output.is_done(followed.places[*place]));
        let failed = step.failed.iter().map(|(place, _)| *place);
        notices.track_missing_data(waiting, step.rendered.iter().map(|(place, _)| *place).chain(failed));
        for gone in &step.forget {
            followed.tasks.remove(gone);
        }
        for new in step.watch {
            let data = match *new {
                Dependency::WithToken { token: place, .. } => self.data_of_template(place),
                _ => Arc::clone(&self.data),
            };
            let options = Arc::clone(&followed.options);
            let task = match followed.vault.as_ref().filter(|_| matches!(*new, Dependency::Vault(_))) {
                Some((vault, _)) => {
                    // If the templates are rendered only once (`once`), do not reuse a certificate that is due for
                    // renewal, because no later render would replace it.
                    let files = step.certificate_files.remove(&*new);
                    let accepts_due = !self.settings.once;
                    let reuse = files.map(|files| CertificateReuseOptions { files, accepts_due });
                    spawn(Arc::clone(vault).watch_secret(Arc::clone(&new), reuse, followed.tx.clone()))
                }
                None => spawn(watch_dependency(data, Arc::clone(&new), options, followed.tx.clone())),
            };
            followed.tasks.insert(new, AbortOnDropTask(task.abort_handle()));
        }
        self.publish_data_errors(followed);
        let places = &followed.places;
        for (place, error) in step.failed {
            let name = self.settings.templates[places[place]].name();
            output.handle_template_error(places[place], format!("{name}: {error}"))?;
        }
        if let Some(states) = &self.states {
            for (place, waits_for) in step.waiting {
                let needs_vault = waits_for.iter().any(|missing| matches!(missing, Dependency::Vault(_)));
                let waits_for = waits_for.iter().map(|missing| followed.key_names.describe(missing)).collect();
                states.note(places[place], |state| (state.waits_for, state.waits_for_vault) = (waits_for, needs_vault));
            }
        }
        Ok(step
            .rendered
            .into_iter()
            .map(|(place, rendering)| self.to_rendered_output(places[place], rendering))
            .collect())
    }

    /// Updates each template's status with the error of its first failing dependency. Clears that error if no
    /// dependency is failing.
    fn publish_data_errors(&self, followed: &mut RenderState) {
        let RenderState { renderer, places, data_errors, .. } = followed;
        data_errors.retain(|dependency| !renderer.dependent_templates(dependency).is_empty());
        let Some(states) = &self.states else { return };
        let mut errors = vec![None; places.len()];
        for (dependency, error) in data_errors.errors() {
            for reader in renderer.dependent_templates(dependency) {
                errors[*reader].get_or_insert(error);
            }
        }
        states.set_data_errors(places.iter().copied().zip(errors));
    }

    /// The data source with the token of the template at index `place`.
    pub(crate) fn data_of_template(&self, place: usize) -> Arc<dyn DataSource> {
        let own = Some(&self.settings.templates[place].token.0).filter(|token| !token.is_empty());
        own.and_then(|token| self.data.with_token(token)).unwrap_or_else(|| Arc::clone(&self.data))
    }

    /// Starts the supervised process once all files exist, or schedules its reload if the files changed. Returns the
    /// exit reason if the runner must stop.
    fn start_or_reload_process(
        &self,
        program: &mut Option<SupervisedProcess>,
        is_changed: bool,
    ) -> Result<Option<RunnerExit>, String> {
        if let Some(exec) = self.settings.exec.as_ref().filter(|_| program.is_none() && !self.is_dry) {
            *program = Some(SupervisedProcess::start(exec, &self.variables, &self.report)?);
        } else if let Some(program) = program.as_mut().filter(|_| is_changed) {
            program.schedule_reload();
        }
        Ok((self.settings.once && program.is_none()).then_some(RunnerExit::Done))
    }

    /// Starts the tasks of templates that plugins render.
    fn start_plugins(
        &self,
        prepared: &mut PreparedTemplates,
        options: &Arc<QueryOptions>,
        tx: &mpsc::Sender<(usize, PluginEvent)>,
    ) -> Vec<AbortOnDropTask> {
        let Some(renderers) = &self.renderers else { return Vec::new() };
        let templates = std::mem::take(&mut prepared.by_plugin);
        let start = |template: PluginTemplate| {
            let plugins = Arc::clone(&renderers.plugins);
            let data = self.data_of_template(template.place);
            let states = self.states.clone();
            let key_names = Arc::clone(&prepared.key_names);
            let task = render(template, plugins, data, Arc::clone(options), states, key_names, tx.clone());
            AbortOnDropTask(spawn(task).abort_handle())
        };
        templates.into_iter().map(start).collect()
    }

    fn to_rendered_output(&self, place: usize, rendering: RenderOutput) -> (usize, RenderedOutput) {
        (place, RenderedOutput::from_rendering(rendering, &self.settings.templates[place].destination))
    }

    fn add_plugin_result(
        &self,
        place: usize,
        event: PluginEvent,
        products: &mut Vec<(usize, RenderedOutput)>,
        output: &Output<'_>,
    ) -> Result<(), String> {
        let template = &self.settings.templates[place];
        if let Some(states) = &self.states {
            states.note(place, |state| match event {
                PluginEvent::Loading => {
                    state.waits_for = vec![format!("plugin({})", template.renderer)];
                    (state.error, state.has_result) = (state.command_error.clone(), false);
                }
                PluginEvent::Finished { .. } => state.waits_for.clear(),
            });
        }
        let PluginEvent::Finished { made, uses_secrets } = event else { return Ok(()) };
        match made {
            Ok(files) => products.push((place, RenderedOutput::from_plugin_files(files, template, uses_secrets))),
            Err(reason) => output.handle_template_error(place, format!("{}: {reason}", template.name()))?,
        }
        Ok(())
    }

    fn apply_dependency_update(
        &self,
        followed: &mut RenderState,
        updates: DependencyUpdate,
        notices: &mut ThrottledLog,
    ) -> Result<(), String> {
        let RenderState { renderer, key_names, .. } = followed;
        match updates {
            DependencyUpdate::Known(dependency, value) => renderer.set_dependency_value(&dependency, value),
            DependencyUpdate::Recovered(_) => {}
            DependencyUpdate::Failed(dependency, reason, _)
                if self.settings.once && matches!(*dependency, Dependency::File { .. }) =>
            {
                return Err(format!("{dependency}: {reason}"));
            }
            DependencyUpdate::Failed(dependency, reason, wait) => {
                notices.log_failed_query(&dependency, &reason.text, wait)
            }
            DependencyUpdate::RetriesExhausted(dependency, reason) => {
                return Err(key_names.describe_failure(&dependency, &reason.text));
            }
        }
        Ok(())
    }
}

/// Handles a control request. Returns true if the runner must stop.
///
/// A signal is forwarded to the supervised process. If there is no process, the `STOP_SIGNALS` stop the runner. A stop
/// request or a closed channel (`None`) always stops it.
fn handle_control(control: Option<RunnerControl>, program: Option<&SupervisedProcess>) -> bool {
    let Some(RunnerControl::Signal(signal)) = control else { return true };
    program.inspect(|program| program.signal(signal)).is_none() && STOP_SIGNALS.contains(&signal)
}

/// Reloads the supervised process. Returns the exit reason if the runner must stop.
async fn reload(
    program: &mut Option<SupervisedProcess>,
    controls: &mut mpsc::Receiver<RunnerControl>,
) -> Result<Option<RunnerExit>, String> {
    match program {
        Some(program) => program.reload(controls).await,
        None => Ok(None),
    }
}

/// Waits for the supervised process to exit and returns its exit code.
async fn wait_for_process_exit(program: &mut Option<SupervisedProcess>) -> u8 {
    match program {
        Some(program) => program.wait_for_exit().await,
        None => std::future::pending().await,
    }
}

async fn sleep_until(due: Option<TokioInstant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}
