//! Replaces the state with a saved snapshot.
//!
//! The snapshot is replicated through the Raft log in chunks, which each server stages. Applying the last chunk
//! replaces all tables at once, at the same log index on every server. Every record counts as written at that index, so
//! no index decreases and every blocking query returns. `merge` decides which parts of the running state survive.

pub mod delivery_hold;
pub mod issued_ids;
mod merge;

use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::command::Refusal;
use super::document::DocumentIndexes;
use super::plugin::PluginIndexes;
use super::snapshot;
use super::tables::{Index, Record, State, TableIndexes, UnixMs};
use super::write::WriteContext;
use crate::watch::Topic;

/// The size of every chunk except the last, in bytes.
pub const RESTORE_CHUNK_BYTES: u64 = 256 << 10;

/// The maximum snapshot size, in bytes: the largest value that the size field of a tar header can hold.
pub const SAVED_STATE_BYTES_MAX: u64 = (1 << 36) - 1;

/// The maximum snapshot size that [`super::Command::Restore`] accepts, in bytes.
pub const RESTORE_COMMAND_BYTES_MAX: u64 = 1 << 30;

/// The number of staged chunks that are joined into one buffer. Joining them saves memory.
///
/// The value makes the buffer just larger than 16 MiB. In the static binaries, the allocator returns such a large
/// buffer to the system as soon as it is freed (see `cross/binary`). Small buffers may stay resident after another
/// thread frees them. That would double the peak memory of a restore.
const CHUNKS_PER_STAGING_BUFFER: usize = 65;

/// [`RESTORE_CHUNK_BYTES`] as a `usize`.
pub const RESTORE_CHUNK_BYTES_USIZE: usize = RESTORE_CHUNK_BYTES as usize;

/// The version of the restore rules. An old log must be replayed with the rules that applied when it was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RestoreRulesVersion {
    /// The first version of the rules, used by [`super::Command::Restore`]. The snapshot replaces everything, except
    /// that the current settings, CAs, invitations and revocations may be kept.
    Original,
    /// The second version of the rules, used by [`super::Command::Recover`]. It accepts larger snapshots, and merges
    /// the snapshot with the running state.
    Recovery,
}

/// How long to wait for the next chunk before discarding the staged chunks.
const RESTORE_CHUNK_TIMEOUT_MS: u64 = 600_000;

/// A chunk of a snapshot that is being restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreChunk {
    /// A random ID shared by all chunks of a snapshot. Starting a new restore cancels the previous restore.
    pub id: u128,
    /// The size of the whole snapshot, in bytes.
    pub size: u64,
    /// The chunk's byte offset.
    pub offset: u64,
    /// The chunk's contents.
    #[serde(with = "super::stored::shared_bytes")]
    pub bytes: Arc<[u8]>,
}

/// A partially uploaded snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartialSnapshotUpload {
    /// The restore ID.
    pub id: u128,
    /// The size of the whole snapshot, in bytes.
    pub size: u64,
    /// The deadline for the next chunk.
    pub until_ms: UnixMs,
    /// The chunks received so far.
    pub pieces: Vec<Arc<[u8]>>,
}

impl PartialSnapshotUpload {
    fn received_bytes(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.len() as u64).sum()
    }

    fn push(&mut self, chunk: Arc<[u8]>) {
        self.pieces.push(chunk);
        let blocks = self.pieces.partition_point(|piece| piece.len() > RESTORE_CHUNK_BYTES_USIZE);
        let chunks = &self.pieces[blocks..];
        if chunks.len() == CHUNKS_PER_STAGING_BUFFER
            && chunks.iter().all(|chunk| chunk.len() == RESTORE_CHUNK_BYTES_USIZE)
        {
            let mut block: Arc<[u8]> =
                std::iter::repeat_n(0, CHUNKS_PER_STAGING_BUFFER * RESTORE_CHUNK_BYTES_USIZE).collect();
            for (slot, chunk) in
                Arc::make_mut(&mut block).chunks_mut(RESTORE_CHUNK_BYTES_USIZE).zip(self.pieces.drain(blocks..))
            {
                slot.copy_from_slice(&chunk);
            }
            self.pieces.push(block);
        }
    }
}

