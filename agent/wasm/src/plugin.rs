//! A loaded plugin: its description and entry points.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use agent_core::digest::Digest;
use agent_node_rules::plugin::discovery::DiscoveredService;
use agent_node_rules::plugin::notification::{Notification, RepeatedAlert};
use bytes::Bytes;
use wasmtime::Engine;

use crate::bindings::exports::lictor::plugin::validator::Problem;
use crate::bindings::exports::lictor::plugin::{check, renderer};
use crate::capability::lasting_state::{CheckState, LastingStates};
use crate::capability::saved_state::{SavedStates, StateKey};
use crate::catalog::Catalog;
use crate::command::{Invocation, queries};
use crate::description::PluginDescription;
use crate::host::HostState;
use crate::load::{LinkedCode, LinkedComponent};
use crate::program::Program;
use crate::run::{
    Interruption, PluginRun, RunParams, report_for_failed_start, retry_until_memory_is_available, unless_evicted,
};
use crate::run_log::sanitize_line;
use crate::{
    CheckOutcome, Failure, FailureKind, File, Grants, Limits, RenderRequest, RunReport, discover, notify, results,
};

/// The WIT worlds defined in `wit/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WitWorld {
    /// The `health-check` world, for plugins that run health checks.
    HealthCheck,
    /// `template-renderer`.
    TemplateRenderer,
    /// The `alert-notifier` world, for plugins that deliver alerts.
    Notifier,
    /// `service-discoverer`.
    Discoverer,
}

impl WitWorld {
    /// All worlds.
    pub const ALL: [WitWorld; 4] =
        [WitWorld::HealthCheck, WitWorld::TemplateRenderer, WitWorld::Notifier, WitWorld::Discoverer];

    /// Returns the kind of plugin, for use in messages.
    pub fn display_name(self) -> &'static str {
        match self {
            WitWorld::HealthCheck => "health check",
            WitWorld::TemplateRenderer => "template renderer",
            WitWorld::Notifier => "notifier",
            WitWorld::Discoverer => "discoverer",
        }
    }
}

/// A loaded plugin. Clones share the code, which is freed when the last clone is dropped.
#[derive(Clone)]
pub struct Plugin {
    inner: Arc<Inner>,
    states: Arc<SavedStates>,
    lasting_states: Arc<LastingStates>,
}

struct Inner {
    shared: Arc<HostState>,
    engine: Engine,
    template: LinkedCode,
    name: Arc<str>,
    digest: Digest,
    description: PluginDescription,
    initial_bytes: u64,
    loaded_in: Duration,
    is_outdated: bool,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shared.set_cache_entry_in_use(self.digest, false);
    }
}

impl Plugin {
    pub(crate) fn new(
        shared: Arc<HostState>,
        digest: Digest,
        engine: Engine,
        template: LinkedCode,
        (description, initial_bytes): (PluginDescription, u64),
        loaded_in: Duration,
        is_outdated: bool,
    ) -> Plugin {
        shared.set_cache_entry_in_use(digest, true);
        let name = description.name.as_str().into();
        Plugin {
            states: Arc::default(),
            lasting_states: Arc::clone(&shared.settings.lasting_states),
            inner: Arc::new(Inner {
                shared,
                engine,
                template,
                name,
                digest,
                description,
                initial_bytes,
                loaded_in,
                is_outdated,
            }),
        }
    }

    /// Returns the same code with the state that a new version starts with: nothing saved, and a copy of the lasting
    /// state. Its runs leave the state of `self` as it is.
    #[must_use]
    pub fn with_separate_state(&self) -> Plugin {
        Plugin {
            inner: Arc::clone(&self.inner),
            states: Arc::default(),
            lasting_states: Arc::new(self.lasting_states.copy()),
        }
    }

    /// The SHA-256 digest of the plugin file.
    pub fn digest(&self) -> Digest {
        self.inner.digest
    }

    /// The time that loading took: reading or compiling the code, linking it, and fetching the plugin's description.
    /// Excludes waiting for other plugins to load.
    pub fn load_duration(&self) -> Duration {
        self.inner.loaded_in
    }

    /// Whether the code was precompiled by the previous engine. The caller should warn about such code.
    pub fn is_outdated(&self) -> bool {
        self.inner.is_outdated
    }

