//! Random workloads, power cuts and damage. `SEED` sets the first seed and `SEEDS` the number of seeds; see `just
//! disk-faults`.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::time::sleep;

use super::file_system::Fault;
use super::world::SimulatedCluster;
use crate::ReadMode;
use crate::disk::verify::Finding;
use crate::disk::{LogIntegrity, journal, rebuild};

#[test]
fn a_single_server_with_damaged_files_returns_correct_data_or_reports_the_damage() {
    run_seeds(run_single_server_scenario);
}

#[test]
fn a_three_server_cluster_loses_no_writes_if_one_disk_is_damaged() {
    run_seeds(run_three_server_scenario);
}

#[test]
fn a_single_server_recovers_from_a_full_or_failing_disk() {
    run_seeds(async |seed| run_disk_outage_scenario(seed, 1).await);
}

#[test]
fn three_servers_recover_from_full_or_failing_disks() {
    run_seeds(async |seed| run_disk_outage_scenario(seed, 3).await);
}

/// Runs a scenario in which disks stop accepting writes at a random step. The fault may last through a server restart.
/// The disks then recover while the servers are running.
async fn run_disk_outage_scenario(seed: u64, servers: usize) -> &'static str {
    let mut world = SimulatedCluster::new(seed, servers).await;
    run_random_workload(&mut world).await;
    let mut victims = world.running_server_ids();
    victims.shuffle(&mut world.random);
    victims.truncate(*[1, 1, 2, 3].choose(&mut world.random).unwrap());
    let fault = *[Fault::Full, Fault::ReadOnly, Fault::LostWrites].choose(&mut world.random).unwrap();
    victims.iter().for_each(|id| world.files[*id].fail_after(fault, world.random.random_range(0..30)));
    for _ in 0..3 {
        run_random_workload(&mut world).await;
    }
    let restarts = world.random.random_bool(0.4);
    if restarts {
        victims.iter().for_each(|id| world.files[*id].fail_after(fault, 0));
        if world.random.random_bool(0.5) {
            world.stop(victims[0]).await;
        }
        world.cut_power(&victims[..1]).await;
        world.start_all().await;
    }
    sleep(Duration::from_secs(*[0, 10, 100].choose(&mut world.random).unwrap())).await;
    if servers == 1 {
        assert_eq!(world.server(0).barrier(ReadMode::Quorum).await, Ok(()), "{fault:?}");
        assert!(world.server(0).leadership().is_self && world.missing_writes(0).is_empty(), "{fault:?}");
    } else if victims.len() == 1 && !restarts {
        // The other servers keep accepting writes, even if the faulty server was the leader. Once the faulty server
        // misses a write, it marks its state as stale and forwards requests to the leader.
        let victim = world.server(victims[0]);
        let other = (victims[0] + 1) % servers;
        world.files[victims[0]].fail_after(fault, 0);
        world.write(other, &[100_000]).await;
        sleep(Duration::from_secs(10)).await;
        assert!(world.write(other, &[10]).await, "{fault:?}");
        sleep(Duration::from_secs(1)).await;
        if victim.inner.disk_fault().is_some() {
            assert!(
                victim.inner.store.is_behind_leader() && victim.leader_if_local_disk_is_faulty().is_some(),
                "{fault:?}"
            );
        }
    }

    victims.iter().for_each(|id| world.files[*id].heal());
    sleep(Duration::from_secs(15)).await;
    world.converge().await;
    for id in world.running_server_ids() {
        assert!(world.write(id, &[10, 40_000]).await, "{fault:?}");
        assert_eq!(*world.server(id).disk_shortage().borrow(), None);
    }
    let all = world.running_server_ids();
    world.cut_power(&all).await;
    world.start_all().await;
    world.converge().await;
    if world.writes.iter().all(|(_, index)| index.is_some()) { "no write failed" } else { "writes resumed" }
}

