//! The order in which a client agent tries the servers.
//!
//! Servers are discovered by gossip. Each client shuffles its server list independently, which spreads the load without
//! coordination. An unresponsive server moves to the end of the list and stays there until it passes the probe of a
//! rebalance. This module sends no requests; the `agent-cluster` crate does that.
//!
//! Timeouts grow only with the round trip of the fastest server, so that a sick server cannot keep its place. If a round
//! trip rises, the client measures another server, and treats the first one as failed if the other is much faster.
//!
//! A request that needs the leader goes there first, which saves a round trip. The leader's address is only a hint,
//! because any server passes such a request on. A leader with request limits is not preferred: each server has its own
//! budget, and the clients would use up the leader's alone.

use std::net::SocketAddr;
use std::time::Duration;

use agent_compat::sort::CompactSort;

use crate::Instant;
use crate::forwarding::Target;
use crate::forwarding::timeouts::{
    LEADER_CONTACT_AGE_MAX, LOOKUP_INTERVAL, REBALANCE_INTERVAL, ROUND_TRIP_TOLERANCE, SUPPORTED_ROUND_TRIP,
};
use crate::leader::autopilot::CandidateServer;
use crate::leader::reconcile::GossipPresence;
use crate::split_mix::mix_bits;

/// Where a request that needs the leader goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderRoute {
    /// The server to try before the usual order.
    pub shortcut: Option<SocketAddr>,
    /// Whether to look the leader up for later requests.
    pub needs_lookup: bool,
}

/// An event that affects the server list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The servers of the local datacenter, as known to gossip.
    Servers(Vec<CandidateServer>),
    /// This server was unreachable or could not handle a request.
    Failed(SocketAddr),
    /// A lookup has ended: this server has just named itself as the leader, or none has.
    Leader(Option<SocketAddr>),
    /// This server has served a request that needs a leader.
    Responded(SocketAddr),
    /// This server has passed a probe.
    Recovered(SocketAddr),
    /// The round trip to the server that [`ServerList::server_to_compare`] has named.
    OtherRoundTrip(Duration),
}

/// An action for the driver to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// A server became available. It may not have this agent's registrations yet.
    Appeared(SocketAddr),
    /// This server failed or left, so no more responses will arrive from it.
    Gone(SocketAddr),
}

/// The servers of a datacenter, in the order in which this client agent tries them.
#[derive(Clone, Debug)]
pub struct ServerList {
    seed: u64,
    /// The servers in the order in which they are tried.
    order: Vec<Entry>,
    rebalance_at: Option<Instant>,
    /// The leader, and the time of its last response.
    leader: Option<(SocketAddr, Instant)>,
    looked_up_at: Option<Instant>,
    /// The shortest round trip to any server since the last comparison.
    usual_round_trip: Duration,
    compared_at: Option<Instant>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    address: SocketAddr,
    /// Whether gossip reports the server as alive.
    is_alive: bool,
    /// Whether the server reports the same cluster ID as the largest group of servers. Only such a server can handle
    /// requests.
    is_in_largest_cluster: bool,
    has_failed: bool,
    may_limit_requests: bool,
    /// The server's sort key in this client's order.
    place: u64,
}

impl Entry {
    /// The sort key. Alive servers come first. Ties go to servers that have the most common cluster ID, and then to
    /// servers that have not failed.
    fn rank(&self) -> (bool, bool, bool, u64, SocketAddr) {
        let Entry { address, is_alive, is_in_largest_cluster, has_failed, place, .. } = self;
        (!is_alive, !is_in_largest_cluster, *has_failed, *place, *address)
    }
}

impl ServerList {
    /// Creates an empty list. `seed` makes its order differ from that of other clients.
    pub fn new(seed: u64) -> ServerList {
        let (order, rebalance_at, leader, looked_up_at, compared_at) = Default::default();
        // With this start, a round trip beyond the operating range causes a comparison.
        let usual_round_trip = SUPPORTED_ROUND_TRIP / 2;
        ServerList { seed, order, rebalance_at, leader, looked_up_at, usual_round_trip, compared_at }
    }

