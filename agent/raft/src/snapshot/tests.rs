//! Tests reading a snapshot while the next one is being stored.

use agent_core::state::command::{KvOp, KvWrite};
use agent_core::state::{Command, Proposal, apply};
use tokio::sync::Semaphore;

use super::*;
use crate::disk::memory::MemoryDisk;
use crate::disk::{BoxFuture, DiskState, WriteCompletion};
use crate::types::{StoredMembership, log_id};

/// A disk that pauses snapshot reads and snapshot completions until the test releases them.
#[derive(Default)]
struct PausableDisk {
    disk: MemoryDisk,
    reads: Gate,
    ends: Gate,
}

/// A gate that blocks callers until the test opens it, and signals each arrival.
struct Gate {
    came: Semaphore,
    may_pass: Semaphore,
}

impl Default for Gate {
    fn default() -> Self {
        Gate { came: Semaphore::new(0), may_pass: Semaphore::new(0) }
    }
}

impl Gate {
    async fn wait_until_open(&self) {
        self.came.add_permits(1);
        self.may_pass.acquire().await.unwrap().forget();
    }

    async fn wait_for_arrival(&self) {
        self.came.acquire().await.unwrap().forget();
    }

    fn open(&self) {
        self.may_pass.add_permits(1);
    }
}

impl Disk for PausableDisk {
    fn load(&self) -> BoxFuture<'_, io::Result<DiskState>> {
        self.disk.load()
    }

    fn submit(&self, op: Op, done: WriteCompletion) -> BoxFuture<'_, ()> {
        let is_end = matches!(op, Op::Snapshot { .. });
        Box::pin(async move {
            self.disk.submit(op, WriteCompletion::ignore_result()).await;
            if is_end {
                self.ends.wait_until_open().await;
            }
            done.complete(Ok(()));
        })
    }

    fn read(&self, from: u64, to: u64, bytes_max: usize) -> BoxFuture<'_, io::Result<Vec<Bytes>>> {
        self.disk.read(from, to, bytes_max)
    }

    fn read_snapshot(&self) -> BoxFuture<'_, io::Result<Option<StoredSnapshot>>> {
        Box::pin(async {
            self.reads.wait_until_open().await;
            self.disk.read_snapshot().await
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.disk.close()
    }
}

fn meta(index: u64) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: Some(log_id(1, index)),
        last_membership: StoredMembership::new(None, crate::types::Membership::default()),
    }
}

/// The encoded state after `writes` writes.
fn encoded_state(writes: u64) -> SnapshotData {
    let mut state = State::default();
    for index in 1..=writes {
        let write = KvWrite { key: index.to_string(), value: vec![7; 1000].into(), flags: 0 };
        apply(
            &mut state,
            index,
            &Proposal { id: u128::from(index), now_ms: 0, command: Command::Kv(KvOp::Set(write)) },
        );
    }
    Arc::new(encoding::encode(&state))
}

#[tokio::test]
async fn a_reader_gets_a_consistent_snapshot_while_the_snapshot_is_being_replaced() {
    let disk = Arc::new(PausableDisk::default());
    let store = SnapshotStore::load(disk.clone(), Arc::default()).await.unwrap();
    let old = encoded_state(3);
    let new = encoded_state(9);
    disk.ends.open();
    store.store_snapshot_data(&meta(3), &old).await.unwrap();
    disk.ends.wait_for_arrival().await;

    // Pause the read until the newer snapshot is on the disk. Resume the read before the store records that snapshot.
    let reader = tokio::spawn({
        let store = store.clone();
        async move { store.current().await.unwrap().unwrap() }
    });
    disk.reads.wait_for_arrival().await;
    let writer = tokio::spawn(async move { store.store_snapshot_data(&meta(9), &new).await.unwrap() });
    disk.ends.wait_for_arrival().await;
    disk.reads.open();
    let found = reader.await.unwrap();
    disk.ends.open();
    writer.await.unwrap();

    let expected = match found.meta {
        read if read == meta(3) => old,
        read if read == meta(9) => encoded_state(9),
        read => panic!("{read:?} was never kept"),
    };
    assert_eq!(found.snapshot.chunk_at(0).unwrap(), expected.chunk_at(0).unwrap());
}
