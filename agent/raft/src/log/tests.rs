//! Runs openraft's conformance suite on the in-memory disk and the file-backed disk. Also tests entries that were
//! evicted from the in-memory cache.

use std::time::Duration;

use agent_core::state::command::{KvOp, KvWrite};
use agent_core::state::{Command, Proposal, State};
use agent_core::store::Store;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use super::*;
use crate::disk::faults::file_system::FileSystem;
use crate::disk::memory::MemoryDisk;
use crate::machine::StateMachine;
use crate::snapshot::SnapshotStore;
use crate::types::{SharedProposal, log_id};

struct MemoryStoreBuilder;
struct RedbStoreBuilder;

async fn open_log_and_state_machine(disk: Arc<dyn Disk>) -> (LogStore, StateMachine) {
    let meter = Arc::new(CompactionMeter::default());
    let snapshots = SnapshotStore::load(disk.clone(), meter.clone()).await.unwrap();
    let machine = StateMachine::new(Arc::new(Store::new(State::default())), snapshots);
    (LogStore::load(disk, meter).await.unwrap(), machine)
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, ()> for MemoryStoreBuilder {
    async fn build(&self) -> Result<((), LogStore, StateMachine), StorageError<TypeConfig>> {
        let (log, machine) = open_log_and_state_machine(Arc::new(MemoryDisk::new())).await;
        Ok(((), log, machine))
    }
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, ()> for RedbStoreBuilder {
    async fn build(&self) -> Result<((), LogStore, StateMachine), StorageError<TypeConfig>> {
        let (log, machine) =
            open_log_and_state_machine(FileSystem::default().open_disk(Duration::ZERO).await.unwrap()).await;
        Ok(((), log, machine))
    }
}

#[tokio::test(start_paused = true)]
async fn the_memory_disk_passes_openrafts_suite() {
    Suite::test_all(MemoryStoreBuilder).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_redb_disk_passes_openrafts_suite() {
    Suite::test_all(RedbStoreBuilder).await.unwrap();
}

fn large_entry(index: u64) -> Entry {
    let write = KvWrite { key: "k".into(), value: vec![index as u8; 400 << 10].into(), flags: 0 };
    let proposal = Proposal { id: 0, now_ms: 0, command: Command::Kv(KvOp::Set(write)) };
    Entry { log_id: log_id(1, index), payload: Payload::Normal(SharedProposal(Arc::new(proposal))) }
}

fn indexes(entries: &[Entry]) -> Vec<u64> {
    entries.iter().map(|entry| entry.log_id.index).collect()
}

async fn filled_log() -> LogStore {
    let (mut log, _) = open_log_and_state_machine(FileSystem::default().open_disk(Duration::ZERO).await.unwrap()).await;
    for index in 1..=8 {
        log.append([large_entry(index)], IOFlushed::noop()).await.unwrap();
    }
    log
}

#[tokio::test]
async fn entries_evicted_from_the_ring_buffer_are_read_from_disk() {
    let mut log = filled_log().await;
    assert!(log.log().ring.len() < 4);

    let all = log.try_get_log_entries(..).await.unwrap();

    assert!(all == (1..=8).map(large_entry).collect::<Vec<_>>());
}

#[tokio::test]
async fn the_ring_buffer_size_limit_includes_per_entry_overhead() {
    let (mut log, _) = open_log_and_state_machine(FileSystem::default().open_disk(Duration::ZERO).await.unwrap()).await;
    let small = |index| Entry { log_id: log_id(1, index), payload: Payload::Blank };

    log.append((1..=20_000).map(small), IOFlushed::noop()).await.unwrap();

    assert!(log.log().ring.len() * size_of::<Proposal>() < ENTRY_CACHE_BYTES_MAX, "{}", log.log().ring.len());
}

#[tokio::test]
async fn entry_batches_from_memory_and_from_disk_are_limited_in_size() {
    let mut log = filled_log().await;

    for from in 1..=8 {
        let message = log.limited_get_log_entries(from, 9).await.unwrap();
        assert_eq!(indexes(&message), (from..=8.min(from + 1)).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn truncation_removes_entries_that_were_evicted_from_the_cache() {
    let mut log = filled_log().await;

    log.truncate_after(Some(log_id(1, 2))).await.unwrap();
    log.append([large_entry(3)], IOFlushed::noop()).await.unwrap();

    assert_eq!(indexes(&log.try_get_log_entries(..).await.unwrap()), [1, 2, 3]);
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(log_id(1, 3)));
}

#[tokio::test]
async fn purging_removes_entries_that_were_evicted_from_the_cache() {
    let mut log = filled_log().await;

    log.purge(log_id(1, 5)).await.unwrap();

    assert_eq!(indexes(&log.try_get_log_entries(..).await.unwrap()), [6, 7, 8]);
    assert_eq!(log.disk.load().await.unwrap().log_bytes, 3 * encode_entry(&large_entry(1)).len() as u64);
}

#[tokio::test]
async fn a_vote_is_written_unless_it_only_confirms_the_stored_candidate() {
    let files = FileSystem::default();
    let (mut log, _) = open_log_and_state_machine(files.open_disk(Duration::ZERO).await.unwrap()).await;
    let won = Vote::new_committed;
    let pending = Vote::new;
    for (vote, flushes) in [(pending(1, 7), 2), (won(1, 7), 0), (won(2, 7), 2), (pending(3, 7), 2), (won(3, 8), 2)] {
        let before = files.sync_count();
        log.save_vote(&vote).await.unwrap();
        assert_eq!((log.read_vote().await.unwrap(), files.sync_count() - before), (Some(vote), flushes));
    }
}
