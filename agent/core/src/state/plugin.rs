//! The replicated plugin store: retention and version selection.
//!
//! Files are immutable and identified by SHA-256. They are uploaded in ordered chunks, and the digest is verified after
//! the last chunk. Publishing gives a complete file a plugin name and writes the file's digest to the key
//! `lictor/plugins/<name>`. That key selects the version that agents run, so `kv put` with an earlier digest rolls
//! back. Without the key, the newest version runs.
//!
//! Each plugin retains its last 3 files. An unpublished file counts as an upload in progress, and the store holds at
//! most 4 such uploads. When the store is full, it evicts the oldest uploads first, then the oldest files that are
//! neither the selected nor the newest version of a plugin. The leader discards idle uploads: see
//! [`crate::leader::upload_timer`].

mod files;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use files::PluginFile;

use super::QueryResult;
use super::command::{KvOp, KvWrite, Refusal};
use super::invariants::{InvariantViolation, check_create_and_modify_indexes, ensure};
use super::tables::{Index, State};
use super::write::WriteContext;
use crate::digest::Digest;
use crate::signature::Signature;
use crate::watch::Topic;

/// The size of every chunk of a file except the last chunk, in bytes.
pub const CHUNK_BYTES: u64 = 256 << 10;

/// The maximum size of a component, and of each of its variants, in bytes.
pub const FILE_BYTES_MAX: u64 = 16 << 20;

/// The maximum total size of all files, in bytes. An incomplete upload counts at its final size.
pub const STORE_BYTES_MAX: u64 = 64 << 20;

/// The maximum size of a release file, in bytes. Above [`FILE_BYTES_MAX`], it needs a
/// [feature level](crate::level::LARGE_PLUGINS_LEVEL).
pub const RELEASE_FILE_BYTES_MAX: u64 = 3 * FILE_BYTES_MAX;

/// Replaces [`STORE_BYTES_MAX`] at that level, so that an update of the largest plugin fits beside the current version.
const LARGE_STORE_BYTES_MAX: u64 = 2 * (FILE_BYTES_MAX + RELEASE_FILE_BYTES_MAX);

/// The maximum number of plugin uploads in progress. A file counts as an upload until it is published, even if it is
/// complete.
pub(crate) const UPLOADS_MAX: usize = 4;

/// The maximum number of plugins.
pub const PLUGINS_MAX: usize = 256;

/// The number of versions retained per plugin.
pub const VERSIONS_MAX: usize = 3;

/// The maximum length of a plugin name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// The maximum length of a version string, in bytes.
pub const VERSION_BYTES_MAX: usize = 64;

/// The maximum length of a summary, in bytes.
pub const SUMMARY_BYTES_MAX: usize = 1024;

/// The prefix of the KV keys that select plugin versions.
pub const KEY_PREFIX: &str = "lictor/plugins/";

/// Returns the KV key that selects a plugin's version.
pub fn plugin_version_key(name: &str) -> String {
    format!("{KEY_PREFIX}{name}")
}

/// The error for an invalid plugin name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{shown:?} is not a plugin name: use 1 to {NAME_BYTES_MAX} characters of a-z, 0-9 and -")]
pub struct InvalidPluginName {
    /// The first characters of the invalid name.
    shown: String,
}

/// Validates a plugin name: 1 to 64 characters of `a-z`, `0-9` and `-`, as specified in `wit/about.wit`.
///
/// # Errors
/// The name is invalid. The message states the rule.
pub fn check_name(name: &str) -> Result<(), InvalidPluginName> {
    let plain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(plain) {
        return Ok(());
    }
    Err(InvalidPluginName { shown: name.chars().take(NAME_BYTES_MAX + 1).collect() })
}

/// A published version of a plugin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginVersion {
    /// The file's digest.
    pub digest: Digest,
    /// The plugin's self-reported version, for display.
    pub version: String,
    /// The plugin's self-reported description, for display.
    pub summary: String,
    /// The file's size, in bytes.
    pub size: u64,
    /// The file's signature.
    pub signature: Option<Signature>,
    /// The Raft index at which the version was last published.
    pub publish_index: Index,
}

/// A named plugin and its available versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plugin {
    /// The plugin name.
    pub name: String,
    /// The retained versions, newest first: at least one and at most [`VERSIONS_MAX`].
    pub versions: Vec<PluginVersion>,
    /// The Raft index at which the plugin was created.
    pub create_index: Index,
    /// The Raft index of the last change.
    pub modify_index: Index,
}

/// The Raft indexes of the latest changes to the plugin table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginIndexes {
    /// The index of the last change to any record.
    pub changed: Index,
    /// The Raft index of the last removal ("extinction") of a plugin.
    pub extinction: Index,
}

