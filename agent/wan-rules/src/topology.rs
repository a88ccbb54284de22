//! Decides which connections two datacenters need.
//!
//! They keep two connections, between different servers where they have several. One connection then survives the loss
//! of any server, and idle traffic does not grow with the number of servers. The other servers use those connections
//! through their siblings. Every server may dial, because either side may be behind NAT, but they take turns.
//!
//! An unreachable datacenter is *watched* by two servers of the whole federation. They look for it often, and the pool
//! tells the others of its return.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_core::fnv;
use agent_core::split_mix::mix_bits;

use super::Server;
use super::pool::{Pool, Status};

/// The number of servers on each side that hold a connection.
const REDUNDANCY: usize = 2;

/// How much longer each local server waits than the previous one before it dials, while there is no route and
/// otherwise.
const URGENT_TURN: Duration = Duration::from_millis(250);
const TURN: Duration = Duration::from_secs(1);

/// The further delay for the datacenter with the greater name.
const SECOND_SIDE_DELAY: Duration = Duration::from_secs(3);

/// The further delay for a connection that is not the best possible addition.
const SECOND_CHOICE_DELAY: Duration = Duration::from_secs(6);

/// The time between handshakes at which they take a third of an uplink of 64 kbit/s.
const HANDSHAKE_SPACING: Duration = Duration::from_secs(2);

/// How many datacenters may dial the same one at once.
const SIMULTANEOUS_DIALERS_MAX: usize = 3;

/// A connection between a local and a remote server.
type Link = (Arc<str>, Arc<str>);

/// Why and when this server dials an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DialNeed {
    /// Whether the datacenter is unreachable. Otherwise the connection would only add a shorter or a second route.
    pub is_urgent: bool,
    /// Whether the datacenter is unreachable, and this server is one of those that watch it.
    pub is_watcher: bool,
    /// How long to wait for another server to open the connection.
    pub delay: Duration,
    /// The generation of the server at the address, or zero. A server that has restarted is worth another attempt.
    pub life: u64,
}

#[derive(Clone, Debug)]
struct RemoteServer {
    server: Server,
    is_reachable: bool,
    /// The servers of its own datacenter that it is connected to.
    siblings: BTreeSet<Arc<str>>,
}

/// The connections between the local datacenter and one other, as this server sees them.
#[derive(Clone, Debug)]
pub struct DatacenterLinks {
    me: Arc<str>,
    /// This server, and the siblings that it is connected to.
    local: BTreeSet<Arc<str>>,
    /// The remote servers that have not left.
    remote: Vec<RemoteServer>,
    /// The connections, in an order on which both sides agree.
    links: Vec<Link>,
    has_smaller_name: bool,
    /// A hash of the names of both datacenters.
    pair_hash: u64,
    is_watcher: bool,
}

/// Counts the different servers at the ends of `links`, up to [`REDUNDANCY`] on each side.
fn coverage<'a>(links: impl IntoIterator<Item = &'a Link>) -> usize {
    let (local, remote): (BTreeSet<_>, BTreeSet<_>) = links.into_iter().map(|(local, remote)| (local, remote)).unzip();
    local.len().min(REDUNDANCY) + remote.len().min(REDUNDANCY)
}

/// Whether this server watches a datacenter. The watchers are among its last neighbors, because those can reach it, or
/// it can reach them. If none of them is known and reachable, they are among all reachable servers.
fn is_watcher(pool: &mut Pool, datacenter: &str, servers: &[RemoteServer]) -> bool {
    let me = Arc::clone(&pool.me().name);
    let mut candidates: BTreeSet<_> =
        servers.iter().flat_map(|remote| pool.directory().neighbors(&remote.server.name)).collect();
    candidates.retain(|name| *name == me || pool.has_route(name));
    if candidates.is_empty() {
        candidates = pool.members().map(|(server, _)| Arc::clone(&server.name)).collect();
        candidates.retain(|name| pool.has_route(name));
        candidates.insert(Arc::clone(&me));
    }
    let rank = |name: &str| mix_bits(fnv::hash(name.bytes().chain(datacenter.bytes())));
    candidates.contains(&me) && candidates.iter().filter(|name| rank(name) < rank(&me)).count() < REDUNDANCY
}

