//! Fault injection for simulated clusters of agents.

use std::net::IpAddr;
use std::time::Duration;

use super::World;
use super::net::NetworkConditions;
use crate::disk::FlushLatency;

/// The maximum wall clock offset, in milliseconds.
const CLOCK_OFFSET_MAX_MS: u64 = 120_000;

impl World {
    /// Injects faults for the duration in the plan.
    pub(super) fn inject_faults(&mut self) {
        // If the `lying_disks` bug is injected, cut the power to all hosts. The bug is visible only if a quorum loses
        // power during writes, and random faults rarely cause that.
        if self.plan.bugs.lying_disks {
            self.run_for(Duration::from_millis(500));
            (0..self.hosts.len()).for_each(|place| self.crash(place, true));
        }
        // If the `stale_leader_reads` bug is injected, isolate the leader. The bug is visible only if the old leader
        // stays cut off until the new leader has accepted writes.
        let leader = (0..self.hosts.len()).find(|place| self.scene.considers_itself_leader(*place));
        if let Some(leader) = leader.filter(|_| self.plan.bugs.stale_leader_reads) {
            let ip = self.hosts[leader].ip;
            let ips = self.ips();
            self.ground.net.set_partitions(&ips, |from, to| from == ip || to == ip);
            self.run_for(Duration::from_secs(8));
        }
        let ends = self.ground.clock.deadline_us(self.plan.chaos);
        while self.ground.clock.elapsed_us() < ends {
            let pause = Duration::from_millis(150 + self.random.below(1_200));
            self.run_for(pause);
            // Heal often enough that a partition lasts about 1 to 2 seconds.
            if self.random.chance_per_mille(450) {
                self.ground.net.heal();
            }
            self.inject_fault();
            for place in 0..self.hosts.len() {
                if self.random.chance_per_mille(750) {
                    self.boot(place);
                }
            }
        }
    }

    fn random_below(&self, end: usize) -> usize {
        usize::try_from(self.random.below(end as u64)).expect("a small number")
    }

    /// Picks the leader 50% of the time, and otherwise a random host.
    pub(super) fn pick_fault_target(&self) -> usize {
        let other = self.random_below(self.hosts.len());
        let leader = (0..self.hosts.len()).find(|place| self.scene.considers_itself_leader(*place));
        leader.filter(|_| self.random.chance_per_mille(500)).unwrap_or(other)
    }

    fn inject_fault(&mut self) {
        let place = self.pick_fault_target();
        let what = self.random.below(24);
        let ip = self.hosts[place].ip;
        let ips = self.ips();
        self.ground.trace.note(format_args!("chaos {what} {}", self.hosts[place].name));
        let power_fails = self.random.chance_per_mille(400);
        match what {
            0..5 => self.crash(place, power_fails),
            5 => {
                for other in 0..ips.len() {
                    if self.random.chance_per_mille(600) {
                        self.crash(other, power_fails);
                    }
                }
            }
            6..8 => self.ground.net.set_partitions(&ips, |from, to| from == ip || to == ip),
            8 => self.ground.net.set_partitions(&ips, |from, _| from == ip),
            9 => self.ground.net.set_partitions(&ips, |_, to| to == ip),
            10 => {
                let side: Vec<IpAddr> = ips.iter().copied().filter(|_| self.random.chance_per_mille(500)).collect();
                self.ground.net.set_partitions(&ips, |from, to| side.contains(&from) != side.contains(&to));
            }
            11..15 => {
                let time = Duration::from_millis(self.random.below(3_000));
                let clock_goes_on = !self.plan.freezes_clocks;
                self.hosts[place].pause_process(&self.ground, time, clock_goes_on);
            }
            15..18 => self.ground.net.set_conditions(NetworkConditions::LOSSY),
            18 => self.hosts[place].disks.set_flush_latency(FlushLatency::SLOW),
            19 => self.hosts[place].disks.set_flush_latency(FlushLatency::FAST),
            20 => {
                let wrong_by = i64::try_from(self.random.below(2 * CLOCK_OFFSET_MAX_MS)).expect("minutes");
                self.hosts[place].wall.set_offset_ms(wrong_by - i64::try_from(CLOCK_OFFSET_MAX_MS).expect("minutes"));
            }
            _ => self.trigger_raft_snapshot(place),
        }
    }

    /// Spawns a task that takes a Raft snapshot on the agent at index `place`.
    pub(super) fn trigger_raft_snapshot(&mut self, place: usize) {
        let life = self.hosts[place].life.as_ref();
        if let Some((life, consensus)) = life.and_then(|life| Some((life, life.consensus()?))) {
            life.spawn(async move { consensus.compact().await });
        }
    }
}
