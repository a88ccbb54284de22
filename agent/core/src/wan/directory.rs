//! The graph of WAN connections, and the lowest-latency routes from one server to all others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Links that a way has at most: from a server to one of its siblings, on to a hub, to one of the hub's siblings, to the destination.
pub const LINKS_MAX: usize = 4;

/// What each link on a way counts beside its round trip, in microseconds: of two ways that are as quick, the one through fewer servers.
const LINK_COST_US: u64 = 1_000;

/// Links that one server may tell of.
const LINKS_TOLD_MAX: usize = 4_096;

/// Servers that are known at most.
const SERVERS_MAX: usize = 4_096;

/// What a server says of its links. The newest notice counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notice {
    /// The server's name.
    pub of: Arc<str>,
    /// Greater than in all its notices before.
    pub version: u64,
    /// The servers it is linked with, and the round trip to each in microseconds.
    pub links: BTreeMap<Arc<str>, u32>,
}

/// A way to a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WanRoute {
    /// The servers on it, the destination last.
    pub through: Vec<Arc<str>>,
    /// The round trips of its links together, in microseconds.
    pub rtt_us: u64,
}

/// The place of a server among all that were ever named.
type Place = u32;

#[derive(Clone, Debug)]
struct Known {
    name: Arc<str>,
    /// Zero: it has only been named by others.
    version: u64,
    links: BTreeMap<Place, u32>,
}

/// All notices.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    places: BTreeMap<Arc<str>, Place>,
    servers: Vec<Known>,
    /// How often something has changed.
    changes: u64,
}

/// The best ways from one server to all others. They hold for the directory that they were found in.
#[derive(Clone, Debug, Default)]
pub struct WanRoutes(Vec<Option<Found>>);

#[derive(Clone, Copy, Debug)]
struct Found {
    rtt_us: u64,
    /// How many of `through` count.
    links: usize,
    through: [Place; LINKS_MAX],
}

impl Directory {
    /// Takes a notice, unless a newer one is known. Returns whether it is news.
    pub fn learn(&mut self, notice: Notice) -> bool {
        let Notice { of, version, links } = notice;
        let Some(place) = self.place(&of).filter(|_| links.len() <= LINKS_TOLD_MAX) else { return false };
        if version <= self.servers[place as usize].version {
            return false;
        }
        let links = links.iter().filter_map(|(name, rtt_us)| Some((self.place(name)?, *rtt_us))).collect();
        let known = &mut self.servers[place as usize];
        (known.version, known.links) = (version, links);
        self.changes += 1;
        true
    }

    /// The place of a server, a new one if it was never named; `None` when there are too many.
    fn place(&mut self, name: &Arc<str>) -> Option<Place> {
        if let Some(place) = self.places.get(name) {
            return Some(*place);
        }
        let place = Place::try_from(self.servers.len()).ok().filter(|_| self.servers.len() < SERVERS_MAX)?;
        self.places.insert(Arc::clone(name), place);
        self.servers.push(Known { name: Arc::clone(name), version: 0, links: BTreeMap::new() });
        Some(place)
    }

    /// Forgets the links of a server that has gone. What it says after it has come back is newer.
    pub fn forget(&mut self, name: &str) {
        if let Some(place) = self.places.get(name) {
            self.servers[*place as usize].links.clear();
            self.changes += 1;
        }
    }

    /// How often something has changed: ways stay the same while this does.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// All that is known.
    pub fn notices(&self) -> impl Iterator<Item = Notice> {
        let told = self.servers.iter().filter(|server| server.version > 0);
        told.map(|Known { name, version, links }| {
            let links = links.iter().map(|(place, rtt_us)| (Arc::clone(&self.servers[*place as usize].name), *rtt_us));
            Notice { of: Arc::clone(name), version: *version, links: links.collect() }
        })
    }

