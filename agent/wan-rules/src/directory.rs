//! The graph of WAN connections, and the lowest-latency routes from one server to all others.

mod relay;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub(super) use relay::RelayDuties;

use super::datacenter_of;

/// The maximum number of hops in a route. It allows for three relaying datacenters, each with a hop between two of its
/// servers.
pub const ROUTE_HOPS_MAX: usize = 9;

/// A cost added to each hop's round-trip time, in microseconds. Smaller changes of a round trip are not announced, so a
/// relay that seems to save less may save nothing.
const HOP_COST_US: u64 = super::own_links::NOTABLE_CHANGE_MIN_US as u64;

/// The maximum number of servers, in the directory and in one server's connection list.
pub const SERVERS_MAX: usize = 4_096;

/// The size below which the directory is not worth compacting.
const COMPACTION_SIZE_MIN: usize = 4 * NEWEST_SERVERS_KEPT;

/// How many of the newest servers a compaction keeps, because a connection list can arrive before its member does.
const NEWEST_SERVERS_KEPT: usize = 128;

/// How many changes of a connection list are remembered. A neighbor that has missed more gets the whole list.
const REMEMBERED_CHANGES_MAX: usize = 32;

/// The list of one server's WAN connections. Each server announces its own list to the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionList {
    /// The name of the server whose connections are listed.
    pub of: Arc<str>,
    /// The version of the list. A list replaces the same server's lists with lower versions.
    pub version: u64,
    /// The connected servers, each with its round-trip time in microseconds.
    pub links: BTreeMap<Arc<str>, u32>,
}

/// The changes that bring a connection list to `version` from any version since `base`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ListChange {
    pub of: Arc<str>,
    /// Zero if `links` is the whole list.
    pub base: u64,
    pub version: u64,
    /// The new round-trip times in microseconds; `None` for a connection that has ended.
    pub links: BTreeMap<Arc<str>, Option<u32>>,
}

impl From<ConnectionList> for ListChange {
    fn from(ConnectionList { of, version, links }: ConnectionList) -> ListChange {
        ListChange {
            of,
            base: 0,
            version,
            links: links.into_iter().map(|(name, rtt_us)| (name, Some(rtt_us))).collect(),
        }
    }
}

/// The effect of a [`ListChange`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ChangeOutcome {
    /// The list has changed, and no longer has these servers.
    Stored(Vec<Arc<str>>),
    /// A list at least as new is known, or the directory is full.
    Ignored,
    /// The known list is older than the change's base.
    LacksBase,
}

/// A route to a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WanRoute {
    /// The servers on the route, with the destination last.
    pub through: Vec<Arc<str>>,
    /// The total round-trip time, in microseconds.
    pub rtt_us: u64,
}

/// A position in [`ConnectionDirectory::servers`].
type ServerSlot = u32;

#[derive(Clone, Debug, Default)]
struct Vertex {
    name: Arc<str>,
    name_hash: u64,
    /// The version of the server's latest connection list; zero if the server appears only in the lists of other
    /// servers.
    version: u64,
    links: BTreeMap<ServerSlot, u32>,
    /// The links that have changed after the version `changes_since`, each with the version that has the change.
    changes: VecDeque<(u64, ServerSlot)>,
    changes_since: u64,
}

/// The latest connection list of every server. Together, the lists form the graph of WAN connections.
#[derive(Clone, Debug, Default)]
pub struct ConnectionDirectory {
    slots: BTreeMap<Arc<str>, ServerSlot>,
    servers: Vec<Vertex>,
    /// The number of servers that the last compaction has left.
    compacted_size: usize,
}

/// The best routes from one server, indexed by the destination's position in the directory. They are valid until the
/// directory changes.
#[derive(Clone, Debug, Default)]
pub struct WanRoutes(Vec<Option<CompactRoute>>);

#[derive(Clone, Copy, Debug)]
struct CompactRoute {
    rtt_us: u64,
    /// The number of elements of `through` that are in use.
    hops: usize,
    through: [ServerSlot; ROUTE_HOPS_MAX],
}