impl DatacenterLinks {
    /// Reads the connections to `datacenter` from the pool.
    pub fn of(pool: &mut Pool, datacenter: &str) -> DatacenterLinks {
        let Server { name: me, datacenter: own, .. } = pool.me().clone();
        let members =
            pool.members().filter(|(server, status)| *server.datacenter == *datacenter && *status != Status::Left);
        let servers: Vec<Server> = members.map(|(server, _)| server.clone()).collect();
        let describe = |server: Server| RemoteServer {
            is_reachable: pool.has_route(&server.name),
            siblings: pool.directory().neighbors_in(&server.name, datacenter),
            server,
        };
        let remote: Vec<RemoteServer> = servers.into_iter().map(describe).collect();
        let is_watcher = !remote.iter().any(|remote| remote.is_reachable) && is_watcher(pool, datacenter, &remote);
        let neighbors_in = |of: &str, datacenter: &str| pool.directory().neighbors_in(of, datacenter);
        let mut local = neighbors_in(&me, &own);
        local.insert(Arc::clone(&me));
        let links_of = |from: &Arc<str>| std::iter::repeat(Arc::clone(from)).zip(neighbors_in(from, datacenter));
        let (mut links, has_smaller_name): (Vec<Link>, _) =
            (local.iter().flat_map(links_of).collect(), *own < *datacenter);
        if !has_smaller_name {
            links.compact_sort_by(|one, other| one.1.cmp(&other.1));
        }
        let pair_hash = mix_bits(fnv::hash(own.bytes()) ^ fnv::hash(datacenter.bytes()));
        DatacenterLinks { me, local, remote, links, has_smaller_name, pair_hash, is_watcher }
    }

    /// How long this pair of datacenters waits before it connects, so that the handshakes of all `datacenters` with one
    /// that has just returned do not fill its uplink. Both sides get the same time.
    pub fn turn_among(&self, datacenters: usize) -> Duration {
        let turns = u32::try_from(datacenters.saturating_sub(SIMULTANEOUS_DIALERS_MAX)).unwrap_or(u32::MAX);
        HANDSHAKE_SPACING * turns / 1_000 * (self.pair_hash % 1_000) as u32
    }

    /// Whether any connection leads straight to the other datacenter.
    pub fn is_direct(&self) -> bool {
        !self.links.is_empty()
    }

    /// The advertised addresses of the remote servers.
    pub fn addresses(&self) -> impl Iterator<Item = String> {
        self.remote.iter().map(|remote| remote.server.address.to_string())
    }

    /// Whether this server should dial `address`, at which the server `last_seen` has responded before.
    pub fn need(&self, address: &str, last_seen: Option<&str>) -> Option<DialNeed> {
        let address = address.parse().ok();
        let at_address = self
            .remote
            .iter()
            .filter(|remote| Some(remote.server.address) == address || Some(&*remote.server.name) == last_seen);
        let target = at_address.max_by_key(|remote| remote.is_reachable);
        let life = target.map_or(0, |remote| remote.server.life);
        let turn = self.local.iter().zip(0..).find(|(name, _)| **name == self.me)?.1;
        let reachable = self.remote.iter().filter(|remote| remote.is_reachable).count();
        if reachable == 0 {
            return Some(DialNeed { is_urgent: true, is_watcher: self.is_watcher, delay: URGENT_TURN * turn, life });
        }
        // An address without a known server may lead to a server that already has a connection.
        let name = target.map(|remote| &remote.server.name).or(self.links.first().map(|(_, remote)| remote));
        let added = (Arc::clone(&self.me), name.cloned().unwrap_or_default());
        let before = coverage(&self.links);
        let after = coverage(self.links.iter().chain([&added]));
        let is_cut_off = target.is_some_and(|remote| !remote.is_reachable);
        let is_best =
            !is_cut_off && (before == 0 || after >= self.local.len().min(REDUNDANCY) + reachable.min(REDUNDANCY));
        let delay = TURN * (turn + 1)
            + SECOND_SIDE_DELAY * u32::from(!self.has_smaller_name)
            + SECOND_CHOICE_DELAY * u32::from(!is_best);
        (after > before || is_cut_off).then_some(DialNeed { is_urgent: false, is_watcher: false, delay, life })
    }