    /// The best way from `me` to every server that can be reached, without the links in `broken`.
    ///
    /// A link counts when both of its ends tell of it; of our own we know best.
    pub fn ways(&self, me: &str, broken: &BTreeSet<(Arc<str>, Arc<str>)>) -> WanRoutes {
        let mut ways: Vec<Option<Found>> = vec![None; self.servers.len()];
        let Some(me) = self.places.get(me) else { return WanRoutes(ways) };
        let broken: BTreeSet<(Place, Place)> =
            broken.iter().filter_map(|(one, other)| Some((*self.places.get(one)?, *self.places.get(other)?))).collect();
        ways[*me as usize] = Some(Found { rtt_us: 0, links: 0, through: [0; LINKS_MAX] });
        let mut reached = vec![*me];
        for links in 0..LINKS_MAX {
            // Those of this round, so that none is longer than the round.
            let before: Vec<(Place, Found)> =
                reached.iter().filter_map(|from| Some((*from, ways[*from as usize]?))).collect();
            reached.clear();
            for (from, way) in before {
                for (&to, &rtt_us) in &self.servers[from as usize].links {
                    let rtt_us = way.rtt_us + u64::from(rtt_us) + LINK_COST_US;
                    let is_worse = ways[to as usize].is_some_and(|known| known.rtt_us <= rtt_us);
                    let is_there = || from == *me || self.servers[to as usize].links.contains_key(&from);
                    if is_worse || broken.contains(&(from, to)) || !is_there() {
                        continue;
                    }
                    let mut through = way.through;
                    through[links] = to;
                    ways[to as usize] = Some(Found { rtt_us, links: links + 1, through });
                    reached.push(to);
                }
            }
        }
        ways[*me as usize] = None;
        WanRoutes(ways)
    }

    /// One of the ways.
    pub fn way(&self, ways: &WanRoutes, to: &str) -> Option<WanRoute> {
        let found = ways.0.get(*self.places.get(to)? as usize)?.as_ref()?;
        let through = found.through[..found.links].iter().map(|place| Arc::clone(&self.servers[*place as usize].name));
        Some(WanRoute { through: through.collect(), rtt_us: found.rtt_us })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notice(of: &str, version: u64, links: &[(&str, u32)]) -> Notice {
        let links = links.iter().map(|(name, rtt_ms)| (Arc::from(*name), rtt_ms * 1_000)).collect();
        Notice { of: of.into(), version, links }
    }

    /// A spoke with two servers, of which one has a link to the hub; the hub has a link to another spoke.
    fn directory() -> Directory {
        let mut directory = Directory::default();
        for notice in [
            notice("b1", 1, &[("b2", 1)]),
            notice("b2", 1, &[("b1", 1), ("a1", 100)]),
            notice("a1", 1, &[("b2", 100), ("a2", 1), ("c1", 200)]),
            notice("a2", 1, &[("a1", 1), ("c1", 50)]),
            notice("c1", 1, &[("a1", 200), ("a2", 50)]),
        ] {
            assert!(directory.learn(notice));
        }
        directory
    }

    fn way(directory: &Directory, from: &str, to: &str, broken: &[(&str, &str)]) -> Option<String> {
        let broken = broken.iter().map(|(one, other)| (Arc::from(*one), Arc::from(*other))).collect();
        directory.way(&directory.ways(from, &broken), to).map(|way| way.through.join(" "))
    }

    #[test]
    fn ways_lead_through_siblings_and_hubs_and_the_quickest_wins() {
        let mut directory = directory();
        assert_eq!(way(&directory, "b1", "c1", &[]).as_deref(), Some("b2 a1 a2 c1"));
        assert_eq!(way(&directory, "b1", "c1", &[("a1", "a2")]).as_deref(), Some("b2 a1 c1"));
        assert_eq!(way(&directory, "b1", "c1", &[("b2", "a1")]), None);
        // One end says that the link is gone.
        assert!(directory.learn(notice("c1", 2, &[("a2", 50)])));
        assert!(!directory.learn(notice("c1", 1, &[("a1", 200), ("a2", 50)])), "that is older");
        assert_eq!(way(&directory, "b1", "c1", &[("a1", "a2")]), None);
        directory.forget("a2");
        assert_eq!(way(&directory, "b1", "c1", &[]), None);
    }
}
