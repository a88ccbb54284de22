//! The update loop of one plugin: feeds versions to the rollout state machine and executes its outputs.
//!
//! Compilation and trials run in separate tasks, so the loop can notice a newer version while they run. An activation
//! or a rejection is saved before it becomes visible. Dropping the future stops the loop.

mod start;

use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::local;
use agent_core::plugin::rollout::{Input, Output, Rollout};
use agent_core::plugin::saved::{Rejection, SavedState};
use agent_local::plugin::{LoadFailure, PluginSlot};
use agent_runtime::task::SpawnBoxed;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};

use super::offer::{self, LoadedOffer, Offer};
use super::source::{ErrorKind, Source, SourceError};
use super::{Deps, trial};

/// The result of a background task.
enum TaskResult {
    Loaded(Digest, Result<LoadedOffer, LoadFailure>),
    Tried(Digest, Option<String>),
}

struct UpdateLoop {
    deps: Deps,
    slot: Arc<PluginSlot>,
    rollout: Rollout<Digest>,
    saved: SavedState,
    /// The fingerprint of the agent version, platform and plugin settings. A rejection is saved with this fingerprint.
    conditions: Digest,
    /// Whether the active version was restored from the data directory. Reset when the source offers a version.
    is_restored: bool,
    /// The files of the candidate version, until that version is activated or rejected.
    offered: Option<Offer>,
    /// The candidate, once it is loaded.
    candidate: Option<LoadedOffer>,
    work: JoinSet<TaskResult>,
    /// When to restart the loop. Set after a version fails to load for a temporary reason.
    retry_at: Option<Instant>,
}

/// Keeps a plugin up to date for as long as the future is polled.
pub(super) async fn run_update_loop(deps: Deps, slot: Arc<PluginSlot>) {
    loop {
        run_until_retry(deps.clone(), Arc::clone(&slot)).await;
    }
}

async fn run_until_retry(deps: Deps, slot: Arc<PluginSlot>) {
    let mut retries = slot.subscribe_to_retries();
    let mut this = UpdateLoop::start(deps, slot).await;
    let mut next = std::pin::pin!(Source::new(&this.deps, &this.slot).next());
    loop {
        let input = tokio::select! {
            biased;
            Some(done) = this.work.join_next() => this.handle_task_result(done),
            Ok(()) = retries.changed() => {
                // Recreate the source, so that it offers its current version again.
                next.set(Source::new(&this.deps, &this.slot).next());
                Some(Input::Retry { force: *retries.borrow_and_update() })
            }
            () = sleep_until(this.retry_at.unwrap_or_else(Instant::now)), if this.retry_at.is_some() => return,
            (source, found) = &mut next => {
                next.set(source.next());
                this.handle_source_result(found).await
            }
        };
        this.step(input).await;
    }
}

impl UpdateLoop {
    async fn step(&mut self, input: Option<Input<Digest>>) {
        let is_trial = matches!(input, Some(Input::Tried { .. }));
        let output = input.and_then(|input| self.rollout.step(input));
        // Only a failed trial is saved as a rejection. A load failure may be temporary, and a permanent load failure
        // recurs after a restart anyway.
        if let (true, Some(Output::Refuse { version, reason })) = (is_trial, &output) {
            let (version, reason) = (*version, reason.clone());
            self.saved.rejection = Some(Rejection { version, reason, conditions: self.conditions });
        }
        let refused = self.rollout.last_rejection().map(|(version, _)| *version);
        self.saved.rejection.take_if(|rejection| Some(rejection.version) != refused);
        self.save(None).await;
        match output {
            None => {}
            Some(Output::Load(version)) => self.load(version),
            Some(Output::Try(version)) => self.start_trial(version),
            Some(Output::Serve(_)) => self.activate_candidate().await,
            Some(Output::Refuse { version, reason }) => self.reject(version, &reason),
        }
        if self.rollout.candidate().is_none() {
            self.work.abort_all();
            (self.offered, self.candidate) = (None, None);
        }
        self.publish_status();
    }

    async fn handle_source_result(&mut self, found: Result<Offer, SourceError>) -> Option<Input<Digest>> {
        let found = match found {
            Err(error) if error.kind == ErrorKind::NotPublished => self.handle_not_published(error).await,
            Err(error) if error.kind == ErrorKind::NoRecord => Err(self.handle_missing_record(error).await),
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
            // Save the active version again, because the offer may have a new signature, or variants for another
            // engine.
            self.saved.active = Some(offer.version.clone());
            self.save(Some(&offer)).await;
            self.slot.update_state(|state| state.source = offer.source());
        }
        self.offered = Some(offer);
        Some(Input::Wanted(digest))
    }

