//! Fault tests for the file-backed disk: power cuts at every write, a full disk, missing files.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use agent_core::level::{GATEWAYS_LEVEL, SAFE_ROLLOUTS_LEVEL, raise_level_command};
use agent_core::state::command::{KvOp, KvWrite};
use agent_core::state::{Command, State};
use agent_core::store::Store;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::*;
use crate::disk::faults::file_system::{Fault, FileSystem};
use crate::disk::{checksum, manifest};
use crate::network::NoPeersTransport;
use crate::record::encode_log_id;
use crate::types::log_id;
use crate::{Config, Consensus, RaftTiming, Server, StartError, WriteError};

async fn start(files: &FileSystem) -> Result<(Consensus, Arc<Store>), StartError> {
    let disk = files.open_disk(Duration::ZERO).await.map_err(|error| StartError::Stopped(error.to_string()))?;
    let store = Arc::new(Store::new(State::default()));
    let ids = AtomicU64::new(0);
    let config = Config {
        server: Server { id: "a".into(), node: "a".into(), address: "127.0.0.1:8300".parse().unwrap(), voter: true },
        bootstrap: true,
        timing: RaftTiming::default(),
        hold_time: Duration::from_secs(1),
        disk,
        transport: Arc::new(NoPeersTransport),
        store: store.clone(),
        stamp: Arc::new(move || (u128::from(ids.fetch_add(1, Ordering::Relaxed)), 0)),
    };
    Ok((Consensus::start(config).await?, store))
}

/// The key for write `number`. Keys sort in write order.
fn key_for_write(number: u64) -> String {
    format!("{number:06}")
}

fn kv_set_command(number: u64, size: usize) -> Command {
    Command::Kv(KvOp::Set(KvWrite {
        key: key_for_write(number),
        value: vec![number as u8; size].into(),
        flags: number,
    }))
}

/// Returns the files of a newly initialized server.
async fn initialized_files() -> FileSystem {
    let files = FileSystem::default();
    files.open_disk(Duration::ZERO).await.unwrap().close().await;
    files
}

/// Sends single writes and groups of concurrent writes, and triggers a snapshot midway. The total data exceeds the
/// journal's capacity. Returns the number of acknowledged writes.
async fn run_workload(files: &FileSystem) -> u64 {
    let Ok((consensus, _)) = start(files).await else { return 0 };
    let mut acknowledged = 0;
    let mut sent = 0;
    for group in [1, 1, 5, 1, 3, 1, 4, 1, 8, 1, 1, 1, 1] {
        let writes: Vec<_> = (sent..sent + group)
            .map(|number| {
                let consensus = consensus.clone();
                tokio::spawn(async move { consensus.write(kv_set_command(number, 30_000)).await })
            })
            .collect();
        sent += group;
        if group == 3 {
            // Ignore a snapshot error: if the disk has failed, the writes fail too.
            consensus.inner.raft.trigger().snapshot().await.ok();
        }
        for write in writes {
            acknowledged += u64::from(write.await.unwrap().is_ok());
        }
        if acknowledged < sent {
            break;
        }
    }
    consensus.shutdown().await;
    acknowledged
}

/// Opens the files left by a power cut. Checks that they hold the first N writes without gaps, and that N is at least
/// `acknowledged`.
async fn check_recovery(images: &FileSystem, acknowledged: u64, context: &str) {
    let (consensus, store) = start(images).await.expect(context);
    let state = store.snapshot();
    let found = state.kv.len() as u64;
    assert!(found >= acknowledged, "{context}: {acknowledged} were acknowledged, {found} are there");
    let expected: Vec<_> = (0..found).map(|number| (key_for_write(number), number)).collect();
    let actual: Vec<_> = state.kv.iter().map(|(key, entry)| (key.clone(), entry.flags)).collect();
    assert_eq!(actual, expected, "{context}");
    consensus.write(kv_set_command(found, 10)).await.expect(context);
    consensus.shutdown().await;
}

