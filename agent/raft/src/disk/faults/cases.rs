//! Tests for specific faults that the randomized tests rarely produce or cannot check.

use std::time::Duration;

use tokio::time::sleep;

use super::file_system::FileSystem;
use super::world::{SimulatedCluster, server_identity};
use crate::disk::directory::BLOCK_BYTES;
use crate::disk::{LogIntegrity, Op, database, journal, snapshot_file, write_durably};
use crate::record::encode_entry;
use crate::recover::{RecoverError, SurvivingServer};
use crate::types::{Entry, Payload, log_id};
use crate::{Change, ChangeError};

const ALL_SERVERS: [usize; 3] = [0, 1, 2];
const SETTLE_TIME: Duration = Duration::from_secs(5);

async fn cluster_with_writes(servers: usize, count: usize) -> SimulatedCluster {
    let mut world = SimulatedCluster::new(1, servers).await;
    for _ in 0..count {
        assert!(world.write(0, &[10]).await);
        world.converge().await;
    }
    world
}

#[tokio::test(start_paused = true)]
async fn a_restarted_server_knows_whether_it_is_behind_without_asking_its_peers() {
    for (pause, is_behind) in [(SETTLE_TIME, false), (Duration::from_millis(20), true)] {
        let mut world = cluster_with_writes(3, 5).await;
        sleep(pause).await;
        world.cut_power(&ALL_SERVERS).await;

        world.start(0).await.unwrap();

        assert_eq!(world.server(0).inner.store.is_behind_leader(), is_behind);
        assert_eq!(world.missing_writes(0).len(), usize::from(is_behind));
        world.start(1).await.unwrap();
        sleep(SETTLE_TIME).await;
        assert!(!world.server(0).inner.store.is_behind_leader() && world.missing_writes(0).is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_record_written_long_before_a_power_cut_is_reported_as_damage() {
    let mut world = cluster_with_writes(1, 3).await;
    sleep(SETTLE_TIME).await;
    world.cut_power(&[0]).await;
    world.files[0].flip_bits_in(journal::JOURNAL_FILE_NAME, "value-2.");

    assert!(world.start(0).await.unwrap_err().starts_with("raft/journal is damaged"));
}

#[tokio::test(start_paused = true)]
async fn disk_writes_are_limited_to_about_one_block_per_entry() {
    let mut world = cluster_with_writes(3, 1).await;
    let written = |world: &SimulatedCluster| world.files.iter().map(FileSystem::written_bytes).sum::<usize>();
    let before = written(&world);
    for _ in 0..600 {
        assert!(world.write(0, &[100]).await);
    }
    sleep(SETTLE_TIME).await;
    let after = written(&world);
    sleep(20 * SETTLE_TIME).await;

    assert!((after - before) / (3 * 600) < BLOCK_BYTES * 5 / 4, "{}", after - before);
    assert_eq!(written(&world), after);
}

#[tokio::test(start_paused = true)]
async fn a_server_with_a_damaged_last_record_does_not_vote_for_a_lagging_candidate() {
    let mut world = cluster_with_writes(3, 1).await;
    world.stop(2).await;
    world.converge().await;
    assert!(world.write(0, &[10]).await);
    world.cut_power(&ALL_SERVERS).await;
    world.files[0].flip_bits_in(journal::JOURNAL_FILE_NAME, "value-1.");

    world.start(2).await.unwrap();
    for _ in 0..2 {
        world.start(0).await.unwrap();
        assert_eq!(world.integrity(0), LogIntegrity::TornTail);
        assert!(!world.write(2, &[10]).await);
        world.stop(0).await;
    }

    world.start_all().await;
    world.converge().await;
}

#[tokio::test(start_paused = true)]
async fn the_cluster_recovers_by_itself_from_a_torn_last_record_on_every_server() {
    let mut world = cluster_with_writes(3, 2).await;
    sleep(Duration::from_millis(20)).await;
    world.cut_power(&ALL_SERVERS).await;
    world.files.iter().for_each(|files| files.flip_bits_in(journal::JOURNAL_FILE_NAME, "value-1."));
    world.writes[1].1 = None;

    world.start_all().await;

    world.converge().await;
}

#[tokio::test(start_paused = true)]
async fn a_cluster_with_damage_on_every_disk_rejects_writes_until_it_is_salvaged() {
    let mut world = cluster_with_writes(3, 9).await;
    world.cut_power(&ALL_SERVERS).await;
    world.files.iter().for_each(|files| files.flip_bits_in(journal::JOURNAL_FILE_NAME, "value-5."));
    world.bootstrap = true;
    for _ in 0..2 {
        world.start_all().await;
        assert!(!world.write(0, &[10]).await);
        assert!(
            ALL_SERVERS
                .iter()
                .all(|id| world.server(*id).inner.store.is_behind_leader() && world.server(*id).cluster_id().is_some())
        );
        world.cut_power(&ALL_SERVERS).await;
        // A second repair must not replace the files that the first repair set aside.
        world.files[0].edit(database::DATABASE_FILE_NAME, Vec::clear);
    }
    assert!(matches!(SurvivingServer::examine(world.open_disk(0).unwrap(), "0").await, Err(RecoverError::UnderRepair)));

    let salvage = world.inspect(0).salvage(true).unwrap();
    SurvivingServer::examine(world.open_disk(0).unwrap(), "0").await.unwrap().recover(7).await.unwrap();
    world.cut_power(&[0]).await;
    world.start(0).await.unwrap();

    assert_eq!(salvage.lost, world.writes[5].1.zip(world.writes[8].1));
    assert_eq!(world.missing_writes(0).len(), 4);
    assert!(world.write(0, &[10]).await);
}

#[tokio::test(start_paused = true)]
async fn repeated_repairs_do_not_accumulate_copies_of_damaged_files() {
    let mut world = cluster_with_writes(3, 1).await;
    for _ in 0..3 {
        assert!(world.write(0, &[10]).await);
        world.server(0).compact().await;
        sleep(SETTLE_TIME).await;
        world.stop(0).await;
        world.files[0].edit(database::DATABASE_FILE_NAME, Vec::clear);
        world.start_all().await;
        world.converge().await;
    }

    assert_eq!(world.files[0].files().keys().filter(|name| name.starts_with("damaged.")).count(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_follower_catches_up_even_if_the_leaders_large_snapshot_file_is_damaged() {
    let mut world = cluster_with_writes(3, 1).await;
    world.stop(2).await;
    world.converge().await;
    assert!(world.write(0, &[500_000; 10]).await);
    for id in [0, 1] {
        sleep(SETTLE_TIME).await;
        world.server(id).compact().await;
        sleep(SETTLE_TIME).await;
        world.files[id]
            .flip_bits_in(&snapshot_file::snapshot_file_name(world.server(id).stats().snapshot_index), "value-7.");
    }

    world.start_all().await;

    world.converge().await;
}

#[tokio::test(start_paused = true)]
async fn reading_an_entry_fails_if_the_database_is_corrupted_at_runtime() {
    let mut world = cluster_with_writes(1, 0).await;
    // Write more than the page cache holds.
    assert!(world.write(0, &[400_000; 6]).await);
    (0..6).for_each(|number| world.files[0].flip_bits_in(database::DATABASE_FILE_NAME, &format!("value-{number}.")));

    let error = world.server(0).inner.disk.read(0, 99, usize::MAX).await.map(drop).unwrap_err();

    assert!(error.to_string().contains("log.redb is damaged: checksum mismatch in log entry"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn salvage_does_not_restore_entries_that_raft_had_deleted() {
    let mut world = cluster_with_writes(1, 5).await;
    let from = world.writes[2].1.unwrap();
    let disk = world.server(0).inner.disk.clone();
    let replacement = encode_entry(&Entry { log_id: log_id(9, from), payload: Payload::Blank });
    write_durably(&*disk, Op::Truncate { from }).await.unwrap();
    write_durably(&*disk, Op::Append(vec![(from, replacement)])).await.unwrap();
    world.cut_power(&[0]).await;

    let salvage = world.inspect(0).salvage(false).unwrap();

    assert_eq!((salvage.kept, salvage.lost), (Some((9, from)), None));
}

#[tokio::test(start_paused = true)]
async fn a_server_that_lost_its_disk_still_refuses_to_vote_after_a_restart() {
    let mut world = cluster_with_writes(3, 5).await;
    world.cut_power(&ALL_SERVERS).await;
    world.files[0] = FileSystem::default();
    world.start(0).await.unwrap();
    world.server(0).inner.record_catch_up_target(Some(log_id(1, 6))).await.unwrap();
    world.cut_power(&[0]).await;

    world.start(0).await.unwrap();
    world.start(1).await.unwrap();

    assert!(!world.write(1, &[10]).await);
    world.start_all().await;
    world.converge().await;
}

/// Starts a server with an empty disk, and returns its ID.
async fn start_new_server(world: &mut SimulatedCluster) -> usize {
    let id = world.files.len();
    world.files.push(FileSystem::default());
    world.start(id).await.unwrap();
    id
}

#[tokio::test(start_paused = true)]
async fn a_new_server_is_not_promoted_to_voter_until_it_has_caught_up() {
    let mut world = cluster_with_writes(2, 5).await;
    let new = start_new_server(&mut world).await;
    let promote = Change::Promote(new.to_string());
    // Put the new server in the state that it has after receiving a heartbeat but no entries.
    world.server(new).inner.record_catch_up_target(world.server(0).inner.log.newest_log_id()).await.unwrap();
    world.stop(new).await;
    world.server(0).change_membership(&Change::Add(server_identity(new))).await.unwrap();

    assert!(matches!(world.server(0).change_membership(&promote).await, Err(ChangeError::Refused(_))));

    world.start(new).await.unwrap();
    world.server(0).change_membership(&promote).await.unwrap();
    let leader = usize::from(world.server(1).leadership().is_self);
    world.cut_power(&[leader]).await;
    world.files[leader].edit(database::DATABASE_FILE_NAME, Vec::clear);
    world.start_all().await;
    world.converge().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_server_is_not_ready_until_it_has_caught_up() {
    let mut world = cluster_with_writes(2, 5).await;
    let new = start_new_server(&mut world).await;
    let store = world.server(new).inner.store.clone();
    sleep(SETTLE_TIME).await;
    assert!(!store.is_ready_for_stale_reads() && !store.is_behind_leader());

    // Pretend that an earlier leader contacted the new server first, with a log that ended at index 99. That leader's
    // entries were never committed, so the real leader's log does not reach that index. The new server must become
    // ready anyway.
    world.server(new).inner.record_catch_up_target(Some(log_id(1, 99))).await.unwrap();
    assert!(store.is_behind_leader());
    world.server(0).change_membership(&Change::Add(server_identity(new))).await.unwrap();
    sleep(SETTLE_TIME).await;

    assert!(
        store.is_ready_for_stale_reads()
            && world.missing_writes(new).is_empty()
            && world.server(new).inner.may_campaign()
    );
}

#[tokio::test(start_paused = true)]
async fn a_wiped_server_does_not_help_a_lagging_server_win_an_election() {
    let mut world = cluster_with_writes(3, 1).await;
    let leader = ALL_SERVERS.into_iter().find(|id| world.server(*id).leadership().is_self).unwrap();
    let lagging = (leader + 1) % 3;
    let wiped = (leader + 2) % 3;
    world.stop(lagging).await;
    assert!(world.write(leader, &[10]).await);
    assert_eq!(world.server(leader).stats().term, 1);
    world.cut_power(&ALL_SERVERS).await;
    world.files[wiped] = FileSystem::default();

    world.start(lagging).await.unwrap();
    world.start(wiped).await.unwrap();
    sleep(SETTLE_TIME).await;

    world.start_all().await;
    world.converge().await;
}

#[tokio::test(start_paused = true)]
async fn the_cluster_recovers_by_itself_from_a_power_cut_during_bootstrap() {
    for delay in 0..30 {
        let mut world = SimulatedCluster::new(delay, 0).await;
        for _ in ALL_SERVERS {
            start_new_server(&mut world).await;
        }
        for id in ALL_SERVERS {
            world.server(id).bootstrap(&ALL_SERVERS.map(server_identity), &[]).await.unwrap();
        }
        sleep(Duration::from_millis(delay)).await;
        world.cut_power(&ALL_SERVERS).await;

        world.start_all().await;
        for id in ALL_SERVERS {
            world.server(id).bootstrap(&ALL_SERVERS.map(server_identity), &[]).await.unwrap();
        }

        world.converge().await;
    }
}