async fn run_single_server_scenario(seed: u64) -> &'static str {
    let mut world = SimulatedCluster::new(seed, 1).await;
    // Phase 1: a workload followed by power cuts, without any damaged file. No data may be lost.
    run_random_workload(&mut world).await;
    shut_down(&mut world, &[0]).await;
    maybe_cut_power_during_start(&mut world, 0).await;
    world.start_all().await;
    world.converge().await;

    run_random_workload(&mut world).await;
    shut_down(&mut world, &[0]).await;
    let faults = damage_random_files(&mut world, 0);
    let findings = world.inspect(0).verify().unwrap();
    assert_eq!(world.files[0].written_bytes(), 0, "verification writes nothing");
    let is_damaged = findings.iter().any(|(_, finding)| matches!(finding, Finding::Damaged(_)));
    let started = world.start(0).await;
    assert_eq!(started.is_err(), is_damaged, "{faults:?}: {started:?}, {findings:?}");
    let Err(error) = started else {
        let Some(first) = world.missing_writes(0).into_iter().min() else { return "all data" };
        // Writes may be lost only in the documented case: damage to the end of the journal that looks like an
        // interrupted write.
        let is_reported =
            findings.iter().any(|(_, finding)| matches!(finding, Finding::Warning(why) if why.contains("last record")));
        assert!(is_reported && faults.contains_key(journal::JOURNAL_FILE_NAME), "{faults:?} lost writes: {findings:?}");
        assert_eq!(world.missing_writes(0), acknowledged_indexes_from(&world, first));
        return "end of the journal lost, with a warning";
    };
    assert!(faults.keys().any(|name| error.starts_with(&format!("raft/{name} is damaged"))), "{faults:?}: {error}");
    let Some((_, kept)) = world.inspect(0).salvage(true).unwrap().kept else { return "error, nothing to salvage" };
    world.start_all().await;
    let missing = world.missing_writes(0);
    assert_eq!(missing, acknowledged_indexes_from(&world, kept + 1), "{faults:?}");
    assert!(world.write(0, &[1]).await);
    if missing.is_empty() { "error, all data salvaged" } else { "error, prefix salvaged" }
}

async fn run_three_server_scenario(seed: u64) -> &'static str {
    let mut world = SimulatedCluster::new(seed, 3).await;
    let mut ids = [0, 1, 2];
    ids.shuffle(&mut world.random);
    let [victim, lagging, witness] = ids;
    run_random_workload(&mut world).await;
    if world.random.random_bool(0.7) {
        // Stop `lagging`, so that new writes are stored only on `witness` and on `victim`, whose disk will be damaged.
        shut_down(&mut world, &[lagging]).await;
        world.converge().await;
        run_random_workload(&mut world).await;
    }
    let stopping = if world.random.random_bool(0.7) { world.running_server_ids() } else { vec![victim] };
    shut_down(&mut world, &stopping).await;
    damage_random_files(&mut world, victim);
    maybe_cut_power_during_start(&mut world, victim).await;
    world.start(victim).await.unwrap();
    let found = world.server(victim).inner.log.initial_recovery_state.integrity;

    // `lagging` may have missed an acknowledged write while it was stopped, and `victim` may have lost the same write
    // to disk damage. Only the third server, `witness`, is sure to have that write, and it may still be down. The other
    // two form a quorum, but must not elect a leader without the write. Test this by starting `lagging` and sending it
    // a new write.
    if !world.running_server_ids().contains(&lagging) {
        world.start(lagging).await.unwrap();
    }
    world.write(lagging, &[10]).await;
    if world.random.random_bool(0.5) {
        world.files[victim].cut_power_after(world.random.random_range(0..30));
        world.start_all().await;
        world.write(lagging, &[10]).await;
        world.cut_power(&[victim, witness]).await;
        world.start(victim).await.unwrap();
        world.write(lagging, &[10]).await;
    }
    world.start_all().await;
    world.converge().await;

    // Stop `witness`, so that a quorum needs `victim`. This checks that the server whose disk was damaged counts toward
    // the quorum again.
    world.stop(witness).await;
    world.converge().await;
    assert!(world.write(victim, &[10]).await);
    match found {
        LogIntegrity::Intact => "log intact",
        LogIntegrity::TornTail => "torn tail resolved",
        LogIntegrity::Damaged => "repaired",
    }
}