#[tokio::test]
async fn a_power_cut_at_any_point_loses_no_acknowledged_write() {
    let empty = initialized_files().await;
    let mut cut = 0;
    loop {
        let files = FileSystem::from_files(empty.files());
        files.cut_power_after(cut);
        let acknowledged = run_workload(&files).await;
        for seed in 0..3 {
            let images = files.after_power_cut(&mut SmallRng::seed_from_u64(cut * 3 + seed));
            check_recovery(&images, acknowledged, &format!("cut after {cut} operations, seed {seed}")).await;
        }
        if !files.is_power_cut() {
            break;
        }
        cut += 1;
    }
    assert!(cut > 100, "the workload has only {cut} operations");
}

#[tokio::test]
async fn a_nearly_full_disk_rejects_new_data_but_accepts_deletions() {
    let files = initialized_files().await;
    files.limit_size(12 << 20);
    let (consensus, _) = start(&files).await.unwrap();

    let mut acknowledged = 0;
    let rejection = loop {
        match consensus.write(kv_set_command(acknowledged, 50_000)).await {
            Ok(_) => acknowledged += 1,
            Err(error) => break error,
        }
    };

    assert!(matches!(&rejection, WriteError::Rejected(why) if why.contains("nearly full")), "{rejection}");
    assert!(acknowledged > 40, "{acknowledged}");
    consensus.disk_shortage().wait_for(Option::is_some).await.unwrap();
    consensus.write(kv_set_command(0, 10)).await.unwrap();
    check_recovery(&FileSystem::from_files(files.files()), acknowledged, "while the disk is full").await;
    let written = files.written_bytes();
    consensus.write(Command::Kv(KvOp::Delete { key: "absent".to_owned() })).await.unwrap();
    assert!(consensus.write(kv_set_command(acknowledged + 1, 500_000)).await.is_err());
    assert!(files.written_bytes() - written < 1 << 20, "a deletion that frees nothing causes no snapshot");
    consensus.write(Command::Kv(KvOp::DeleteTree { prefix: String::new() })).await.unwrap();
    consensus.write(kv_set_command(0, 50_000)).await.unwrap();
    consensus.disk_shortage().wait_for(Option::is_none).await.unwrap();
    consensus.shutdown().await;
}

#[tokio::test]
async fn an_entry_that_is_not_yet_durable_is_readable_while_the_disk_is_failing() {
    let files = initialized_files().await;
    let disk = files.open_disk(Duration::ZERO).await.unwrap();
    files.fail_after(Fault::LostWrites, 0);
    let (sender, mut answer) = oneshot::channel();
    let done = WriteCompletion::new(move |result| sender.send(result).unwrap());
    disk.submit(Op::Append(vec![(1, Bytes::from([1]))]), done).await;

    assert_eq!(disk.read(1, 2, 1).await.unwrap(), [Bytes::from([1])]);
    assert!(disk.health().fault().is_some() && answer.try_recv().is_err());
    files.heal();
    disk.refresh().await;

    answer.await.unwrap().unwrap();
    let survivor = files.after_power_cut(&mut SmallRng::seed_from_u64(0)).open_disk(Duration::ZERO).await.unwrap();
    assert_eq!(survivor.read(1, 2, 1).await.unwrap(), [Bytes::from([1])]);
}

#[tokio::test]
async fn a_pending_write_fails_if_the_disk_has_lost_an_acknowledged_entry() {
    let files = initialized_files().await;
    let disk = files.open_disk(Duration::ZERO).await.unwrap();
    submit(&disk, Op::Append(vec![(1, Bytes::from(*b"acknowledged"))])).await;
    files.fail_after(Fault::ReadOnly, 0);
    let (sender, answer) = oneshot::channel();
    let done = WriteCompletion::new(move |result| sender.send(result).unwrap());
    disk.submit(Op::Append(vec![(2, Bytes::from([2]))]), done).await;
    disk.health().until_writes_suspended().await;

    files.flip_bits_in("journal", "acknowledged");
    files.heal();
    disk.refresh().await;

    assert!(answer.await.unwrap().unwrap_err().to_string().contains("are missing"));
}

