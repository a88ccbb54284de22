//! Chunked upload and eviction of plugin files.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{
    CHUNK_BYTES, FILE_BYTES_MAX, LARGE_STORE_BYTES_MAX, Plugin, PluginIndexes, PluginVersion, RELEASE_FILE_BYTES_MAX,
    STORE_BYTES_MAX, UPLOADS_MAX,
};
use crate::digest::Digest;
use crate::level::LARGE_PLUGINS_LEVEL;
use crate::state::command::Refusal;
use crate::state::tables::{Chunk, Index, Record, RecordError, State, StateRestorer};
use crate::state::write::WriteContext;

/// A complete or partially uploaded plugin file. Chunks are shared between clones of the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginFile {
    /// The size of the complete file, in bytes.
    pub size: u64,
    /// The chunks received so far. All but the last are [`CHUNK_BYTES`] long.
    pub chunks: Vec<Arc<[u8]>>,
    /// The Raft index of the first chunk.
    pub create_index: Index,
}

impl PluginFile {
    /// Returns the number of bytes uploaded so far.
    pub fn uploaded_bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.len() as u64).sum()
    }

    /// Whether the upload is complete.
    pub fn is_complete(&self) -> bool {
        self.uploaded_bytes() == self.size
    }
}

impl State {
    /// Returns the files that plugin records refer to.
    fn referenced_plugin_files(&self) -> BTreeSet<Digest> {
        self.plugins.values().flat_map(|plugin| &plugin.versions).map(|version| version.digest).collect()
    }

    /// Returns the files that are not published, whether or not they are complete.
    pub(crate) fn plugin_uploads(&self) -> impl Iterator<Item = (&Digest, &Arc<PluginFile>)> {
        let published = self.referenced_plugin_files();
        self.plugin_files.iter().filter(move |(digest, _)| !published.contains(digest))
    }

    /// Returns the files that are never evicted: each plugin's selected and newest versions.
    fn pinned_plugin_files(&self) -> BTreeSet<Digest> {
        let kept = |plugin: &Arc<Plugin>| {
            let newest = plugin.versions.first().map(|version| version.digest);
            let wanted = self.resolve_plugin(plugin).version().map(|version| version.digest);
            newest.into_iter().chain(wanted)
        };
        self.plugins.values().flat_map(kept).collect()
    }

    fn total_plugin_file_bytes(&self, which: impl Fn(&Digest) -> bool) -> u64 {
        self.plugin_files.iter().filter(|(digest, _)| which(digest)).map(|(_, file)| file.size).sum()
    }
}

impl State {
    /// Returns the snapshot records for plugins. Each chunk is its own record, because files may total tens of
    /// megabytes.
    pub(in crate::state) fn plugin_records(&self) -> impl Iterator<Item = Record> {
        let indexes = Some(self.plugin_indexes).filter(|indexes| *indexes != PluginIndexes::default());
        let files = self.plugin_files.iter().flat_map(|(digest, file)| {
            let head = Record::PluginFile { digest: *digest, size: file.size, create_index: file.create_index };
            std::iter::once(head).chain(file.chunks.iter().cloned().map(|bytes| Record::PluginChunk(Chunk(bytes))))
        });
        let plugins = self.plugins.values().cloned().map(Record::Plugin);
        indexes.map(Record::PluginIndexes).into_iter().chain(files).chain(plugins)
    }
}

impl StateRestorer {
    /// Starts restoring a file from a snapshot. Its chunks follow.
    pub(in crate::state) fn begin_plugin_file(&mut self, digest: Digest, size: u64, create_index: Index) {
        self.plugin_file = Some(digest);
        let file = PluginFile { size, chunks: Vec::new(), create_index };
        self.state.plugin_files.insert(digest, Arc::new(file));
    }

    /// Appends a chunk to the file being restored.
    pub(in crate::state) fn add_plugin_chunk(&mut self, bytes: Arc<[u8]>) -> Result<(), RecordError> {
        let file = self.plugin_file.and_then(|digest| self.state.plugin_files.get_mut(&digest));
        Arc::make_mut(file.ok_or(RecordError::ChunkWithoutFile)?).chunks.push(bytes);
        Ok(())
    }
}

