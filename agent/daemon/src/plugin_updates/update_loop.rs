//! The update loop of one plugin: feeds versions to the rollout state machine and executes its outputs.
//!
//! Compilation and trials run in separate tasks, so the loop can notice a newer version while they run. An activation
//! or a rejection is saved before it becomes visible. Dropping the future stops the loop.

mod start;

use std::sync::Arc;

use agent_core::digest::Digest;
use agent_local::plugin::{LoadFailure, LoadedPluginVersion, PluginSlot};
use agent_node_rules::local;
use agent_node_rules::plugin::release::OUTDATED_CODE;
use agent_node_rules::plugin::rollout::{Rollout, RolloutAction, RolloutEvent};
use agent_node_rules::plugin::saved_state::{FileProvenance, SavedPluginState, VersionRejection};
use agent_runtime::task::SpawnBoxed;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};

use super::offered_version::{self, OfferedVersion, RunnableVersion};
use super::source::{ErrorKind, SourceError, VersionSource};
use super::{Deps, trial};

/// The result of a background task.
enum BackgroundTaskResult {
    Loaded(Digest, Result<RunnableVersion, LoadFailure>),
    /// The reason to reject the version, or else an optional warning about it.
    Tried(Digest, Result<Option<String>, String>),
}

/// What lasts from one trial run of a candidate to the next.
struct TrialInProgress {
    active: Arc<LoadedPluginVersion>,
    candidate: Arc<LoadedPluginVersion>,
    warning: Option<String>,
}

struct UpdateLoop {
    deps: Deps,
    slot: Arc<PluginSlot>,
    rollout: Rollout<Digest>,
    saved: SavedPluginState,
    /// A fingerprint of the agent version, platform and plugin settings. It is saved with each rejection. When the
    /// fingerprint changes, the rejected version is tested again.
    conditions: Digest,
    /// Whether the active version was restored from the data directory at startup. Becomes `false` as soon as a version
    /// is read from the plugin's configured source.
    is_restored: bool,
    /// The files of the candidate version, until that version is activated or rejected.
    offered: Option<OfferedVersion>,
    /// The new version that may replace the active one. Set once that version is loaded.
    candidate: Option<RunnableVersion>,
    trial: Option<TrialInProgress>,
    work: JoinSet<BackgroundTaskResult>,
    /// When to restart the loop. Set after a version fails to load for a temporary reason.
    retry_at: Option<Instant>,
}

/// Keeps a plugin up to date for as long as the future is polled.
pub(super) async fn run_update_loop(deps: Deps, slot: Arc<PluginSlot>) {
    loop {
        run_update_loop_until_restart(deps.clone(), Arc::clone(&slot)).await;
    }
}

async fn run_update_loop_until_restart(deps: Deps, slot: Arc<PluginSlot>) {
    let mut retries = slot.subscribe_to_retry_requests();
    let mut this = UpdateLoop::start(deps, slot).await;
    let mut next = std::pin::pin!(VersionSource::new(&this.deps, &this.slot).next_version());
    loop {
        let input = tokio::select! {
            biased;
            Some(done) = this.work.join_next() => this.handle_background_task_result(done),
            Ok(()) = retries.changed() => {
                // A `VersionSource` yields its current version once, and then only changes. A retry needs that version
                // again, so start over with a new `VersionSource`.
                next.set(VersionSource::new(&this.deps, &this.slot).next_version());
                Some(RolloutEvent::Retry { force: *retries.borrow_and_update() })
            }
            () = sleep_until(this.retry_at.unwrap_or_else(Instant::now)), if this.retry_at.is_some() => return,
            (source, found) = &mut next => {
                next.set(source.next_version());
                this.handle_source_result(found).await
            }
        };
        this.step(input).await;
    }
}

impl UpdateLoop {
    async fn step(&mut self, input: Option<RolloutEvent<Digest>>) {
        let is_trial = matches!(input, Some(RolloutEvent::Tried { .. }));
        let output = input.and_then(|input| self.rollout.step(input));
        // If the new plugin version failed its test runs, save the rejection, so that it is remembered after a restart.
        // Do not do so if the version failed to load: such a failure is either temporary, or happens again after a
        // restart.
        if let (true, Some(RolloutAction::Reject { version, reason })) = (is_trial, &output) {
            let version = *version;
            let reason = reason.clone();
            self.saved.rejection = Some(VersionRejection { version, reason, conditions: self.conditions });
        }
        let refused = self.rollout.last_rejection().map(|(version, _)| *version);
        self.saved.rejection.take_if(|rejection| Some(rejection.version) != refused);
        self.save_state(None).await;
        match output {
            None => {}
            Some(RolloutAction::Load(version)) => self.load(version),
            Some(RolloutAction::Try(version)) => self.start_trial(version),
            Some(RolloutAction::Serve(_)) => self.activate_candidate().await,
            Some(RolloutAction::Reject { version, reason }) => self.reject(version, &reason),
        }
        if self.rollout.candidate().is_none() {
            self.work.abort_all();
            (self.offered, self.candidate, self.trial) = (None, None, None);
        }
        self.publish_status();
    }