    /// The kind of plugin, as a WIT world. If the plugin supports several worlds, returns the first in
    /// [`WitWorld::ALL`].
    pub fn world(&self) -> WitWorld {
        WitWorld::ALL.into_iter().find(|world| self.supports(*world)).expect("a loaded plugin exports a world")
    }

    /// The kind of plugin that `config` is meant for. A plain program is a renderer if its config has queries.
    pub fn world_for(&self, config: &str) -> WitWorld {
        if self.is_command() && queries::are_declared(config) { WitWorld::TemplateRenderer } else { self.world() }
    }

    /// Whether the plugin exports this world. One component can be a check, a notifier and a discoverer. A plain program
    /// can be a check and a renderer.
    pub fn supports(&self, world: WitWorld) -> bool {
        let LinkedCode::Plugin(template) = &self.inner.template else {
            return matches!(world, WitWorld::HealthCheck | WitWorld::TemplateRenderer);
        };
        match world {
            WitWorld::HealthCheck => template.check.is_some(),
            WitWorld::TemplateRenderer => template.renderer.is_some(),
            WitWorld::Notifier => template.notifier.is_some(),
            WitWorld::Discoverer => template.discoverer.is_some(),
        }
    }

    /// Whether the plugin is a plain program, which has no name or version of its own.
    pub fn is_command(&self) -> bool {
        matches!(self.inner.template, LinkedCode::Program(_))
    }

    /// The plugin's self-description.
    pub fn description(&self) -> &PluginDescription {
        &self.inner.description
    }

    /// Runs a check once. `subject`, such as a check ID, identifies the run in log lines. `config` is a JSON object
    /// that is valid for [`PluginDescription::schema`]. Dropping the future stops the run and frees its resources.
    pub async fn check(
        &self,
        grants: &Grants,
        limits: &Limits,
        subject: &str,
        config: &str,
    ) -> RunReport<Result<CheckOutcome, Failure>> {
        retry_until_memory_is_available(&self.inner.shared, || self.check_once(grants, limits, subject, config)).await
    }

    /// Returns what the runs of a check have saved.
    pub fn check_state(&self, subject: &str, config: &str) -> CheckState {
        let key = StateKey::new(WitWorld::HealthCheck, subject, config);
        let lasting = self.lasting_states.get(&self.inner.name, &key).0;
        CheckState { version: self.inner.digest.hex(), saved: self.states.get(&key), lasting }
    }

    /// Continues from the result of [`Plugin::check_state`] in another process.
    pub fn restore_check_state(&self, subject: &str, config: &str, state: CheckState) {
        let key = StateKey::new(WitWorld::HealthCheck, subject, config);
        if state.version == self.inner.digest.hex() {
            self.states.set(key, state.saved);
        }
        self.lasting_states.restore_entry(&self.inner.name, &key, state.lasting);
    }

    /// Delivers one notification. `subject` names the `notify` block in log lines.
    pub async fn notify(
        &self,
        grants: &Grants,
        limits: &Limits,
        subject: &str,
        config: &str,
        notification: &Notification,
    ) -> RunReport<Result<(), Failure>> {
        retry_until_memory_is_available(&self.inner.shared, || {
            self.notify_once(grants, limits, subject, config, notification)
        })
        .await
    }

    /// Sends open alerts again. Returns the time until the alerts should next be repeated, or `None` if the plugin does
    /// not repeat alerts.
    pub async fn repeat_alerts(
        &self,
        grants: &Grants,
        limits: &Limits,
        subject: &str,
        config: &str,
        alerts: &[RepeatedAlert],
    ) -> Result<Option<Duration>, Failure> {
        let LinkedCode::Plugin(LinkedComponent { pre, repeater: Some(export), .. }) = &self.inner.template else {
            return Ok(None);
        };
        let alerts = &alerts.iter().map(notify::convert_repeated_alert).collect::<Vec<_>>();
        let repeat_once = || async move {
            let (mut run, key) = self.prepare_run(WitWorld::Notifier, grants, limits, subject, config).await;
            let ended = run.clock.clone().run_within_limits(&self.inner.shared.ticker, limits.wall, async {
                let instance = pre.instantiate_async(&mut run.store).await?;
                let export = export.load(&mut run.store, &instance)?;
                export.call_repeat(&mut run.store, config, alerts).await
            });
            let ended = ended.await;
            let retry = run.store.data().capabilities.retry;
            self.finish_run(run, key, ended)
                .map(|sent| sent.map_err(|text| results::failure_from_plugin_error(text, retry)))
        };
        let seconds = retry_until_memory_is_available(&self.inner.shared, repeat_once).await.result?;
        Ok(seconds.map(|seconds| Duration::from_secs(seconds.into())))
    }