#[tokio::test]
async fn only_concurrent_writes_are_delayed_to_share_an_fsync() {
    let pause = Duration::from_secs(1);
    let files = initialized_files().await;
    let disk = files.open_disk(pause).await.unwrap();
    let append = |index| Op::Append(vec![(index, Bytes::from([1]))]);
    let before = files.sync_count();
    let began = tokio::time::Instant::now();
    submit(&disk, append(1)).await;
    assert!(began.elapsed() < pause && files.sync_count() == before + 1);

    // Queue two more writes while one is in progress, so that the writer sees concurrency.
    let waiting = {
        let _held = files.pause_io();
        let (sender, answers) = std::sync::mpsc::channel();
        for index in 2..5 {
            let sender = sender.clone();
            let told = WriteCompletion::new(move |result| sender.send(result).unwrap());
            disk.requests
                .try_send(WriterRequest::Write { committed: None, op: append(index), done: told, _queued: None })
                .unwrap();
        }
        answers
    };
    tokio::task::spawn_blocking(move || waiting.iter().for_each(|written| written.unwrap())).await.unwrap();
    let before = files.sync_count();
    let began = tokio::time::Instant::now();
    futures_util::future::join_all((5..9).map(|index| submit(&disk, append(index)))).await;

    assert_eq!(files.sync_count(), before + 1);
    assert!(began.elapsed() >= pause, "the first waits for the others");
}

#[tokio::test]
async fn a_large_batch_goes_to_the_database_instead_of_the_journal() {
    let files = initialized_files().await;
    let disk = files.open_disk(Duration::ZERO).await.unwrap();
    let entry = |index| (index, Bytes::from(vec![index as u8; 60_000]));
    let before = files.sync_count();
    for index in 1..8 {
        submit(&disk, Op::Append(vec![entry(index)])).await;
    }
    assert_eq!(files.sync_count(), before + 7, "one sync for each, of the journal");
    submit(&disk, Op::Append(vec![entry(8), entry(9)])).await;
    let after = files.sync_count();
    assert!(after > before + 8);
    submit(&disk, Op::Truncate { from: 9 }).await;
    submit(&disk, Op::Append(vec![entry(9), entry(10)])).await;

    assert_eq!(disk.read(1, 99, usize::MAX).await.unwrap(), (1..11).map(|index| entry(index).1).collect::<Vec<_>>());
    assert!(files.sync_count() > after);
}

#[tokio::test]
async fn a_journal_from_another_database_is_rejected() {
    let one = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(one.path()).await.unwrap();
    submit(&disk, Op::Append(vec![(1, Bytes::from([1]))])).await;
    FileDisk::open(other.path()).await.unwrap().close().await;
    std::fs::copy(one.path().join("raft/journal"), other.path().join("raft/journal")).unwrap();

    let error = FileDisk::open(other.path()).await.unwrap_err().to_string();

    assert!(error.contains("raft/journal is damaged"), "{error}");
}

#[tokio::test]
async fn a_missing_journal_is_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    FileDisk::open(dir.path()).await.unwrap().close().await;
    std::fs::remove_file(dir.path().join("raft/journal")).unwrap();

    for _ in 0..2 {
        let error = FileDisk::open(dir.path()).await.unwrap_err().to_string();

        assert!(error.contains("raft/journal is damaged: the file is missing"), "{error}");
    }
}

#[tokio::test]
async fn an_invalid_database_file_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("raft")).unwrap();
    std::fs::write(dir.path().join("raft/raft.redb"), b"not a database").unwrap();

    let error = FileDisk::open(dir.path()).await.unwrap_err();

    assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
}

#[tokio::test]
async fn files_from_an_interrupted_first_start_are_discarded() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("raft")).unwrap();
    std::fs::write(dir.path().join("raft/new.log.redb"), b"half a database").unwrap();

    let disk = FileDisk::open(dir.path()).await.unwrap();

    assert_eq!(disk.load().await.unwrap(), DiskState::default());
}

