//! Pools of many datacenters in virtual time, with outbound-only servers, broken connections and restarts.
//!
//! A connection works in both directions while the servers at both ends are running. Only those two servers observe the
//! connection directly.

mod dialers;
mod membership;
mod traffic;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use agent_core::forwarding::is_retryable_request;
use agent_core::split_mix::SplitMix64;

use super::*;
use crate::pool::Status;

type Name = Arc<str>;

/// The round trip between two datacenters, in milliseconds.
const WAN_RTT_MS: u64 = 100;

/// How long the pool may take to converge after a change.
const CONVERGENCE_TIME_MAX: Duration = Duration::from_secs(90);

#[derive(Debug)]
enum Event {
    /// A message arrives at the first server in `through`, which forwards the message along the rest of the route.
    Arrive { through: Vec<Name>, bytes: Vec<u8> },
    /// The first server learns that its announcement has reached the second.
    Delivered(Name, Name),
    /// A timer for a server's `Pool::deadline`. It is ignored if the deadline has since been postponed.
    Due(Name),
    /// A server observes which of its connections are up.
    Notice(Name),
    /// A step of a server's dialing.
    Dialer(Name, dialers::DialerEvent),
    /// A write for another datacenter is in flight.
    Write(WriteInTransit),
}

/// A write in transit. `passed` lists the servers that the write has reached so far, and `through` is the rest of its
/// route.
#[derive(Debug)]
struct WriteInTransit {
    number: usize,
    passed: Vec<Name>,
    through: Vec<Name>,
    /// The alternative routes. They are tried only if the write is known not to have been applied.
    others: Vec<Vec<Name>>,
}

struct World {
    now: Instant,
    random: SplitMix64,
    pools: BTreeMap<Name, Pool>,
    /// The pairs of servers that can connect to each other. The two names of a pair are sorted.
    cables: BTreeSet<(Name, Name)>,
    cut: BTreeSet<(Name, Name)>,
    /// For each server, the neighbors that it has already detected and synced state with.
    noticed: BTreeMap<Name, BTreeSet<Name>>,
    /// The pairs of servers that have shaken hands, and of which only the first has noticed the connection.
    half_open: BTreeSet<(Name, Name)>,
    events: BinaryHeap<Reverse<(Instant, u64)>>,
    contents: BTreeMap<u64, Event>,
    turn: u64,
    /// The time of the last fault.
    quiet_since: Instant,
    /// The number of times each write was applied.
    written: Vec<u32>,
    wrong: Vec<String>,
    /// The bytes of gossip between datacenters.
    wan_bytes: usize,
    /// The uplinks of the servers, if their bandwidth is limited.
    uplinks: Option<traffic::Uplinks>,
    /// If the servers dial, `cables` has their open connections.
    dialers: Option<dialers::Dialers>,
    /// The observed departures. In each pair, the first server has marked the second server as failed or left.
    departures: Vec<(Name, Name)>,
    /// The datacenter that the hub's servers exclude from the WAN pool.
    excluded: &'static str,
}

fn server_name(site: usize, server: usize) -> Name {
    format!("s{server}.dc{site}").into()
}

fn server(name: &Name, now: Instant) -> Server {
    Server {
        name: Arc::clone(name),
        life: 1 + u64::try_from(now.since_start().as_millis()).unwrap(),
        datacenter: name.split('.').nth(1).unwrap().into(),
        id: "id".into(),
        address: (Ipv4Addr::LOCALHOST, 8302).into(),
        leaves: false,
        tags: Arc::default(),
    }
}

impl World {
    /// Creates `sites` datacenters with `servers` servers each. The first datacenter is the hub. Each server connects
    /// to the other servers in its datacenter, and each non-hub server also connects to two hub servers.
    fn new(seed: u64, sites: usize, servers: usize) -> World {
        let mut cables = BTreeSet::new();
        for site in 0..sites {
            for one in 0..servers {
                for other in one + 1..servers {
                    cables.insert((server_name(site, one), server_name(site, other)));
                }
                if site > 0 {
                    for hub in [one % servers, (one + 1) % servers] {
                        cables.insert((server_name(0, hub), server_name(site, one)));
                    }
                }
            }
        }
        World::with_cables(
            seed,
            cables,
            (0..sites).flat_map(|site| (0..servers).map(move |server| server_name(site, server))),
        )
    }

