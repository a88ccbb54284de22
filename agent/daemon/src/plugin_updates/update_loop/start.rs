//! Chooses the version that a plugin starts with: the saved version, or the bundled version if no version is published.

use std::sync::Arc;

use agent_core::digest::Digest;
use agent_local::plugin::PluginSlot;
use agent_local::plugin::settings::PluginOrigin;
use agent_node_rules::plugin::rollout::Rollout;
use agent_node_rules::plugin::saved_state::{SavedPluginState, SavedVersion};
use tokio::task::JoinSet;

use super::UpdateLoop;
use crate::plugin_updates::offered_version::{self, OfferedVersion};
use crate::plugin_updates::plugin_store_source::PluginStoreSource;
use crate::plugin_updates::source::{ErrorKind, SourceError, find_bundled};
use crate::plugin_updates::store::origin_text;
use crate::plugin_updates::{Deps, bundled};

impl UpdateLoop {
    /// Creates the update loop and activates the last good version. The activation is skipped if a version is already
    /// active, as after a reload.
    pub(super) async fn start(deps: Deps, slot: Arc<PluginSlot>) -> UpdateLoop {
        let settings = &slot.settings;
        let platform = deps.plugins.options().platform;
        let conditions = Digest::of(format!("{} {platform:?} {settings:?}", env!("CARGO_PKG_VERSION")).as_bytes());
        let saved = deps.store.load_plugin_state(&slot.name, &origin_text(&settings.origin), &conditions).await;
        let rollout = Rollout::new(None, settings.trials);
        let work = JoinSet::new();
        let (is_restored, offered, candidate, trial, retry_at) = Default::default();
        let mut this = UpdateLoop {
            deps,
            slot,
            rollout,
            saved,
            conditions,
            is_restored,
            offered,
            candidate,
            trial,
            work,
            retry_at,
        };
        if let (None, Some(version)) = (this.slot.active_version(), this.saved.active.clone()) {
            this.is_restored = this.restore_last_good_version(&version).await;
        }
        // The running version is the baseline for testing new versions. One case has no baseline: while the servers
        // were unreachable, the agent may have started a bundled plugin as a stopgap. A stopgap is recognized by having
        // no saved version on disk.
        let active = this.slot.active_version().filter(|_| this.saved.active.is_some()).map(|active| active.digest());
        let rejection = this.saved.rejection.clone().map(|rejection| (rejection.version, rejection.reason));
        this.rollout = Rollout::new(active, this.slot.settings.trials).with_rejected_version(rejection);
        this.rollout.set_earlier_versions(this.saved.earlier.clone());
        this.step(None).await;
        this
    }

