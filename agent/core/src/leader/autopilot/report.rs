//! The server health report for `/v1/operator/autopilot/health`.
//!
//! A cluster is healthy if every server is healthy. The health of each server is computed when the report is built.
//!
//! `ServerReport::since` says when a server's health last changed. Autopilot records that time each time it evaluates
//! the servers. If a server's health has changed since the last evaluation, `since` is the time of the report.

use std::collections::BTreeMap;

use super::cause::{UnhealthyCause, unhealthy_cause};
use super::{ClusterView, Health, Peer, Settings, failure_tolerance};
use crate::Instant;

/// The health of one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerReport {
    /// The server's entry in the Raft membership.
    pub peer: Peer,
    /// Whether the server is alive in gossip, in contact over Raft, and nearly caught up with the log.
    pub healthy: bool,
    /// Why the server is not healthy.
    pub cause: Option<UnhealthyCause>,
    /// The time at which `healthy` last changed.
    pub since: Instant,
}

/// The health of all servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Whether every server is healthy.
    pub healthy: bool,
    /// How many healthy voters the cluster can lose and still have a quorum.
    pub failure_tolerance: usize,
    /// The servers, in Raft membership order.
    pub servers: Vec<ServerReport>,
}

/// Reports the health of the servers in `view` at `now`. `known` is their health at the last evaluation.
pub fn build_health_report(
    now: Instant,
    settings: &Settings,
    view: ClusterView<'_>,
    known: &BTreeMap<String, Health>,
) -> Report {
    let server = |peer: &Peer| {
        let cause = unhealthy_cause(peer, settings, view);
        let healthy = cause.is_none();
        let before = known.get(&peer.id).filter(|health| health.healthy == healthy);
        ServerReport { peer: peer.clone(), healthy, cause, since: before.map_or(now, |health| health.since) }
    };
    let servers: Vec<ServerReport> = view.peers.iter().map(server).collect();
    let voters = servers.iter().filter(|server| server.peer.voter);
    let healthy_voters = voters.clone().filter(|server| server.healthy).count();
    Report {
        healthy: !servers.is_empty() && servers.iter().all(|server| server.healthy),
        failure_tolerance: failure_tolerance(voters.count(), healthy_voters),
        servers,
    }
}
