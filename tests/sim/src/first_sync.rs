//! The race between a new server's first anti-entropy sync and the creation of the management token that the sync
//! needs.
//!
//! The simulation uses a slow disk, so that the sync wins the race. The slow disk delays the token's creation, which
//! takes a Raft write. It does not delay the sync, which needs no write before its token is checked.

use std::time::Duration;

use agent_core::acl::enforcement::is_bootstrapped;
use agent_core::state::State;
use serde_json::{Value, json};

use crate::disk::FlushLatency;
use crate::federation::api::{AGENT_TOKEN, ROOT_TOKEN};
use crate::federation::host::{Host, HostId};
use crate::federation::{Datacenter, Node, driver};
use crate::world::Report;

const SERVER: Node = Node { datacenter: Datacenter::Hub, number: 0, is_server: true };

const SLOW_DISK: FlushLatency = FlushLatency { flush_us_min: 200_000, flush_us_max: 400_000 };

/// The time limit for the service to reach the catalog. It is shorter than the retry delay of a failed sync.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Selects the token with which the server's configuration registers the test service `web`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceTokenKind {
    /// The token in `acl.tokens.initial_management`.
    InitialManagement,
    /// A token that is never created. The first sync does not wait for such a token, so ACLs reject the registration.
    /// This is an injected bug that the simulation must detect.
    Unknown,
}

/// Starts the server, and checks that its service reaches the catalog without any ACL rejection.
pub fn run(seed: u64, token: ServiceTokenKind) -> Report {
    let (ground, _, users) = driver::create_environment(seed);
    let mut hosts = [Host::with_config(SERVER, configuration(token), seed, &ground)];
    hosts[0].disks.set_flush_latency(SLOW_DISK);
    hosts[0].boot(&ground);
    let deadline_us = ground.clock.deadline_us(FIRST_SYNC_TIMEOUT);
    let mut raced = false;
    let result = loop {
        if let Err(failure) = driver::advance_simulation(&ground, &mut hosts, &users, 1) {
            break Err(failure);
        }
        match first_sync_progress(&hosts[0]) {
            FirstSyncProgress::Blocked => break Err("sync: ACLs rejected the registration".to_owned()),
            FirstSyncProgress::Registered if raced => break Ok(()),
            FirstSyncProgress::Registered => break Err("race: the server never led without the token".to_owned()),
            _ if ground.clock.elapsed_us() > deadline_us => {
                break Err(format!("sync: no registration within {FIRST_SYNC_TIMEOUT:?}"));
            }
            FirstSyncProgress::LeaderWithoutToken => raced = true,
            FirstSyncProgress::Waiting => {}
        }
    };
    hosts[0].cut_power(&ground);
    Report { digest: ground.trace.digest(), broken: result.err().into_iter().collect(), tail: ground.trace.tail() }
}

enum FirstSyncProgress {
    Waiting,
    LeaderWithoutToken,
    Blocked,
    Registered,
}

fn first_sync_progress(host: &Host) -> FirstSyncProgress {
    let is_registered = |state: &State| state.instances("web").is_some();
    let progress = host.life.as_ref().and_then(|life| {
        life.with_agent(|agent| match agent.server() {
            _ if !agent.local().view().blocked.is_empty() => FirstSyncProgress::Blocked,
            Some(server) if server.store.read(is_registered) => FirstSyncProgress::Registered,
            Some(server) if server.consensus.leadership().is_self && !server.store.read(is_bootstrapped) => {
                FirstSyncProgress::LeaderWithoutToken
            }
            _ => FirstSyncProgress::Waiting,
        })
    });
    progress.unwrap_or(FirstSyncProgress::Waiting)
}

fn configuration(token: ServiceTokenKind) -> Value {
    let token = match token {
        ServiceTokenKind::InitialManagement => ROOT_TOKEN,
        ServiceTokenKind::Unknown => AGENT_TOKEN,
    };
    let tokens = json!({ "initial_management": ROOT_TOKEN, "agent": ROOT_TOKEN });
    json!({
        "node_name": SERVER.name(),
        "server": true,
        "bootstrap": true,
        "advertise_addr": SERVER.ip(),
        "client_addr": "0.0.0.0",
        "ports": { "dns": -1 },
        "acl": { "enabled": true, "default_policy": "deny", "tokens": tokens },
        "service": { "name": "web", "token": token },
    })
}
