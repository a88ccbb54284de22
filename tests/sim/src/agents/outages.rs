//! Simulates disk outages under client load, in a cluster of 1 or 3 servers. At random times, the servers' disks fill
//! up or become read-only.
//!
//! The simulation verifies that no acknowledged write is lost, that no agent exits, and that writes through every agent
//! succeed again after the outages.

use std::time::Duration;

use super::clients::{REQUEST_TIMEOUT, request_with_timeout};
use super::{Plan, World};
use crate::disk::Outage;
use crate::world::Report;

/// The maximum time until writes work again after the last outage has ended.
const WRITE_RESUME_TIMEOUT: Duration = Duration::from_secs(15);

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

impl World {
    fn inject_next_outage(&mut self) {
        let pause = Duration::from_millis(self.random.below(1_500));
        self.run_for(pause);
        let (place, what) = (self.pick_fault_target(), self.random.below(8));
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