#[tokio::test]
async fn the_error_includes_the_path_if_the_data_dir_cannot_be_created() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("file"), b"").unwrap();

    let error = FileDisk::open(&dir.path().join("file")).await.unwrap_err().to_string();

    assert!(error.starts_with("could not open ") && error.contains("file/raft"), "{error}");
}

async fn submit(disk: &FileDisk, op: Op) {
    let (sender, answer) = oneshot::channel();
    disk.submit(op, WriteCompletion::new(move |result| sender.send(result).unwrap())).await;
    answer.await.unwrap().unwrap();
}

/// The ops that store `text` as a two-chunk snapshot.
fn snapshot_ops(id: u64, text: &[u8]) -> [Op; 3] {
    let (first, second) = text.split_at(2);
    let chunk = |number, bytes: &[u8]| Op::SnapshotChunk { id, number, bytes: bytes.into() };
    [chunk(0, first), chunk(1, second), Op::Snapshot { id, record: text.into() }]
}

#[tokio::test]
async fn an_incomplete_snapshot_leaves_the_previous_one_in_place() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(dir.path()).await.unwrap();
    for op in snapshot_ops(3, b"whole") {
        submit(&disk, op).await;
    }
    let [first, ..] = snapshot_ops(9, b"half");
    submit(&disk, first).await;
    disk.close().await;
    // Simulate a power cut after a snapshot file got its final name but before the database recorded the snapshot.
    std::fs::write(dir.path().join("raft/snapshot-12"), b"nobody was told").unwrap();

    let disk = FileDisk::open(dir.path()).await.unwrap();

    assert_eq!(disk.read_snapshot().await.unwrap().unwrap().data.chunk_at(0).unwrap(), b"whole");
    let mut names: Vec<_> =
        std::fs::read_dir(dir.path().join("raft")).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["journal", "log.redb", "manifest-a", "manifest-b", "raft.redb", "snapshot-3"]);
}

#[tokio::test]
async fn the_first_purge_after_startup_shrinks_the_log_file() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(dir.path()).await.unwrap();
    for index in 1..200 {
        submit(&disk, Op::Append(vec![(index, vec![7; 40_000].into())])).await;
    }
    disk.close().await;
    let size = || std::fs::metadata(dir.path().join("raft/log.redb")).unwrap().len();
    let full = size();

    let disk = FileDisk::open(dir.path()).await.unwrap();
    submit(&disk, Op::Purge { up_to: 198, record: encode_log_id(log_id(1, 198)) }).await;

    assert_eq!(disk.load().await.unwrap().log_bytes, 40_000);
    assert!(size() < 2 << 20 && full > 8 << 20, "{full} bytes became {}", size());
}

#[tokio::test]
async fn the_disk_format_is_upgraded_when_the_feature_level_is_raised() {
    let files = FileSystem::default();
    let formats = || manifest::MANIFEST_FILE_NAMES.map(|name| files.files()[name][0]);
    for (level, format) in [(GATEWAYS_LEVEL, 4), (SAFE_ROLLOUTS_LEVEL, 5)] {
        let (consensus, store) = start(&files).await.unwrap();
        consensus.write(raise_level_command(&store.snapshot(), level)).await.unwrap();
        consensus.shutdown().await;
        assert_eq!(formats(), [format; 2], "level {level}");
    }

    // Simulate a crash after the feature level was written to the log but before the disk format was raised. The next
    // start must raise the format.
    for name in manifest::MANIFEST_FILE_NAMES {
        files.edit(name, |block| {
            block[0] = 4;
            checksum::write_checksum(block);
        });
    }
    start(&files).await.unwrap().0.shutdown().await;
    assert_eq!(formats(), [5; 2]);
}

#[tokio::test]
async fn a_restart_needs_few_flushes() {
    let files = FileSystem::default();
    files.open_disk(Duration::ZERO).await.unwrap().close().await;
    let before = files.sync_count();

    files.open_disk(Duration::ZERO).await.unwrap().close().await;

    assert!(files.sync_count() - before <= 18, "{}", files.sync_count() - before);
}