    /// Runs a discoverer once. `subject` names the `discover` block in log lines.
    pub async fn discover(
        &self,
        grants: &Grants,
        limits: &Limits,
        subject: &str,
        config: &str,
    ) -> RunReport<Result<Vec<DiscoveredService>, Failure>> {
        retry_until_memory_is_available(&self.inner.shared, || self.discover_once(grants, limits, subject, config))
            .await
    }

    /// Runs a renderer once. The returned report lists the data that the renderer read, even if rendering fails, so
    /// that the caller can retry when that data changes.
    pub async fn render(
        &self,
        grants: &Grants,
        limits: &Limits,
        subject: &str,
        request: RenderRequest,
        catalog: Arc<dyn Catalog>,
    ) -> RunReport<Result<Vec<File>, Failure>> {
        if !self.is_command() {
            let render = || self.render_once(grants, limits, subject, request.clone(), Arc::clone(&catalog));
            return retry_until_memory_is_available(&self.inner.shared, render).await;
        }
        let queries = match queries::parse(&request.config) {
            Ok(queries) => queries,
            Err(mistake) => return report_for_failed_start(FailureKind::Input(mistake).into()),
        };
        let report = match tokio::time::timeout(limits.wall, queries::build_input(&request, &queries, &*catalog)).await
        {
            Ok(Ok(input)) => self.render_input(grants, limits, subject, &request.config, input.into()).await,
            Ok(Err(cause)) => report_for_failed_start(FailureKind::Input(cause).into()),
            Err(_) => report_for_failed_start(FailureKind::TimedOut(limits.wall).into()),
        };
        RunReport { reads: BTreeSet::from_iter(queries.into_values()).into_iter().collect(), ..report }
    }

    /// Runs a plain program once as a renderer, with `input` in place of the results of its queries.
    pub async fn render_input(
        &self,
        grants: &Grants,
        limits: &Limits,
        subject: &str,
        config: &str,
        input: Bytes,
    ) -> RunReport<Result<Vec<File>, Failure>> {
        let LinkedCode::Program(program) = &self.inner.template else {
            let mistake = format!("the plugin {} is not a plain program, and reads no input", self.inner.name);
            return report_for_failed_start(FailureKind::WrongWorld(mistake).into());
        };
        let render = || async {
            let invocation = Arc::new(Invocation::of_renderer(config, limits, input.clone()));
            let ran =
                self.run_program(program, self.build_run_params(grants, limits, subject, None), &invocation).await;
            ran.map(|is_success| Ok(vec![invocation.rendered_file(is_success)?]))
        };
        retry_until_memory_is_available(&self.inner.shared, render).await
    }

    /// Asks the plugin for a mistake in a config or template, without any grants. Returns `None` if the plugin finds
    /// none, or exports no validator.
    pub async fn validate(&self, limits: &Limits, config: &str, template: &str) -> Result<Option<Problem>, Failure> {
        if self.is_command() {
            return Ok(queries::parse(config).err().map(|message| Problem { message, line: None }));
        }
        let LinkedCode::Plugin(LinkedComponent { pre, validator: Some(export), .. }) = &self.inner.template else {
            return Ok(None);
        };
        let mut run = PluginRun::prepare(self.build_run_params(&Grants::default(), limits, "validate", None)).await;
        let ended = run.clock.clone().run_within_limits(&self.inner.shared.ticker, limits.wall, async {
            let instance = pre.instantiate_async(&mut run.store).await?;
            let export = export.load(&mut run.store, &instance)?;
            export.call_validate(&mut run.store, config, template).await
        });
        let ended = ended.await;
        let problem = run.finish(ended).result?.err();
        Ok(problem.map(|problem| Problem { message: sanitize_line(&problem.message), ..problem }))
    }