    /// Handles one input.
    pub fn step(&mut self, now: Instant, input: Input) -> Vec<Output> {
        match input {
            Input::Servers(candidates) => self.replace_servers(&candidates),
            Input::Failed(address) => {
                self.mark_failed(now, address);
                Vec::new()
            }
            Input::Leader(leader) => {
                self.leader = leader.map(|leader| (leader, now));
                Vec::new()
            }
            Input::Responded(address) => {
                self.leader = self.leader.map(|(leader, heard)| (leader, if leader == address { now } else { heard }));
                Vec::new()
            }
            Input::Recovered(address) => {
                self.clear_failures(|entry| entry.address == address);
                Vec::new()
            }
            Input::OtherRoundTrip(round_trip) => {
                self.usual_round_trip = round_trip;
                Vec::new()
            }
        }
    }

    /// Returns the failed servers to probe, if a rebalance is due. The probe asks a server whether it has a leader,
    /// because one that is cut off from the other servers, or from this agent, is still alive in gossip.
    pub fn rebalance(&mut self, now: Instant) -> Vec<SocketAddr> {
        if self.rebalance_at.is_none_or(|at| now < at) {
            return Vec::new();
        }
        self.rebalance_at = Some(now + REBALANCE_INTERVAL);
        // These servers come last anyway.
        self.clear_failures(|entry| !entry.is_alive);
        self.order.iter().filter(|entry| entry.has_failed).map(|entry| entry.address).collect()
    }

    /// Returns the time of the next rebalance and the reason for it.
    pub fn deadline(&self) -> Option<(Instant, &'static str)> {
        self.rebalance_at.map(|at| (at, "waiting to retry the servers that failed"))
    }

    /// Returns the servers in the order to try them. Servers that gossip does not report as alive come last.
    pub fn addresses_by_preference(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.order.iter().map(|entry| entry.address)
    }

    /// Returns the servers for one request, with `shortcut` in front.
    pub fn targets(&self, shortcut: Option<SocketAddr>) -> Vec<Target> {
        let target = |entry: &Entry| Target {
            address: entry.address,
            is_alive: entry.is_alive,
            is_shortcut: shortcut == Some(entry.address),
        };
        let mut targets: Vec<Target> = self.order.iter().map(target).collect();
        if let Some(position) = targets.iter().position(|target| target.is_shortcut) {
            targets[..=position].rotate_right(1);
        }
        targets
    }

    /// The longest round trip that is not much longer than other servers' are known to be.
    pub fn round_trip_max(&self) -> Duration {
        if self.alive_count() > 1 { 2 * self.usual_round_trip + ROUND_TRIP_TOLERANCE } else { Duration::MAX }
    }

    /// Whether a round trip exceeds [`ServerList::round_trip_max`].
    pub fn is_slow(&self, round_trip: Duration) -> bool {
        round_trip > self.round_trip_max()
    }

    /// Takes the round trip of a server that is in use. If it is slow, returns another server to measure.
    pub fn server_to_compare(&mut self, now: Instant, server: SocketAddr, round_trip: Duration) -> Option<SocketAddr> {
        self.usual_round_trip = self.usual_round_trip.min(round_trip);
        if !self.is_slow(round_trip) || self.compared_at.is_some_and(|at| now < at + LOOKUP_INTERVAL) {
            return None;
        }
        self.compared_at = Some(now);
        self.order.iter().find(|entry| entry.is_alive && entry.address != server).map(|entry| entry.address)
    }

    /// Returns the leader, if it is in good standing and is not the first server anyway.
    pub fn preferred_leader(&self) -> Option<SocketAddr> {
        let (leader, _) = self.leader?;
        let mut usable = self.order.iter().filter(|entry| entry.is_alive && entry.is_in_largest_cluster).skip(1);
        usable.any(|entry| entry.address == leader && !entry.has_failed && !entry.may_limit_requests).then_some(leader)
    }

