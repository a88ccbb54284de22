//! Chooses the version that a plugin starts with: the saved version, or the bundled version if no version is published.

use std::sync::Arc;

use agent_core::digest::Digest;
use agent_core::plugin::rollout::Rollout;
use agent_core::plugin::saved::{SavedState, Version};
use agent_local::plugin::PluginSlot;
use agent_local::plugin::settings::Origin;
use tokio::task::JoinSet;

use super::UpdateLoop;
use crate::plugin_updates::offer::{self, Offer};
use crate::plugin_updates::published::StoreSource;
use crate::plugin_updates::source::{ErrorKind, SourceError, find_bundled};
use crate::plugin_updates::store::origin_text;
use crate::plugin_updates::{Deps, bundled};

impl UpdateLoop {
    /// Creates the update loop and activates the last good version. The activation is skipped if a version is already
    /// active, as after a reload.
    pub(super) async fn start(deps: Deps, slot: Arc<PluginSlot>) -> UpdateLoop {
        let (settings, platform) = (&slot.settings, deps.plugins.options().platform);
        let conditions = Digest::of(format!("{} {platform:?} {settings:?}", env!("CARGO_PKG_VERSION")).as_bytes());
        let saved = deps.store.state(&slot.name, &origin_text(&settings.origin), &conditions).await;
        let (rollout, work) = (Rollout::new(None, settings.trials), JoinSet::new());
        let (is_restored, offered, candidate, retry_at) = Default::default();
        let mut this =
            UpdateLoop { deps, slot, rollout, saved, conditions, is_restored, offered, candidate, work, retry_at };
        if let (None, Some(version)) = (this.slot.active_version(), this.saved.active.clone()) {
            this.is_restored = this.restore(&version).await;
        }
        // A bundled plugin may be running as a fallback because the servers were unreachable. Such a fallback is not
        // saved and is not a baseline for trials.
        let active = this.slot.active_version().filter(|_| this.saved.active.is_some()).map(|active| active.digest());
        let rejection = this.saved.rejection.clone().map(|rejection| (rejection.version, rejection.reason));
        // When the hub rolls back to the previous version, that version skips its trials. A trial could reject the
        // rollback, because the current version may report better results than the previous version.
        let is_undo_to = |digest: &Digest| this.slot.settings.origin == Origin::Hub { digest: *digest, is_undo: true };
        let forced = this.saved.previous.filter(is_undo_to);
        this.rollout =
            Rollout::new(active, this.slot.settings.trials).with_rejection(rejection).with_forced_version(forced);
        this.step(None).await;
        this
    }

    /// Loads the last good version from the disk, or else from the servers. Returns whether that version is now active.
    async fn restore(&mut self, version: &Version) -> bool {
        let mut restored = match self.read_saved(version).await {
            Ok(offer) => self.activate_without_trials(offer, version.is_bundled()).await,
            Err(error) => Err(error),
        };
        let is_from_store = matches!(self.slot.settings.origin, Origin::Published | Origin::Digest(_));
        if let (Err(error), true) = (&restored, is_from_store && version.is_published()) {
            tracing::warn!(plugin = %self.slot.name, %error, "could not load the saved version of a plugin: fetching \
                that version again");
            restored = match self.download_with_retries(version.digest).await {
                Ok(offer) => self.activate_without_trials(offer, true).await,
                Err(error) => Err(error.message),
            };
        }
        if let Err(error) = &restored {
            tracing::warn!(plugin = %self.slot.name, digest = %version.digest, %error, "could not load the last good \
                version of a plugin");
            self.saved.active.take_if(|active| active.is_bundled());
        }
        restored.is_ok()
    }

