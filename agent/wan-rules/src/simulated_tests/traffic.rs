//! The traffic of 100 datacenters on thin uplinks: as a mesh, as a star, and as a mix in which half are behind NAT.

use super::*;

const DATACENTERS: usize = 100;

/// The bandwidth of an ordinary uplink, in bytes per second: 64 kbit/s. The hub of a star has 100 times as much.
const BYTES_PER_SECOND: u64 = 8_000;

/// The size of the IP, UDP and QUIC headers and of the acknowledgments of a packet.
const PACKET_OVERHEAD_BYTES: usize = 120;

const SECOND: Duration = Duration::from_secs(1);

/// The queues in front of the servers' uplinks, and their traffic in both directions.
#[derive(Default)]
pub(super) struct Uplinks {
    fast: Option<Name>,
    /// When each queue is empty again, by server and by whether it is the outbound one.
    free_at: BTreeMap<(Name, bool), Instant>,
    bytes: BTreeMap<Name, usize>,
    last_used: Instant,
}

impl Uplinks {
    /// Returns the time that a message spends in the two queues.
    pub fn transmit(&mut self, now: Instant, from: &Name, to: &Name, bytes: usize) -> Duration {
        let bytes = bytes + PACKET_OVERHEAD_BYTES * bytes.div_ceil(1_200).max(1);
        let done = self.enqueue(now, from, true, bytes).max(self.enqueue(now, to, false, bytes));
        self.last_used = self.last_used.max(done);
        done.saturating_since(now)
    }

    /// Counts packets that reach nobody. They go on for as long as a NAT is in the way, and do not count as activity.
    pub fn send_unanswered(&mut self, now: Instant, from: &Name, bytes: usize) {
        self.enqueue(now, from, true, bytes);
    }

    fn enqueue(&mut self, now: Instant, name: &Name, is_outbound: bool, bytes: usize) -> Instant {
        let rate = BYTES_PER_SECOND * if self.fast.as_ref() == Some(name) { 100 } else { 1 };
        let free_at = self.free_at.entry((Arc::clone(name), is_outbound)).or_insert(now);
        *free_at = now.max(*free_at) + Duration::from_micros(1_000_000 * bytes as u64 / rate);
        *self.bytes.entry(Arc::clone(name)).or_default() += bytes;
        *free_at
    }
}

pub(super) fn typical_tags() -> Arc<BTreeMap<String, String>> {
    Arc::new((0..12).map(|number| (format!("tag{number}"), "some value".to_owned())).collect())
}

/// The cost of an event.
#[derive(Debug)]
struct Cost {
    /// The mean traffic of the datacenters in both directions.
    kilobytes: usize,
    /// The time until no uplink carries anything.
    seconds: u64,
}

/// Only the first `public` datacenters accept connections.
fn federation(public: usize, datacenters: usize) -> World {
    let mut world = World::with_cables(1, BTreeSet::new(), std::iter::empty());
    world.dialers = Some(dialers::Dialers::new(public, datacenters));
    world.uplinks = Some(Uplinks { fast: (public == 1).then(|| server_name(0, 0)), ..Uplinks::default() });
    world
}

/// Runs `event` and waits until the pool is quiet. All running servers must then agree.
fn cost_of(world: &mut World, event: impl FnOnce(&mut World)) -> Cost {
    world.uplinks.as_mut().unwrap().bytes.clear();
    event(world);
    let started = world.now;
    world.run(30 * SECOND);
    while world.now < world.uplinks.as_ref().unwrap().last_used + 30 * SECOND {
        assert!(world.now < started + 900 * SECOND, "the pool does not get quiet");
        world.run(10 * SECOND);
    }
    assert_eq!((world.membership_view_errors(), &world.wrong), (vec![], &vec![]));
    assert_eq!(world.pools.values().map(Pool::digest).collect::<BTreeSet<_>>().len(), 1);
    let Uplinks { bytes, last_used, .. } = world.uplinks.as_ref().unwrap();
    let kilobytes = bytes.values().sum::<usize>() / world.pools.len() / 1_000;
    Cost { kilobytes, seconds: last_used.saturating_since(started).as_secs() }
}

