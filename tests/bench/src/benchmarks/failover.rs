//! Kills the leader of a three-server cluster. Measures the time until writes succeed again, and the time until the
//! killed node is critical in the catalog.

use std::io;
use std::time::Duration;

use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::{Figure, TIME};

/// The report label for the time until writes succeed again, with the default timing.
pub const WRITE_RECOVERY_LABEL: &str = "kill -9 of the leader to the next write, default timing";
/// The report label for the time until writes succeed again, with `raft_multiplier = 1`.
pub const FAST_RAFT_WRITE_RECOVERY_LABEL: &str = "kill -9 of the leader to the next write, raft_multiplier 1";
/// The report label for the time until the killed leader is critical in the catalog, with the default timing.
pub const FAILURE_DETECTION_LABEL: &str = "kill -9 of the leader to its serfHealth critical, default timing";
/// The report label for the time until the killed leader is critical in the catalog, with `raft_multiplier = 1`.
pub const FAST_RAFT_FAILURE_DETECTION_LABEL: &str =
    "kill -9 of the leader to its serfHealth critical, raft_multiplier 1";

const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Measures failover with the default Raft timing and with `raft_multiplier = 1`, each on its own cluster.
pub fn measure_failover(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut figures =
        measure_leader_loss(options, kind, LaunchMode::Durable, WRITE_RECOVERY_LABEL, FAILURE_DETECTION_LABEL)?;
    figures.extend(measure_leader_loss(
        options,
        kind,
        LaunchMode::FastRaft,
        FAST_RAFT_WRITE_RECOVERY_LABEL,
        FAST_RAFT_FAILURE_DETECTION_LABEL,
    )?);
    Ok(figures)
}

fn measure_leader_loss(
    options: &Options,
    kind: SystemKind,
    mode: LaunchMode,
    writes: &'static str,
    health: &'static str,
) -> io::Result<Vec<Figure>> {
    let mut cluster = Cluster::start_and_wait(options, kind, mode, 0)?;
    // Wait until all three nodes are passing in the catalog, so that the killed node can turn critical.
    for place in 0..cluster.servers.len() {
        let path = node_health_path(&cluster.servers[place]);
        cluster.servers[0].wait_for_response(&path, |body| body.windows(7).any(|part| part == b"passing"))?;
    }
    let leader = cluster.leader()?;
    let dead = cluster.servers.remove(leader);
    let path = format!("{}?stale", node_health_path(&dead));
    let survivor = &mut cluster.servers[0];
    survivor.caller.put("/v1/kv/before", b"x")?;
    let killed = Instant::now();
    dead.kill()?;
    // Retry, because without a leader the server delays the write for a while and then rejects it with a no-leader
    // error.
    while survivor.caller.put("/v1/kv/after", b"x").is_err() {
        if killed.elapsed() > FAILOVER_TIMEOUT {
            return Err(io::Error::other("no write was taken again"));
        }
        survivor.pause(Duration::from_millis(5));
    }
    let wrote = killed.elapsed();
    survivor.wait_for_response(&path, |body| body.windows(8).any(|part| part == b"critical"))?;
    let critical = killed.elapsed();
    let figure = |line, time: Duration| Figure { line, metric: TIME, value: time.as_secs_f64() * 1e3 };
    Ok(vec![figure(writes, wrote), figure(health, critical)])
}

fn node_health_path(server: &ProcessUnderTest) -> String {
    format!("/v1/health/node/n-{}", server.address.to_string().replace('.', "-"))
}
