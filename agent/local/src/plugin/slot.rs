//! One declared plugin: its settings, its active version, and the status of its rollout.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use agent_core::digest::Digest;
use agent_core::eviction::insert_bounded;
use agent_core::state::tables::Status;
use agent_node_rules::health::spec::CheckOutcome;
use agent_node_rules::plugin::Schema;
use agent_node_rules::plugin::release::plugin_name_with_hub_suffix;
use agent_node_rules::plugin::report::PluginStatus;
use agent_node_rules::secret::Redactor;
use agent_node_rules::secret::reference::resolve_config_secrets;
use agent_wasm::catalog::DataDependency;
use agent_wasm::{Failure, FailureKind, File, Limits, Metric, Plugin, RenderRequest, WitWorld};
use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::redaction::{CURRENT_CATALOG, SecretRedactor, hide_values_in_render_error};
use super::settings::{PluginOrigin, PluginSettings};
use super::{ActivationError, CheckRunParameters, HttpApiCatalog, RunError};
use crate::checks::secrets;

/// The maximum number of config validation results cached per version. An agent with more distinct configs repeats some
/// validations.
const VALIDATION_CACHE_MAX: usize = 256;

/// The time that a slow device gets to fetch and compile a plugin before the plugin's checks raise alerts.
const FIRST_LOAD_TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// The rollout status of a plugin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PluginRolloutState {
    /// The source of the active version: `published`, `path` or `bundled`.
    pub source: &'static str,
    /// The kind of code in the active version: `component` or `precompiled`. For code that a release has precompiled
    /// for this agent, the value names the target and the engine version instead, such as `aarch64/48.1`.
    pub code: String,
    /// The candidate version, and how many trials it has passed.
    pub candidate: Option<(String, u32)>,
    /// The most recently rejected version, and the reason.
    pub refused: Option<(String, String)>,
    /// What changed for a check when the active version took over, if it may have hidden an alarm.
    pub warning: String,
    /// The latest version that was found at the plugin's source, such as its file or the cluster's plugin store.
    pub offered: Option<Digest>,
    /// The current error from reading the plugin's source, such as its file or the cluster's plugin store.
    pub source_error: Option<String>,
    /// The number of times the active version was replaced.
    pub swapped: u64,
    /// The number of times a version was rejected.
    pub refusals: u64,
}

/// Holds one declared plugin's settings, its active version, and its rollout state.
#[derive(Clone)]
pub struct PluginSlot {
    /// The plugin name.
    pub name: String,
    /// The declared settings.
    pub settings: PluginSettings,
    serving: Arc<ArcSwapOption<LoadedPluginVersion>>,
    /// Signals a change of the active version.
    swaps: Arc<watch::Sender<()>>,
    state: watch::Sender<PluginRolloutState>,
    /// The channel for the operator's requests to retry a rejected version. The value is the request's `force` flag.
    retries: watch::Sender<bool>,
    /// Signals a change of the state of any plugin.
    changes: watch::Sender<()>,
    declared_at: Instant,
}

impl PluginSlot {
    pub(super) fn new(name: String, settings: PluginSettings, changes: watch::Sender<()>) -> Arc<PluginSlot> {
        let (state, retries) = Default::default();
        Arc::new(PluginSlot {
            name,
            settings,
            serving: Arc::default(),
            swaps: Arc::default(),
            state,
            retries,
            changes,
            declared_at: Instant::now(),
        })
    }

    /// Returns a slot for the same plugin with new settings.
    pub(super) fn with_settings(&self, settings: PluginSettings) -> Arc<PluginSlot> {
        let name = self.name.clone();
        let serving = Arc::clone(&self.serving);
        let swaps = Arc::clone(&self.swaps);
        let mut state = self.rollout_state();
        if settings != self.settings {
            (state.offered, state.refused, state.source_error) = (None, None, None);
        }
        let state = watch::Sender::new(state);
        let retries = watch::Sender::default();
        Arc::new(PluginSlot {
            name,
            settings,
            serving,
            swaps,
            state,
            retries,
            changes: self.changes.clone(),
            declared_at: Instant::now(),
        })
    }

    /// Returns a slot that shares this slot's version and state, and runs it with other settings.
    pub(super) fn alias(&self, settings: PluginSettings) -> Arc<PluginSlot> {
        Arc::new(PluginSlot { settings, ..self.clone() })
    }