fn acknowledged_indexes_from(world: &SimulatedCluster, first: u64) -> Vec<u64> {
    world.writes.iter().filter_map(|(_, index)| *index).filter(|index| *index >= first).collect()
}

/// Runs random writes and snapshots, and stops early if a write fails. Some runs fill the journal.
async fn run_random_workload(world: &mut SimulatedCluster) {
    let is_long = world.random.random_ratio(1, 30);
    for _ in 0..if is_long { journal::JOURNAL_BLOCKS } else { world.random.random_range(1..12) } {
        let id = *world.running_server_ids().choose(&mut world.random).unwrap();
        let choices: &[usize] = if is_long { &[10, 10, 5_000] } else { &[0, 10, 10, 100, 100, 900, 5_000, 40_000] };
        let count = *[1, 1, 1, 4].choose(&mut world.random).unwrap();
        let sizes: Vec<usize> = (0..count).map(|_| *choices.choose(&mut world.random).unwrap()).collect();
        if !is_long && world.random.random_ratio(1, 8) {
            world.server(id).compact().await;
        }
        if !world.write(id, &sizes).await {
            return;
        }
    }
}

/// Shuts down servers in a randomly chosen way: a clean stop, or a power cut while they are idle, right after a write,
/// or during writes.
async fn shut_down(world: &mut SimulatedCluster, ids: &[usize]) {
    match world.random.random_range(0..6) {
        0 => {
            for id in ids {
                world.stop(*id).await;
            }
        }
        1 => sleep(Duration::from_secs(3)).await,
        2 => {}
        _ => {
            ids.iter().for_each(|id| world.files[*id].cut_power_after(world.random.random_range(0..30)));
            run_random_workload(world).await;
        }
    }
    world.cut_power(ids).await;
}

/// Randomly either does nothing, or starts the server and cuts its power during startup. The startup may include a
/// repair.
async fn maybe_cut_power_during_start(world: &mut SimulatedCluster, id: usize) {
    if world.random.random_bool(0.4) {
        world.files[id].cut_power_after(world.random.random_range(0..200));
        let started = world.start(id).await;
        assert!(started.is_ok() || world.files[id].is_power_cut(), "{started:?}");
        world.cut_power(&[id]).await;
    }
}

/// Damages one file, several, or all. Returns the faults by file name.
fn damage_random_files(world: &mut SimulatedCluster, id: usize) -> BTreeMap<String, String> {
    let mut names = world.files[id].dir().list().unwrap();
    let count = *[1, 1, 1, 2, 3, usize::MAX].choose(&mut world.random).unwrap();
    if count == 1 && world.random.random_bool(0.8) {
        names.retain(|name| rebuild::is_log_data_file(name));
    }
    names.shuffle(&mut world.random);
    names.iter().take(count).map(|name| (name.clone(), world.files[id].damage(name, &mut world.random))).collect()
}

fn run_seeds(scenario: impl AsyncFn(u64) -> &'static str) {
    let variable = |name, default: u64| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = variable("SEED", 0);
    let count = variable("SEEDS", 60);
    let mut outcomes = BTreeMap::<_, u64>::new();
    let mut failed = Vec::new();
    for seed in first..first + count {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        match catch_unwind(AssertUnwindSafe(|| runtime.block_on(scenario(seed)))) {
            Ok(outcome) => *outcomes.entry(outcome).or_default() += 1,
            Err(_) => failed.push(seed),
        }
    }
    println!("{count} seeds from {first}: {outcomes:?}");
    assert!(failed.is_empty(), "seeds {failed:?} failed; repeat one with `just disk-faults 1 SEED`");
}
