//! Fault injection: one fault at a time, with its kind and target chosen from a seed.

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use real::pool::Pool;
use rustix::process::Signal;

/// The range of fault durations, in milliseconds.
const FAULT_DURATION_MS: std::ops::Range<u64> = 2_000..12_000;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    Pause,
    CutOff,
    Mute,
    Deaf,
    NoUdp,
    Loss,
    Restart,
}

const FAULTS: [Fault; 8] =
    [Fault::Kill, Fault::Pause, Fault::CutOff, Fault::Mute, Fault::Deaf, Fault::NoUdp, Fault::Loss, Fault::Restart];

/// Injects and heals faults.
pub struct FaultInjector {
    random: StdRng,
    now: Option<(Fault, usize, Instant)>,
}

impl FaultInjector {
    /// Creates an injector with no active fault.
    pub fn new(seed: u64) -> FaultInjector {
        FaultInjector { random: StdRng::seed_from_u64(seed), now: None }
    }

    fn random_below(&mut self, bound: u64) -> u64 {
        self.random.next_u64() % bound
    }

    /// Injects a random fault and returns its description.
    pub fn inject_random_fault(&mut self, pool: &mut Pool) -> String {
        // Draw the same random numbers regardless of which server is the leader, so that a seed always produces the
        // same faults.
        let fault = FAULTS[usize::try_from(self.random_below(FAULTS.len() as u64)).expect("a small number")];
        let hits_leader = self.random_below(2) == 0;
        let any = self.random_below(pool.clients().end as u64);
        let lasts = Duration::from_millis(
            FAULT_DURATION_MS.start + self.random_below(FAULT_DURATION_MS.end - FAULT_DURATION_MS.start),
        );
        let leader = pool.servers().find_map(|place| pool.leader_seen_by(place));
        let any = usize::try_from(any).expect("a small number");
        let victim = leader.filter(|_| hits_leader).unwrap_or(any);
        match fault {
            Fault::Kill => pool.kill(victim),
            Fault::Pause => pool.signal(victim, Signal::STOP),
            Fault::CutOff => pool.network().cut_off(&[victim]),
            Fault::Mute => pool.network().drop_outbound(&[victim]),
            Fault::Deaf => pool.network().drop_inbound(&[victim]),
            Fault::NoUdp => pool.network().block_udp(&[victim]),
            Fault::Loss => pool.network().enable_packet_loss(),
            Fault::Restart => {
                pool.terminate(victim);
                pool.start_agent(victim);
            }
        }
        self.now = Some((fault, victim, Instant::now() + lasts));
        let leads = if leader == Some(victim) { ", the leader" } else { "" };
        match fault {
            Fault::Loss => format!("{fault:?} {:.1} s", lasts.as_secs_f64()),
            Fault::Restart => format!("{fault:?} {}{leads}", pool.name(victim)),
            _ => format!("{fault:?} {}{leads} {:.1} s", pool.name(victim), lasts.as_secs_f64()),
        }
    }

    /// Heals the fault if its duration has elapsed. Returns whether no fault is active.
    pub fn heal_if_expired(&mut self, pool: &mut Pool) -> bool {
        let is_over = self.now.is_none_or(|(_, _, ends)| Instant::now() >= ends);
        if is_over {
            self.heal(pool);
        }
        is_over
    }

    /// Heals the active fault.
    pub fn heal(&mut self, pool: &mut Pool) {
        match self.now.take() {
            Some((Fault::Kill, victim, _)) => pool.start_agent(victim),
            Some((Fault::Pause, victim, _)) => pool.signal(victim, Signal::CONT),
            Some((Fault::CutOff | Fault::Mute | Fault::Deaf | Fault::NoUdp | Fault::Loss, ..)) => pool.network().heal(),
            Some((Fault::Restart, ..)) | None => {}
        }
    }
}
