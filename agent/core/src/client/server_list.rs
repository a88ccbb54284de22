//! The order in which a client agent tries the servers.
//!
//! Servers are discovered by gossip. Each client shuffles its server list independently, which spreads the load without
//! coordination. An unresponsive server moves to the end of the list and stays there until the next rebalance. This
//! module sends no requests; the `agent-cluster` crate does that.
//!
//! A request that needs the leader goes there first, which saves a round trip. The leader's address is only a hint,
//! because any server passes such a request on.

use std::net::SocketAddr;
use std::time::Duration;

use agent_compat::sort::CompactSort;

use crate::Instant;
use crate::leader::autopilot::CandidateServer;
use crate::leader::reconcile::GossipPresence;
use crate::level::{self, Level};
use crate::split_mix::mix_bits;

/// How long an unresponsive server stays at the end of the list. This is also the interval at which clients rebalance,
/// that is, return to servers that have recovered. Consul's rebalance interval is at least 2 minutes.
pub(crate) const REBALANCE_INTERVAL: Duration = Duration::from_secs(120);

/// The minimum time between two lookups of the leader. Only a request that needs the leader causes one.
const LEADER_LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

/// An event that affects the server list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The servers of the local datacenter, as known to gossip.
    Servers(Vec<CandidateServer>),
    /// This server was unreachable or could not handle a request.
    Failed(SocketAddr),
    /// A server has named this leader, or none.
    Leader(Option<SocketAddr>),
    /// Time has passed.
    Tick,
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
    leader: Option<SocketAddr>,
    next_leader_lookup: Instant,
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
    /// The highest feature level that the server supports.
    level: Level,
    /// The server's sort key in this client's order.
    place: u64,
}

impl Entry {
    /// The sort key. Alive servers come first. Ties go to servers that have the most common cluster ID, and then to
    /// servers that have not failed.
    fn rank(&self) -> (bool, bool, bool, u64, SocketAddr) {
        let Entry { address, is_alive, is_in_largest_cluster, has_failed, level: _, place } = self;
        (!is_alive, !is_in_largest_cluster, *has_failed, *place, *address)
    }
}

impl ServerList {
    /// Creates an empty list. `seed` makes its order differ from that of other clients.
    pub fn new(seed: u64) -> ServerList {
        ServerList { seed, order: Vec::new(), rebalance_at: None, leader: None, next_leader_lookup: Instant::START }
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
                self.leader = leader;
                Vec::new()
            }
            Input::Tick => {
                if self.rebalance_at.is_some_and(|at| at <= now) {
                    self.rebalance_at = None;
                    self.order.iter_mut().for_each(|entry| entry.has_failed = false);
                    self.sort();
                }
                Vec::new()
            }
        }
    }

    /// Returns the time of the next step and the reason for it.
    pub fn deadline(&self) -> Option<(Instant, &'static str)> {
        self.rebalance_at.map(|at| (at, "waiting to retry the servers that failed"))
    }

    /// Returns the servers in the order to try them. Servers that gossip does not report as alive come last.
    pub fn addresses_by_preference(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.order.iter().map(|entry| entry.address)
    }

    /// Returns the leader, if it is in good standing and is not the first server anyway.
    pub fn shortcut_to_leader(&self) -> Option<SocketAddr> {
        let mut usable = self.order.iter().filter(|entry| entry.is_alive && entry.is_in_largest_cluster).skip(1);
        usable.find(|entry| Some(entry.address) == self.leader && !entry.has_failed).map(|entry| entry.address)
    }

    /// Whether a request that needs the leader should cause a lookup now. If so, counts the lookup as started.
    pub fn start_leader_lookup(&mut self, now: Instant) -> bool {
        let is_due = now >= self.next_leader_lookup && self.alive_count() > 1;
        if is_due {
            self.next_leader_lookup = now + LEADER_LOOKUP_INTERVAL;
        }
        is_due
    }

    /// Whether gossip reports this server as alive.
    pub fn is_alive(&self, address: SocketAddr) -> bool {
        self.order.iter().any(|entry| entry.address == address && entry.is_alive)
    }

    /// Whether this server is known to be too old to decode a request that carries a token.
    pub fn is_too_old_for_acl_tokens(&self, address: SocketAddr) -> bool {
        self.order.iter().any(|entry| entry.address == address && entry.level < level::ACLS_LEVEL)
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
                    level: candidate.level,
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
        let (id, name) = (format!("id-{place}"), format!("s{place}"));
        let server = GossipServer { id, name, address: server_address(place), presence };
        CandidateServer { server, expect: 3, bootstrap: false, cluster, level: 1 }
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
    fn a_failed_server_is_tried_last_until_the_next_rebalance() {
        let mut list = ServerList::new(1);
        list.step(Instant::START, Input::Servers(three_servers()));
        let before = order(&list);

        list.step(Instant::START, Input::Failed(before[0]));
        assert_eq!(order(&list), [before[1], before[2], before[0]]);
        // A gossip update does not move the failed server from the end of the list.
        list.step(Instant::START, Input::Servers(three_servers()));
        assert_eq!(order(&list), [before[1], before[2], before[0]]);

        let at = list.deadline().expect("somebody failed").0;
        list.step(at, Input::Tick);
        assert_eq!((order(&list), list.deadline()), (before, None));
    }

    #[test]
    fn the_leader_is_preferred_until_it_fails_or_is_replaced() {
        let mut list = ServerList::new(1);
        list.step(Instant::START, Input::Servers(three_servers()));
        let before = order(&list);
        let mut shortcut_after = |input| {
            list.step(Instant::START, input);
            list.shortcut_to_leader()
        };

        assert_eq!(shortcut_after(Input::Leader(Some(before[2]))), Some(before[2]));
        assert_eq!(shortcut_after(Input::Failed(before[2])), None);
        assert_eq!(shortcut_after(Input::Leader(Some(before[1]))), Some(before[1]));
        assert_eq!(shortcut_after(Input::Leader(Some(before[0]))), None);
        assert_eq!(shortcut_after(Input::Leader(Some(server_address(9)))), None);
    }

    #[test]
    fn the_leader_is_looked_up_rarely_and_only_among_several_servers() {
        let mut list = ServerList::new(1);
        list.step(Instant::START, Input::Servers(three_servers()[..1].to_vec()));
        assert!(!list.start_leader_lookup(Instant::START));

        list.step(Instant::START, Input::Servers(three_servers()));
        let lookups =
            [0, 9, 10, 11].map(|seconds| list.start_leader_lookup(Instant::START + Duration::from_secs(seconds)));
        assert_eq!(lookups, [true, false, true, false]);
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