    /// Loads the last good version from the disk, or else from the servers. Returns whether that version is now active.
    async fn restore_last_good_version(&mut self, version: &SavedVersion) -> bool {
        let mut restored = match self.read_saved_version(version).await {
            Ok(offer) => self.activate_untested_version(offer, version.is_bundled()).await,
            Err(error) => Err(error),
        };
        let is_from_store = matches!(self.slot.settings.origin, PluginOrigin::Published | PluginOrigin::Digest(_));
        if let (Err(error), true) = (&restored, is_from_store && version.is_from_servers()) {
            tracing::warn!(plugin = %self.slot.name, %error, "could not load the saved version of a plugin: fetching \
                that version again");
            restored = match self.download_with_retries(version.digest).await {
                Ok(offer) => self.activate_untested_version(offer, true).await,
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

    async fn read_saved_version(&self, version: &SavedVersion) -> Result<OfferedVersion, String> {
        let name = &self.slot.name;
        if version.is_bundled() {
            let found = find_bundled(&self.deps, name).await.map_err(|error| error.message)?;
            return found.ok_or_else(|| "the bundled plugin is no longer installed".to_owned());
        }
        let platform = self.deps.plugins.options().platform;
        let artifact = version.artifact_for(&platform).ok_or_else(|| {
            format!("the saved version is not precompiled for this agent's WebAssembly engine {}", platform.engine)
        })?;
        let file =
            self.deps.store.read_verified_file(name, artifact.digest).await.map_err(|error| error.to_string())?;
        Ok(OfferedVersion {
            version: SavedVersion { digest: version.digest, artifacts: vec![artifact.clone()] },
            files: vec![file],
        })
    }

    /// Downloads a version, and retries until the servers either send it or respond that they cannot provide it.
    async fn download_with_retries(&self, digest: Digest) -> Result<OfferedVersion, SourceError> {
        let mut source = PluginStoreSource::new(&self.deps, &self.slot.name, Some(digest));
        loop {
            match source.next_version().await {
                Err(error) if matches!(error.kind, ErrorKind::NoRecord | ErrorKind::Temporary) => {
                    self.set_source_error(Some(&error));
                }
                result => return result,
            }
        }
    }

    /// Activates the version in `offer` without testing it first. With `replaces_saved`, also saves it as the last good
    /// version.
    pub(super) async fn activate_untested_version(
        &mut self,
        offer: OfferedVersion,
        replaces_saved: bool,
    ) -> Result<(), String> {
        let loaded = offered_version::verify_and_load(&self.deps, &self.slot, &offer)
            .await
            .map_err(|failure| self.record_load_failure(failure))?;
        if replaces_saved {
            self.saved.active = Some(offer.version.clone());
            self.save_state(Some(&offer)).await;
        }
        self.activate(loaded).await;
        Ok(())
    }

    /// Handles the servers' response that no plugin of this name is published, by falling back to the bundled plugin of
    /// the same name.
    ///
    /// Returns `error` if no fallback applies:
    ///
    /// - No bundled plugin has this name.
    /// - A version from the servers is still running.
    /// - The plugin is not configured to follow the published version (`PluginOrigin::Published`).
    pub(super) async fn fall_back_to_bundled_plugin(
        &mut self,
        error: SourceError,
    ) -> Result<OfferedVersion, SourceError> {
        if self.saved.active.as_ref().is_some_and(|active| !active.is_bundled()) {
            if self.is_restored || self.slot.active_version().is_none() {
                // The plugin was removed while the agent was stopped.
                self.slot.unload();
                self.publish_schemas().await;
                self.saved = SavedPluginState::new(&self.saved.origin);
                self.rollout = Rollout::new(None, self.slot.settings.trials);
            } else {
                self.saved.is_removed = true;
            }
        }
        let runs_published = self.saved.active.as_ref().is_some_and(SavedVersion::is_from_servers);
        if self.slot.settings.origin != PluginOrigin::Published || runs_published {
            return Err(error);
        }
        find_bundled(&self.deps, &self.slot.name).await?.ok_or(error)
    }

    /// Handles a failed query to the servers, which leaves it unknown whether the plugin is published. Starts the
    /// bundled plugin in the meantime, but only if no version is active or saved.
    ///
    /// Returns `error`, with any details about the bundled plugin added to its message.
    pub(super) async fn fall_back_after_query_failure(&mut self, mut error: SourceError) -> SourceError {
        let is_first_start = self.slot.active_version().is_none() && self.saved.active.is_none();
        if is_first_start && self.slot.settings.origin == PluginOrigin::Published && self.rollout.candidate().is_none()
        {
            let started = match find_bundled(&self.deps, &self.slot.name).await {
                Ok(Some(offer)) => self.activate_untested_version(offer, false).await,
                Ok(None) => {
                    // Report the missing bundled plugin first, and the query error second. The query error is
                    // irrelevant if the operator meant to use a bundled plugin.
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
        if self.slot.active_version().is_some() && self.slot.rollout_state().source == "bundled" {
            error.message += ". The bundled plugin is active: set `bundled = true` in the plugin block to stop looking \
                for a published version";
        }
        error
    }
}
