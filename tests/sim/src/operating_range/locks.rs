//! Holds a lock or a semaphore as `lictor lock` does, behind the worst uplink.

use std::time::Duration;

use agent_api::{Client, Lock};
use tokio::task::JoinHandle;

use super::{CLIENT, LONG, Node, Plan, SERVERS, SHORT, World};
use crate::agents::slow_links::LinkConditions;
use crate::federation::api::{AgentTransport, Api};
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::world::Report;

/// Holds a lock on an uplink that is slow from the start. Call outside a runtime.
pub fn run_on_a_slow_uplink(seed: u64) -> Report {
    World::simulate(seed, Plan::WORST, |world| {
        world.run_for(Duration::from_secs(30))?;
        let holder = hold(world, CLIENT, 1)?;
        world.run_for(SHORT)?;
        verify_succession(world, &holder, 1)
    })
}

/// Takes one of `limit` places on a good uplink, which then gets slow. The holder must then outlast a pause of the
/// renewals that is longer than its first hold time, as several lost packets in a row cause. Call outside a runtime.
pub fn run_on_an_uplink_that_gets_slow(seed: u64, limit: usize) -> Report {
    World::simulate(seed, Plan::GOOD, |world| {
        world.run_for(Duration::from_secs(30))?;
        let holder = hold(world, CLIENT, limit)?;
        world.ground.net.set_link(&[CLIENT.ip()], &SERVERS.map(Node::ip), LinkConditions::WORST_UPLINK);
        world.run_for(SHORT)?;
        world.ground.net.set_partitions(&SERVERS.map(Node::ip), |from, to| from != to);
        world.run_for(Duration::from_secs(26))?;
        world.ground.net.heal();
        world.run_for(Duration::from_mins(1))?;
        verify_succession(world, &holder, limit)
    })
}

/// Cuts the leader's power. One slow renewal must not make a successor wait longer. Call outside a runtime.
pub fn run_through_an_election(seed: u64) -> Report {
    World::simulate(seed, Plan::GOOD, |world| {
        world.run_for(Duration::from_secs(30))?;
        let holder = hold(world, CLIENT, 1)?;
        let former = world.leader()?;
        world.hosts[usize::from(former.0)].cut_power(&world.ground);
        world.run_for(Duration::from_mins(1))?;
        let sessions = world.call(CLIENT, "GET session/list", "")?.json();
        match sessions.as_array().map(Vec::as_slice) {
            Some([session]) if session["TTL"] == "15s" && !holder.is_finished() => Ok(()),
            _ => Err(format!("lock: expected the holder's first session, but got {sessions}")),
        }
    })
}

/// Cuts the uplink of the holder, which must stop before a rival gets its place.
fn verify_succession(world: &mut World, holder: &JoinHandle<()>, limit: usize) -> Result<(), String> {
    if holder.is_finished() {
        return Err("lock: the holder has given up too early".to_owned());
    }
    for _ in 1..limit {
        hold(world, SERVERS[1], limit)?;
    }
    let rival = open(world, SERVERS[0], limit)?;
    let all = [0, 1, 2, 3].map(|number| Node(number).ip());
    world.ground.net.set_partitions(&all, |from, to| (from == CLIENT.ip()) != (to == CLIENT.ip()));
    let rival = world.users.spawn(acquire(rival));
    world.run_until("succession", SHORT, |_| rival.is_finished())?;
    let has_stopped = holder.is_finished();
    world.complete(async { rival.await.expect("users do not panic") })?;
    if has_stopped { Ok(()) } else { Err("lock: there are too many holders".to_owned()) }
}

/// Acquires the lock, and returns the task that ends when its work has stopped.
fn hold(world: &mut World, node: Node, limit: usize) -> Result<JoinHandle<()>, String> {
    let lock = open(world, node, limit)?;
    let lock = world.complete(acquire(lock))?;
    Ok(world.users.spawn(async move {
        tokio::select! {
            biased;
            () = lock.keep_alive() => {}
            () = lock.lost(15) => {}
        }
        tokio::time::sleep(lock.time_to_stop()).await;
    }))
}

fn open(world: &mut World, node: Node, limit: usize) -> Result<Lock, String> {
    let client = Client::new(AgentTransport(Api::new(&world.ground).with_timeout(LONG), node));
    world.complete(async move { Lock::open(&client, "job", limit, "").await.map_err(|error| format!("lock: {error}")) })
}

async fn acquire(lock: Lock) -> Result<Lock, String> {
    tokio::select! {
        biased;
        acquired = lock.acquire() => acquired.map_err(|error| format!("lock: {error}"))?,
        () = lock.keep_alive() => return Err("lock: the session has ended".to_owned()),
    }
    Ok(lock)
}