    /// The active version.
    pub fn active_version(&self) -> Option<Arc<LoadedPluginVersion>> {
        self.serving.load_full()
    }

    /// The rollout status.
    pub fn rollout_state(&self) -> PluginRolloutState {
        self.state.borrow().clone()
    }

    /// Switches to `version`.
    pub fn activate_version(&self, version: Arc<LoadedPluginVersion>) {
        self.serving.store(Some(version));
        self.swaps.send_replace(());
    }

    /// Subscribes to changes of the active version.
    pub fn version_changes(&self) -> watch::Receiver<()> {
        self.swaps.subscribe()
    }

    /// Updates the plugin's rollout state, and notifies the subscribers.
    pub fn update_state(&self, change: impl FnOnce(&mut PluginRolloutState)) {
        self.state.send_modify(change);
        self.changes.send_replace(());
    }

    /// Stops using the active version.
    pub fn unload(&self) {
        self.serving.store(None);
        self.swaps.send_replace(());
    }

    /// Asks the plugin's update loop to load the most recently rejected version again. With `force`, that version is
    /// activated without trial runs.
    pub fn retry_rejected_version(&self, force: bool) {
        self.retries.send_replace(force);
    }

    /// Returns a receiver for the requests made with [`PluginSlot::retry_rejected_version`]. The value is the request's
    /// `force` flag.
    pub fn subscribe_to_retry_requests(&self) -> watch::Receiver<bool> {
        self.retries.subscribe()
    }

    /// Whether the plugin has no active version yet because one is still being fetched or compiled. False once that has
    /// failed.
    pub fn is_loading(&self) -> bool {
        let state = self.state.borrow();
        self.serving.load().is_none() && state.source_error.is_none() && state.refused.is_none()
    }

    /// Whether the first version is loading, and has not yet taken so long that it counts as a failure.
    pub(super) fn is_loading_in_time(&self) -> bool {
        self.is_loading() && self.declared_at.elapsed() < FIRST_LOAD_TIME_MAX
    }

    /// Waits up to `limit` for the first version to load, so that the plugin's checks do not fail just because the
    /// agent has restarted.
    pub(crate) async fn wait_for_first_load(&self, limit: Duration) {
        if self.serving.load().is_some() {
            return;
        }
        let mut states = self.state.subscribe();
        let mut swaps = self.version_changes();
        let has_failed = |state: &PluginRolloutState| state.source_error.is_some() || state.refused.is_some();
        tokio::select! {
            biased;
            _ = swaps.wait_for(|()| self.serving.load().is_some()) => {}
            _ = states.wait_for(has_failed) => {}
            () = tokio::time::sleep(limit) => {}
        }
    }

    /// Returns the digest of the desired version if that version is active, or else the reason that it is not active.
    /// Returns `None` while the version is being fetched, loaded or tested.
    pub fn activation_result(&self) -> Option<Result<Digest, ActivationError>> {
        let state = self.rollout_state();
        let wanted = match self.settings.origin {
            PluginOrigin::Digest(digest) | PluginOrigin::Hub { digest, .. } => Some(digest),
            PluginOrigin::File(_) | PluginOrigin::Published | PluginOrigin::Bundled => state.offered,
        };
        let active = self.active_version().map(|active| active.digest).filter(|active| Some(*active) == wanted);
        let refused = state.refused.filter(|(version, _)| wanted.is_some_and(|wanted| wanted.to_string() == *version));
        let rejection = refused.map(|(_, reason)| ActivationError::Rejected(reason));
        active.map(Ok).or(rejection.or(state.source_error.map(ActivationError::UnreadableSource)).map(Err))
    }