    async fn handle_source_result(
        &mut self,
        found: Result<OfferedVersion, SourceError>,
    ) -> Option<RolloutEvent<Digest>> {
        let found = match found {
            Err(error) if error.kind == ErrorKind::NotPublished => self.fall_back_to_bundled_plugin(error).await,
            Err(error) if error.kind == ErrorKind::NoRecord => Err(self.fall_back_after_query_failure(error).await),
            other => other,
        };
        if let Ok(offer) = &found {
            self.slot.update_state(|state| state.offered = Some(offer.version.digest));
        }
        self.set_source_error(found.as_ref().err());
        let offer = found.ok()?;
        let digest = offer.version.digest;
        (self.is_restored, self.saved.is_removed) = (false, false);
        if self.rollout.active_version() == Some(&digest) {
            self.refresh_active_version(&offer).await;
        }
        self.offered = Some(offer);
        Some(RolloutEvent::Wanted(digest))
    }

    /// Saves the active version again, because it may now have a new signature or variants for another engine version.
    /// If one of them suits this agent better, it takes over without a trial, since the component is the same.
    async fn refresh_active_version(&mut self, offer: &OfferedVersion) {
        let platform = self.deps.plugins.options().platform;
        self.saved.active = Some(offer.version.clone().with_previous_engine_of(self.saved.active.as_ref(), &platform));
        self.save_state(Some(offer)).await;
        self.slot.update_state(|state| state.source = offer.source());
        if let FileProvenance::Variant(variant) = &offer.version.artifacts[0].provenance
            && variant.to_string() != self.slot.rollout_state().code
            && let Err(error) = self.activate_untested_version(offer.clone(), false).await
        {
            tracing::warn!(plugin = %self.slot.name, %variant, %error, "could not load a new variant of a plugin: the \
                previous one stays active");
        }
    }

    fn set_source_error(&self, error: Option<&SourceError>) {
        let message = error.map(|error| error.message.clone());
        let is_new = self.slot.rollout_state().source_error != message;
        self.slot.update_state(|state| state.source_error.clone_from(&message));
        self.deps.changed.notify_one();
        if let Some(error) = message.filter(|_| is_new) {
            tracing::warn!(plugin = %self.slot.name, %error, "could not read a plugin");
        }
    }

    fn handle_background_task_result(
        &mut self,
        done: Result<BackgroundTaskResult, JoinError>,
    ) -> Option<RolloutEvent<Digest>> {
        match done {
            Ok(BackgroundTaskResult::Loaded(version, Ok(loaded))) => {
                // A version that was superseded while it was loading is dropped.
                self.rollout.candidate().filter(|(wanted, _)| **wanted == version)?;
                let active = self.slot.active_version().filter(|_| self.rollout.needs_trial_runs(&version));
                let fault = active.and_then(|active| trial::missing_plugin_kind_error(&active, &loaded.version));
                self.candidate = Some(loaded);
                Some(if fault.is_some() {
                    RolloutEvent::Tried { version, fault }
                } else {
                    RolloutEvent::Loaded(version)
                })
            }
            Ok(BackgroundTaskResult::Loaded(version, Err(failure))) => {
                Some(RolloutEvent::LoadFailed { version, reason: self.record_load_failure(failure) })
            }
            Ok(BackgroundTaskResult::Tried(version, result)) => {
                let trial = self.trial.as_mut()?;
                trial.warning = result.clone().ok().flatten();
                Some(RolloutEvent::Tried { version, fault: result.err() })
            }
            Err(error) if error.is_cancelled() => None,
            Err(_) => {
                let (version, _) = self.rollout.candidate()?;
                let reason = "the agent had an internal error while it loaded or tested this version: report this bug";
                Some(RolloutEvent::LoadFailed { version: *version, reason: reason.to_owned() })
            }
        }
    }