/// Returns the cost of a simultaneous start, of a restart, and of an absence of a minute.
fn costs(world: &mut World, datacenters: usize) -> [Cost; 3] {
    let start = cost_of(world, |world| (0..datacenters).for_each(|site| world.start(&server_name(site, 0))));
    // Only a simultaneous start may overload the uplinks. After it, the attempts between two NATs become rare.
    world.dialers.as_mut().unwrap().timed_out_handshakes = 0;
    world.run(600 * SECOND);
    let victim = server_name(datacenters / 4, 0);
    let [restart, absence] = [3, 60].map(|seconds| {
        cost_of(world, |world| {
            world.stop(&victim);
            world.run(seconds * SECOND);
            world.start(&victim);
        })
    });
    assert_eq!(
        Vec::from_iter(world.departures.iter().filter(|(_, gone)| *gone != victim)),
        Vec::<&(Name, Name)>::new()
    );
    [start, restart, absence]
}

fn assert_costs(public: usize, limits: [(usize, u64); 3]) {
    let datacenters = number_from_environment("SITES", DATACENTERS);
    let public = (public * datacenters).div_ceil(DATACENTERS);
    let mut world = federation(public, datacenters);
    let costs = costs(&mut world, datacenters);
    println!("{costs:?}");
    assert_eq!(
        world.cables.len(),
        (0..public).map(|site| datacenters - 1 - site).sum::<usize>(),
        "all pairs that can, connect"
    );
    assert_eq!(world.dialers.unwrap().timed_out_handshakes, 0);
    let is_within =
        |(cost, (kilobytes, seconds)): (&Cost, (usize, u64))| cost.kilobytes <= kilobytes && cost.seconds <= seconds;
    assert!(costs.iter().zip(limits).all(is_within), "{costs:?}");
}

#[test]
#[ignore = "needs an optimized build"]
fn traffic_follows_the_change_in_a_star() {
    assert_costs(1, [(600, 70), (20, 20), (30, 20)]);
}

mod variations {
    use super::*;

    #[test]
    #[ignore = "needs an optimized build"]
    fn traffic_follows_the_change_in_a_mesh() {
        assert_costs(DATACENTERS, [(3_400, 430), (190, 230), (190, 230)]);
    }

    #[test]
    #[ignore = "needs an optimized build"]
    fn traffic_follows_the_change_if_half_of_the_datacenters_are_behind_nat() {
        assert_costs(DATACENTERS / 2, [(3_400, 430), (190, 230), (190, 230)]);
    }
}

#[test]
fn waiting_for_a_datacenter_is_cheap_and_finds_it_soon_even_if_it_cannot_dial() {
    const DAY: Duration = Duration::from_secs(86_400);
    let mut world = federation(10, 10);
    let absent = server_name(3, 0);
    costs(&mut world, 10);
    world.dialers.as_mut().unwrap().muted = Some(absent.clone());
    // The servers of the datacenter are reaped during the second absence.
    for absence in [DAY, 4 * DAY] {
        world.stop(&absent);
        world.run(absence);
        world.uplinks.as_mut().unwrap().bytes.clear();
        world.run(DAY);
        let mut monthly =
            Vec::from_iter(world.uplinks.as_ref().unwrap().bytes.values().map(|bytes| 30 * bytes / 1_000));
        monthly.sort_unstable();
        println!("kB a month: {monthly:?}");
        assert!(monthly[monthly.len() - 3] < 6_000 && monthly[monthly.len() - 1] < 13_000, "{monthly:?}");

        world.start(&absent);
        world.run(32 * SECOND);
        assert!(world.pools.iter_mut().all(|(name, pool)| *name == absent || pool.has_route(&absent)));
        world.run(25 * SECOND);
        assert_eq!(world.neighbors(&absent).len(), 9);
    }
}
