//! The network and the faults of a run, derived from its seed.

use std::net::IpAddr;
use std::time::Duration;

use crate::environment::SimRandom;
use crate::federation::host::HostId;

const FAULTS_PER_RUN: usize = 2;

/// The position of a datacenter. The first is the primary.
pub type Datacenter = u8;

pub(super) const PRIMARY: Datacenter = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Server {
    pub datacenter: Datacenter,
    /// Determines the name and the address. A replacement has a new number.
    pub number: u8,
}

impl HostId for Server {
    fn name(self) -> String {
        format!("dc{}-s{}", self.datacenter, self.number)
    }

    fn ip(self) -> IpAddr {
        // The users' client is in 10.9.0.0/24.
        let network = self.datacenter + if self.datacenter < 8 { 1 } else { 2 };
        IpAddr::from([10, network, 0, self.number + 1])
    }
}

/// Which datacenters can open connections to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Connectivity {
    /// All of them.
    Full,
    /// Only this datacenter reaches the others, and it has exchanged an invitation with each.
    Through(Datacenter),
    /// This datacenter and the following ones are behind NAT.
    NatFrom(Datacenter),
}

impl Connectivity {
    pub(super) fn is_behind_nat(self, datacenter: Datacenter) -> bool {
        matches!(self, Connectivity::NatFrom(first) if datacenter >= first)
    }

    pub(super) fn connects(self, one: Datacenter, other: Datacenter) -> bool {
        match self {
            Connectivity::Through(relay) => [one, other].contains(&relay),
            Connectivity::Full | Connectivity::NatFrom(_) => !self.is_behind_nat(one.min(other)),
        }
    }
}

/// A fault that needs no operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// All servers of a datacenter lose power.
    PowerCut(Datacenter),
    /// One server of a datacenter loses power.
    ServerPowerCut(Datacenter),
    /// One server reaches other datacenters, but not its own.
    ServerWithoutLeader(Datacenter),
    /// A datacenter loses its uplink.
    Isolation(Datacenter),
    /// Two datacenters lose the direct path between them.
    PathLoss(Datacenter, Datacenter),
    /// A datacenter replaces its servers with ones at new addresses. Then all other datacenters restart.
    Replacement(Datacenter),
    /// A datacenter replaces its servers while it has no uplink.
    OfflineReplacement(Datacenter),
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The number of servers of each datacenter.
    pub sizes: Vec<u8>,
    /// The network between the datacenters.
    pub connectivity: Connectivity,
    /// Whether the secondaries join with `retry_join_wan`, instead of one `join -wan`.
    pub is_join_configured: bool,
    /// The faults in order, each with its duration.
    pub faults: Vec<(Fault, Duration)>,
}

impl Plan {
    /// Derives a plan from a seed.
    pub fn from_seed(seed: u64) -> Plan {
        use Connectivity::{Full, NatFrom, Through};
        let random = SimRandom::new(!seed);
        let connectivity = [Full, Through(0), NatFrom(1), Full, Through(1), NatFrom(2)][(seed % 6) as usize];
        let sizes = random.pick(&[[1, 1, 1], [3, 1, 1], [3, 1, 1], [1, 3, 1], [1, 1, 3], [3, 3, 1]]).to_vec();
        let fault = |_| {
            let datacenter = random.pick(&[0, 0, 1, 2]);
            // Datacenters behind NAT cannot learn the new addresses of the only datacenter that they can dial.
            let can_be_found = connectivity != NatFrom(1) || datacenter != PRIMARY;
            let fault = match random.below(9) {
                0..2 => Fault::PowerCut(datacenter),
                2..4 => Fault::ServerPowerCut(datacenter),
                4 => Fault::ServerWithoutLeader(datacenter),
                5 => Fault::Isolation(datacenter),
                6 => Fault::PathLoss(datacenter, (datacenter + 1) % 3),
                7 if can_be_found => Fault::OfflineReplacement(datacenter),
                _ => Fault::Replacement(datacenter),
            };
            (fault, Duration::from_secs(1 + random.below(random.pick(&[20, 100, 100, 400]))))
        };
        Plan {
            faults: (0..FAULTS_PER_RUN).map(fault).collect(),
            is_join_configured: random.below(2) == 0,
            sizes,
            connectivity,
        }
    }

    pub(super) fn datacenters(&self) -> std::ops::Range<Datacenter> {
        0..Datacenter::try_from(self.sizes.len()).expect("a few datacenters")
    }
}