    async fn read_saved(&self, version: &Version) -> Result<Offer, String> {
        let name = &self.slot.name;
        if version.is_bundled() {
            let found = find_bundled(&self.deps, name).await.map_err(|error| error.message)?;
            return found.ok_or_else(|| "the bundled plugin is no longer installed".to_owned());
        }
        let platform = self.deps.plugins.options().platform;
        let artifact = version.artifacts.iter().find(|artifact| artifact.runs_on_platform(&platform));
        let artifact = artifact.ok_or_else(|| {
            format!("the saved version is not precompiled for this agent's WebAssembly engine {}", platform.engine)
        })?;
        let file =
            self.deps.store.read_verified_file(name, artifact.digest).await.map_err(|error| error.to_string())?;
        Ok(Offer { version: Version { digest: version.digest, artifacts: vec![artifact.clone()] }, files: vec![file] })
    }

    /// Downloads a version, and retries until the servers either send it or respond that they cannot provide it.
    async fn download_with_retries(&self, digest: Digest) -> Result<Offer, SourceError> {
        let mut source = StoreSource::new(&self.deps, &self.slot.name, Some(digest));
        loop {
            match source.next().await {
                Err(error) if matches!(error.kind, ErrorKind::NoRecord | ErrorKind::Temporary) => {
                    self.set_source_error(Some(&error));
                }
                result => return result,
            }
        }
    }

    /// Activates a version without trials. With `replaces_saved`, the offer also becomes the saved version.
    async fn activate_without_trials(&mut self, offer: Offer, replaces_saved: bool) -> Result<(), String> {
        let loaded =
            offer::load(&self.deps, &self.slot, &offer).await.map_err(|failure| self.record_load_failure(failure))?;
        if replaces_saved {
            self.saved.active = Some(offer.version.clone());
            self.save(Some(&offer)).await;
        }
        self.activate(loaded).await;
        Ok(())
    }

    /// Handles the servers' response that the plugin is not published. Returns the bundled plugin if the agent should
    /// run that instead.
    pub(super) async fn handle_not_published(&mut self, error: SourceError) -> Result<Offer, SourceError> {
        if self.saved.active.as_ref().is_some_and(|active| !active.is_bundled()) {
            if self.is_restored || self.slot.active_version().is_none() {
                // The plugin was removed while the agent was stopped.
                self.slot.unload();
                self.publish_schemas().await;
                self.saved = SavedState::new(&self.saved.origin);
                self.rollout = Rollout::new(None, self.slot.settings.trials);
            } else {
                self.saved.is_removed = true;
            }
        }
        let runs_published = self.saved.active.as_ref().is_some_and(Version::is_published);
        if self.slot.settings.origin != Origin::Published || runs_published {
            return Err(error);
        }
        find_bundled(&self.deps, &self.slot.name).await?.ok_or(error)
    }

    /// Runs the bundled plugin as a fallback when a query failure leaves the agent unable to tell whether the plugin is
    /// published. Returns that failure, `error`, with any details about the bundled plugin added to its message.
    pub(super) async fn handle_missing_record(&mut self, mut error: SourceError) -> SourceError {
        let is_first_start = self.slot.active_version().is_none() && self.saved.active.is_none();
        if is_first_start && self.slot.settings.origin == Origin::Published && self.rollout.candidate().is_none() {
            let started = match find_bundled(&self.deps, &self.slot.name).await {
                Ok(Some(offer)) => self.activate_without_trials(offer, false).await,
                Ok(None) => {
                    // Put the missing file first in the message, because the query error matters only if the plugin is
                    // published.
                    let directory = &self.deps.plugins.options().bundled_directory;
                    let missing = bundled::not_found_message(directory, &self.slot.name);
                    error.message = format!("{missing}. If the plugin is published instead: {}", error.message);
                    Ok(())
                }
                Err(cause) => Err(cause.message),
            };
            if let Err(cause) = started {
                error.message = format!("{}; {cause}", error.message);
            }
        }
        if self.slot.active_version().is_some() && self.slot.state().source == "bundled" {
            error.message += ". The bundled plugin is active: set `bundled = true` in the plugin block to stop looking \
                for a published version";
        }
        error
    }
}
