//! Makes one server, or one of its links, worse than the operating range, while the other two stay healthy.
//!
//! Writes at the healthy servers and at a client agent must keep succeeding within the bounds of `docs/guarantees.md`,
//! also when the sick server finally dies.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{CLIENT, GOOD_LINK, Node, Plan, SERVERS, World};
use crate::agents::slow_links::LinkConditions;
use crate::disk::FlushLatency;
use crate::environment::SimRandom;
use crate::federation::api::Api;
use crate::federation::driver::SimulationDriver;
use crate::federation::host::HostId;
use crate::world::Report;

/// The longest time without a successful write, if the healthy servers are fast.
const FAST_QUORUM_BOUND: Duration = Duration::from_secs(30);

/// The same if the healthy servers are at the limit of the operating range.
const SLOW_QUORUM_BOUND: Duration = Duration::from_secs(90);

/// How long a writer waits for a response.
const WRITER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long each step of a gradual decline lasts.
const STEP_TIME: Duration = Duration::from_secs(6);

/// What is wrong with the sick server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sickness {
    /// The process stands still for up to 8 seconds at a time.
    Stalls,
    /// The round trip of its link grows to 8 seconds, as when a download fills the link's queue.
    Delay,
    /// The same, but only on the link to one other server.
    DelayToOneServer,
    /// Its link shrinks to 8 kbit/s.
    Narrow,
    /// Its link loses up to 60% of the packets.
    Loss,
    /// Its flushes take up to 8 seconds.
    SlowDisk,
    /// Its link drops large packets.
    MtuBlackHole,
}

/// The conditions of a run.
#[derive(Clone, Copy, Debug)]
pub struct Decline {
    sickness: Sickness,
    hits_leader: bool,
    is_gradual: bool,
    has_slow_quorum: bool,
}

impl Decline {
    /// The first seeds make the leader of a fast cluster gradually sick, in each way. Later ones draw the rest.
    pub fn from_seed(seed: u64) -> Decline {
        use Sickness::{Delay, DelayToOneServer, Loss, MtuBlackHole, Narrow, SlowDisk, Stalls};
        let all = [Stalls, Delay, MtuBlackHole, Narrow, Loss, SlowDisk, DelayToOneServer];
        let random = SimRandom::new(seed);
        let is_drawn = seed >= all.len() as u64;
        let differs = |per_mille| is_drawn && random.chance_per_mille(per_mille);
        Decline {
            sickness: all[(seed % all.len() as u64) as usize],
            hits_leader: !differs(300),
            is_gradual: !differs(500),
            has_slow_quorum: differs(300),
        }
    }
}

/// Runs a decline. Call outside a runtime.
pub fn run(seed: u64, decline: Decline) -> Report {
    let slow = Plan { uplink: GOOD_LINK, has_memory_limit: false, ..Plan::WORST };
    let (plan, bound) =
        if decline.has_slow_quorum { (slow, SLOW_QUORUM_BOUND) } else { (Plan::GOOD, FAST_QUORUM_BOUND) };
    World::simulate(seed, plan, |world| {
        world.ground.trace.note(format_args!("{decline:?}"));
        world.run_for(Duration::from_secs(15))?;
        let sick =
            Node((world.leader()?.0 + if decline.hits_leader { 0 } else { 1 + world.random.below(2) as u8 }) % 3);
        // Either end of a slow link can be the one that the quorum does without.
        let at_slow_link = usize::from(decline.sickness == Sickness::DelayToOneServer);
        let healthy = SERVERS.into_iter().filter(|node| *node != sick).skip(at_slow_link);
        let writers: Vec<Writer> = healthy.chain([CLIENT]).map(|node| Writer::start(world, node)).collect();
        let check = |phase| writers.iter().try_for_each(|writer| writer.check(phase, bound));

        for percent in (10..100).step_by(6).filter(|_| decline.is_gradual) {
            world.afflict(sick, decline.sickness, percent, STEP_TIME)?;
        }
        world.afflict(sick, decline.sickness, 100, bound + 2 * WRITER_TIMEOUT)?;
        check("decline")?;
        if !decline.has_slow_quorum {
            writers.iter().try_for_each(Writer::check_quick)?;
        }

        world.hosts[usize::from(sick.0)].cut_power(&world.ground);
        world.run_for(bound + WRITER_TIMEOUT)?;
        check("death")?;
        world
            .ground
            .trace
            .note(format_args!("{decline:?}: gaps {:?}", Vec::from_iter(writers.iter().map(Writer::longest_gap))));
        Ok(())
    })
}

