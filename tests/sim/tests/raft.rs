//! Seeded tests of the Raft log: one server on a disk that crashes, without HTTP.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use agent_core::state::command::{KvOp, KvWrite};
use agent_core::state::{Command, State, invariants};
use agent_core::store::Store;
use agent_daemon::agent::disks::Disks;
use agent_raft::network::NoPeersTransport;
use agent_raft::{Config, Consensus, RaftTiming, Server};
use agent_runtime::env::Random;
use sim::disk::{FlushLatency, SimDisks};
use sim::environment::SimRandom;
use sim::runtime::run_on_virtual_time;
use sim::seeds::Seeds;
use sim::trace::Trace;

/// The number of concurrent writers.
const WRITERS: u64 = 4;

/// How long the writers run while the server keeps crashing, in virtual time.
const FAULT_PHASE_DURATION: Duration = Duration::from_secs(2);

/// The running server, if any.
type RunningServer = Arc<Mutex<Option<(Consensus, Arc<Store>)>>>;

async fn start(disks: &SimDisks, random: &SimRandom) -> (Consensus, Arc<Store>) {
    let store = Arc::new(Store::new(State::default()));
    let ids = random.clone();
    let config = Config {
        server: Server { id: "a".into(), node: "a".into(), address: "10.0.0.1:8300".parse().unwrap(), voter: true },
        bootstrap: true,
        timing: RaftTiming::default(),
        hold_time: Duration::from_secs(1),
        disk: disks.open(None).await.unwrap(),
        transport: Arc::new(NoPeersTransport),
        store: store.clone(),
        stamp: Arc::new(move || (u128::from(ids.u64()), 0)),
    };
    (Consensus::start(config).await.expect("a crashed disk holds a log that can be read"), store)
}

/// Writes this writer's keys sequentially, and returns the keys whose writes were acknowledged.
async fn run_writer(writer: u64, up: RunningServer, trace: Trace) -> Vec<String> {
    let mut acknowledged = Vec::new();
    let ends = tokio::time::Instant::now() + FAULT_PHASE_DURATION;
    for number in 0.. {
        if tokio::time::Instant::now() > ends {
            break;
        }
        let consensus = up.lock().unwrap().as_ref().map(|(consensus, _)| consensus.clone());
        let Some(consensus) = consensus else {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let key = format!("{writer}/{number}");
        let put = KvWrite { key: key.clone(), value: vec![0; 200].into(), flags: number };
        let answer = consensus.write(Command::Kv(KvOp::Set(put))).await;
        trace.note(format_args!("{key} {answer:?}"));
        if answer.is_ok() {
            acknowledged.push(key);
        }
        tokio::time::sleep(Duration::from_millis(1 + writer * 7 + number % 5)).await;
    }
    acknowledged
}

/// Repeatedly crashes and restarts the server until `FAULT_PHASE_DURATION` has passed. The server is up when this
/// returns.
async fn crash_and_restart_repeatedly(up: RunningServer, disks: SimDisks, random: SimRandom, trace: Trace) {
    let ends = tokio::time::Instant::now() + FAULT_PHASE_DURATION;
    while tokio::time::Instant::now() < ends {
        disks.set_flush_latency(if random.chance_per_mille(300) { FlushLatency::SLOW } else { FlushLatency::FAST });
        *up.lock().unwrap() = Some(start(&disks, &random).await);
        trace.note(format_args!("up"));
        tokio::time::sleep(Duration::from_millis(50 + random.below(500))).await;
        let consensus = up.lock().unwrap().as_ref().map(|(consensus, _)| consensus.clone());
        if let Some(consensus) = consensus.filter(|_| random.chance_per_mille(600)) {
            consensus.compact().await;
            trace.note(format_args!("compact"));
        }
        tokio::time::sleep(Duration::from_millis(random.below(300))).await;
        let last = up.lock().unwrap().take();
        disks.crash();
        drop(last);
        trace.note(format_args!("crash"));
        tokio::time::sleep(Duration::from_millis(random.below(20))).await;
    }
    *up.lock().unwrap() = Some(start(&disks, &random).await);
}

/// Runs one seed. Returns the trace digest and the acknowledged keys that are missing.
async fn run(seed: u64, lies: bool) -> (u64, Vec<String>) {
    agent_raft::runtime::set_random_seed(seed);
    let random = SimRandom::new(seed);
    let trace = Trace::new();
    let disks = SimDisks::new(random.clone());
    if lies {
        disks.acknowledge_writes_before_flush();
    }
    let up = RunningServer::default();
    let chaos = tokio::spawn(crash_and_restart_repeatedly(up.clone(), disks, random, trace.clone()));
    let writers: Vec<_> =
        (0..WRITERS).map(|writer| tokio::spawn(run_writer(writer, up.clone(), trace.clone()))).collect();
    let mut acknowledged = Vec::new();
    for writer in writers {
        acknowledged.extend(writer.await.unwrap());
    }
    chaos.await.unwrap();
    let (consensus, store) = up.lock().unwrap().take().unwrap();
    let state = store.snapshot();
    invariants::check(&state).unwrap();
    let values: BTreeMap<_, _> = state.kv.iter().map(|(key, entry)| (key.clone(), entry.modify_index)).collect();
    trace.note(format_args!("{values:?}"));
    consensus.shutdown().await;
    assert!(acknowledged.len() > 10, "seed {seed} acknowledged only {}", acknowledged.len());
    (trace.digest().0, acknowledged.into_iter().filter(|key| !values.contains_key(key)).collect())
}

fn run_seed(seed: u64, lies: bool) -> (u64, Vec<String>) {
    run_on_virtual_time(seed, run(seed, lies))
}

#[test]
fn acknowledged_writes_survive_crashes() {
    Seeds { ci: 40, all: 40 }.for_each(|seed| assert_eq!(run_seed(seed, false).1, [""; 0]));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    Seeds { ci: 5, all: 5 }.for_each(|seed| assert_eq!(run_seed(seed, false).0, run_seed(seed, false).0));
}

#[test]
fn the_simulator_detects_when_a_write_is_acknowledged_before_it_is_flushed() {
    assert!((0..10).any(|seed| !run_seed(seed, true).1.is_empty()));
}