/// A reader over staged chunks that frees each chunk after reading it.
struct StagedChunkReader {
    pieces: VecDeque<Arc<[u8]>>,
    at: usize,
}

impl Read for StagedChunkReader {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        while let Some(first) = self.pieces.front() {
            let count = (&first[self.at..]).read(room)?;
            if count > 0 || room.is_empty() {
                self.at += count;
                return Ok(count);
            }
            self.pieces.pop_front();
            self.at = 0;
        }
        Ok(0)
    }
}

impl State {
    /// Returns the snapshot records for a restore in progress.
    pub(super) fn pending_restore_records(&self) -> impl Iterator<Item = Record> {
        self.restoring.iter().flat_map(|draft| {
            let PartialSnapshotUpload { id, size, until_ms, pieces } = &**draft;
            let piece = |(place, bytes): (usize, &[u8])| RestoreChunk {
                id: *id,
                size: *size,
                offset: place as u64 * RESTORE_CHUNK_BYTES,
                bytes: bytes.into(),
            };
            let pieces = pieces.iter().flat_map(|block| block.chunks(RESTORE_CHUNK_BYTES_USIZE)).enumerate().map(piece);
            pieces.map(|piece| Record::RestoreChunk { piece, until_ms: *until_ms })
        })
    }

    /// Puts a chunk of an unfinished restore back into `restoring` while a Raft snapshot is loaded. A Raft snapshot
    /// contains such chunks if it was taken while a backup was being restored.
    pub(super) fn load_staged_chunk(&mut self, piece: RestoreChunk, until_ms: UnixMs) {
        let RestoreChunk { id, size, bytes, .. } = piece;
        let begun = || Arc::new(PartialSnapshotUpload { id, size, until_ms, pieces: Vec::new() });
        Arc::make_mut(self.restoring.get_or_insert_with(begun)).push(bytes);
    }
}

impl WriteContext<'_> {
    /// Abandons a restore whose next chunk is overdue.
    pub(super) fn expire_stale_restore(&mut self) {
        if self.state.restoring.as_ref().is_some_and(|draft| draft.until_ms < self.now_ms) {
            self.state.restoring = None;
        }
    }

    /// Stages a chunk. After the last chunk, the snapshot replaces the state.
    pub(super) fn restore(&mut self, piece: &RestoreChunk, rules: RestoreRulesVersion) -> Result<(), Refusal> {
        let RestoreChunk { id, size, offset, bytes } = piece;
        let (staged, size_max) = match rules {
            RestoreRulesVersion::Original => (self.state.restoring.take(), RESTORE_COMMAND_BYTES_MAX),
            // A chunk of an older restore may arrive after a newer restore has started. In that case, leave the newer
            // restore's staged chunks alone.
            RestoreRulesVersion::Recovery => {
                (self.state.restoring.take_if(|draft| draft.id == *id || *offset == 0), SAVED_STATE_BYTES_MAX)
            }
        };
        let mut draft = match staged.filter(|draft| draft.id == *id) {
            Some(draft) => draft,
            None if *offset == 0 => {
                Arc::new(PartialSnapshotUpload { id: *id, size: *size, until_ms: 0, pieces: Vec::new() })
            }
            None => {
                return refuse_restore(
                    "this snapshot restore timed out or was interrupted by another restore: try again",
                );
            }
        };
        let expected = RESTORE_CHUNK_BYTES.min(size.saturating_sub(*offset));
        let fits =
            draft.size == *size && draft.received_bytes() == *offset && bytes.len() as u64 == expected && expected > 0;
        if !fits || *size > size_max {
            return refuse_restore("the snapshot upload arrived incomplete or out of order: run the restore again");
        }
        let known = Arc::make_mut(&mut draft);
        known.push(Arc::clone(bytes));
        known.until_ms = self.now_ms + RESTORE_CHUNK_TIMEOUT_MS;
        if draft.received_bytes() < *size {
            self.state.restoring = Some(draft);
            return Ok(());
        }
        self.replace_state(Arc::unwrap_or_clone(draft), rules)
    }

    fn replace_state(
        &mut self,
        PartialSnapshotUpload { id, pieces, .. }: PartialSnapshotUpload,
        rules: RestoreRulesVersion,
    ) -> Result<(), Refusal> {
        let mut saved_index = 0;
        let saved = snapshot::read_and_map_records(&mut StagedChunkReader { pieces: pieces.into(), at: 0 }, |record| {
            if let Record::Start { index, .. } = record {
                saved_index = index;
            }
            with_indexes_set_to(record, self.index)
        });
        let mut saved = saved.map_err(|error| Refusal::Other(error.to_string()))?;
        if saved.level() > self.state.level() {
            let why = format!("the snapshot requires feature level {}: upgrade every agent first", saved.level());
            return Err(Refusal::Other(why));
        }
        match rules {
            RestoreRulesVersion::Original => saved.documents.copy_settings_and_ca_records_from(&self.state.documents),
            RestoreRulesVersion::Recovery => merge::merge(&mut saved, self.state, id, saved_index, self.now_ms),
        }
        *self.state = saved;
        self.touched = [Topic::Everything].into();
        self.transitions.clear();
        Ok(())
    }
}