impl WriteContext<'_> {
    /// Stores a chunk of a file. After the last chunk, verifies the file's digest.
    pub fn store_plugin_chunk(
        &mut self,
        digest: &Digest,
        size: u64,
        offset: u64,
        bytes: &Arc<[u8]>,
    ) -> Result<(), Refusal> {
        check_size(size, if self.has_large_store() { RELEASE_FILE_BYTES_MAX } else { FILE_BYTES_MAX })?;
        let there = self.state.plugin_files.get(digest).filter(|file| file.size == size || file.is_complete());
        let have = there.map_or(0, |file| file.uploaded_bytes());
        if offset < have {
            return Ok(());
        }
        if offset > have {
            return Err(Refusal::PluginIncomplete { have });
        }
        let expected = CHUNK_BYTES.min(size.saturating_sub(offset));
        if bytes.len() as u64 != expected || expected == 0 {
            let got = bytes.len();
            return Err(Refusal::Other(format!(
                "the chunk at offset {offset} of a {size}-byte file must have {expected} bytes, not {got}"
            )));
        }
        let begun = there.is_some();
        let fresh = PluginFile { size, chunks: Vec::new(), create_index: self.index };
        let mut file = there.map_or(fresh, |file| PluginFile::clone(file));
        file.chunks.push(Arc::clone(bytes));
        if file.is_complete() {
            let found = Digest::of_chunks(file.chunks.iter().map(|chunk| &chunk[..]));
            if found != *digest {
                // Any of the stored chunks may be the corrupt one, so resending the last chunk might never help.
                // Discard the whole file. This is the only case in which a rejected command changes the state.
                self.state.plugin_files.remove(digest);
                let why = format!(
                    "the uploaded file has digest {found} instead of {digest} and was discarded: upload it again"
                );
                return Err(Refusal::Other(why));
            }
        }
        if !begun {
            self.evict_plugin_files_for_upload(digest, size)?;
        }
        self.state.plugin_files.insert(*digest, Arc::new(file));
        Ok(())
    }

    /// Evicts files to make space for a new upload. Evicts nothing if eviction would not free enough space.
    fn evict_plugin_files_for_upload(&mut self, digest: &Digest, size: u64) -> Result<(), Refusal> {
        // Discard an earlier upload of this digest that declared a different size.
        self.state.plugin_files.remove(digest);
        let kept = self.state.pinned_plugin_files();
        let kept_bytes = self.state.total_plugin_file_bytes(|digest| kept.contains(digest));
        let capacity = self.plugin_store_capacity();
        if kept_bytes + size > capacity {
            return Err(Refusal::Other(format!(
                "the plugin store is full ({kept_bytes} of {capacity} bytes in use) and has no space for \
                 this {size}-byte file: remove a plugin first"
            )));
        }
        let named = self.state.referenced_plugin_files();
        let mut uploads: Vec<(Index, Digest)> = Vec::new();
        for (digest, file) in self.state.plugin_files.iter().filter(|(digest, _)| !named.contains(digest)) {
            uploads.push((file.create_index, *digest));
        }
        uploads.sort();
        for (place, (_, digest)) in uploads.iter().enumerate() {
            let too_many = uploads.len() - place >= UPLOADS_MAX;
            if too_many || self.plugin_store_lacks_space(size) {
                self.state.plugin_files.remove(digest);
            }
        }
        let mut old: Vec<(Index, Digest)> = Vec::new();
        for version in self.state.plugins.values().flat_map(|plugin| &plugin.versions) {
            if !kept.contains(&version.digest) {
                old.push((version.publish_index, version.digest));
            }
        }
        old.sort();
        for (_, digest) in old {
            if self.plugin_store_lacks_space(size) {
                self.evict_plugin_file(&digest);
            }
        }
        Ok(())
    }

    fn plugin_store_lacks_space(&self, size: u64) -> bool {
        self.state.total_plugin_file_bytes(|_| true) + size > self.plugin_store_capacity()
    }

    fn plugin_store_capacity(&self) -> u64 {
        if self.has_large_store() { LARGE_STORE_BYTES_MAX } else { STORE_BYTES_MAX }
    }

    fn has_large_store(&self) -> bool {
        self.state.level() >= LARGE_PLUGINS_LEVEL
    }

    /// Removes a file and all references to the file. The file must not be any plugin's newest version.
    fn evict_plugin_file(&mut self, digest: &Digest) {
        self.state.plugin_files.remove(digest);
        let naming = |plugin: &&Arc<Plugin>| plugin.versions.iter().any(|version| version.digest == *digest);
        let plugins: Vec<Arc<Plugin>> = self.state.plugins.values().filter(naming).cloned().collect();
        for plugin in plugins {
            let mut plugin = Plugin::clone(&plugin);
            plugin.versions.retain(|version| version.digest != *digest);
            plugin.modify_index = self.index;
            self.mark_plugin_changed(&plugin.name);
            self.state.plugins.insert(plugin.name.clone(), Arc::new(plugin));
        }
    }

    /// Removes the file of each version in `dropped`, unless a plugin still refers to that file.
    pub(super) fn remove_unreferenced_plugin_files(&mut self, dropped: &[PluginVersion]) {
        let named = self.state.referenced_plugin_files();
        for version in dropped.iter().filter(|version| !named.contains(&version.digest)) {
            self.state.plugin_files.remove(&version.digest);
        }
    }
}

fn check_size(size: u64, bytes_max: u64) -> Result<(), Refusal> {
    match size {
        0 => Err(Refusal::Other("the plugin file is empty".to_string())),
        _ if size <= bytes_max => Ok(()),
        _ => Err(Refusal::Other(format!("the file has {size} bytes; the limit for a plugin is {bytes_max}"))),
    }
}
