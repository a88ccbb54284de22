//! The topology of a simulation run and the events that happen in it, derived from its seed.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::environment::SimRandom;

const EPISODE_COUNT: usize = 3;

/// The wall clock of a site.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SiteClock {
    /// The clock is correct.
    #[default]
    Correct,
    /// The clock starts in 1970.
    In1970,
    /// The clock is ahead by this many days.
    Ahead(i64),
    /// The clock is behind by this many hours, so it shows another time of day.
    HoursBehind(i64),
}

/// The conditions at a site. They apply to each device that is installed at the site.
#[derive(Clone, Copy, Debug, Default)]
pub struct Site {
    /// Whether the site has three servers instead of one.
    pub is_cluster: bool,
    /// Whether the site has its own ACLs.
    pub has_acls: bool,
    /// Whether the site's NAT blocks UDP.
    pub blocks_udp: bool,
    /// The site's wall clock. The site uses this clock from its first boot.
    pub clock: SiteClock,
}

/// The part of the fleet that is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// The site's uplink is down.
    Uplink,
    /// The site has no power.
    Site,
    /// One server of the site has no power: the server that holds the connection to the hub.
    SiteLeader,
    /// The hub has no power.
    Hub,
    /// The hub server that holds the site's connection has no power.
    Holder,
    /// The hub server that holds the site's connection cannot reach the other hub servers over the LAN.
    HolderLan,
    /// One hub server is isolated from the other hub servers. The site is connected to a different hub server.
    SiblingLan,
}

/// A fault that the fleet must survive without an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// An outage of this length.
    Down(Outage, Duration),
    /// An outage of a week.
    DownForAWeek(Outage),
    /// The network loses, delays and duplicates packets for this long.
    PacketLoss(Duration),
    /// The site gets a new public address.
    Rebind,
    /// The site gets a new NAT, which blocks UDP if the old NAT allowed UDP, and vice versa.
    ToggleUdp,
    /// The site's clock jumps, and is not corrected.
    StepClock(SiteClock),
    /// The site's clock jumps during a reboot, and is not corrected.
    RebootWithClock(SiteClock),
}

/// A change that the operator makes to a site, such as installing or replacing its device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorChange {
    /// A new device is installed. The previous device, if any, keeps running.
    Install,
    /// The device is destroyed together with its disk, and a new device is installed.
    ReplaceDisk,
    /// A second device starts from a copy of the device's disk, runs beside the original for a while, and is then
    /// destroyed.
    CloneDisk,
    /// The site is removed. Its device keeps running.
    Remove,
}

/// Where a backup of the hub is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreTarget {
    /// The backup is restored on the hub's running servers.
    InPlace,
    /// The hub's servers are destroyed, and the backup is restored on new servers.
    NewServers,
}

/// An episode is one round of a run. It can combine a fault, an operator's change and a hub restore, which overlap in
/// time. The fleet must recover after each episode.
#[derive(Clone, Copy, Debug, Default)]
pub struct Episode {
    /// The affected site, as an index into [`Plan::sites`].
    pub site: usize,
    /// The fault. It starts before `change` and `restore`.
    pub fault: Option<Fault>,
    /// The operator's change, which starts within a few seconds of the fault.
    pub change: Option<OperatorChange>,
    /// The restore of a hub backup, if this episode has one. The backup is taken at the start of the episode, and is
    /// restored after `change`.
    pub restore: Option<RestoreTarget>,
}

/// An injected bug that the checks must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// The removal of a site takes effect 10 seconds late.
    LateRemoval,
    /// The site policy for KV writes lets each site write the keys of all sites, instead of only the keys under its own
    /// name.
    WidePolicy,
    /// Sites send a keepalive every 10 seconds.
    FrequentKeepalives,
}