    fn set_source_error(&self, error: Option<&SourceError>) {
        let message = error.map(|error| error.message.clone());
        let is_new = self.slot.state().source_error != message;
        self.slot.update_state(|state| state.source_error.clone_from(&message));
        self.deps.changed.notify_one();
        if let Some(error) = message.filter(|_| is_new) {
            tracing::warn!(plugin = %self.slot.name, %error, "could not read a plugin");
        }
    }

    fn handle_task_result(&mut self, done: Result<TaskResult, JoinError>) -> Option<Input<Digest>> {
        match done {
            Ok(TaskResult::Loaded(version, Ok(loaded))) => {
                // A version that was superseded while it was loading is dropped.
                self.rollout.candidate().filter(|(wanted, _)| **wanted == version)?;
                let active = self.slot.active_version().filter(|_| self.rollout.needs_comparison_with_active(&version));
                let fault = active.and_then(|active| trial::describe_missing_plugin_kind(&active, &loaded.version));
                self.candidate = Some(loaded);
                Some(if fault.is_some() { Input::Tried { version, fault } } else { Input::Loaded(version) })
            }
            Ok(TaskResult::Loaded(version, Err(failure))) => {
                Some(Input::Refused { version, reason: self.record_load_failure(failure) })
            }
            Ok(TaskResult::Tried(version, fault)) => {
                self.candidate.is_some().then_some(Input::Tried { version, fault })
            }
            Err(error) if error.is_cancelled() => None,
            Err(_) => {
                let (version, _) = self.rollout.candidate()?;
                let reason = "the agent had an internal error while it loaded or tested this version: report this bug";
                Some(Input::Refused { version: *version, reason: reason.to_owned() })
            }
        }
    }

    /// Schedules a retry if the load failure is temporary, and returns the failure's message.
    fn record_load_failure(&mut self, failure: LoadFailure) -> String {
        self.retry_at = self.retry_at.into_iter().chain(failure.retry_at).min();
        failure.reason
    }

    fn load(&mut self, version: Digest) {
        (self.work, self.candidate) = (JoinSet::new(), None);
        let offer = self.offered.clone().expect("a plugin version is loaded only after its source offered it");
        let (deps, slot) = (self.deps.clone(), Arc::clone(&self.slot));
        self.work.spawn_boxed(async move { TaskResult::Loaded(version, offer::load(&deps, &slot, &offer).await) });
    }

    fn start_trial(&mut self, version: Digest) {
        let active = self.slot.active_version().expect("a trial runs only while another plugin version is active");
        let candidate = self.candidate.as_ref().expect("a plugin version is loaded before its trial");
        let (slot, candidate) = (Arc::clone(&self.slot), Arc::clone(&candidate.version));
        let trial = trial::Trial::new(&self.deps, &slot.name);
        self.work.spawn_boxed(async move { TaskResult::Tried(version, trial.run(&slot, &active, &candidate).await) });
    }

    async fn activate_candidate(&mut self) {
        let loaded = self.candidate.take().expect("a plugin version is loaded before its activation");
        let offer = self.offered.take().expect("the files of a candidate are held until its activation");
        self.saved.previous = self.saved.active.replace(offer.version.clone()).map(|version| version.digest);
        self.save(Some(&offer)).await;
        self.publish_status();
        self.activate(loaded).await;
    }

    async fn activate(&self, LoadedOffer { version, source, code }: LoadedOffer) {
        let is_swap = self.slot.active_version().is_some_and(|active| active.digest() != version.digest());
        self.slot.update_state(|state| {
            (state.source, state.code) = (source, code);
            state.swapped += u64::from(is_swap);
        });
        self.slot.activate_version(Arc::clone(&version));
        self.publish_schemas().await;
        let (plugin, digest) = (&self.slot.name, version.digest());
        let version = &version.plugin.description().version;
        tracing::info!(%plugin, %digest, %version, source, "activated a plugin version");
    }

    fn reject(&self, digest: Digest, reason: &str) {
        self.slot.update_state(|state| state.refusals += 1);
        self.publish_status();
        let plugin = &self.slot.name;
        tracing::warn!(%plugin, %digest, %reason, "refused a new version of a plugin: any previous version stays active");
    }

    async fn save(&self, offer: Option<&Offer>) {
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
