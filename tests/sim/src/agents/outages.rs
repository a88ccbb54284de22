//! Simulates disk outages under client load, in a cluster of 1 or 3 servers. At random times, the servers' disks fill
//! up or become read-only.
//!
//! The simulation verifies that no acknowledged write is lost, that no agent exits, and that writes through every agent
//! succeed again after the outages.

use std::time::Duration;

use tokio::sync::oneshot;

use super::clients::{REQUEST_TIMEOUT, request_with_timeout};
use super::{Plan, World};
use crate::disk::Outage;
use crate::world::Report;

/// The maximum time until writes work again after the last outage has ended.
const WRITE_RESUME_TIMEOUT: Duration = Duration::from_secs(15);

/// The wait time of the forwarded blocking query. It is longer than [`WRITE_RESUME_TIMEOUT`], so that a query that waits
/// again from the start is late.
const QUERY_WAIT: Duration = Duration::from_secs(20);

/// Runs the simulation for `seed`, in a cluster of `servers` servers.
pub fn run(seed: u64, servers: usize) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let plan = Plan { servers, clients: 1, freezes_clocks: false, loses_one: false, ..Plan::from_seed(seed) };
    let mut world = World::new(seed, plan);
    world.may_exit = false;
    if world.form_cluster() {
        let mut clients = world.spawn_clients();
        (0..6).for_each(|_| world.inject_next_outage());
        world.heal();
        world.check_writes_resume();
        world.stop_clients(&mut clients);
        world.check_convergence();
    }
    world.report()
}

/// Kills the leader, or cuts its power, while it holds a blocking query that a follower with a read-only disk has forwarded. The
/// query must succeed once that disk has recovered and the remaining servers have elected a leader, and must not start
/// its wait time again.
pub fn run_leader_loss(seed: u64) -> Report {
    agent_raft::runtime::set_random_seed(seed);
    let plan = Plan { servers: 3, clients: 0, freezes_clocks: false, loses_one: false, ..Plan::from_seed(seed) };
    let mut world = World::new(seed, plan);
    world.may_exit = false;
    if world.form_cluster() {
        let verdict = world.lose_leader_during_forwarded_read(seed.is_multiple_of(2));
        world.scene.record_violation(verdict.map_err(|what| format!("outage: {what}")));
    }
    world.report()
}

impl World {
    fn lose_leader_during_forwarded_read(&mut self, power_fails: bool) -> Result<(), &'static str> {
        let leader = (0..3).find(|place| self.scene.considers_itself_leader(*place)).ok_or("there is no leader")?;
        let follower = (leader + 1) % 3;
        self.hosts[follower].disks.set_outage(Some(Outage::ReadOnly));
        let mut writer = self.scene.client("writer", leader);
        let mut reader = self.scene.client("reader", follower);
        self.people
            .spawn(async move { request_with_timeout(&mut writer, "PUT", "/v1/kv/k", "1", REQUEST_TIMEOUT).await });
        let forwards = |world: &World| {
            let consensus = world.hosts[follower].life.as_ref().and_then(|life| life.consensus());
            consensus.is_some_and(|consensus| consensus.leader_if_local_disk_is_faulty().is_some())
        };
        if !self.run_until(REQUEST_TIMEOUT, |world| forwards(world)) {
            return Err("the follower does not notice its disk");
        }

        let store = self.hosts[leader].life.as_ref().and_then(|life| life.store()).ok_or("the leader is down")?;
        let path = format!("/v1/kv/k?index={}&wait={}s", store.snapshot().index, QUERY_WAIT.as_secs());
        let (sender, mut status) = oneshot::channel();
        let read = self.people.spawn(async move {
            let answer = reader.request("GET", &path, "").await;
            let _ = sender.send(answer.is_ok_and(|answer| answer.status == 200));
        });
        if self.run_until(QUERY_WAIT - Duration::from_secs(2), |_| read.is_finished()) {
            return Err("the query does not block");
        }
        self.crash(leader, power_fails);
        self.hosts[follower].disks.set_outage(None);
        self.run_until(WRITE_RESUME_TIMEOUT, |_| read.is_finished());
        read.abort();
        if status.try_recv() == Ok(true) { Ok(()) } else { Err("a read fails or is late after the leader's loss") }
    }

    fn inject_next_outage(&mut self) {
        let pause = Duration::from_millis(self.random.below(1_500));
        self.run_for(pause);
        let place = self.pick_fault_target();
        let what = self.random.below(8);
        self.note(&format!("outage {what} {}", self.hosts[place].name));
        let disks = self.hosts[place].disks.clone();
        match what {
            0..2 => disks.set_outage(Some(Outage::Full)),
            2..4 => disks.set_outage(Some(Outage::ReadOnly)),
            4 => self.hosts.iter().for_each(|host| host.disks.set_outage(None)),
            5 => self.trigger_raft_snapshot(place),
            _ => {
                self.crash(place, what == 6);
                self.boot(place);
            }
        }
    }

    fn check_writes_resume(&mut self) {
        let scene = self.scene.clone();
        let doors = self.hosts.len();
        let written = self.people.spawn(async move {
            for door in 0..doors {
                let mut client = scene.client("resumer", door);
                while request_with_timeout(&mut client, "PUT", "/v1/kv/resumed", "1", REQUEST_TIMEOUT)
                    .await
                    .is_none_or(|it| it.status != 200)
                {
                    scene.pause(50, 50).await;
                }
            }
        });
        if !self.run_until(WRITE_RESUME_TIMEOUT, |_| written.is_finished()) {
            self.scene.record_violation(Err("outage: writes do not resume".to_owned()));
        }
        written.abort();
    }
}
