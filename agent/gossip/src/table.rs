//! The member table: lookup by name and ID, random selection, and probe order.
//!
//! Probes go round robin over a shuffled list, which bounds the time until every member is probed (SWIM, section 4.3).
//! An entry stays in the same slot until it is removed. The `membership` module implements status changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use rand::{Rng, RngExt};

use super::lamport::LamportTime;
use super::member::{Member, MemberProfile, NodeId, Status};
use super::suspicion::Suspicion;
use crate::coordinate::Coordinate;
use agent_compat::time::Instant;

/// The index of an entry in the member table. An index is reused after its entry is removed.
pub(super) type MemberSlot = u32;

/// The local member's slot.
pub(super) const LOCAL_SLOT: MemberSlot = 0;

/// The pool size up to which members are chosen by a full scan. Larger pools use random sampling.
const FULL_SCAN_MEMBERS_MAX: usize = 64;

/// A member's SWIM state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MemberState {
    Alive,
    Suspect,
    Failed,
    Left,
}

/// A member's entry in the member table.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) profile: Arc<MemberProfile>,
    pub(super) incarnation: u64,
    pub(super) state: MemberState,
    /// Whether the member has announced a leave that is not complete yet.
    pub(super) leaving: bool,
    /// The logical time of the member's last join or leave announcement.
    pub(super) time: LamportTime,
    /// The time of the last state change.
    pub(super) since: Instant,
    pub(super) suspicion: Option<Box<Suspicion>>,
    pub(super) coordinate: Option<Box<Coordinate>>,
    /// The number of consecutive probes acknowledged only over a stream.
    pub(super) by_stream: u8,
    /// Whether the member was found to be unreachable during a name or ID conflict. Such a conflict triggers a probe of
    /// the member.
    pub(super) is_missing: bool,
    /// How much the last round trip to the member exceeded that of a LAN.
    pub(super) delay: Duration,
}

impl Entry {
    pub(super) fn new(profile: Arc<MemberProfile>, incarnation: u64, state: MemberState, since: Instant) -> Entry {
        let time = LamportTime::default();
        let delay = Duration::ZERO;
        let leaving = false;
        let suspicion = None;
        let coordinate = None;
        let by_stream = 0;
        let is_missing = false;
        Entry { profile, incarnation, state, leaving, time, since, suspicion, coordinate, by_stream, is_missing, delay }
    }

    /// Whether the member is alive or only suspected.
    pub(super) fn is_alive_or_suspect(&self) -> bool {
        match self.state {
            MemberState::Alive | MemberState::Suspect => true,
            MemberState::Failed | MemberState::Left => false,
        }
    }

    pub(super) fn status(&self) -> Status {
        match (self.state, self.leaving) {
            (MemberState::Alive | MemberState::Suspect, false) => Status::Alive,
            (MemberState::Alive | MemberState::Suspect, true) => Status::Leaving,
            (MemberState::Left, _) => Status::Left,
            (MemberState::Failed, _) => Status::Failed,
        }
    }

    pub(super) fn to_member(&self) -> Member {
        Member { profile: Arc::clone(&self.profile), status: self.status(), incarnation: self.incarnation }
    }
}

/// All members. The local member is in slot [`LOCAL_SLOT`].
#[derive(Debug)]
pub(super) struct Table {
    slots: Vec<Option<Entry>>,
    free: Vec<MemberSlot>,
    /// The slots, sorted by name hash. This index lets a lookup avoid reading unrelated entries, which would cause CPU
    /// cache misses in a large pool.
    by_hash: Vec<(u64, MemberSlot)>,
    by_id: BTreeMap<NodeId, MemberSlot>,
    /// The other members, in probe order.
    order: Vec<MemberSlot>,
    cursor: usize,
    /// The number of live members, including the local one.
    living: usize,
}

impl Table {
    /// Creates a table that contains only the local member.
    pub(super) fn new(me: Entry) -> Table {
        let by_id = BTreeMap::from([(me.profile.id, LOCAL_SLOT)]);
        let free = Vec::new();
        let order = Vec::new();
        let by_hash = vec![(hash(&me.profile.name), LOCAL_SLOT)];
        Table { slots: vec![Some(me)], free, by_hash, by_id, order, cursor: 0, living: 1 }
    }

    pub(super) fn local_entry(&self) -> &Entry {
        self.get(LOCAL_SLOT).expect("the local member is never removed")
    }

    pub(super) fn local_entry_mut(&mut self) -> &mut Entry {
        self.get_mut(LOCAL_SLOT).expect("the local member is never removed")
    }

    pub(super) fn get(&self, slot: MemberSlot) -> Option<&Entry> {
        self.slots.get(slot as usize)?.as_ref()
    }

    pub(super) fn get_mut(&mut self, slot: MemberSlot) -> Option<&mut Entry> {
        self.slots.get_mut(slot as usize)?.as_mut()
    }

