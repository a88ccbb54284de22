//! The topology and the faults of a run, derived from its seed.

use std::net::IpAddr;
use std::time::Duration;

use super::host::HostId;
use crate::environment::SimRandom;

/// The number of faults in a seeded run.
const FAULTS_PER_RUN: usize = 3;

/// A day, in seconds.
pub const SECONDS_PER_DAY: i64 = 24 * 3600;

/// One of the simulated datacenters. Each variant is named after the datacenter's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Datacenter {
    /// The primary datacenter. The other datacenters can reach each other only through the hub.
    Hub,
    /// A secondary datacenter that replicates ACLs, config entries and keys from the hub.
    Replica,
    /// A secondary datacenter that resolves tokens at the hub, and replicates keys from the `Replica` datacenter.
    Edge,
    /// A cluster peer of the hub, outside the federation.
    Peer,
}

impl Datacenter {
    pub(super) const FEDERATED: [Datacenter; 3] = [Self::Hub, Self::Replica, Self::Edge];
    pub(super) const ALL: [Datacenter; 4] = [Self::Hub, Self::Replica, Self::Edge, Self::Peer];

    pub(super) fn name(self) -> &'static str {
        ["hub", "replica", "edge", "peer"][self as usize]
    }

    pub(super) fn first_server(self) -> Node {
        Node { datacenter: self, is_server: true, number: 0 }
    }
}

/// One agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Node {
    /// The agent's datacenter.
    pub datacenter: Datacenter,
    /// Whether the agent is a server.
    pub is_server: bool,
    /// The agent's position in its datacenter. Servers come first.
    pub number: u8,
}

impl HostId for Node {
    fn name(self) -> String {
        format!("{}-{}{}", self.datacenter.name(), if self.is_server { 's' } else { 'c' }, self.number)
    }

    fn ip(self) -> IpAddr {
        IpAddr::from([10, self.datacenter as u8 + 1, 0, self.number + 1])
    }
}

/// The hosts that a fault affects.
#[derive(Clone, Copy, Debug)]
pub enum FaultScope {
    /// One host.
    Node(Node),
    /// All hosts of a datacenter.
    Datacenter(Datacenter),
    /// All hosts.
    All,
}

impl FaultScope {
    pub(super) fn contains(self, node: Node) -> bool {
        match self {
            FaultScope::Node(only) => node == only,
            FaultScope::Datacenter(datacenter) => node.datacenter == datacenter,
            FaultScope::All => true,
        }
    }
}

/// A fault that the federation must recover from without an operator.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Hosts lose power for this long.
    PowerCut(FaultScope, Duration),
    /// Hosts lose power and boot with their clocks set to 1970. NTP corrects the clocks after this long.
    BootIn1970(FaultScope, Duration),
    /// All hosts are off until every certificate has expired.
    LongOutage,
    /// Clocks are wrong by this many seconds, for this long.
    ClockStep(FaultScope, i64, Duration),
    /// The hosts in the scope are disconnected from the hosts outside it for this long. With [`FaultScope::All`], no
    /// host can reach any other.
    Partition(FaultScope, Duration),
    /// The network loses, delays and duplicates packets for this long.
    PacketLoss(Duration),
    /// A datacenter restores its own backup.
    Restore(Datacenter),
    /// A datacenter is rebuilt: all its servers are destroyed, and new servers restore its backup.
    Rebuild(Datacenter),
    /// A datacenter is rebuilt on new servers while it is disconnected from the WAN.
    ///
    /// It is reconnected only when its new Raft index exceeds the old one. Replicas therefore never see the index
    /// decrease.
    RebuildOffline(Datacenter),
}

/// An injected bug that the checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// Servers never reopen a lost WAN connection.
    NoReconnect,
    /// A restarted client renews its certificate, but keeps presenting the certificate that it started with.
    StaleCertificate,
    /// Key replication does not resume on a new leader.
    NoReplicationFailover,
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// All agents.
    pub nodes: Vec<Node>,
    /// The agents' `certificate_lifetime` setting.
    pub certificate_lifetime: Duration,
    /// The faults, in order.
    pub faults: Vec<Fault>,
    /// The injected bug, if any.
    pub bug: Option<InjectedBug>,
}

impl Plan {
    /// Derives a plan from a seed. With an odd seed, agents renew their certificates every 30 seconds. With an even
    /// seed, certificates have the default lifetime, so that a routine renewal cannot hide a bad certificate.
    pub fn from_seed(seed: u64) -> Plan {
        let (hub, replica) = [(3, 1), (1, 3), (3, 3)][(seed % 3) as usize];
        let sizes = Datacenter::ALL.into_iter().zip([(hub, 1), (replica, 1), (1, 0), (1, 0)]);
        let nodes = sizes.flat_map(|(datacenter, (servers, clients))| {
            (0..servers + clients).map(move |number| Node { datacenter, is_server: number < servers, number })
        });
        let nodes = nodes.collect::<Vec<_>>();
        let random = SimRandom::new(!seed);
        Plan {
            certificate_lifetime: Duration::from_secs(if seed % 2 == 1 { 60 } else { 72 * 3600 }),
            faults: (0..FAULTS_PER_RUN).map(|_| random_fault(&random, &nodes)).collect(),
            nodes,
            bug: None,
        }
    }
}

fn random_fault(random: &SimRandom, nodes: &[Node]) -> Fault {
    let node = random.pick(nodes);
    let one = FaultScope::Node(node);
    let datacenter = FaultScope::Datacenter(node.datacenter);
    let scope = random.pick(&[one, one, datacenter, datacenter, FaultScope::All]);
    // Pick an upper limit of 15 or 90 seconds, then a duration up to that limit. With the higher limit, a fault can
    // outlast the QUIC idle timeout and the WAN failure detection time.
    let time = Duration::from_secs(1 + random.below(random.pick(&[15, 90])));
    match random.below(16) {
        0..3 => Fault::PowerCut(scope, time),
        3..5 => Fault::BootIn1970(scope, time),
        5 => Fault::LongOutage,
        6..9 => Fault::ClockStep(
            scope,
            random.pick(&[-1, 1]) * random.pick(&[600, 7200, 2 * SECONDS_PER_DAY, 30 * SECONDS_PER_DAY]),
            time,
        ),
        9..11 => Fault::Partition(scope, time),
        11 => Fault::PacketLoss(time),
        12..14 => Fault::Restore(node.datacenter),
        14 => Fault::Rebuild(node.datacenter),
        _ => Fault::RebuildOffline(node.datacenter),
    }
}
