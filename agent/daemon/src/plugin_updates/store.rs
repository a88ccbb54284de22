//! Saves each plugin's last good version and last rejection in the data directory.
//!
//! `plugins/state/NAME.json` has the state, and `plugins/active/NAME/` has the files that the state refers to, named by
//! digest. New files are written before the state, and old files are deleted after the state is written, so a power cut
//! leaves one complete version. Unchanged content is not written again. Without a data directory, the state lasts until
//! the agent stops.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use agent_core::digest::Digest;
use agent_local::plugin::settings::PluginOrigin;
use agent_node_rules::plugin::saved_state::SavedPluginState;
use agent_runtime::durable_file::{add_file_name_to_error, replace_secret};
use agent_runtime::mirrored;
use bytes::Bytes;
use tokio::sync::Mutex;

use super::offered_version::{OfferedVersion, read_bounded, run_blocking_io};

const HUB_ORIGIN: &str = "hub";

/// Formats a plugin's configured origin, such as a path or a digest, as it is recorded in the saved state.
pub(super) fn origin_text(origin: &PluginOrigin) -> String {
    match origin {
        PluginOrigin::File(path) => format!("path {}", path.display()),
        PluginOrigin::Digest(digest) => digest.to_string(),
        PluginOrigin::Published => "published".to_owned(),
        PluginOrigin::Bundled => "bundled".to_owned(),
        PluginOrigin::Hub { .. } => HUB_ORIGIN.to_owned(),
    }
}

/// The saved states of all plugins. Cheap to clone.
#[derive(Clone)]
pub(super) struct PluginStateStore {
    directory: Option<Directory>,
    /// The latest saved state of each plugin, by name. Contains only what this agent process has saved.
    ///
    /// The lock keeps disk writes in order. It is held until a write completes, even if a reload cancels the caller.
    states: Arc<Mutex<BTreeMap<String, SavedPluginState>>>,
}

impl PluginStateStore {
    pub(super) fn new(data_dir: Option<&Path>) -> PluginStateStore {
        PluginStateStore { directory: data_dir.map(Directory::new), states: Arc::default() }
    }

    /// Returns the saved state of the plugin `name`, without the parts that no longer apply to its `plugin` block.
    ///
    /// `conditions` is a fingerprint of the agent version, the platform and the block's settings. If it has changed
    /// since a plugin version was rejected, that rejection is forgotten.
    pub(super) async fn load_plugin_state(&self, name: &str, origin: &str, conditions: &Digest) -> SavedPluginState {
        if let Some(state) = self.states.lock().await.get(name) {
            // The plugin may now come from the hub although it came from the local configuration before, or the
            // reverse. Start with an empty state in that case, because the grants may differ. See
            // [`PluginOrigin::is_hub`].
            return match (state.origin == HUB_ORIGIN) == (origin == HUB_ORIGIN) {
                true => state.clone().updated_for_reload(origin, conditions),
                false => SavedPluginState::new(origin),
            };
        }
        let Some(directory) = self.directory.clone() else { return SavedPluginState::new(origin) };
        let path = directory.state_path(name);
        let state = run_blocking_io(move || decode(&path, mirrored::read(&path))).await.unwrap_or_else(|error| {
            tracing::warn!(plugin = name, %error, "could not read the saved state of a plugin: the agent loads the \
                plugin's current version without trial runs");
            None
        });
        state.map_or_else(|| SavedPluginState::new(origin), |state| state.updated_for_startup(origin, conditions))
    }

    /// Saves a plugin's state. `offer` has the files of the active version, or is `None` if those files are already
    /// saved.
    pub(super) async fn save(&self, name: &str, state: &SavedPluginState, offer: Option<&OfferedVersion>) {
        let mut states = Arc::clone(&self.states).lock_owned().await;
        if states.insert(name.to_owned(), state.clone()).as_ref() == Some(state) && offer.is_none() {
            return;
        }
        let Some(directory) = self.directory.clone() else { return };
        let plugin = name.to_owned();
        let state = state.clone();
        let offer = offer.cloned();
        let saved = run_blocking_io(move || {
            let _lock = states;
            directory.write(&plugin, &state, offer.as_ref())
        });
        if let Err(error) = saved.await {
            tracing::warn!(plugin = name, %error, "could not save the state of a plugin: the active version and the \
                last rejection may be lost when the agent restarts");
        }
    }

    /// Reads a saved file and verifies its digest.
    pub(super) async fn read_verified_file(&self, name: &str, digest: Digest) -> io::Result<Bytes> {
        let directory = self.directory.clone().ok_or_else(|| io::Error::other("the agent has no data directory"))?;
        let name = name.to_owned();
        run_blocking_io(move || directory.read_verified_file(&name, &digest)).await
    }