impl ConnectionDirectory {
    /// Stores a server's connection list unless a newer list of that server is known. Returns whether the directory
    /// changed.
    pub fn store_connection_list(&mut self, notice: ConnectionList) -> bool {
        matches!(self.store_change(notice.into()), ChangeOutcome::Stored(_))
    }

    pub(super) fn store_change(&mut self, ListChange { of, base, version, links }: ListChange) -> ChangeOutcome {
        let Some(slot) = self.find_or_assign_slot(&of).filter(|_| links.len() <= SERVERS_MAX) else {
            return ChangeOutcome::Ignored;
        };
        let known = &self.servers[slot as usize];
        if version <= known.version {
            return ChangeOutcome::Ignored;
        }
        if known.version < base {
            return ChangeOutcome::LacksBase;
        }
        let links: BTreeMap<_, _> =
            links.iter().filter_map(|(name, rtt_us)| Some((self.find_or_assign_slot(name)?, *rtt_us))).collect();
        let known = &mut self.servers[slot as usize];
        let is_lost = |to: &ServerSlot| links.get(to).map_or(base == 0, Option::is_none);
        let lost: Vec<ServerSlot> = known.links.extract_if(.., |to, _| is_lost(to)).map(|(to, _)| to).collect();
        known.links.extend(links.iter().filter_map(|(to, rtt_us)| Some((*to, (*rtt_us)?))));
        known.version = version;
        if base == 0 {
            // The versions in between are unknown, so a later change can build only on this one.
            (known.changes, known.changes_since) = (VecDeque::new(), version);
        } else {
            known.changes.retain(|(_, to)| !links.contains_key(to));
            known.changes.extend(links.keys().map(|to| (version, *to)));
            let excess = known.changes.len().saturating_sub(REMEMBERED_CHANGES_MAX);
            known.changes_since = known.changes.drain(..excess).next_back().map_or(known.changes_since, |(at, _)| at);
        }
        ChangeOutcome::Stored(lost.into_iter().map(|slot| self.name(slot)).collect())
    }

    /// Returns what a server with the version `base` of a list lacks. That is the whole list if `base` is too old.
    pub(super) fn change_since(&self, of: &str, base: u64) -> Option<ListChange> {
        let known = &self.servers[*self.slots.get(of)? as usize];
        if base < known.changes_since.max(1) {
            return Some(self.connection_list_of(known).into());
        }
        let changed = known.changes.iter().filter(|(version, _)| *version > base);
        let links = changed.map(|(_, to)| (self.name(*to), known.links.get(to).copied())).collect();
        Some(ListChange { of: Arc::clone(&known.name), base, version: known.version, links })
    }

    /// The names and versions of the connection lists.
    pub(super) fn list_versions(&self) -> impl Iterator<Item = (&Arc<str>, u64)> {
        self.servers.iter().filter(|server| server.version > 0).map(|server| (&server.name, server.version))
    }

    /// The version of a server's connection list, if it has announced one.
    pub(super) fn list_version(&self, of: &str) -> Option<u64> {
        Some(self.servers[*self.slots.get(of)? as usize].version).filter(|version| *version > 0)
    }

    /// Returns one server's connection list.
    pub fn connection_list(&self, of: &str) -> Option<ConnectionList> {
        Some(self.connection_list_of(&self.servers[*self.slots.get(of)? as usize]))
    }

    fn connection_list_of(&self, Vertex { name, version, links, .. }: &Vertex) -> ConnectionList {
        let links = links.iter().map(|(slot, rtt_us)| (self.name(*slot), *rtt_us));
        ConnectionList { of: Arc::clone(name), version: *version, links: links.collect() }
    }

    /// Whether there is no room for another server.
    pub(super) fn is_full(&self) -> bool {
        self.servers.len() >= SERVERS_MAX
    }