/// The plugin version to run, as selected by the KV key `lictor/plugins/<name>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VersionSelector {
    /// The version at this position in the plugin's list.
    Version(usize),
    /// The key `lictor/plugins/<name>` does not contain the digest of any stored version of the plugin. Holds the key's
    /// value, truncated to 128 bytes.
    Unknown(String),
}

/// A plugin and the version to run, as selected by the KV key `lictor/plugins/<name>`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedPlugin {
    /// The plugin's stored record.
    pub plugin: Arc<Plugin>,
    /// The selected version.
    pub wanted: VersionSelector,
}

impl ResolvedPlugin {
    /// Returns the version to run, or `None` if the selection matches none of the plugin's retained versions.
    pub fn version(&self) -> Option<&PluginVersion> {
        match self.wanted {
            VersionSelector::Version(at) => self.plugin.versions.get(at),
            VersionSelector::Unknown(_) => None,
        }
    }
}

impl Topic {
    /// The topic for changes to any plugin's record.
    pub const PLUGINS: Topic = Topic::Table("plugins");

    /// The topic for changes to one plugin's record.
    pub fn plugin(name: &str) -> Topic {
        Topic::Record("plugins", name.to_owned())
    }
}

impl State {
    /// Looks up a plugin. Blocking queries watch `Topic::plugin`, and `Topic::KvKey` for the key that
    /// [`plugin_version_key`] returns.
    pub fn plugin(&self, name: &str) -> QueryResult<Option<ResolvedPlugin>> {
        let wanted = self.kv_get_ref(&plugin_version_key(name)).index;
        let plugin = self.plugins.get(name);
        let index = plugin.map_or(self.plugin_indexes.extinction, |plugin| plugin.modify_index).max(wanted);
        QueryResult { index, value: plugin.map(|plugin| self.resolve_plugin(plugin)) }
    }

    /// Lists all plugins, sorted by name. Blocking queries watch `Topic::PLUGINS`, and `Topic::KvPrefix` for
    /// [`KEY_PREFIX`].
    pub fn plugin_list(&self) -> QueryResult<Vec<ResolvedPlugin>> {
        let wanted = self.kv_prefix_index(KEY_PREFIX);
        let value = self.plugins.values().map(|plugin| self.resolve_plugin(plugin)).collect();
        QueryResult { index: self.plugin_indexes.changed.max(wanted), value }
    }

    fn resolve_plugin(&self, plugin: &Arc<Plugin>) -> ResolvedPlugin {
        ResolvedPlugin { plugin: Arc::clone(plugin), wanted: self.selected_plugin_version(plugin) }
    }

    fn selected_plugin_version(&self, plugin: &Plugin) -> VersionSelector {
        let Some(entry) = self.kv.get(&plugin_version_key(&plugin.name)) else { return VersionSelector::Version(0) };
        let text = String::from_utf8_lossy(&entry.value[..entry.value.len().min(128)]);
        let digest = Digest::parse(&text).ok();
        let place = digest.and_then(|digest| plugin.versions.iter().position(|version| version.digest == digest));
        place.map_or_else(
            || VersionSelector::Unknown(text.trim().replace(char::is_control, "?")),
            VersionSelector::Version,
        )
    }
}

