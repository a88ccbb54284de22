//! Benchmarks three servers on one machine: durable writes at the leader, and reads through a follower and through a
//! client agent.

use std::io;

use super::key::{bytes_written_figure, encode_key_read, encode_key_write, write_keys_for_reads};
use crate::cluster::Cluster;
use crate::etcd;
use crate::http::{RequestSequence, run_http_load};
use crate::load::LoadPlan;
use crate::options::{Options, SystemKind};
use crate::report::Figure;
use crate::subject::Mode;
use crate::wire;

/// The report line for writes.
pub const CLUSTER_PUT_LINE: &str = "KV PUT, three servers";
/// The report line for writes by a single client.
pub const SINGLE_CLIENT_CLUSTER_PUT_LINE: &str = "KV PUT, three servers, one client";
/// The report line for default reads through a follower.
pub const FOLLOWER_GET_LINE: &str = "KV GET through a follower";
/// The report line for consistent reads through a follower.
pub const FOLLOWER_CONSISTENT_GET_LINE: &str = "KV GET ?consistent through a follower";
/// The report line for default reads through a client agent.
pub const CLIENT_AGENT_GET_LINE: &str = "KV GET through a client";
/// The report line for consistent reads through a client agent.
pub const CLIENT_AGENT_CONSISTENT_GET_LINE: &str = "KV GET ?consistent through a client";

const CLIENTS: usize = 64;
/// The number of keys that each client cycles through, which bounds the data size.
const KEYS_PER_CLIENT: u64 = 1_000;

/// Measures writes at the leader, from many clients and from a single client.
pub fn measure_cluster_writes(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut cluster = Cluster::start_and_wait(options, kind, Mode::Quick, 0)?;
    let leader = cluster.leader()?;
    let target = cluster.load_target_through(&cluster.servers[leader]);
    let mut figures = Vec::new();
    for (line, clients) in [(CLUSTER_PUT_LINE, CLIENTS), (SINGLE_CLIENT_CLUSTER_PUT_LINE, 1)] {
        let plan = LoadPlan::of(options, clients);
        let outcome = match kind {
            SystemKind::Etcd => etcd::run_etcd_write_load(plan, &target, KEYS_PER_CLIENT)?,
            SystemKind::Lictor | SystemKind::Consul | SystemKind::Limit => {
                run_http_load(plan, &target, |turn, request| encode_key_write(turn, KEYS_PER_CLIENT, request))?
            }
        };
        let outcome = outcome.require_no_errors()?;
        figures.extend(outcome.figures(line));
        figures.push(bytes_written_figure(line, &outcome));
    }
    Ok(figures)
}

fn encode_consistent_read(turn: RequestSequence, request: &mut Vec<u8>) {
    wire::encode_get(request, format_args!("/v1/kv/bench/read/{:04}?consistent", turn.pick_index_below(1_000)));
}

/// Measures reads through a follower and through a client agent.
pub fn measure_cluster_reads(options: &Options, kind: SystemKind) -> io::Result<Vec<Figure>> {
    let mut cluster = Cluster::start_and_wait(options, kind, Mode::Quick, 1)?;
    let leader = cluster.leader()?;
    write_keys_for_reads(&mut cluster.servers[leader])?;
    let follower = &cluster.servers[(leader + 1) % cluster.servers.len()];
    let client = &cluster.clients[0];
    let plan = LoadPlan::of(options, CLIENTS);
    let mut figures = Vec::new();
    for (line, consistent_line, asked) in [
        (FOLLOWER_GET_LINE, FOLLOWER_CONSISTENT_GET_LINE, follower),
        (CLIENT_AGENT_GET_LINE, CLIENT_AGENT_CONSISTENT_GET_LINE, client),
    ] {
        let target = cluster.load_target_through(asked);
        figures.extend(run_http_load(plan, &target, encode_key_read)?.require_no_errors()?.figures(line));
        figures.extend(
            run_http_load(plan, &target, encode_consistent_read)?.require_no_errors()?.figures(consistent_line),
        );
    }
    Ok(figures)
}
