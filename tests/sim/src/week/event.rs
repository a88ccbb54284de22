//! The events of a simulated week, and their seeded generator.

use std::time::Duration;

use super::host::SERVERS;
use crate::environment::SimRandom;

/// An event. Hosts are identified by index.
#[derive(Clone, Debug)]
pub enum Event {
    /// Hosts reboot with new addresses. Either a single host has moved, or all hosts get new addresses, as they would
    /// after a router replacement.
    Moves(Vec<usize>),
    /// Hosts get new addresses while their agents run. The agents detect the change and restart.
    MovesRunning(Vec<usize>),
    /// Disks are replaced by empty disks. Names and addresses are unchanged.
    DisksLost {
        /// The affected hosts.
        hosts: Vec<usize>,
        /// How long the hosts are off.
        off: Duration,
    },
    /// A container without a volume is replaced by a new container with the same name.
    Replaced {
        /// The affected host.
        host: usize,
        /// How long the host is down until the new container starts.
        off: Duration,
    },
    /// Network cables are unplugged and later plugged back in.
    CablesPulled {
        /// The affected hosts.
        hosts: Vec<usize>,
        /// How long the hosts' network cables stay unplugged.
        out: Duration,
    },
    /// The power fails.
    PowerCut(PowerCut),
    /// A wall clock jumps to a wrong time, and is corrected later.
    ClockJumps {
        /// The affected host.
        host: usize,
        /// How the clock is wrong after the jump.
        shows: ClockSkew,
        /// How long the clock stays wrong.
        wrong: Duration,
    },
    /// A host's agent is renamed.
    Renamed(usize),
    /// A host's services fail or recover.
    ServiceTurns(usize),
}

/// A power failure.
#[derive(Clone, Debug)]
pub struct PowerCut {
    /// The affected hosts.
    pub hosts: Vec<usize>,
    /// The duration of the outage.
    pub off: Duration,
    /// Whether the hosts boot with their clocks set to 1970. The clocks are synchronized later.
    pub clocks_forget: bool,
    /// Whether the hosts come back with different addresses.
    pub addresses_change: bool,
    /// The host that loses its disk, if any.
    pub disk_lost: Option<usize>,
}

/// How a wall clock deviates from the correct time.
#[derive(Clone, Copy, Debug)]
pub enum ClockSkew {
    /// The clock is reset to January 1, 1970.
    Epoch,
    /// The clock is off by this many hours.
    ByHours(i64),
}

/// A seeded event generator.
pub struct EventGenerator {
    random: SimRandom,
    hosts: usize,
}

impl EventGenerator {
    /// Creates a generator for this number of hosts.
    pub fn new(random: SimRandom, hosts: usize) -> EventGenerator {
        EventGenerator { random, hosts }
    }

    /// Returns a random number below `end`.
    pub fn random_below(&self, end: usize) -> usize {
        usize::try_from(self.random.below(end as u64)).expect("a small number")
    }

    /// Returns a random duration in this range, biased toward short durations.
    pub fn random_duration(&self, shortest_s: u64, longest_s: u64) -> Duration {
        let doublings = (longest_s / shortest_s).ilog2();
        let floor_ms = (shortest_s * 1_000) << self.random.below(self.random.below(u64::from(doublings) + 1) + 1);
        Duration::from_millis((floor_ms + self.random.below(floor_ms)).min(longest_s * 1_000))
    }

    fn random_host(&self) -> usize {
        self.random_below(self.hosts)
    }

    /// Picks one host, a majority of the servers, or all hosts.
    fn pick_hosts(&self) -> Vec<usize> {
        match self.random_below(4) {
            0 | 1 => vec![self.random_host()],
            2 => {
                let spared = self.random_below(SERVERS);
                (0..self.hosts)
                    .filter(|host| *host != spared && (*host < SERVERS || self.random.chance_per_mille(500)))
                    .collect()
            }
            _ => (0..self.hosts).collect(),
        }
    }

    /// Returns the next event. No event destroys the disks of a majority of the servers.
    pub fn next(&self) -> Event {
        match self.random_below(20) {
            0 | 1 => Event::Moves(vec![self.random_host()]),
            2 => Event::Moves((0..self.hosts).collect()),
            3 | 4 => Event::MovesRunning(vec![self.random_host()]),
            5 => Event::MovesRunning((0..self.hosts).collect()),
            6 | 7 => Event::DisksLost { hosts: vec![self.random_host()], off: self.random_duration(1, 300) },
            8 | 9 => Event::Replaced { host: self.random_host(), off: self.random_duration(1, 300) },
            10..=12 => Event::CablesPulled { hosts: self.pick_hosts(), out: self.random_duration(2, 400) },
            13..=15 => {
                let hosts = self.pick_hosts();
                let disk_lost = hosts[self.random_below(hosts.len())];
                Event::PowerCut(PowerCut {
                    hosts,
                    off: self.random_duration(1, 300),
                    clocks_forget: self.random.chance_per_mille(400),
                    addresses_change: self.random.chance_per_mille(300),
                    disk_lost: self.random.chance_per_mille(200).then_some(disk_lost),
                })
            }
            16 | 17 => {
                let hours = i64::try_from(self.random_below(48)).expect("a small number") - 24;
                let shows =
                    if self.random.chance_per_mille(300) { ClockSkew::Epoch } else { ClockSkew::ByHours(hours) };
                Event::ClockJumps { host: self.random_host(), shows, wrong: self.random_duration(5, 120) }
            }
            18 => Event::Renamed(self.random_host()),
            _ => Event::ServiceTurns(self.random_host()),
        }
    }
}