    async fn check_once(
        &self,
        grants: &Grants,
        limits: &Limits,
        subject: &str,
        config: &str,
    ) -> RunReport<Result<CheckOutcome, Failure>> {
        if let LinkedCode::Program(program) = &self.inner.template {
            if queries::are_declared(config) {
                let mistake = "config.queries is only for templates: remove it from the check".to_owned();
                return report_for_failed_start(FailureKind::Input(mistake).into());
            }
            let invocation = Arc::new(Invocation::of_check(config, limits));
            let ran =
                self.run_program(program, self.build_run_params(grants, limits, subject, None), &invocation).await;
            return ran.map(|is_success| Ok(invocation.outcome(is_success)));
        }
        let LinkedCode::Plugin(LinkedComponent { pre, check: Some(export), .. }) = &self.inner.template else {
            return report_for_failed_start(self.unsupported_world_error(WitWorld::HealthCheck));
        };
        let (mut run, key) = self.prepare_run(WitWorld::HealthCheck, grants, limits, subject, config).await;
        let eviction = run.eviction();
        let ended = run.clock.clone().run_within_limits(&self.inner.shared.ticker, limits.wall, async {
            let instance = pre.instantiate_async(&mut run.store).await?;
            let export = export.load(&mut run.store, &instance)?;
            export.call_run(&mut run.store, config).await
        });
        let ended = unless_evicted(ended, eviction).await;
        if !matches!(&ended, Ok(Ok(outcome)) if outcome.status != check::Status::Critical) {
            run.record_failed_check();
        }
        self.finish_run(run, key, ended).map(|outcome| Ok(results::validate_check_outcome(outcome, limits)))
    }

    /// Returns whether the program has succeeded.
    async fn run_program(
        &self,
        program: &Program,
        params: RunParams<'_>,
        invocation: &Arc<Invocation>,
    ) -> RunReport<Result<bool, Failure>> {
        let wall = params.limits.wall;
        let mut run = PluginRun::prepare(RunParams { command: Some(invocation.clone()), ..params }).await;
        let eviction = run.eviction();
        let ended = run.clock.clone().run_within_limits(&self.inner.shared.ticker, wall, program.run(&mut run.store));
        let ended = unless_evicted(ended, eviction).await;
        if !matches!(ended, Ok(Ok(true))) {
            run.record_failed_check();
        }
        run.finish(ended)
    }

    async fn notify_once(
        &self,
        grants: &Grants,
        limits: &Limits,
        subject: &str,
        config: &str,
        notification: &Notification,
    ) -> RunReport<Result<(), Failure>> {
        let LinkedCode::Plugin(LinkedComponent { pre, notifier: Some(export), .. }) = &self.inner.template else {
            return report_for_failed_start(self.unsupported_world_error(WitWorld::Notifier));
        };
        let (mut run, key) = self.prepare_run(WitWorld::Notifier, grants, limits, subject, config).await;
        let ended = run.clock.clone().run_within_limits(&self.inner.shared.ticker, limits.wall, async {
            let instance = pre.instantiate_async(&mut run.store).await?;
            let export = export.load(&mut run.store, &instance)?;
            export.call_notify(&mut run.store, config, &notify::convert_notification(notification)).await
        });
        let ended = ended.await;
        if let Ok(Ok(Ok(()))) = ended {
            run.prevent_retry();
        }
        let retry = run.store.data().capabilities.retry;
        self.finish_run(run, key, ended)
            .map(|sent| sent.map_err(|text| results::failure_from_plugin_error(text, retry)))
    }

    async fn discover_once(
        &self,
        grants: &Grants,
        limits: &Limits,
        subject: &str,
        config: &str,
    ) -> RunReport<Result<Vec<DiscoveredService>, Failure>> {
        let LinkedCode::Plugin(LinkedComponent { pre, discoverer: Some(export), .. }) = &self.inner.template else {
            return report_for_failed_start(self.unsupported_world_error(WitWorld::Discoverer));
        };
        let (mut run, key) = self.prepare_run(WitWorld::Discoverer, grants, limits, subject, config).await;
        let ended = run.clock.clone().run_within_limits(&self.inner.shared.ticker, limits.wall, async {
            let instance = pre.instantiate_async(&mut run.store).await?;
            let export = export.load(&mut run.store, &instance)?;
            export.call_discover(&mut run.store, config).await
        });
        let ended = ended.await;
        self.finish_run(run, key, ended).map(discover::validate_discovered_services)
    }