    fn with_cables(seed: u64, cables: BTreeSet<(Name, Name)>, names: impl Iterator<Item = Name>) -> World {
        let mut world = World {
            now: Instant::START,
            random: SplitMix64::new(seed),
            pools: BTreeMap::new(),
            cables,
            cut: BTreeSet::new(),
            noticed: BTreeMap::new(),
            half_open: BTreeSet::new(),
            events: BinaryHeap::new(),
            contents: BTreeMap::new(),
            turn: 0,
            quiet_since: Instant::START,
            written: Vec::new(),
            wrong: Vec::new(),
            wan_bytes: 0,
            uplinks: None,
            dialers: None,
            departures: Vec::new(),
            excluded: "",
        };
        names.for_each(|name| world.start(&name));
        world
    }

    fn schedule_event_after(&mut self, after: Duration, event: Event) {
        self.turn += 1;
        self.events.push(Reverse((self.now + after, self.turn)));
        self.contents.insert(self.turn, event);
    }

    fn start(&mut self, name: &Name) {
        let tags = self.uplinks.as_ref().map(|_| traffic::typical_tags()).unwrap_or_default();
        let me = Server { tags, address: dialers::address_of(name), ..server(name, self.now) };
        self.pools.insert(Arc::clone(name), Pool::new(me, self.random.next_u64()));
        self.start_dialer(name);
        self.schedule_connection_checks(name);
    }

    fn stop(&mut self, name: &Name) {
        self.pools.remove(name);
        self.noticed.remove(name);
        self.noticed.values_mut().for_each(|links| _ = links.remove(name));
        self.schedule_connection_checks(name);
        self.stop_dialer(name);
    }

    fn has_link(&self, one: &Name, other: &Name) -> bool {
        let cable = if one < other { (one.clone(), other.clone()) } else { (other.clone(), one.clone()) };
        let runs = |name| self.pools.contains_key(name);
        self.cables.contains(&cable) && !self.cut.contains(&cable) && runs(one) && runs(other)
    }

    fn neighbors(&self, name: &Name) -> Vec<Name> {
        let other_end = |(one, other): &(Name, Name)| match (one == name, other == name) {
            (true, _) => Some(other.clone()),
            (_, true) => Some(one.clone()),
            _ => None,
        };
        self.cables.iter().filter_map(other_end).filter(|other| self.has_link(name, other)).collect()
    }

    /// Returns each server's neighbors.
    fn links(&self) -> BTreeMap<Name, Vec<Name>> {
        self.pools.keys().map(|name| (name.clone(), self.neighbors(name))).collect()
    }

    /// Schedules connection checks for the server `name` and its possible neighbors. Within 2 seconds, each of them
    /// detects which of its connections are up.
    fn schedule_connection_checks(&mut self, name: &Name) {
        self.quiet_since = self.now;
        self.half_open.retain(|(one, other)| one != name && other != name);
        let ends = self.cables.iter().filter(|(one, other)| one == name || other == name);
        let ends: BTreeSet<Name> = ends.flat_map(|(one, other)| [one.clone(), other.clone()]).collect();
        for end in ends {
            let after = Duration::from_millis(self.random.next_u64() % 2_000);
            self.schedule_event_after(after, Event::Notice(end));
        }
    }

