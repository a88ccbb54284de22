//! A soak test: runs a cluster under mixed load and injects a fault every 20 seconds.
//!
//! `faults MINUTES SEED CLIENTS` runs three servers and `CLIENTS` client agents on a private network, sends requests
//! through every agent (`load.rs`, `record.rs`), and injects faults (`fault_injector.rs`). It then heals the cluster
//! and reports whether an acknowledged write was lost, whether the key histories are linearizable, whether the stream
//! subscribers have the right keys (`follower.rs`), and each agent's peak memory (`memory.rs`). The exit code is 1 if
//! an invariant was violated.
//!
//! A second cluster meanwhile goes through long faults (`long.rs`). With `CONTROL=consul`, only that part runs, on Consul.

#![expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "processes run in real time")]

mod fault_injector;
mod follower;
mod load;
mod long;
mod memory;
mod record;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use fault_injector::FaultInjector;
use memory::PeakMemoryTracker;
use real::agent::Binary;
use real::pool::{Pool, PoolOptions, poll_until};
use record::WorkloadRecorder;

/// The interval between faults.
const FAULT_INTERVAL: Duration = Duration::from_secs(20);

const SERVERS: usize = 3;

/// The timeout for the cluster to recover after healing.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    let number = |place: usize, default: u64| {
        let given = std::env::args().nth(place).map(|text| text.parse().expect("usage: faults MINUTES SEED CLIENTS"));
        given.unwrap_or(default)
    };
    let minutes = number(1, 30);
    let seed = number(2, 1);
    let clients = number(3, 2);
    let clients = usize::try_from(clients).expect("a small number of clients");
    println!("{minutes} minutes, seed {seed}: {SERVERS} servers, {clients} clients, a fault every {FAULT_INTERVAL:?}");
    let length = Duration::from_secs(60 * minutes);
    let broken = match std::env::var("CONTROL").unwrap_or_default().as_str() {
        "" => thread::scope(|scope| {
            let long = scope.spawn(|| long::run(Binary::Lictor, length, seed));
            [run(length, seed, clients), long.join().expect("the cluster recovers from long faults")].concat()
        }),
        "consul" => long::run(Binary::Consul, length, seed),
        other => panic!("CONTROL must be unset or \"consul\", not {other:?}"),
    };
    for what in &broken {
        println!("BROKEN {what}");
    }
    if broken.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the test and returns the violations.
fn run(length: Duration, seed: u64, clients: usize) -> Vec<String> {
    let mut pool = Pool::start(&PoolOptions { servers: SERVERS, clients, ..PoolOptions::default() });
    let hosts: Vec<_> = (0..SERVERS + clients).map(|place| pool.host(place).clone()).collect();
    let record = Arc::new(WorkloadRecorder::new(load::create_lock_sessions(&pool)));
    let users: Vec<_> = hosts.iter().enumerate().flat_map(|(place, host)| load::start(&record, place, host)).collect();
    let copies = follower::start(&record, &hosts);
    let mut trouble = FaultInjector::new(seed);
    let mut memory = PeakMemoryTracker::new(SERVERS, clients);
    let began = Instant::now();
    let mut round = 0;
    while began.elapsed() < length && record.violations().is_empty() {
        round += 1;
        let ends = began + round * FAULT_INTERVAL;
        let what = trouble.inject_random_fault(&mut pool);
        let mut is_healed = false;
        while Instant::now() < ends && record.violations().is_empty() {
            memory.sample_agents(&mut pool);
            is_healed = is_healed || trouble.heal_if_expired(&mut pool);
            record_unexpected_exits(&mut pool, &record);
            thread::sleep(Duration::from_millis(200));
        }
        trouble.heal(&mut pool);
        record.start_next_epoch(&pool);
        println!("{:>5} s  {what:<34} {}  {memory}", began.elapsed().as_secs(), record.finish_round());
    }
    println!("healed; now everything must be as it was acknowledged");
    record.is_over.store(true, Ordering::Relaxed);
    for user in users {
        user.join().expect("a user does not panic");
    }
    wait_until_recovered(&pool);
    record.check_final_state(&pool);
    for copy in &copies {
        record.record_violation_if_error(copy.check_final_state(&pool));
        println!("{copy}");
    }
    let logs = std::env::temp_dir().join("lictor-faults-logs");
    println!("{}\nlogs in {}", record.summary(), logs.display());
    pool.write_logs(&logs);
    print!("{}", memory.report());
    let mut broken = record.violations();
    broken.extend(memory.budget_violations());
    broken
}

/// Records a violation for each agent that exited unexpectedly.
fn record_unexpected_exits(pool: &mut Pool, record: &WorkloadRecorder) {
    for place in pool.servers().chain(pool.clients()) {
        if pool.is_up(place) && pool.agent(place).has_exited() {
            let said = pool.agent(place).output_lines();
            let last = said[said.len().saturating_sub(20)..].join("\n");
            record.record_violation_if_error(Err(format!(
                "{} ended by itself; its last words:\n{last}",
                pool.name(place)
            )));
        }
    }
}

/// Waits until every agent sees all members as alive and accepts writes.
fn wait_until_recovered(pool: &Pool) {
    let places = || pool.servers().chain(pool.clients());
    for place in places() {
        poll_until(RECOVERY_TIMEOUT, "agent that sees everybody alive", || {
            places().all(|other| pool.status_of(other, place) == Some("alive")).then_some(())
        });
        poll_until(RECOVERY_TIMEOUT, "agent that takes writes", || pool.put(place, "settled", "1").then_some(()));
    }
}