    pub(super) fn find(&self, name: &str) -> Option<MemberSlot> {
        self.find_position_by_name(name).map(|at| self.by_hash[at].1)
    }

    /// Looks up a member by node ID.
    pub(super) fn find_by_node_id(&self, id: NodeId) -> Option<&Entry> {
        self.get(*self.by_id.get(&id)?)
    }

    /// Returns all members, including the local one, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.slots.iter().flatten()
    }

    /// Returns all members, including the local one, sorted by name.
    pub(super) fn sorted(&self) -> Vec<&Entry> {
        let mut entries: Vec<&Entry> = self.iter().collect();
        entries.compact_sort_by(|a, b| a.profile.name.cmp(&b.profile.name));
        entries
    }

    /// Returns all members except the local one, with their slots.
    pub(super) fn other_members(&self) -> impl Iterator<Item = (MemberSlot, &Entry)> {
        self.order.iter().filter_map(|slot| Some((*slot, self.get(*slot)?)))
    }

    /// Returns the number of members in any state, including the local one.
    pub(super) fn len(&self) -> usize {
        self.by_hash.len()
    }

    /// Returns the number of live members, including the local one.
    pub(super) fn live_count(&self) -> usize {
        self.living
    }

    /// Changes a member's state as of `now`.
    pub(super) fn set_state(&mut self, slot: MemberSlot, state: MemberState, now: Instant) {
        let Some(entry) = self.slots.get_mut(slot as usize).and_then(Option::as_mut) else { return };
        self.living -= usize::from(entry.is_alive_or_suspect());
        (entry.state, entry.since) = (state, now);
        self.living += usize::from(entry.is_alive_or_suspect());
    }

    /// Adds a member whose name is new.
    pub(super) fn insert(&mut self, entry: Entry, rng: &mut impl Rng) -> MemberSlot {
        let slot = self.free.pop().unwrap_or(self.slots.len() as MemberSlot);
        let hash = hash(&entry.profile.name);
        let at = self.by_hash.partition_point(|(other, _)| *other < hash);
        self.by_hash.insert(at, (hash, slot));
        self.store_in_slot(slot, entry);
        // Insert at a random position in the probe order, so that a new member is not probed by all others at once.
        let at = rng.random_range(0..=self.order.len());
        self.order.push(slot);
        let last = self.order.len() - 1;
        self.order.swap(at, last);
        slot
    }

    /// Adds many members whose names are not in the table yet. Does not randomize their positions in the probe order.
    pub(super) fn extend(&mut self, entries: impl Iterator<Item = Entry>) {
        for entry in entries {
            let slot = self.slots.len() as MemberSlot;
            self.by_hash.push((hash(&entry.profile.name), slot));
            self.order.push(slot);
            self.store_in_slot(slot, entry);
        }
        self.by_hash.sort_unstable();
        self.cursor = self.order.len();
    }

    pub(super) fn remove(&mut self, slot: MemberSlot) -> Option<Entry> {
        let name = Arc::clone(&self.get(slot)?.profile.name);
        if let Some(at) = self.find_position_by_name(&name) {
            self.by_hash.remove(at);
        }
        let entry = self.slots[slot as usize].take()?;
        self.living -= usize::from(entry.is_alive_or_suspect());
        self.remove_from_id_index(entry.profile.id, slot);
        self.order.retain(|listed| *listed != slot);
        self.free.push(slot);
        Some(entry)
    }

    /// Replaces a member's profile with a new profile that has the same name.
    pub(super) fn set_profile(&mut self, slot: MemberSlot, profile: Arc<MemberProfile>) {
        let Some(entry) = self.slots.get_mut(slot as usize).and_then(Option::as_mut) else { return };
        let old = entry.profile.id;
        let new = profile.id;
        entry.profile = profile;
        if old != new {
            self.remove_from_id_index(old, slot);
        }
        self.by_id.insert(new, slot);
    }

    /// Returns the next live member to probe.
    pub(super) fn next_to_probe(&mut self, rng: &mut impl Rng) -> Option<MemberSlot> {
        // Allow enough iterations to finish the current pass over `order`, and then make one full pass.
        for _ in 0..=2 * self.order.len() {
            if self.cursor >= self.order.len() {
                shuffle(&mut self.order, rng);
                self.cursor = 0;
            }
            let slot = *self.order.get(self.cursor)?;
            self.cursor += 1;
            if self.get(slot).is_some_and(Entry::is_alive_or_suspect) {
                return Some(slot);
            }
        }
        None
    }

    /// Chooses up to `count` random members that satisfy `wanted`, excluding the local one.
    pub(super) fn choose_random_members(
        &self,
        count: usize,
        rng: &mut impl Rng,
        wanted: impl Fn(MemberSlot, &Entry) -> bool,
    ) -> Vec<MemberSlot> {
        let is_wanted = |slot: MemberSlot| self.get(slot).is_some_and(|entry| wanted(slot, entry));
        if self.order.len() <= FULL_SCAN_MEMBERS_MAX {
            let mut candidates: Vec<MemberSlot> = self.order.iter().copied().filter(|slot| is_wanted(*slot)).collect();
            shuffle(&mut candidates, rng);
            candidates.truncate(count);
            return candidates;
        }
        let mut chosen = Vec::with_capacity(count);
        for _ in 0..3 * self.order.len() {
            if chosen.len() == count {
                break;
            }
            let slot = self.order[rng.random_range(0..self.order.len())];
            if !chosen.contains(&slot) && is_wanted(slot) {
                chosen.push(slot);
            }
        }
        chosen
    }

    fn store_in_slot(&mut self, slot: MemberSlot, entry: Entry) {
        self.by_id.insert(entry.profile.id, slot);
        self.living += usize::from(entry.is_alive_or_suspect());
        if slot as usize == self.slots.len() {
            self.slots.push(Some(entry));
        } else {
            self.slots[slot as usize] = Some(entry);
        }
    }

    fn find_position_by_name(&self, name: &str) -> Option<usize> {
        let hash = hash(name);
        let start = self.by_hash.partition_point(|(other, _)| *other < hash);
        let same = self.by_hash[start..].iter().take_while(|(other, _)| *other == hash);
        let is_it = |slot: &MemberSlot| self.get(*slot).is_some_and(|entry| *entry.profile.name == *name);
        same.into_iter().position(|(_, slot)| is_it(slot)).map(|at| start + at)
    }

    fn remove_from_id_index(&mut self, id: NodeId, slot: MemberSlot) {
        if self.by_id.get(&id) == Some(&slot) {
            self.by_id.remove(&id);
        }
    }
}