    fn step(&mut self, name: &Name, input: Input) {
        let Some(pool) = self.pools.get_mut(name) else { return };
        let is_excluded = |datacenter: &str| name.ends_with(".dc0") && datacenter == self.excluded;
        let before = pool.deadline();
        let (outputs, result) = pool.step(self.now, input, &is_excluded);
        if let Some(at) = pool.deadline().filter(|at| Some(*at) != before || *at <= self.now) {
            self.schedule_event_after(at.saturating_since(self.now), Event::Due(Arc::clone(name)));
        }
        // Ignore errors: the pool rejects messages addressed to an earlier generation of its server, and such messages
        // are expected.
        drop(result);
        self.wake_dialer(name, &outputs);
        for output in outputs {
            match output {
                Output::Announce { to, bytes } => {
                    let delay = self.send(name, vec![Arc::clone(&to)], bytes);
                    let delay = delay.map_or(Duration::from_secs(5), |delay| delay + self.transmit(&to, name, 0));
                    self.schedule_event_after(delay, Event::Delivered(Arc::clone(name), to));
                }
                Output::Sync(with) => self.exchange_summaries(name, &with),
                Output::Send { to, bytes } if self.has_link(name, &to.name) => {
                    _ = self.send(name, vec![to.name], bytes)
                }
                Output::Send { to, bytes } => {
                    let pool = self.pools.get_mut(name).expect("it was just stepped");
                    if let Some(route) = pool.route(&to.name) {
                        self.send(name, route.through, bytes);
                    }
                }
                Output::Gone(server) => self.record_and_check_departure(name, &server),
                Output::Rejoined => self.neighbors(name).iter().for_each(|other| self.exchange_summaries(name, other)),
                Output::DirectoryFull => panic!("the directory of {name} is full"),
                Output::Up(_) | Output::DatacenterPruned(_) | Output::ConnectionsChanged { .. } => {}
            }
        }
    }

    /// Returns the time until the message reaches the next server, or `None` if it is lost.
    fn send(&mut self, from: &Name, through: Vec<Name>, bytes: Vec<u8>) -> Option<Duration> {
        let next = through.first().filter(|next| self.has_link(from, next))?;
        let delay = self.transmit(from, next, bytes.len());
        self.schedule_event_after(delay, Event::Arrive { through, bytes });
        Some(delay)
    }

    /// Counts a message, and returns its delay.
    fn transmit(&mut self, from: &Name, to: &Name, bytes: usize) -> Duration {
        let jitter = Duration::from_millis(self.random.next_u64() % 5);
        if datacenter_of(from) == datacenter_of(to) {
            return Duration::from_millis(1) + jitter;
        }
        self.wan_bytes += bytes;
        let queued = self.uplinks.as_mut().map(|uplinks| uplinks.transmit(self.now, from, to, bytes));
        Duration::from_millis(WAN_RTT_MS / 2) + queued.unwrap_or(jitter)
    }

    /// Passes a view through its encoding, as the server `to` would read it.
    fn deliver_view(&mut self, from: &Name, to: &Name, view: PoolUpdates) -> PoolUpdates {
        let bytes = view.encode(self.pools[from].digest());
        self.transmit(from, to, bytes.len());
        let view = PoolUpdates::decode(&bytes).unwrap().0;
        self.step(to, Input::Exchange(view.clone()));
        view
    }

    fn shake_hands(&mut self, name: &Name, other: &Name) {
        self.deliver_view(name, other, self.pools[name].handshake_view(datacenter_of(other)));
        self.deliver_view(other, name, self.pools[other].handshake_view(datacenter_of(name)));
    }

    fn exchange_summaries(&mut self, name: &Name, other: &Name) {
        if self.has_link(name, other) {
            let request = self.deliver_view(name, other, self.pools[name].sync_request(false));
            let response = self.pools[other].sync_response(&request.summary, self.pools[name].digest());
            self.deliver_view(other, name, response);
        }
    }

    /// Sends a write from a random server to a random datacenter, over its known routes.
    fn send_random_write(&mut self) {
        let names: Vec<Name> = self.pools.keys().cloned().collect();
        if names.is_empty() {
            return;
        }
        let from = names[self.random.next_below(names.len())].clone();
        let to = format!("dc{}", self.random.next_below(4));
        let pool = self.pools.get_mut(&from).expect("it runs");
        let there = |server: &Server| *server.datacenter == *to && server.name != from;
        let servers: Vec<Name> =
            pool.members().filter(|(server, _)| there(server)).map(|(server, _)| server.name.clone()).collect();
        let others = servers.iter().filter_map(|server| pool.route(server)).map(|route| route.through).collect();
        let number = self.written.len();
        self.written.push(0);
        self.retry_write(WriteInTransit { number, passed: vec![from], through: Vec::new(), others }, false);
    }

    /// Resends a write over the next alternative route. Does nothing if no route is left, or if the write may already
    /// have been applied (`may_be_done`).
    fn retry_write(&mut self, write: WriteInTransit, may_be_done: bool) {
        let WriteInTransit { number, mut passed, mut others, .. } = write;
        passed.truncate(1);
        if is_retryable_request(may_be_done, false) && !others.is_empty() {
            let through = others.remove(0);
            self.forward(WriteInTransit { number, passed, through, others });
        }
    }