    /// Deletes the state and files of all plugins that are not in `names`.
    pub(super) async fn retain_plugins(self, names: BTreeSet<String>) {
        let mut states = self.states.lock_owned().await;
        states.retain(|name, _| names.contains(name));
        let Some(directory) = self.directory else { return };
        let removed = run_blocking_io(move || {
            let _lock = states;
            directory.retain_plugins(&names)
        });
        if let Err(error) = removed.await {
            tracing::warn!(%error, "could not delete the saved files of a plugin that is no longer declared");
        }
    }
}

/// The `plugins` directory in the data directory. All methods perform blocking I/O.
#[derive(Clone)]
pub(super) struct Directory(PathBuf);

impl Directory {
    pub(super) fn new(data_dir: &Path) -> Directory {
        Directory(data_dir.join("plugins"))
    }

    /// Reads a plugin's state without repairing the mirrored copies of its file, so this is safe while an agent uses
    /// the directory.
    pub(super) fn read_state_without_repair(&self, name: &str) -> io::Result<Option<SavedPluginState>> {
        let path = self.state_path(name);
        decode(&path, mirrored::inspect(&path).map(|(_, content)| content))
    }

    /// Reads a saved file and verifies its digest.
    pub(super) fn read_verified_file(&self, name: &str, digest: &Digest) -> io::Result<Bytes> {
        let path = self.active_version_directory(name).join(digest.hex());
        let bytes = File::open(&path).and_then(read_bounded).map_err(|error| add_file_name_to_error(&path, &error))?;
        match Digest::of(&bytes) == *digest {
            true => Ok(bytes.into()),
            false => Err(add_file_name_to_error(&path, &io::Error::other("the file is damaged"))),
        }
    }

    fn write(&self, name: &str, state: &SavedPluginState, offer: Option<&OfferedVersion>) -> io::Result<()> {
        let copies = offer.filter(|offer| !offer.version.is_bundled());
        for (artifact, file) in copies.iter().flat_map(|offer| offer.version.artifacts.iter().zip(&offer.files)) {
            if self.read_verified_file(name, &artifact.digest).is_err() {
                let path = self.active_version_directory(name).join(artifact.digest.hex());
                replace_secret(&path, file).map_err(|error| add_file_name_to_error(&path, &error))?;
                // Sync the parent directory, because the plugin's directory may be new.
                File::open(self.0.join("active"))?.sync_all()?;
            }
        }
        let path = self.state_path(name);
        if state.active.is_none() && state.rejection.is_none() {
            mirrored::remove(&path)?;
        } else if self.read_state_without_repair(name).ok().flatten().as_ref() != Some(state) {
            mirrored::write(&path, &state.encode()).map_err(|error| add_file_name_to_error(&path, &error))?;
            File::open(&self.0)?.sync_all()?;
        }
        let artifacts = state.active.iter().flat_map(|version| &version.artifacts);
        let used: BTreeSet<String> = artifacts.map(|artifact| artifact.digest.hex()).collect();
        entries_except(&self.active_version_directory(name), &used)?.iter().try_for_each(fs::remove_file)
    }

    fn retain_plugins(&self, names: &BTreeSet<String>) -> io::Result<()> {
        entries_except(&self.0.join("state"), names)?.iter().try_for_each(fs::remove_file)?;
        entries_except(&self.0.join("active"), names)?.iter().try_for_each(fs::remove_dir_all)
    }

    fn state_path(&self, name: &str) -> PathBuf {
        self.0.join("state").join(format!("{name}.json"))
    }

    fn active_version_directory(&self, name: &str) -> PathBuf {
        self.0.join("active").join(name)
    }
}

fn decode(path: &Path, content: io::Result<Vec<u8>>) -> io::Result<Option<SavedPluginState>> {
    match content.and_then(|bytes| SavedPluginState::decode(&bytes).map_err(io::Error::other)) {
        Ok(state) => Ok(Some(state)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(add_file_name_to_error(path, &error)),
    }
}

/// Returns the entries of `directory` that are not listed in `names`. File extensions are ignored in the comparison.
fn entries_except(directory: &Path, names: &BTreeSet<String>) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(|error| add_file_name_to_error(directory, &error))?,
    };
    let is_listed = |path: &PathBuf| path.file_prefix().is_some_and(|name| names.contains(&*name.to_string_lossy()));
    Ok(entries.flatten().map(|entry| entry.path()).filter(|path| !is_listed(path)).collect())
}