fn refuse_restore(why: &str) -> Result<(), Refusal> {
    Err(Refusal::Other(why.to_owned()))
}

/// Rewrites a record's indexes as if it had been written at `index`.
fn with_indexes_set_to(record: Record, index: Index) -> Record {
    /// Sets the create index and the modify index of a record behind an `Arc`.
    macro_rules! at {
        ($record:ident) => {{
            let mut record = Arc::unwrap_or_clone($record);
            (record.create_index, record.modify_index) = (index, index);
            Arc::new(record)
        }};
    }
    match record {
        Record::Start { .. } => Record::Start { index, indexes: TableIndexes::all_set_to(index) },
        Record::Node(node) => Record::Node(at!(node)),
        Record::Service(service) => Record::Service(at!(service)),
        Record::Check(check) => Record::Check(at!(check)),
        Record::Kv(entry) => Record::Kv(at!(entry)),
        Record::Tombstone(key, _) => Record::Tombstone(key, index),
        Record::Session(session) => Record::Session(at!(session)),
        Record::ServiceIndex(name, _) => Record::ServiceIndex(name, index),
        Record::NodeIndex(name, _) => Record::NodeIndex(name, index),
        Record::Autopilot(config) => Record::Autopilot(at!(config)),
        Record::Plugin(plugin) => {
            let mut plugin = Arc::unwrap_or_clone(plugin);
            (plugin.create_index, plugin.modify_index) = (index, index);
            plugin.versions.iter_mut().for_each(|version| version.publish_index = index);
            Record::Plugin(Arc::new(plugin))
        }
        Record::PluginFile { digest, size, .. } => Record::PluginFile { digest, size, create_index: index },
        Record::PluginIndexes(_) => Record::PluginIndexes(PluginIndexes { changed: index, extinction: index }),
        Record::Document(document) => Record::Document(at!(document)),
        Record::DocumentIndexes(collection, _) => {
            Record::DocumentIndexes(collection, DocumentIndexes { changed: index, extinction: index })
        }
        other @ (Record::LockDelay(..) | Record::End { .. } | Record::PluginChunk(_) | Record::RestoreChunk { .. }) => {
            other
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::command::{Command, Reply};
    use crate::state::tables::{Collection, Document, DocumentOp, Status};
    use crate::state::test_harness::{StateHarness, health_check, node, registration, service, session};

    /// Returns the commands that restore a snapshot.
    fn restore_commands(bytes: &[u8], id: u128) -> Vec<Command> {
        let piece = |(place, part): (usize, &[u8])| {
            let offset = place as u64 * RESTORE_CHUNK_BYTES;
            Command::Restore(RestoreChunk { id, size: bytes.len() as u64, offset, bytes: part.into() })
        };
        let size = usize::try_from(RESTORE_CHUNK_BYTES).expect("it fits");
        bytes.chunks(size).enumerate().map(piece).collect()
    }

    fn put(trial: &mut StateHarness, collection: Collection, id: &str, text: &str) {
        let document = Box::new(Document::new(collection, id, text.into()));
        let written = trial.apply(Command::Documents(vec![DocumentOp::Put { document, cas: None }]));
        assert_eq!(written, Reply::Bool(true));
    }

    /// Returns a state that has many record types and whose snapshot is larger than one chunk.
    fn populated_state() -> StateHarness {
        let mut trial = StateHarness::new();
        let checks = vec![health_check("c1", "web", Status::Passing)];
        trial.register_successfully(registration(node("n1"), Some(service("web", "web")), checks));
        trial.create_session(session("s1", "n1", &[]));
        for number in 0..100 {
            trial.set(&format!("k/{number}"), &"x".repeat(9_000));
        }
        trial.lock("locked", "s1");
        trial.set("gone", "1");
        trial.apply_kv_op(crate::state::command::KvOp::Delete { key: "gone".to_owned() });
        put(&mut trial, Collection::AclToken, "t1", r#"{"Description":"old"}"#);
        put(&mut trial, Collection::Authority, "a1", r#"{"of":"old"}"#);
        trial
    }

    fn records_without_indexes(state: &State) -> Vec<String> {
        let without_indexes = |record: Record| format!("{:?}", with_indexes_set_to(record, 1));
        state.records().map(without_indexes).collect()
    }

    #[test]
    fn a_restore_reproduces_the_saved_records_with_new_raft_indexes() {
        let saved = populated_state();
        let bytes = snapshot::encode(&saved.state);
        let mut trial = StateHarness::new();
        trial.set("k/1", "newer");
        trial.set("new", "1");
        let before = trial.state.clone();
        let commands = restore_commands(&bytes, 7);
        assert!(commands.len() > 2);
        for (place, command) in commands.iter().enumerate() {
            let entries = (trial.state.kv.clone(), before.kv.clone());
            assert!(place == 0 || entries.0 == entries.1, "nothing changes before the last piece");
            // A server that restarts midway resumes from its own snapshot.
            trial.state = snapshot::decode(&snapshot::encode(&trial.state)).unwrap();
            assert_eq!(trial.apply(command.clone()), Reply::Done);
        }
        assert_eq!(records_without_indexes(&trial.state), records_without_indexes(&saved.state));
        assert_eq!(trial.changes, [Topic::Everything]);
        assert!(trial.last_command_wakes(&Topic::KvKey("new".to_owned())));
        assert_eq!(trial.state.kv_get_ref("new").index, trial.index, "whoever waits for a key that is gone is told");
        let again = snapshot::decode(&snapshot::encode(&trial.state)).unwrap();
        assert_eq!(again, trial.state);
    }

    #[test]
    fn restoring_a_snapshot_with_many_chunks_keeps_all_data() {
        let mut saved = StateHarness::new();
        for number in 0..CHUNKS_PER_STAGING_BUFFER + 2 {
            saved.set(&format!("k/{number}"), &format!("{number:04}").repeat(RESTORE_CHUNK_BYTES_USIZE / 4));
        }
        let mut trial = StateHarness::new();
        let mut commands = restore_commands(&snapshot::encode(&saved.state), 1);
        let last = commands.pop().unwrap();
        let staged = commands.len();
        commands.into_iter().for_each(|command| assert_eq!(trial.apply(command), Reply::Done));
        assert_eq!(trial.state.restoring.as_ref().unwrap().pieces.len(), staged - CHUNKS_PER_STAGING_BUFFER + 1);
        assert_eq!(trial.state.pending_restore_records().count(), staged);
        assert!(snapshot::decode(&snapshot::encode(&trial.state)).unwrap() == trial.state);
        assert_eq!(trial.apply(last), Reply::Done);
        assert!(trial.state.kv.values().map(|key| &key.value).eq(saved.state.kv.values().map(|key| &key.value)));
    }

    #[test]
    fn only_the_recover_command_accepts_a_snapshot_larger_than_a_gibibyte() {
        let bytes: Arc<[u8]> = vec![0; RESTORE_CHUNK_BYTES_USIZE].into();
        let chunk = |id, offset| RestoreChunk { id, size: RESTORE_COMMAND_BYTES_MAX + 1, offset, bytes: bytes.clone() };
        let mut trial = StateHarness::new();
        assert_ne!(trial.apply(Command::Restore(chunk(1, 0))), Reply::Done);
        assert_eq!(trial.apply(Command::Recover(chunk(2, 0))), Reply::Done);
        assert_ne!(trial.apply(Command::Recover(chunk(1, RESTORE_CHUNK_BYTES))), Reply::Done);
        assert_eq!(
            trial.apply(Command::Recover(chunk(2, RESTORE_CHUNK_BYTES))),
            Reply::Done,
            "a stray chunk cancels nothing"
        );
    }

    #[test]
    fn a_restore_keeps_the_current_certificate_authorities_and_revocations() {
        let bytes = snapshot::encode(&populated_state().state);
        let mut trial = StateHarness::new();
        put(&mut trial, Collection::Authority, "a2", r#"{"of":"new"}"#);
        put(&mut trial, Collection::Revocation, "r1", "{}");
        put(&mut trial, Collection::AclToken, "t2", "{}");
        restore_commands(&bytes, 1).into_iter().for_each(|command| assert_eq!(trial.apply(command), Reply::Done));
        let ids = |collection| {
            let found = trial.state.document_list(collection).value;
            found.iter().map(|document| document.id.clone()).collect::<Vec<_>>()
        };
        assert_eq!([Collection::Authority, Collection::Revocation].map(ids), [["a2"], ["r1"]]);
        assert_eq!(ids(Collection::AclToken), ["t1"]);
    }

    #[test]
    fn out_of_order_or_corrupt_chunks_change_nothing() {
        let bytes = snapshot::encode(&populated_state().state);
        let mut trial = StateHarness::new();
        trial.set("a", "1");
        let kept = trial.state.kv.clone();
        let good = restore_commands(&bytes, 1);
        let mut damaged = bytes.clone();
        damaged[300_000] ^= 0xff;
        damaged.truncate(bytes.len() - 1);
        let another = restore_commands(&bytes, 2).swap_remove(0);
        let stories: [Vec<Command>; 4] = [
            vec![good[1].clone()],
            vec![good[0].clone(), good[2].clone()],
            vec![good[0].clone(), another, good[1].clone()],
            restore_commands(&damaged, 3),
        ];
        for story in stories {
            let replies: Vec<Reply> = story.into_iter().map(|command| trial.apply(command)).collect();
            assert!(matches!(replies.last(), Some(Reply::Refused(_))), "{replies:?}");
            assert_eq!((&trial.state.kv, &trial.state.restoring), (&kept, &None));
        }
        trial.apply(good[0].clone());
        trial.now_ms += RESTORE_CHUNK_TIMEOUT_MS + 1;
        trial.set("b", "1");
        assert_eq!(trial.state.restoring, None, "nobody sends the rest");
    }
}