    /// Forwards a write by one hop. If that fails, the error returns over the same route.
    fn forward(&mut self, mut write: WriteInTransit) {
        let here = write.passed.last().expect("somebody has it").clone();
        let next = write.through.remove(0);
        if self.has_link(&here, &next) {
            write.passed.push(next);
            let ms = 1 + self.random.next_u64() % WAN_RTT_MS;
            return self.schedule_event_after(Duration::from_millis(ms), Event::Write(write));
        }
        let holds = write.passed.windows(2).all(|ends| self.has_link(&ends[0], &ends[1]));
        self.retry_write(write, !holds);
    }

    /// Records that `by` has marked `gone` as failed or left. A reachable server must not be marked as failed once the
    /// pool has converged.
    fn record_and_check_departure(&mut self, by: &Name, gone: &Server) {
        self.departures.push((by.clone(), gone.name.clone()));
        let runs = self.pools.get(&gone.name).is_some_and(|pool| pool.me().life == gone.life);
        if runs
            && self.now.saturating_since(self.quiet_since) > CONVERGENCE_TIME_MAX
            && reachable_servers(&self.links(), by).contains(&gone.name)
        {
            self.wrong.push(format!("{:?}: {by} gave {} up", self.now.since_start(), gone.name));
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(&Reverse((at, turn))) = self.events.peek() {
            if at > end {
                break;
            }
            self.events.pop();
            self.now = at;
            match self.contents.remove(&turn).expect("each event has its content") {
                Event::Due(name) => {
                    let is_due = self.pools.get(&name).and_then(Pool::deadline).is_some_and(|due| due <= at);
                    if is_due {
                        self.step(&name, Input::Tick);
                    }
                }
                Event::Arrive { mut through, bytes } => {
                    let here = through.remove(0);
                    match through.is_empty() {
                        true => self.step(&here, Input::Message(bytes)),
                        false => _ = self.send(&here, through, bytes),
                    }
                }
                Event::Dialer(name, event) => self.handle_dialer_event(&name, event),
                Event::Delivered(name, to) => self.step(&name, Input::Delivered(to)),
                Event::Write(write) => {
                    let here = write.passed.last().expect("somebody has it");
                    match self.pools.contains_key(here) {
                        // The receiving server has stopped. The caller only sees its connection close, so it must
                        // assume that the write may have been applied.
                        false => self.retry_write(write, true),
                        true if write.through.is_empty() => self.written[write.number] += 1,
                        true => self.forward(write),
                    }
                }
                Event::Notice(name) => {
                    let neighbors = self.neighbors(&name);
                    let rtt_us =
                        |other: &Name| if other.split('.').nth(1) == name.split('.').nth(1) { 1_000 } else { 100_000 };
                    let links = neighbors.iter().map(|other| (other.clone(), rtt_us(other))).collect();
                    let before = self.noticed.insert(name.clone(), neighbors.iter().cloned().collect());
                    for other in
                        neighbors.iter().filter(|other| !before.as_ref().is_some_and(|had| had.contains(*other)))
                    {
                        if !self.half_open.remove(&(Arc::clone(other), Arc::clone(&name))) {
                            self.half_open.insert((Arc::clone(&name), Arc::clone(other)));
                            self.shake_hands(&name, other);
                        }
                    }
                    self.step(&name, Input::Links(links));
                }
            }
        }
        self.now = end;
    }

    /// Describes each reachable server that is missing from another server's list of live members.
    fn membership_view_errors(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        let links = self.links();
        for (name, pool) in &self.pools {
            let reached = reachable_servers(&links, name);
            let known: BTreeMap<&Name, Status> =
                pool.members().map(|(server, status)| (&server.name, status)).collect();
            for other in reached.iter().filter(|other| *other != name) {
                if known.get(other) != Some(&Status::Alive) {
                    wrong.push(format!("{name} takes {other} for {:?}", known.get(other)));
                }
            }
        }
        wrong
    }
}

/// Returns `from` and the servers that `from` has a route to.
fn reachable_servers(links: &BTreeMap<Name, Vec<Name>>, from: &Name) -> BTreeSet<Name> {
    let mut reached = BTreeSet::from([from.clone()]);
    for _ in 0..directory::ROUTE_HOPS_MAX {
        let next: Vec<Name> = reached.iter().filter_map(|name| links.get(name)).flatten().cloned().collect();
        reached.extend(next);
    }
    reached
}

/// Reads a number from an environment variable, for longer manual runs.
fn number_from_environment(name: &str, default: usize) -> usize {
    std::env::var(name).ok().and_then(|count| count.parse().ok()).unwrap_or(default)
}

#[test]
fn servers_agree_on_the_membership_within_10_seconds_of_a_simultaneous_start() {
    let mut world = World::new(1, number_from_environment("SITES", 50), 3);
    let mut wrong = Vec::new();
    for _ in 0..20 {
        world.run(Duration::from_millis(500));
        wrong = world.membership_view_errors();
        if wrong.is_empty() {
            return;
        }
    }
    panic!("{wrong:?}");
}

/// Injects broken connections, restarts and hub failures, then lets the pool converge. Returns the violations.
fn run_with_faults(seed: u64) -> Vec<String> {
    let mut world = World::new(seed, 4, 2);
    world.run(Duration::from_secs(20));
    for _ in 0..6 {
        let cables: Vec<_> = world.cables.iter().cloned().collect();
        let cable = cables[world.random.next_below(cables.len())].clone();
        let names: Vec<Name> = world.pools.keys().cloned().collect();
        let victim = names[world.random.next_below(names.len())].clone();
        let pause = Duration::from_secs(world.random.next_u64() % 120);
        match world.random.next_below(3) {
            0 => {
                world.cut.insert(cable.clone());
                world.schedule_connection_checks(&cable.0);
                world.run(pause);
                world.cut.remove(&cable);
                world.schedule_connection_checks(&cable.0);
            }
            1 => {
                world.stop(&victim);
                world.run(pause);
                world.start(&victim);
            }
            _ => {
                // Stop all hub servers, and start them again after the pause.
                (0..2).for_each(|server| world.stop(&server_name(0, server)));
                world.run(pause);
                (0..2).for_each(|server| world.start(&server_name(0, server)));
            }
        }
        for _ in 0..world.random.next_below(60) {
            world.send_random_write();
            world.run(Duration::from_secs(1));
        }
    }
    world.run(Duration::from_secs(600));
    let mut wrong = std::mem::take(&mut world.wrong);
    wrong.extend(world.membership_view_errors());
    let twice = world.written.iter().enumerate().filter(|(_, times)| **times > 1);
    wrong.extend(twice.map(|(number, times)| format!("write {number} was carried out {times} times")));
    assert!(world.written.contains(&1), "writes arrive");
    wrong
}

#[test]
fn the_pool_converges_after_faults_and_marks_no_reachable_server_as_failed() {
    for seed in 0..number_from_environment("SEEDS", 20) as u64 {
        assert_eq!(run_with_faults(seed), Vec::<String>::new(), "seed {seed}");
    }
}

#[test]
fn a_server_that_leaves_gracefully_stays_listed_as_left_rather_than_failed() {
    let mut world = World::new(1, 2, 2);
    world.run(Duration::from_secs(20));
    let gone = server_name(1, 0);
    let other = server_name(0, 0);
    world.step(&gone, Input::Leave);
    world.run(Duration::from_secs(5));
    world.schedule_connection_checks(&gone);
    world.run(Duration::from_secs(60));
    let status = world.pools[&other].members().find(|(server, _)| server.name == gone).map(|(_, status)| status);
    assert_eq!(status, Some(Status::Left));
}

#[test]
fn a_restarted_server_rejoins_and_is_listed_once_even_if_its_clock_was_set_back() {
    let me = server(&server_name(0, 0), Instant::START);
    let previous = Pool::new(Server { life: 1_000, ..me.clone() }, 0);
    let mut pool = Pool::new(me, 0);
    let (outputs, _) = pool.step(Instant::START, Input::Exchange(previous.full_membership_view()), &|_| false);
    assert!(outputs.contains(&Output::Rejoined));
    assert_eq!(pool.full_membership_view().members.iter().map(|member| member.id().life).collect::<Vec<_>>(), [1_001]);
    assert_eq!(pool.members().count(), 0);
}