    /// Schedules a retry if the load failure is temporary, and returns the failure's message.
    fn record_load_failure(&mut self, failure: LoadFailure) -> String {
        self.retry_at = self.retry_at.into_iter().chain(failure.retry_at).min();
        failure.reason
    }

    fn load(&mut self, version: Digest) {
        (self.work, self.candidate, self.trial) = (JoinSet::new(), None, None);
        let offer = self.offered.clone().expect("a plugin version is loaded only after its source offered it");
        let deps = self.deps.clone();
        let slot = Arc::clone(&self.slot);
        self.work.spawn_boxed(async move {
            BackgroundTaskResult::Loaded(version, offered_version::verify_and_load(&deps, &slot, &offer).await)
        });
    }

    fn start_trial(&mut self, version: Digest) {
        let active = self.slot.active_version().expect("a trial runs only while another plugin version is active");
        let candidate = self.candidate.as_ref().expect("a plugin version is loaded before its trial");
        let versions = self.trial.get_or_insert_with(|| TrialInProgress {
            active: active.with_separate_state(),
            candidate: candidate.version.with_separate_state(),
            warning: None,
        });
        let active = Arc::clone(&versions.active);
        let candidate = Arc::clone(&versions.candidate);
        let slot = Arc::clone(&self.slot);
        let trial = trial::VersionTrial::new(&self.deps, &slot.name);
        self.work.spawn_boxed(async move {
            BackgroundTaskResult::Tried(version, trial.run(&slot, &active, &candidate).await)
        });
    }

    async fn activate_candidate(&mut self) {
        let loaded = self.candidate.take().expect("a plugin version is loaded before its activation");
        let offer = self.offered.take().expect("the files of a candidate are held until its activation");
        self.saved.activate(offer.version.clone());
        self.rollout.set_earlier_versions(self.saved.earlier.clone());
        self.save_state(Some(&offer)).await;
        let warning = self.trial.take().and_then(|trial| trial.warning);
        if let Some(warning) = &warning {
            tracing::warn!(plugin = %self.slot.name, warning, "a new version of a plugin ends an alarm");
        }
        self.slot.update_state(|state| state.warning = warning.unwrap_or_default());
        self.publish_status();
        self.activate(loaded).await;
    }

    async fn activate(&self, RunnableVersion { version, source, code }: RunnableVersion) {
        let is_swap = self.slot.active_version().is_some_and(|active| active.digest() != version.digest());
        self.slot.update_state(|state| {
            (state.source, state.code) = (source, code);
            state.swapped += u64::from(is_swap);
        });
        self.slot.activate_version(Arc::clone(&version));
        self.publish_schemas().await;
        let plugin = &self.slot.name;
        let digest = version.digest();
        if version.plugin.is_outdated() {
            tracing::warn!(%plugin, "{OUTDATED_CODE}: precompile it again with this version");
        }
        let version = &version.plugin.description().version;
        tracing::info!(%plugin, %digest, %version, source, "activated a plugin version");
    }

    fn reject(&self, digest: Digest, reason: &str) {
        self.slot.update_state(|state| state.refusals += 1);
        self.publish_status();
        let plugin = &self.slot.name;
        tracing::warn!(%plugin, %digest, %reason, "refused a new version of a plugin: any previous version stays active");
    }

    async fn save_state(&self, offer: Option<&OfferedVersion>) {
        self.deps.store.save(&self.slot.name, &self.saved, offer).await;
    }

    /// Sends the config schemas of the active plugins to the local state, which validates new checks against them.
    async fn publish_schemas(&self) {
        // Sending fails only while the agent shuts down.
        let _ = self.deps.api.local.send(local::Input::Plugins(self.deps.plugins.config_schemas())).await;
    }

    /// Publishes the rollout's status, which appears in `/v1/agent/plugins` and in the report to the leader.
    fn publish_status(&self) {
        let candidate = self.rollout.candidate().map(|(version, passed)| (version.to_string(), passed));
        let mut refused =
            self.rollout.last_rejection().map(|(version, reason)| (version.to_string(), reason.to_owned()));
        if let (Some((_, reason)), Some(_), None) = (&mut refused, &self.saved.rejection, self.rollout.active_version())
        {
            *reason = format!(
                "the agent rejected the current version and can no longer use the last good one: provide another \
                 version, or run `lictor plugin retry {}` on this agent. Reason for the rejection: {reason}",
                self.slot.name
            );
        }
        self.slot.update_state(|state| (state.candidate, state.refused) = (candidate, refused));
        self.deps.changed.notify_one();
    }
}
