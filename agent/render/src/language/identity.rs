//! The identities of maps, which tell maps with equal contents apart as their addresses do in Go.
//!
//! Identities grow with time, so the maps of one document or one response have neighboring ones. A container therefore
//! needs only a range to tell that it has none of the maps that a template has modified.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};

/// The identity of a map. A modified copy keeps it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MapIdentity(u64);

impl MapIdentity {
    pub fn new() -> MapIdentity {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        MapIdentity(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// A range that covers the identities of some maps, and possibly others.
#[derive(Clone, Copy, Debug)]
pub(super) struct MapIdentities {
    first: MapIdentity,
    last: MapIdentity,
}

impl MapIdentities {
    pub const NONE: MapIdentities = MapIdentities { first: MapIdentity(u64::MAX), last: MapIdentity(0) };

    pub fn union(self, other: MapIdentities) -> MapIdentities {
        MapIdentities { first: self.first.min(other.first), last: self.last.max(other.last) }
    }

    /// The range, unless it is empty.
    pub fn range(self) -> Option<RangeInclusive<MapIdentity>> {
        (self.first <= self.last).then_some(self.first..=self.last)
    }
}

impl From<MapIdentity> for MapIdentities {
    fn from(identity: MapIdentity) -> MapIdentities {
        MapIdentities { first: identity, last: identity }
    }
}