    /// Resolves when the result of [`PluginSlot::activation_result`] may have changed since this function was called.
    pub fn changed(&self) -> impl Future<Output = ()> + Send + '_ {
        let mut states = self.state.subscribe();
        let mut swaps = self.version_changes();
        async move {
            tokio::select! {
                biased;
                _ = states.changed() => {}
                _ = swaps.changed() => {}
            }
        }
    }

    /// The name under which this plugin is published in the servers' replicated plugin store.
    pub fn name_in_store(&self) -> String {
        if self.settings.origin.is_hub() { plugin_name_with_hub_suffix(&self.name) } else { self.name.clone() }
    }

    /// The status that the agent reports to the leader.
    pub fn status(&self) -> PluginStatus {
        let state = self.rollout_state();
        let (rejected, reason) = state.refused.unwrap_or_default();
        let mut status = PluginStatus {
            candidate: state.candidate.map(|(digest, _)| digest).unwrap_or_default(),
            rejected,
            reason,
            error: state.source_error.unwrap_or_default(),
            warning: state.warning,
            is_pinned: self.settings.origin != PluginOrigin::Published,
            ..PluginStatus::default()
        };
        if let Some(active) = self.active_version() {
            (status.digest, status.version) = (active.digest.to_string(), active.plugin.description().version.clone());
            (status.source, status.code) = (state.source.to_owned(), state.code);
        }
        status.sanitized()
    }

    pub(super) fn schema(&self) -> Option<Arc<Schema>> {
        self.serving.load().as_ref().map(|serving| Arc::clone(&serving.schema))
    }

    pub(super) fn why_not_loaded(&self) -> String {
        let PluginRolloutState { refused, source_error, candidate, .. } = self.rollout_state();
        match (source_error, refused, candidate) {
            (Some(reason), _, _) | (None, Some((_, reason)), _) => reason,
            (None, None, Some(_)) => "still loading".to_owned(),
            (None, None, None) => "the agent has not found a version to load yet".to_owned(),
        }
    }
}

/// A loaded version, with cached results of config validation.
pub struct LoadedPluginVersion {
    /// The component.
    pub plugin: Plugin,
    digest: Digest,
    schema: Arc<Schema>,
    verdicts: Mutex<BTreeMap<String, Result<(), String>>>,
}

/// The result of a check run: its outcome or an error, and its metrics.
pub type CheckRunResult = (Result<CheckOutcome, RunError>, Vec<Metric>);

impl LoadedPluginVersion {
    /// Creates a version with an empty validation cache.
    pub fn new(plugin: Plugin, digest: Digest) -> Arc<LoadedPluginVersion> {
        let schema = Arc::new(plugin.description().schema.clone());
        Arc::new(LoadedPluginVersion { plugin, digest, schema, verdicts: Mutex::default() })
    }

    /// Returns this version for trial runs, which must not use up what a live check has yet to report.
    pub fn with_separate_state(&self) -> Arc<LoadedPluginVersion> {
        LoadedPluginVersion::new(self.plugin.with_separate_state(), self.digest)
    }

    /// The SHA-256 of the version's file.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Runs a check with the grants of `slot`.
    pub async fn run(&self, slot: &PluginSlot, run: &CheckRunParameters<'_>) -> CheckRunResult {
        let (values, redactor) = match secrets::read_check_secrets(run.permit).await {
            Ok(secrets) => secrets,
            Err(reason) => return (Err(RunError::NotStarted(reason)), Vec::new()),
        };
        let config =
            if values.is_empty() { Cow::from(run.config) } else { resolve_config_secrets(run.config, &values).into() };
        let mut grants = slot.settings.grants.with_tls(run.tls);
        if !run.permit.closed_ports.is_empty() {
            grants.to_mut().closed_ports.extend(&run.permit.closed_ports);
        }
        let secrets = SecretRedactor::new(redactor, &grants, &config);
        if let Err(error) = self.validate_interface_and_config(slot, WitWorld::HealthCheck, &config) {
            return (Err(error.redacted(|message| secrets.redact(message))), Vec::new());
        }
        let limits = effective_limits(&slot.settings.limits, run);
        let ran = secrets.run_with_redaction(self.plugin.check(&grants, &limits, run.check, &config)).await;
        match ran.result {
            Ok(mut found) => {
                let mut output = secrets.redact_partial_secrets(found.output, limits.output_bytes);
                let mut unreported = ran.denied;
                unreported.extend(agent_wasm::explain_hidden_mounts(&grants, &output));
                unreported.retain(|clause| !output.contains(clause));
                // A plain command may take a denied file for a missing one, and pass.
                if (found.status != Status::Passing || self.plugin.is_command()) && !unreported.is_empty() {
                    // Add the missing grants to the check's output. The plugin may not have named them, because WASI
                    // gives it only an error code.
                    let _ = write!(output, "\nThe plugin {}", unreported.join(", and "));
                }
                for error in &found.metric_errors {
                    let _ = write!(output, "\n{error}");
                }
                for (_, value) in found.metrics.iter_mut().flat_map(|metric| &mut metric.labels) {
                    *value = secrets.redact(&*value);
                }
                (Ok(CheckOutcome::new(found.status, secrets.redact(output))), found.metrics)
            }
            Err(mut failure) => {
                if failure.kind == FailureKind::TimedOut(limits.wall) && limits.wall < slot.settings.limits.wall {
                    failure.kind = FailureKind::CheckTimedOut(limits.wall);
                }
                (Err(RunError::Failed(secrets.redact(failure))), Vec::new())
            }
        }
    }