    /// Routes a request that needs the leader. If the result asks for a lookup, that lookup counts as started.
    pub fn route_to_leader(&mut self, now: Instant, is_repeatable: bool) -> LeaderRoute {
        let is_too_old = !is_repeatable
            && self.leader.is_some_and(|(_, heard)| now.saturating_since(heard) > LEADER_CONTACT_AGE_MAX);
        let leader = self.preferred_leader();
        let interval = if is_too_old && leader.is_some() { LEADER_CONTACT_AGE_MAX } else { LOOKUP_INTERVAL };
        let needs_lookup = self.alive_count() > 1 && self.looked_up_at.is_none_or(|at| now >= at + interval);
        if needs_lookup {
            self.looked_up_at = Some(now);
        }
        LeaderRoute { shortcut: leader.filter(|_| !is_too_old), needs_lookup }
    }

    /// Whether gossip reports this server as alive.
    pub fn is_alive(&self, address: SocketAddr) -> bool {
        self.order.iter().any(|entry| entry.address == address && entry.is_alive)
    }

    /// Returns the number of servers that gossip reports as alive.
    pub fn alive_count(&self) -> usize {
        self.order.iter().filter(|entry| entry.is_alive).count()
    }

    fn replace_servers(&mut self, candidates: &[CandidateServer]) -> Vec<Output> {
        let cluster = most_common_cluster(candidates);
        let staying = candidates.iter().filter(|candidate| candidate.server.presence != GossipPresence::Gone);
        let old = std::mem::take(&mut self.order);
        self.order = staying
            .map(|candidate| {
                let address = candidate.server.address;
                Entry {
                    address,
                    is_alive: candidate.server.presence == GossipPresence::Alive,
                    is_in_largest_cluster: candidate.cluster.is_some() && candidate.cluster == cluster,
                    has_failed: old.iter().any(|entry| entry.address == address && entry.has_failed),
                    may_limit_requests: candidate.may_limit_requests,
                    place: rendezvous_hash(self.seed, &candidate.server.id),
                }
            })
            .collect();
        self.sort();
        let is_in = |list: &[Entry], wanted: &Entry| {
            list.iter().any(|entry| entry.address == wanted.address && entry.is_alive && entry.is_in_largest_cluster)
        };
        let appeared =
            self.order.iter().filter(|entry| entry.is_alive && entry.is_in_largest_cluster && !is_in(&old, entry));
        let alive =
            |list: &[Entry], wanted: &Entry| list.iter().any(|entry| entry.address == wanted.address && entry.is_alive);
        let gone = old.iter().filter(|entry| entry.is_alive && !alive(&self.order, entry));
        let outputs = gone.map(|entry| Output::Gone(entry.address));
        outputs.chain(appeared.map(|entry| Output::Appeared(entry.address))).collect()
    }

    fn mark_failed(&mut self, now: Instant, address: SocketAddr) {
        self.leader.take_if(|(leader, _)| *leader == address);
        if let Some(entry) = self.order.iter_mut().find(|entry| entry.address == address) {
            entry.has_failed = true;
            self.rebalance_at.get_or_insert(now + REBALANCE_INTERVAL);
        }
        // If every server has failed, the failure marks do not help to order the servers. Keep only the latest mark, so
        // that the server that failed most recently stays last.
        if self.order.iter().all(|entry| entry.has_failed) {
            self.order.iter_mut().for_each(|entry| entry.has_failed = entry.address == address);
        }
        self.sort();
    }

    fn clear_failures(&mut self, is_cleared: impl Fn(&Entry) -> bool) {
        self.order.iter_mut().filter(|entry| is_cleared(entry)).for_each(|entry| entry.has_failed = false);
        self.rebalance_at = self.rebalance_at.filter(|_| self.order.iter().any(|entry| entry.has_failed));
        self.sort();
    }

    fn sort(&mut self) {
        self.order.compact_sort_by_key(Entry::rank);
    }
}

/// Returns the most common cluster ID among the servers. A gossip pool contains two clusters only during a temporary
/// fault.
fn most_common_cluster(candidates: &[CandidateServer]) -> Option<u128> {
    let count = |cluster: u128| candidates.iter().filter(|candidate| candidate.cluster == Some(cluster)).count();
    candidates.iter().filter_map(|candidate| candidate.cluster).max_by_key(|cluster| (count(*cluster), *cluster))
}

