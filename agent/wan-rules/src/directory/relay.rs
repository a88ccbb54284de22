//! Decides which server passes an update on to which neighbor, so that each server gets it about once.
//!
//! The origin sends an update to all its neighbors. A server two hops away gets it from one of the neighbors that it
//! shares with the origin, chosen by a hash that spreads this duty. All others get it along a spanning tree, as in RFC
//! 9667. So do all servers if the update has no origin, as for a failure. In a full mesh, nobody repeats another
//! server's update.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::sync::Arc;

use agent_compat::sort::CompactSort;
use agent_core::split_mix::mix_bits;

use super::{ConnectionDirectory, ServerSlot, Vertex};

/// One server's share of the flooding. It is valid until the directory changes.
pub(crate) struct RelayDuties<'a> {
    directory: &'a ConnectionDirectory,
    me: ServerSlot,
    /// Each server's connection list as a set of bits. Every batch tests all pairs of servers.
    lists: Vec<Vec<u64>>,
    /// This server's neighbors in the spanning tree.
    tree: OnceCell<BTreeSet<ServerSlot>>,
}

fn slots_in(words: impl Iterator<Item = u64>) -> impl Iterator<Item = ServerSlot> {
    (0..).step_by(64).zip(words).flat_map(|(first, word)| {
        let remaining = std::iter::successors(Some(word), |word| Some(word & word.wrapping_sub(1)));
        remaining.take_while(|word| *word != 0).map(move |word| first + word.trailing_zeros())
    })
}

impl<'a> RelayDuties<'a> {
    /// Returns `None` if `me` has announced no connections.
    pub fn of(directory: &'a ConnectionDirectory, me: &str) -> Option<RelayDuties<'a>> {
        let to_bits = |server: &Vertex| {
            let mut words = vec![0; directory.servers.len().div_ceil(64)];
            server.links.keys().for_each(|slot| words[*slot as usize / 64] |= 1 << (slot % 64));
            words
        };
        let me = *directory.slots.get(me)?;
        let lists = directory.servers.iter().map(to_bits).collect();
        Some(RelayDuties { directory, me, lists, tree: OnceCell::new() })
    }

    /// The neighbors that depend on this server for the updates of `origin`.
    pub fn recipients(&self, origin: Option<&str>) -> impl Iterator<Item = &'a Arc<str>> {
        let origin = origin.and_then(|name| self.directory.slots.get(name)).copied();
        let is_due = move |to: &ServerSlot| match origin {
            Some(origin) if origin == self.me => true,
            Some(origin) if origin == *to || self.lists(origin, *to) && self.lists(*to, origin) => false,
            Some(origin) => self.is_chosen_shared_neighbor(origin, *to).unwrap_or_else(|| self.is_tree_neighbor(*to)),
            None => self.is_tree_neighbor(*to),
        };
        self.links(self.me).filter(is_due).map(|slot| &self.server(slot).name)
    }

    fn server(&self, slot: ServerSlot) -> &'a Vertex {
        &self.directory.servers[slot as usize]
    }

    fn links(&self, of: ServerSlot) -> impl Iterator<Item = ServerSlot> {
        slots_in(self.lists[of as usize].iter().copied())
    }

    fn lists(&self, of: ServerSlot, other: ServerSlot) -> bool {
        self.lists[of as usize][other as usize / 64] & (1 << (other % 64)) != 0
    }

    /// Returns `None` if the two servers share no neighbor. It uses only their own lists, which every shared neighbor
    /// has at first hand.
    fn is_chosen_shared_neighbor(&self, origin: ServerSlot, to: ServerSlot) -> Option<bool> {
        let words = self.lists[origin as usize].iter().zip(&self.lists[to as usize]);
        let mut shared = slots_in(words.map(|(one, other)| one & other));
        if !(self.lists(origin, self.me) && self.lists(to, self.me)) {
            return shared.next().map(|_| false);
        }
        let rank = |slot| mix_bits(self.server(to).name_hash.rotate_left(32) ^ self.server(slot).name_hash);
        let own_rank = rank(self.me);
        Some(shared.all(|slot| rank(slot) >= own_rank))
    }

    fn is_tree_neighbor(&self, server: ServerSlot) -> bool {
        let find = || {
            let reached = self.tree_edges(self.me).into_iter().map(|(child, _)| child);
            let root = reached.chain([self.me]).min_by_key(|slot| &self.server(*slot).name).unwrap_or(self.me);
            let edges =
                self.tree_edges(root).into_iter().flat_map(|(child, parent)| [(child, parent), (parent, child)]);
            edges.filter(|(from, _)| *from == self.me).map(|(_, to)| to).collect()
        };
        self.tree.get_or_init(find).contains(&server)
    }

    /// Returns each child and its parent in the breadth-first tree from `root`. Names break ties, so that all agree.
    fn tree_edges(&self, root: ServerSlot) -> Vec<(ServerSlot, ServerSlot)> {
        let mut edges = Vec::new();
        let mut level = vec![root];
        let mut is_reached = vec![false; self.lists.len()];
        is_reached[root as usize] = true;
        while !level.is_empty() {
            level.compact_sort_by_key(|slot| &self.server(*slot).name);
            for from in std::mem::take(&mut level) {
                for to in self.links(from) {
                    if !is_reached[to as usize] && self.lists(to, from) {
                        is_reached[to as usize] = true;
                        edges.push((to, from));
                        level.push(to);
                    }
                }
            }
        }
        edges
    }
}
