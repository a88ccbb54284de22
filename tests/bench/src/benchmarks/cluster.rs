//! Benchmarks three servers on one machine: durable writes at the leader, and reads through a follower and through a
//! client agent.

use std::io;

use super::key::{KEYS_TO_READ, encode_key_read, figures_for_write_load, populate_keys_to_read, run_write_load};
use crate::cluster::Cluster;
use crate::etcd;
use crate::http::{RequestId, run_http_load};
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::process_under_test::{LaunchMode, LoadTarget, ProcessUnderTest};
use crate::report::Figure;
use crate::wire;

/// The report label for writes.
pub const CLUSTER_PUT_LABEL: &str = "KV PUT, three servers";
/// The report label for writes by a single client.
pub const SINGLE_CLIENT_CLUSTER_PUT_LABEL: &str = "KV PUT, three servers, one client";
/// The report label for default reads through a follower.
pub const FOLLOWER_GET_LABEL: &str = "KV GET through a follower";
/// The report label for consistent reads through a follower.
pub const FOLLOWER_CONSISTENT_GET_LABEL: &str = "KV GET ?consistent through a follower";
/// The report label for default reads through a client agent.
pub const CLIENT_AGENT_GET_LABEL: &str = "KV GET through a client";
/// The report label for consistent reads through a client agent.
pub const CLIENT_AGENT_CONSISTENT_GET_LABEL: &str = "KV GET ?consistent through a client";

const CLIENTS: usize = 64;

/// Measures writes at the leader, from many clients and from a single client. The minimal reference server
/// (`SystemKind::Limit`) runs as a single process instead of a cluster.
pub fn measure_cluster_writes(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    if kind == SystemKind::Limit {
        return measure_writes(options, kind, &ProcessUnderTest::start_and_wait(options, kind, LaunchMode::FastRaft)?);
    }
    let mut cluster = Cluster::start_and_wait(options, kind, LaunchMode::FastRaft, 0)?;
    let leader = cluster.leader()?;
    let target = cluster.as_load_target(&cluster.servers[leader]);
    measure_writes(options, kind, &target)
}

fn measure_writes(options: &Options, kind: SystemKind, target: &impl LoadTarget) -> io::Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for (line, clients, number) in [(CLUSTER_PUT_LABEL, CLIENTS, 0), (SINGLE_CLIENT_CLUSTER_PUT_LABEL, 1, 1)] {
        let outcome = run_write_load(LoadPlan::from_options(options, clients), target, kind, number)?;
        figures.extend(figures_for_write_load(line, kind, &outcome));
    }
    Ok(figures)
}

fn encode_consistent_read(turn: RequestId, request: &mut Vec<u8>) {
    wire::encode_get(request, format_args!("/v1/kv/bench/read/{:04}?consistent", turn.pick_index_below(1_000)));
}

/// Measures reads through a follower and through a client agent. etcd has no client agents, so it is measured only
/// through a follower. Its linearizable reads are reported as both default and consistent reads.
pub fn measure_cluster_reads(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut cluster = Cluster::start_and_wait(options, kind, LaunchMode::FastRaft, 1)?;
    let leader = cluster.leader()?;
    let plan = LoadPlan::from_options(options, CLIENTS);
    if kind == SystemKind::Etcd {
        let target = cluster.as_load_target(&cluster.servers[(leader + 1) % cluster.servers.len()]);
        let outcome = etcd::run_etcd_read_load(plan, &target, KEYS_TO_READ, false)?.require_no_errors()?;
        return Ok([FOLLOWER_GET_LABEL, FOLLOWER_CONSISTENT_GET_LABEL].map(|line| outcome.figures(line)).concat());
    }
    populate_keys_to_read(&mut cluster.servers[leader])?;
    let follower = &cluster.servers[(leader + 1) % cluster.servers.len()];
    let client = &cluster.clients[0];
    let mut figures = Vec::new();
    for (line, consistent_line, asked) in [
        (FOLLOWER_GET_LABEL, FOLLOWER_CONSISTENT_GET_LABEL, follower),
        (CLIENT_AGENT_GET_LABEL, CLIENT_AGENT_CONSISTENT_GET_LABEL, client),
    ] {
        let target = cluster.as_load_target(asked);
        figures.extend(run_http_load(plan, &target, encode_key_read)?.require_no_errors()?.figures(line));
        figures.extend(
            run_http_load(plan, &target, encode_consistent_read)?.require_no_errors()?.figures(consistent_line),
        );
    }
    Ok(figures)
}