/// The parameters of a run.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Whether the hub has three servers instead of one.
    pub hub_is_cluster: bool,
    /// Whether the hub has ACLs.
    pub hub_has_acls: bool,
    /// Whether sites reach the hub by DNS names. In that case, replacement hub servers get new IP addresses. Otherwise
    /// they reuse the old addresses.
    pub hub_has_names: bool,
    /// Whether the agents run sidecar proxies and gateways.
    pub has_mesh: bool,
    /// The sites. The first site is the depot, which the other sites may query. The last site has no device at the
    /// start.
    pub sites: [Site; 4],
    /// The episodes, in order. Each is one round of faults and operator changes, after which the fleet must recover.
    pub episodes: Vec<Episode>,
    /// Whether the run ends with an idle period.
    pub ends_idle: bool,
    /// The injected bug, if any.
    pub bug: Option<InjectedBug>,
}

impl Plan {
    /// Derives a plan from a seed.
    pub fn from_seed(seed: u64) -> Plan {
        let random = SimRandom::new(!seed);
        let sites = std::array::from_fn(|_| Site {
            is_cluster: random.chance_per_mille(30),
            has_acls: random.chance_per_mille(300),
            blocks_udp: random.chance_per_mille(200),
            clock: random.pick(&[SiteClock::Correct, random_clock(&random)]),
        });
        let hub_is_cluster = seed % 3 == 1;
        let hub_has_acls = seed % 2 == 1;
        let hub_has_names = random.chance_per_mille(500);
        let mut plan = Plan { hub_is_cluster, hub_has_acls, hub_has_names, sites, ..Plan::default() };
        let mut vacant = BTreeSet::from([sites.len() - 1]);
        plan.episodes = (0..EPISODE_COUNT).map(|_| plan.random_episode(&random, &mut vacant)).collect();
        // Most plans with a multi-server cluster skip the idle period. Simulating the cluster's heartbeats for the
        // whole idle period costs more than simulating all faults and operator changes.
        plan.ends_idle = !(hub_is_cluster || sites.iter().any(|site| site.is_cluster)) || random.chance_per_mille(200);
        plan
    }

    fn random_episode(&self, random: &SimRandom, vacant: &mut BTreeSet<usize>) -> Episode {
        let site = random.below(self.sites.len() as u64) as usize;
        let fault = random.chance_per_mille(900).then(|| self.random_fault(random));
        let change = match random.below(9) {
            _ if vacant.remove(&site) => Some(OperatorChange::Install),
            0 => Some(OperatorChange::Install),
            1 => Some(OperatorChange::ReplaceDisk),
            2..4 if !self.sites[site].is_cluster => Some(OperatorChange::CloneDisk),
            // `vacant` holds the sites that have no admitted device. Allow at most two of the four sites to be in that
            // state. The final idle period needs two working sites: one that goes offline, and one that stays online.
            4..7 if vacant.len() < 2 && vacant.insert(site) => Some(OperatorChange::Remove),
            _ => None,
        };
        let restore =
            random.chance_per_mille(250).then(|| random.pick(&[RestoreTarget::InPlace, RestoreTarget::NewServers]));
        Episode { site, fault, change, restore }
    }

    fn random_fault(&self, random: &SimRandom) -> Fault {
        use Outage::{Holder, HolderLan, Hub, SiblingLan, Site, SiteLeader, Uplink};
        // A fault lasts up to about 30 or 120 seconds. The longer faults can outlast the idle timeout of a site's
        // connection.
        let time = Duration::from_secs(5 + random.below(random.pick(&[30, 120])));
        match random.below(if self.hub_is_cluster { 20 } else { 14 }) {
            0..4 => Fault::Down(random.pick(&[Uplink, Uplink, Site, SiteLeader, Hub, Hub]), time),
            4..6 => Fault::DownForAWeek(random.pick(&[Uplink, Uplink, Site, Hub])),
            6..8 => Fault::PacketLoss(time),
            8..10 => Fault::Rebind,
            10 => Fault::ToggleUdp,
            11 => Fault::StepClock(random_clock(random)),
            12..14 => Fault::RebootWithClock(random_clock(random)),
            _ => Fault::Down(random.pick(&[Holder, HolderLan, HolderLan, SiblingLan]), time),
        }
    }
}

fn random_clock(random: &SimRandom) -> SiteClock {
    random.pick(&[SiteClock::Correct, SiteClock::In1970, SiteClock::Ahead(random.pick(&[30, 20 * 365]))])
}