/// Hashes a member name with FNV-1a.
fn hash(name: &str) -> u64 {
    agent_compat::fnv::hash(name.bytes())
}

/// The Fisher-Yates shuffle.
fn shuffle(slots: &mut [MemberSlot], rng: &mut impl Rng) {
    for last in (1..slots.len()).rev() {
        slots.swap(last, rng.random_range(0..=last));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;
    use crate::member::Tags;

    fn entry(number: u128) -> Entry {
        let name = format!("m{number}").into();
        let address = ([127, 0, 0, 1], 8301).into();
        let profile = MemberProfile { name, id: NodeId(number), address, tags: Tags::default(), revision: 1 };
        Entry::new(Arc::new(profile), 1, MemberState::Alive, Instant::START)
    }

    fn table_with_members(others: u128) -> (Table, StdRng) {
        let mut rng = StdRng::seed_from_u64(1);
        let mut table = Table::new(entry(0));
        (1..=others).for_each(|number| {
            table.insert(entry(number), &mut rng);
        });
        (table, rng)
    }

    #[test]
    fn every_member_is_probed_once_per_round() {
        let (mut table, mut rng) = table_with_members(50);
        // Consume the first round, which is not reshuffled.
        assert_eq!((0..50).filter_map(|_| table.next_to_probe(&mut rng)).count(), 50);
        for _ in 0..3 {
            let round: BTreeSet<MemberSlot> = (0..50).filter_map(|_| table.next_to_probe(&mut rng)).collect();
            assert_eq!(round.len(), 50);
        }
    }

    #[test]
    fn only_live_members_are_probed() {
        let (mut table, mut rng) = table_with_members(3);
        for slot in 1..=2 {
            table.set_state(slot, MemberState::Failed, Instant::START);
        }
        let probed: BTreeSet<Option<MemberSlot>> = (0..10).map(|_| table.next_to_probe(&mut rng)).collect();
        assert_eq!(probed, [Some(3)].into());
        table.set_state(3, MemberState::Left, Instant::START);
        assert_eq!(table.live_count(), 1);
        assert_eq!(table.next_to_probe(&mut rng), None);
    }

    #[test]
    fn randomly_chosen_members_are_distinct_and_pass_the_filter() {
        for others in [5, 200] {
            let (table, mut rng) = table_with_members(others);
            for _ in 0..100 {
                let chosen = table.choose_random_members(3, &mut rng, |slot, _| slot != 2);
                assert_eq!(chosen.iter().collect::<BTreeSet<_>>().len(), 3);
                assert!(!chosen.contains(&2) && !chosen.contains(&LOCAL_SLOT));
            }
        }
    }

    #[test]
    fn a_removed_member_is_not_found_and_its_slot_is_reused() {
        let (mut table, mut rng) = table_with_members(3);
        let slot = table.find("m2").unwrap();
        table.remove(slot);
        assert_eq!((table.find("m2"), table.find_by_node_id(NodeId(2)).is_none(), table.len()), (None, true, 3));
        assert_eq!(table.insert(entry(9), &mut rng), slot);
        assert_eq!(table.find_by_node_id(NodeId(9)).unwrap().profile.name.as_ref(), "m9");
        let names: Vec<&str> = table.sorted().iter().map(|entry| entry.profile.name.as_ref()).collect();
        assert_eq!(names, ["m0", "m1", "m3", "m9"]);
    }
}