/// Returns a server's sort key for the client with this seed. Keys are evenly distributed and independent of the other
/// servers (rendezvous hashing with FNV-1a and the SplitMix64 finalizer).
fn rendezvous_hash(seed: u64, id: &str) -> u64 {
    mix_bits(crate::fnv::hash_with_seed(seed, id.bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::autopilot::GossipServer;

    fn server_address(place: u8) -> SocketAddr {
        ([10, 0, 0, place], 8300).into()
    }

    fn server_candidate(place: u8, presence: GossipPresence, cluster: Option<u128>) -> CandidateServer {
        let id = format!("id-{place}");
        let name = format!("s{place}");
        let server = GossipServer { id, name, address: server_address(place), presence };
        CandidateServer { server, expect: 3, bootstrap: false, cluster, level: 1, may_limit_requests: false }
    }

    fn three_servers() -> Vec<CandidateServer> {
        (1..=3).map(|place| server_candidate(place, GossipPresence::Alive, Some(7))).collect()
    }

    fn order(list: &ServerList) -> Vec<SocketAddr> {
        list.addresses_by_preference().collect()
    }

    #[test]
    fn clients_are_distributed_evenly_across_the_servers() {
        let mut firsts = [0; 4];
        for seed in 0..300 {
            let mut list = ServerList::new(seed);
            list.step(Instant::START, Input::Servers(three_servers()));
            let SocketAddr::V4(first) = order(&list)[0] else { panic!("an IPv4 address") };
            firsts[usize::from(first.ip().octets()[3])] += 1;
        }
        assert!(firsts[1..].iter().all(|count| (70..130).contains(count)), "{firsts:?}");
    }

    #[test]
    fn a_failed_server_is_tried_last_until_it_passes_a_probe() {
        let mut list = ServerList::new(1);
        list.step(Instant::START, Input::Servers(three_servers()));
        let before = order(&list);

        list.step(Instant::START, Input::Failed(before[0]));
        assert_eq!(order(&list), [before[1], before[2], before[0]]);
        // A gossip update does not move the failed server from the end of the list.
        list.step(Instant::START, Input::Servers(three_servers()));
        assert_eq!(order(&list), [before[1], before[2], before[0]]);

        assert_eq!(list.rebalance(at(119_000)), []);
        for ms in [120_000, 240_000] {
            assert_eq!(list.deadline().expect("a server has failed").0, at(ms));
            assert_eq!(list.rebalance(at(ms)), [before[0]]);
            assert_eq!(order(&list), [before[1], before[2], before[0]]);
        }
        list.step(at(241_000), Input::Recovered(before[0]));
        assert_eq!((order(&list), list.deadline()), (before, None));
    }

    #[test]
    fn a_server_that_gossip_reports_as_failed_is_not_probed() {
        let mut list = ServerList::new(1);
        let mut servers = three_servers();
        servers[0].server.presence = GossipPresence::Failed;
        list.step(at(0), Input::Servers(servers));
        list.step(at(0), Input::Failed(server_address(1)));

        assert_eq!(list.rebalance(at(120_000)), []);
        assert_eq!(list.deadline(), None);
    }

    fn at(ms: u64) -> Instant {
        Instant::START + Duration::from_millis(ms)
    }

    /// Returns a list whose last server is the leader, and its order.
    fn list_with_leader() -> (ServerList, Vec<SocketAddr>) {
        let mut list = ServerList::new(1);
        list.step(at(0), Input::Servers(three_servers()));
        let servers = order(&list);
        assert_eq!(list.route_to_leader(at(0), false), LeaderRoute { shortcut: None, needs_lookup: true });
        list.step(at(0), Input::Leader(Some(servers[2])));
        (list, servers)
    }

    #[test]
    fn the_leader_is_preferred_until_it_fails_or_is_replaced() {
        let (mut list, servers) = list_with_leader();
        let mut shortcut_after = |ms, input| {
            list.step(at(ms), input);
            list.route_to_leader(at(ms), true).shortcut
        };

        assert_eq!(shortcut_after(0, Input::Responded(servers[2])), Some(servers[2]));
        assert_eq!(shortcut_after(0, Input::Failed(servers[2])), None);
        assert_eq!(shortcut_after(120_000, Input::Recovered(servers[2])), None, "a failed leader needs a new lookup");
        assert_eq!(shortcut_after(120_000, Input::Leader(Some(servers[1]))), Some(servers[1]));
        assert_eq!(shortcut_after(120_000, Input::Leader(Some(servers[0]))), None);
        assert_eq!(shortcut_after(120_000, Input::Leader(Some(server_address(9)))), None);
    }

    #[test]
    fn a_leader_with_request_limits_is_not_preferred() {
        let (mut list, _) = list_with_leader();
        let limited = three_servers().into_iter().map(|server| CandidateServer { may_limit_requests: true, ..server });
        list.step(at(0), Input::Servers(limited.collect()));

        assert_eq!(list.route_to_leader(at(0), true).shortcut, None);
    }

    #[test]
    fn a_write_goes_to_the_leader_only_if_that_has_just_responded() {
        let (mut list, servers) = list_with_leader();
        let direct = Some(servers[2]);
        let indirect = None;

        assert_eq!(list.route_to_leader(at(900), false), LeaderRoute { shortcut: direct, needs_lookup: false });
        assert_eq!(list.route_to_leader(at(1_100), true), LeaderRoute { shortcut: direct, needs_lookup: false });
        assert_eq!(list.route_to_leader(at(1_100), false), LeaderRoute { shortcut: indirect, needs_lookup: true });
        list.step(at(1_200), Input::Responded(servers[0]));
        assert_eq!(list.route_to_leader(at(1_200), false), LeaderRoute { shortcut: indirect, needs_lookup: false });
        list.step(at(11_000), Input::Responded(servers[2]));
        assert_eq!(list.route_to_leader(at(11_100), false), LeaderRoute { shortcut: direct, needs_lookup: true });
    }

    #[test]
    fn a_single_server_needs_no_lookup() {
        let mut list = ServerList::new(1);
        list.step(at(0), Input::Servers(three_servers()[..1].to_vec()));
        assert!(!list.route_to_leader(at(0), false).needs_lookup);
    }

    #[test]
    fn failed_servers_are_retried_in_the_order_in_which_they_failed() {
        let mut list = ServerList::new(1);
        list.step(Instant::START, Input::Servers(three_servers()));
        let before = order(&list);
        for address in &before {
            list.step(Instant::START, Input::Failed(*address));
        }
        assert_eq!(order(&list), before);
    }

    #[test]
    fn the_server_list_is_updated_when_gossip_reports_a_failed_or_departed_server() {
        let mut list = ServerList::new(1);
        list.step(Instant::START, Input::Servers(three_servers()));
        let first = order(&list)[0];
        let mut servers = three_servers();
        let silent = servers.iter_mut().find(|known| known.server.address == first).expect("it is one of them");
        silent.server.presence = GossipPresence::Failed;

        let outputs = list.step(Instant::START, Input::Servers(servers.clone()));
        assert_eq!(outputs, [Output::Gone(first)]);
        assert_eq!((order(&list)[2], list.alive_count(), list.is_alive(first)), (first, 2, false));

        servers.retain(|known| known.server.address != first);
        assert_eq!(list.step(Instant::START, Input::Servers(servers)), []);
        assert_eq!(order(&list).len(), 2);
    }

    #[test]
    fn servers_with_the_most_common_cluster_id_are_tried_first() {
        let mut list = ServerList::new(1);
        let mut servers = three_servers();
        servers.push(server_candidate(4, GossipPresence::Alive, Some(9)));
        servers.push(server_candidate(5, GossipPresence::Alive, None));
        let appeared = list.step(Instant::START, Input::Servers(servers));
        assert_eq!(appeared.len(), 3, "{appeared:?}");
        let last: std::collections::BTreeSet<_> = order(&list).into_iter().skip(3).collect();
        assert_eq!(last, [server_address(4), server_address(5)].into());
    }
}