    /// Whether the directory has doubled since its last compaction, or may be full of departed servers.
    pub(super) fn needs_compaction(&self) -> bool {
        self.servers.len() >= (2 * self.compacted_size).clamp(COMPACTION_SIZE_MIN, SERVERS_MAX)
    }

    /// Forgets the servers that are not new, in `members` or in the list of one. This invalidates all routes.
    pub(super) fn compact(&mut self, members: &BTreeSet<&str>) {
        let old = std::mem::take(self);
        let (older, newest) = old.servers.split_at(old.servers.len().saturating_sub(NEWEST_SERVERS_KEPT));
        let kept = older.iter().filter(|server| members.contains(&*server.name)).chain(newest);
        let listed: BTreeSet<_> = kept.clone().flat_map(|server| server.links.keys()).collect();
        for server in kept.chain(listed.into_iter().map(|slot| &old.servers[*slot as usize])) {
            self.store_connection_list(old.connection_list_of(server));
        }
        self.compacted_size = self.servers.len();
    }

    /// Finds or assigns a server's slot; `None` if the directory is full.
    fn find_or_assign_slot(&mut self, name: &Arc<str>) -> Option<ServerSlot> {
        if let Some(slot) = self.slots.get(name) {
            return Some(*slot);
        }
        let slot = ServerSlot::try_from(self.servers.len()).ok().filter(|_| self.servers.len() < SERVERS_MAX)?;
        self.slots.insert(Arc::clone(name), slot);
        self.servers.push(Vertex {
            name: Arc::clone(name),
            name_hash: agent_core::fnv::hash(name.bytes()),
            ..Vertex::default()
        });
        Some(slot)
    }

    fn name(&self, slot: ServerSlot) -> Arc<str> {
        Arc::clone(&self.servers[slot as usize].name)
    }

    /// The servers in the connection list of the server `of`.
    pub fn neighbors(&self, of: &str) -> BTreeSet<Arc<str>> {
        let links = self.slots.get(of).into_iter().flat_map(|slot| self.servers[*slot as usize].links.keys());
        links.map(|slot| self.name(*slot)).collect()
    }

    /// The servers of `datacenter` in the connection list of the server `of`.
    pub fn neighbors_in(&self, of: &str, datacenter: &str) -> BTreeSet<Arc<str>> {
        let links = self.slots.get(of).into_iter().flat_map(|slot| self.servers[*slot as usize].links.keys());
        let names = links.map(|slot| &self.servers[*slot as usize].name);
        names.filter(|name| name.ends_with(datacenter) && datacenter_of(name) == datacenter).cloned().collect()
    }

    /// Whether both servers report a connection to each other.
    pub fn are_connected(&self, one: &str, other: &str) -> bool {
        let lists = |from: &ServerSlot, to| self.servers[*from as usize].links.contains_key(to);
        self.slots
            .get(one)
            .zip(self.slots.get(other))
            .is_some_and(|(one, other)| lists(one, other) && lists(other, one))
    }

    /// Iterates over the latest connection list of each server that has announced one.
    #[cfg(test)]
    pub(super) fn connection_lists(&self) -> impl Iterator<Item = ConnectionList> {
        self.servers.iter().filter(|server| server.version > 0).map(|server| self.connection_list_of(server))
    }

    /// Returns the connections over which a route from this server (`me`) can continue after it has reached the server
    /// `from`. `relays` names the servers that may forward traffic for others.
    ///
    /// This server can use all of its own connections. A relay can use the connections that both ends report. A route
    /// cannot continue from any other server.
    fn usable_links(
        &self,
        me: ServerSlot,
        from: ServerSlot,
        relays: &BTreeSet<&str>,
        is_wanted: impl Fn(ServerSlot, u32) -> bool,
    ) -> impl Iterator<Item = (ServerSlot, u32)> {
        let server = &self.servers[from as usize];
        let is_relay = relays.contains(&*server.name);
        let links =
            server.links.iter().map(|(to, rtt_us)| (*to, *rtt_us)).filter(move |(to, rtt_us)| is_wanted(*to, *rtt_us));
        links.filter(move |(to, _)| from == me || (is_relay && self.servers[*to as usize].links.contains_key(&from)))
    }