    async fn render_once(
        &self,
        grants: &Grants,
        limits: &Limits,
        subject: &str,
        request: RenderRequest,
        catalog: Arc<dyn Catalog>,
    ) -> RunReport<Result<Vec<File>, Failure>> {
        let LinkedCode::Plugin(LinkedComponent { pre, renderer: Some(export), .. }) = &self.inner.template else {
            return report_for_failed_start(self.unsupported_world_error(WitWorld::TemplateRenderer));
        };
        let mut run = PluginRun::prepare(self.build_run_params(grants, limits, subject, Some(catalog))).await;
        let RenderRequest { config, template, node, datacenter } = request;
        let request = renderer::Request { config, template, node, datacenter };
        let ended = run.clock.clone().run_within_limits(&self.inner.shared.ticker, limits.wall, async {
            let instance = pre.instantiate_async(&mut run.store).await?;
            let export = export.load(&mut run.store, &instance)?;
            export.call_render(&mut run.store, &request).await
        });
        let ended = ended.await;
        run.finish(ended).map(|rendered| results::validate_rendered_files(rendered, limits))
    }

    /// Prepares a run with the state that the previous run saved. Also returns the key under which to save the new
    /// state, or `None` if `allow.state` is not set.
    async fn prepare_run(
        &self,
        world: WitWorld,
        grants: &Grants,
        limits: &Limits,
        subject: &str,
        config: &str,
    ) -> (PluginRun, Option<StateKey>) {
        let mut run = PluginRun::prepare(self.build_run_params(grants, limits, subject, None)).await;
        let key = grants.state.then(|| StateKey::new(world, subject, config));
        if let Some(key) = &key {
            let capabilities = &mut run.store.data_mut().capabilities;
            capabilities.state = self.states.get(key);
            capabilities.lasting_state = self.lasting_states.get(&self.inner.name, key);
        }
        (run, key)
    }

    /// Ends a run, and saves its state if the plugin returned normally, or else its fallback state.
    fn finish_run<T>(
        &self,
        mut run: PluginRun,
        key: Option<StateKey>,
        ended: Result<wasmtime::Result<T>, Interruption>,
    ) -> RunReport<Result<T, Failure>> {
        let capabilities = &mut run.store.data_mut().capabilities;
        let (state, lasting_state) = match ended {
            Ok(Ok(_)) => (Some(std::mem::take(&mut capabilities.state)), capabilities.next_lasting_state.take()),
            _ => (capabilities.fallback_state.take(), None),
        };
        if let (Some(key), false) = (key, run.is_starved_of_memory()) {
            if let Some(state) = state {
                self.states.set(key, state);
            }
            if let Some(state) = lasting_state {
                self.lasting_states.set(&self.inner.name, &key, &state);
            }
        }
        run.finish(ended)
    }

    fn build_run_params<'a>(
        &'a self,
        grants: &'a Grants,
        limits: &'a Limits,
        subject: &'a str,
        catalog: Option<Arc<dyn Catalog>>,
    ) -> RunParams<'a> {
        let Inner { shared, engine, name, .. } = &*self.inner;
        RunParams {
            shared,
            engine,
            digest: self.inner.digest,
            plugin: name.clone(),
            subject,
            grants,
            limits,
            catalog,
            command: None,
            initial_bytes: self.inner.initial_bytes,
        }
    }

    fn unsupported_world_error(&self, needed: WitWorld) -> Failure {
        let name = &self.inner.name;
        let is = self.world().display_name();
        let needed = needed.display_name();
        FailureKind::WrongWorld(format!("the plugin {name} is a {is} and cannot run as a {needed}")).into()
    }
}

impl fmt::Debug for Plugin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Inner { digest, description, .. } = &*self.inner;
        f.debug_struct("Plugin")
            .field("name", &description.name)
            .field("version", &description.version)
            .field("world", &self.world())
            .field("digest", digest)
            .finish()
    }
}