impl WriteContext<'_> {
    /// Publishes a file. Returns whether the `cas` condition was met.
    pub(super) fn publish_plugin_version(
        &mut self,
        name: &str,
        version: &PluginVersion,
        cas: Option<Index>,
    ) -> Result<bool, Refusal> {
        check_name(name).map_err(|error| Refusal::Other(error.to_string()))?;
        check_plugin_version_texts(version)?;
        let before = self.state.plugins.get(name).cloned();
        let seen = before.as_ref().map_or(0, |plugin| plugin.modify_index);
        if cas.is_some_and(|index| index != seen) {
            return Ok(false);
        }
        let file = self.state.plugin_files.get(&version.digest);
        let size = match file {
            Some(file) if file.is_complete() => file.size,
            file => return Err(Refusal::PluginIncomplete { have: file.map_or(0, |file| file.uploaded_bytes()) }),
        };
        if before.is_none() && self.state.plugins.len() >= PLUGINS_MAX {
            let why = format!("the limit of {PLUGINS_MAX} plugins is reached: remove one first");
            return Err(Refusal::Other(why));
        }
        let version = PluginVersion { size, publish_index: self.index, ..version.clone() };
        let kept = before.as_ref().map_or_else(Vec::new, |before| self.versions_with_selected_first(before));
        self.store_newest_plugin_version(name, version, kept, before.as_ref());
        let value = self.newest_plugin_digest(name).to_string();
        let flags = self.state.kv.get(&plugin_version_key(name)).map_or(0, |entry| entry.flags);
        self.apply_kv_op(&KvOp::Set(KvWrite { key: plugin_version_key(name), value: value.as_bytes().into(), flags }))?;
        Ok(true)
    }

    /// Returns the most recently published digest.
    fn newest_plugin_digest(&self, name: &str) -> Digest {
        self.state.plugins[name].versions[0].digest
    }

    /// Returns a plugin's versions, with the one that agents currently run moved to the front.
    ///
    /// Publishing a new version drops old ones from the end of this list. If the new version turns out to be bad, the
    /// operator will probably return to the current one, so it must not be dropped.
    fn versions_with_selected_first(&self, plugin: &Arc<Plugin>) -> Vec<PluginVersion> {
        let mut versions = plugin.versions.clone();
        if let VersionSelector::Version(at) = self.state.resolve_plugin(plugin).wanted {
            versions[..=at].rotate_right(1);
        }
        versions
    }

    fn store_newest_plugin_version(
        &mut self,
        name: &str,
        version: PluginVersion,
        mut others: Vec<PluginVersion>,
        before: Option<&Arc<Plugin>>,
    ) {
        let newest = before.and_then(|before| before.versions.first());
        let again = PluginVersion { publish_index: newest.map_or(0, |newest| newest.publish_index), ..version.clone() };
        if newest == Some(&again) {
            return;
        }
        others.retain(|other| other.digest != version.digest);
        let mut versions = vec![version];
        versions.append(&mut others);
        let dropped = versions.split_off(versions.len().min(VERSIONS_MAX));
        let create_index = before.map_or(self.index, |before| before.create_index);
        let plugin = Plugin { name: name.to_string(), versions, create_index, modify_index: self.index };
        self.state.plugins.insert(name.to_string(), Arc::new(plugin));
        self.mark_plugin_changed(name);
        self.remove_unreferenced_plugin_files(&dropped);
    }

    /// Removes a plugin and the KV key that selects its version.
    pub(super) fn remove_plugin(&mut self, name: &str) {
        let Some(plugin) = self.state.plugins.remove(name) else { return };
        self.mark_plugin_changed(name);
        self.state.plugin_indexes.extinction = self.index;
        self.remove_unreferenced_plugin_files(&plugin.versions);
        self.apply_kv_op(&KvOp::Delete { key: plugin_version_key(name) }).expect("deleting a key is never refused");
    }

    fn mark_plugin_changed(&mut self, name: &str) {
        self.state.plugin_indexes.changed = self.index;
        self.touched.insert(Topic::PLUGINS);
        self.touched.insert(Topic::plugin(name));
    }
}

fn check_plugin_version_texts(version: &PluginVersion) -> Result<(), Refusal> {
    for (what, text, max) in
        [("version", &version.version, VERSION_BYTES_MAX), ("summary", &version.summary, SUMMARY_BYTES_MAX)]
    {
        if text.len() > max || text.chars().any(char::is_control) {
            return Err(Refusal::Other(format!("the plugin's {what} must be one line of at most {max} bytes")));
        }
    }
    Ok(())
}

/// Checks the invariants of the plugin store.
pub(super) fn check_plugin_invariants(state: &State) -> Result<(), InvariantViolation> {
    ensure(state.plugins.len() <= PLUGINS_MAX, || format!("{} plugins", state.plugins.len()))?;
    for (name, plugin) in &state.plugins {
        let count = plugin.versions.len();
        ensure(*name == plugin.name, || format!("plugin {:?} is stored as {name:?}", plugin.name))?;
        ensure((1..=VERSIONS_MAX).contains(&count), || format!("plugin {name:?} has {count} versions"))?;
        for version in &plugin.versions {
            let file = state.plugin_files.get(&version.digest);
            let whole = file.is_some_and(|file| file.is_complete() && file.size == version.size);
            ensure(whole, || format!("plugin {name:?} refers to the missing file {}", version.digest))?;
        }
    }
    let named: BTreeSet<_> = state.plugins.values().flat_map(|plugin| &plugin.versions).map(|one| one.digest).collect();
    ensure(state.plugin_files.len() - named.len() <= UPLOADS_MAX, || "too many incomplete plugin uploads".to_string())?;
    let bytes: u64 = state.plugin_files.values().map(|file| file.size).sum();
    ensure(bytes <= LARGE_STORE_BYTES_MAX, || format!("the plugin store exceeds its size limit: {bytes} bytes"))?;
    let PluginIndexes { changed, extinction } = state.plugin_indexes;
    let plugins = state.plugins.values().map(|plugin| (plugin.create_index, plugin.modify_index));
    check_create_and_modify_indexes("plugins", plugins, changed)?;
    ensure(changed.max(extinction) <= state.index, || {
        format!("the plugin store has inconsistent indexes: last change {changed}, last deletion {extinction}")
    })
}

#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;