    /// Returns the servers that `me` can reach in any number of hops, if only the servers in `relays` forward traffic.
    pub fn reachable_servers(&self, me: &str, relays: &BTreeSet<&str>) -> BTreeSet<Arc<str>> {
        let Some(&me) = self.slots.get(me) else { return BTreeSet::new() };
        let is_reached = vec![Cell::new(false); self.servers.len()];
        let mut pending = vec![me];
        is_reached[me as usize].set(true);
        while let Some(from) = pending.pop() {
            for (to, _) in self.usable_links(me, from, relays, |to, _| !is_reached[to as usize].get()) {
                is_reached[to as usize].set(true);
                pending.push(to);
            }
        }
        let servers = self.servers.iter().zip(is_reached).filter(|(_, is_reached)| is_reached.get());
        servers.map(|(server, _)| Arc::clone(&server.name)).collect()
    }

    /// The best route from `me` through `relays` to every server within [`ROUTE_HOPS_MAX`] hops.
    pub fn routes(&self, me: &str, relays: &BTreeSet<&str>) -> WanRoutes {
        let mut routes: Vec<Option<CompactRoute>> = vec![None; self.servers.len()];
        let Some(&me) = self.slots.get(me) else { return WanRoutes(routes) };
        routes[me as usize] = Some(CompactRoute { rtt_us: 0, hops: 0, through: [0; ROUTE_HOPS_MAX] });
        let mut reached = vec![me];
        let best = Cell::from_mut(&mut routes[..]).as_slice_of_cells();
        for hops in 0..ROUTE_HOPS_MAX {
            // Extend copies of the previous round's routes, so that each round adds exactly one hop.
            let frontier: Vec<_> =
                reached.drain(..).filter_map(|from| Some((from, best[from as usize].get()?))).collect();
            for (from, route) in frontier {
                let total_us = |rtt_us| route.rtt_us + u64::from(rtt_us) + HOP_COST_US;
                let is_shorter = |to: ServerSlot, rtt_us| {
                    best[to as usize].get().is_none_or(|known| total_us(rtt_us) < known.rtt_us)
                };
                for (to, rtt_us) in self.usable_links(me, from, relays, is_shorter) {
                    let mut through = route.through;
                    through[hops] = to;
                    best[to as usize].set(Some(CompactRoute { rtt_us: total_us(rtt_us), hops: hops + 1, through }));
                    reached.push(to);
                }
            }
        }
        routes[me as usize] = None;
        WanRoutes(routes)
    }

    /// Whether there is a route to a server.
    pub(super) fn has_route(&self, routes: &WanRoutes, to: &str) -> bool {
        self.slots.get(to).and_then(|slot| routes.0.get(*slot as usize)).is_some_and(Option::is_some)
    }