impl World {
    /// Runs for about `time`, with the sickness at `percent` of its worst.
    fn afflict(&mut self, sick: Node, sickness: Sickness, percent: u64, time: Duration) -> Result<(), String> {
        let ms = 8_000 * percent * percent / 10_000;
        let others = Vec::from_iter(SERVERS.into_iter().chain([CLIENT]).filter(|node| *node != sick).map(Node::ip));
        let link = |others, conditions| self.ground.net.set_link(&[sick.ip()], others, conditions);
        match sickness {
            Sickness::Stalls => return self.stall_repeatedly(sick, Duration::from_millis(ms), time),
            Sickness::Delay => link(&others, LinkConditions { round_trip_ms: ms, ..GOOD_LINK }),
            Sickness::DelayToOneServer => link(&others[..1], LinkConditions { round_trip_ms: ms, ..GOOD_LINK }),
            Sickness::Narrow => link(&others, LinkConditions { kbit_per_second: 8 * 8_000 / ms, ..GOOD_LINK }),
            Sickness::Loss => link(&others, LinkConditions { lost: 6 * percent, ..GOOD_LINK }),
            Sickness::SlowDisk => {
                let latency = FlushLatency { flush_us_min: ms * 1_000, flush_us_max: ms * 1_000 };
                self.hosts[usize::from(sick.0)].disks.set_flush_latency(latency);
            }
            Sickness::MtuBlackHole if percent < 100 => {}
            Sickness::MtuBlackHole => {
                self.ground.net.set_mtu_black_hole(sick.ip());
                let api = Api::new(&self.ground).with_timeout(WRITER_TIMEOUT);
                // This write may fail, but must not stop the others.
                self.users.spawn(async move { api.send(sick, "PUT kv/large", vec![7; 5_000]).await });
            }
        }
        self.run_for(time)
    }

    fn stall_repeatedly(&mut self, sick: Node, stall: Duration, time: Duration) -> Result<(), String> {
        let host = usize::from(sick.0);
        let end_us = self.ground.clock.deadline_us(time);
        while self.ground.clock.elapsed_us() < end_us {
            let paused = self.hosts[host].life.take().expect("it runs");
            let since_us = self.ground.clock.elapsed_us();
            self.run_for(stall)?;
            paused.advance_clock(Duration::from_micros(self.ground.clock.elapsed_us() - since_us));
            self.hosts[host].life = Some(paused);
            self.run_for(Duration::from_millis(300))?;
        }
        Ok(())
    }
}

/// A user who writes at one agent, one request after the other.
struct Writer {
    node: Node,
    history: Arc<Mutex<WriteHistory>>,
}

#[derive(Default)]
struct WriteHistory {
    /// The longest time without a success, up to the end of the latest request.
    longest_gap: Duration,
    latest_gap: Duration,
}

impl Writer {
    fn start(world: &World, node: Node) -> Writer {
        let api = Api::new(&world.ground).with_timeout(WRITER_TIMEOUT);
        let history = Arc::<Mutex<WriteHistory>>::default();
        let shared = Arc::clone(&history);
        world.users.spawn(async move {
            let mut succeeded = Instant::now();
            loop {
                let result = api.send_ok(node, "PUT kv/small", "").await;
                {
                    let mut history = shared.lock().expect("users do not panic");
                    history.latest_gap = succeeded.elapsed();
                    history.longest_gap = history.longest_gap.max(history.latest_gap);
                }
                succeeded = if result.is_ok() { Instant::now() } else { succeeded };
                sleep(Duration::from_millis(500)).await;
            }
        });
        Writer { node, history }
    }

    fn longest_gap(&self) -> Duration {
        self.history.lock().expect("users do not panic").longest_gap
    }

    fn check(&self, phase: &str, bound: Duration) -> Result<(), String> {
        let node = self.node;
        let gap = self.longest_gap();
        if gap <= bound { Ok(()) } else { Err(format!("{phase}: no write at {node:?} succeeded for {gap:?}")) }
    }

    fn check_quick(&self) -> Result<(), String> {
        let node = self.node;
        let gap = self.history.lock().expect("users do not panic").latest_gap;
        if gap < Duration::from_secs(2) {
            Ok(())
        } else {
            Err(format!("pace: a write at {node:?} still takes {gap:?}"))
        }
    }
}