    /// Whether the two datacenters can do without this server's connection to the server `name`.
    pub fn is_surplus(&self, name: &str) -> bool {
        let pairs = self.links.iter().flat_map(|one| self.links.iter().map(move |other| [one, other]));
        let Some(kept) = pairs.min_by_key(|pair| std::cmp::Reverse(coverage(*pair))) else { return false };
        let Some(target) = self.remote.iter().find(|remote| *remote.server.name == *name) else { return false };
        let stays_reachable = kept.iter().any(|(_, remote)| **remote == *name || target.siblings.contains(remote));
        stays_reachable && !kept.iter().any(|(local, remote)| *local == self.me && **remote == *name)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use agent_core::Instant;
    use foca::Member;

    use super::*;
    use crate::{ConnectionList, Input, PoolUpdates, datacenter_of};

    const SERVERS: [&str; 7] = ["1.a", "2.a", "3.a", "4.b", "5.b", "6.b", "7.relay"];

    pub(crate) fn address_of(name: &str) -> String {
        format!("10.0.0.{}:8302", &name[..1])
    }

    /// The view of the server `me`. Each of `links` has the numbers of two servers, and siblings are connected.
    pub(crate) fn view(me: &str, links: &[&str]) -> DatacenterLinks {
        let server = |name: &str| Server {
            name: name.into(),
            life: 1,
            datacenter: datacenter_of(name).into(),
            id: name.into(),
            address: address_of(name).parse().unwrap(),
            leaves: false,
            tags: Arc::default(),
        };
        let list = |of: &str| {
            let is_linked = |to: &str| {
                datacenter_of(of) == datacenter_of(to)
                    || links.iter().any(|link| link.contains(&of[..1]) && link.contains(&to[..1]))
            };
            let links = SERVERS.into_iter().filter(|to| *to != of && is_linked(to)).map(|to| (to.into(), 1)).collect();
            ConnectionList { of: of.into(), version: 1, links }
        };
        let mut pool = Pool::new(server(me), 0);
        let updates = PoolUpdates {
            members: SERVERS.map(server).map(Member::alive).into(),
            notices: SERVERS.map(list).into(),
            ..PoolUpdates::default()
        };
        for input in [Input::Exchange(updates), Input::Links(list(me).links)] {
            pool.step(Instant::START, input, &|_| false).1.unwrap();
        }
        DatacenterLinks::of(&mut pool, if datacenter_of(me) == "a" { "b" } else { "a" })
    }

    #[test]
    fn servers_dial_until_no_single_server_holds_all_connections() {
        let need = |me, to, links: &[&str]| view(me, links).need(&address_of(to), None);
        assert!(need("1.a", "4.b", &[]).unwrap().is_urgent);
        assert!(!need("1.a", "4.b", &["17", "47"]).unwrap().is_urgent);
        assert!(need("2.a", "5.b", &["14"]).unwrap().delay < need("1.a", "5.b", &["14"]).unwrap().delay);
        assert!(need("2.a", "4.b", &["14", "15"]).is_some());
        assert_eq!(need("3.a", "6.b", &["14", "25"]), None);
    }

    #[test]
    fn both_sides_keep_the_same_two_connections() {
        let links = ["15", "16", "24", "25", "26", "34", "35", "36"];
        let name = |number| SERVERS.into_iter().find(|name| name.starts_with(number)).unwrap();
        for (here, there) in [(0, 1), (1, 0)] {
            let kept = links
                .into_iter()
                .filter(|&link| !view(name(&link[here..=here]), &links).is_surplus(name(&link[there..=there])));
            assert_eq!(kept.collect::<Vec<_>>(), ["15", "24"]);
        }
    }
}