    /// Runs the renderer once with the grants of `slot`. Returns the result and the catalog reads that the run made;
    /// the reads are returned even if the run failed. `subject` names the template in log lines. If `hides_values` is
    /// set, the error omits the data that the plugin's message quotes.
    pub async fn render(
        &self,
        slot: &PluginSlot,
        subject: &str,
        request: RenderRequest,
        catalog: HttpApiCatalog,
        hides_values: bool,
    ) -> (Result<Vec<File>, RunError>, Vec<DataDependency>) {
        if let Err(error) = self.validate_interface_and_config(slot, WitWorld::TemplateRenderer, &request.config) {
            return (Err(error), Vec::new());
        }
        let grants = &slot.settings.grants;
        let limits = &slot.settings.limits;
        let secrets = SecretRedactor::new(Redactor::default(), grants, &request.config);
        let catalog = Arc::new(if hides_values { catalog.remembering_values() } else { catalog });
        let run = self.plugin.render(grants, limits, subject, request.clone(), catalog.clone());
        let ran = secrets.run_with_redaction(CURRENT_CATALOG.scope(Arc::clone(&catalog), run)).await;
        let denied = match &ran.denied[..] {
            [] => String::new(),
            denied => format!("; the plugin {}", denied.join(", and ")),
        };
        let explain = |failure: Failure| match failure.kind {
            FailureKind::Renderer(message) if hides_values => {
                secrets.redact(hide_values_in_render_error(&message, &request, grants, catalog.take_values()) + &denied)
            }
            _ if hides_values => format!("{}{denied}", failure.kind),
            _ => secrets.redact(format!("{failure}{denied}")),
        };
        (ran.result.map_err(explain).map_err(RunError::Failed), ran.reads.into_iter().collect())
    }

    /// Checks that this plugin version implements the interface `needed`, such as check or notifier, and that its
    /// schema accepts `config`.
    pub(super) fn validate_interface_and_config(
        &self,
        slot: &PluginSlot,
        needed: WitWorld,
        config: &str,
    ) -> Result<(), RunError> {
        if !self.plugin.supports(needed) {
            let actual = self.plugin.world().display_name();
            let needed = needed.display_name();
            return Err(RunError::NotStarted(format!("plugin {:?} is a {actual}, not a {needed}", slot.name)));
        }
        self.validate_config(config).map_err(RunError::NotStarted)
    }

    /// Validates the config against the version's schema, and caches the result.
    fn validate_config(&self, config: &str) -> Result<(), String> {
        let mut verdicts = self.verdicts.lock();
        if let Some(verdict) = verdicts.get(config) {
            return verdict.clone();
        }
        let verdict = match serde_json::from_str(config) {
            Ok(value) => self.schema.check(&value).map_err(|violations| format!("config: {violations}")),
            Err(error) => Err(format!("the plugin's config is not JSON: {error}")),
        };
        insert_bounded(&mut verdicts, VALIDATION_CACHE_MAX, config.to_owned(), verdict.clone());
        verdict
    }
}

/// Returns the plugin's limits, tightened by the check's own limits.
fn effective_limits(declared: &Limits, run: &CheckRunParameters<'_>) -> Limits {
    let mut limits = declared.clone();
    if let Some(timeout) = run.timeout {
        limits.wall = limits.wall.min(timeout);
    }
    if let Some(bytes) = run.output_bytes_max {
        limits.output_bytes = limits.output_bytes.min(bytes as u64);
    }
    limits
}