    /// Looks up the route to one server.
    pub fn route(&self, routes: &WanRoutes, to: &str) -> Option<WanRoute> {
        let route = routes.0.get(*self.slots.get(to)? as usize)?.as_ref()?;
        let through = route.through[..route.hops].iter().map(|slot| self.name(*slot));
        Some(WanRoute { through: through.collect(), rtt_us: route.rtt_us })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection_list(of: &str, version: u64, links: &[(&str, u32)]) -> ConnectionList {
        let links = links.iter().map(|(name, rtt_ms)| (Arc::from(*name), rtt_ms * 1_000)).collect();
        ConnectionList { of: of.into(), version, links }
    }

    /// Returns a directory in which datacenter `a` is the hub, and only one server of `b` is connected to the hub.
    fn directory_with_hub() -> ConnectionDirectory {
        let mut directory = ConnectionDirectory::default();
        for notice in [
            connection_list("b1", 1, &[("b2", 1)]),
            connection_list("b2", 1, &[("b1", 1), ("a1", 100)]),
            connection_list("a1", 1, &[("b2", 100), ("a2", 1), ("c1", 200)]),
            connection_list("a2", 1, &[("a1", 1), ("c1", 50)]),
            connection_list("c1", 1, &[("a1", 200), ("a2", 50)]),
        ] {
            assert!(directory.store_connection_list(notice));
        }
        directory
    }

    /// Returns the names on the route from server `b1` to server `c1` (see `directory_with_hub`), separated by spaces.
    fn route(directory: &ConnectionDirectory, relays: &str) -> Option<String> {
        let relays = relays.split(' ').collect();
        let route = directory.route(&directory.routes("b1", &relays), "c1");
        assert_eq!(route.is_some(), directory.reachable_servers("b1", &relays).contains("c1"));
        route.map(|route| route.through.join(" "))
    }

    #[test]
    fn a_change_applies_to_every_version_since_its_base() {
        let mut origin = ConnectionDirectory::default();
        origin.store_connection_list(connection_list("a", 1, &[("b", 1)]));
        let mut copies = vec![origin.clone()];
        for version in 2..60 {
            let links = [
                (format!("s{}", version % 40).into(), Some(version as u32)),
                ("b".into(), (version % 2 == 1).then_some(1)),
            ];
            origin.store_change(ListChange { of: "a".into(), base: version - 1, version, links: links.into() });
            copies.push(origin.clone());
        }
        for (base, (version, copy)) in (1..60).flat_map(|base| (1..59).zip(&copies).map(move |copy| (base, copy))) {
            let mut copy = copy.clone();
            let change = origin.change_since("a", base).unwrap();
            match copy.store_change(change.clone()) {
                ChangeOutcome::LacksBase => assert!(version < change.base),
                _ => assert_eq!(copy.connection_list("a"), origin.connection_list("a"), "{base} {version}"),
            }
        }
        assert_eq!([58, 2].map(|base| origin.change_since("a", base).unwrap().links.len()), [2, 41]);
    }

    #[test]
    fn a_relay_is_used_only_if_it_saves_more_than_the_cost_of_a_hop() {
        for (direct_ms, expected) in [(21, "c1"), (23, "a1 c1")] {
            let mut directory = ConnectionDirectory::default();
            directory.store_connection_list(connection_list("b1", 1, &[("a1", 1), ("c1", direct_ms)]));
            directory.store_connection_list(connection_list("a1", 1, &[("b1", 1), ("c1", 1)]));
            directory.store_connection_list(connection_list("c1", 1, &[("a1", 1), ("b1", direct_ms)]));
            assert_eq!(route(&directory, "a1").as_deref(), Some(expected));
        }
    }

    #[test]
    fn a_compaction_keeps_members_and_the_lists_that_may_precede_their_member() {
        let mut directory = ConnectionDirectory::default();
        for number in 0..COMPACTION_SIZE_MIN {
            directory.store_connection_list(connection_list(&format!("s{number}"), 1, &[]));
        }
        directory.compact(&["s0"].into());
        let newest = format!("s{}", COMPACTION_SIZE_MIN - 1);
        assert_eq!(["s0", "s1", &newest].map(|name| directory.list_version(name)), [Some(1), None, Some(1)]);
    }

    #[test]
    fn routing_selects_the_fastest_path_through_live_relays() {
        let mut directory = directory_with_hub();
        assert_eq!(route(&directory, "b2 a1 a2").as_deref(), Some("b2 a1 a2 c1"));
        assert_eq!(route(&directory, "b2 a1").as_deref(), Some("b2 a1 c1"));
        assert_eq!(route(&directory, "b2 a2"), None);
        // Only `c1` reports that its connection to `a1` is closed, which is enough to remove the route.
        assert!(directory.store_connection_list(connection_list("c1", 2, &[("a2", 50)])));
        assert!(
            !directory.store_connection_list(connection_list("c1", 1, &[("a1", 200), ("a2", 50)])),
            "the notice is older"
        );
        assert_eq!(route(&directory, "b2 a1"), None);
    }
}
