//! Decides which updates a server sends to its neighbors: the servers that it has connections to.
//!
//! Connections are reliable, so an update crosses each connection once. In contrast, gossip to random members would
//! send every update through a hub many times. While an update is queued for the next batch, a newer update about the
//! same server replaces it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::member::Revision;
use super::{Exchange, Server};
use crate::Instant;

/// How long an update is replayed to new neighbors after it was first sent. The replay is needed because the state
/// exchanged in a new neighbor's handshake may be out of date by up to this duration.
const REPLAY_WINDOW: Duration = Duration::from_secs(10);

type Name = Arc<str>;

/// The latest update about one server.
#[derive(Debug)]
struct Update<V> {
    version: V,
    /// The server that sent the update. The update need not be sent back to that server.
    source: Option<Name>,
    /// The time of the batch that contained the update.
    sent: Option<Instant>,
}

/// The latest updates of one kind, by server name.
#[derive(Debug)]
struct Updates<V>(BTreeMap<Name, Update<V>>);

impl<V> Default for Updates<V> {
    fn default() -> Self {
        Updates(BTreeMap::new())
    }
}

impl<V: Ord> Updates<V> {
    fn receive(&mut self, name: &Name, version: V, source: &Name) {
        if self.0.get(name).is_none_or(|known| known.version < version) {
            self.0.insert(Arc::clone(name), Update { version, source: Some(Arc::clone(source)), sent: None });
        }
    }

    /// Compares the current items with the last batch. Returns the items that are new, or that were first sent within
    /// `REPLAY_WINDOW`. Each item comes with its source and a flag that says whether the item is new.
    fn record_batch_and_list_recent<'a, T>(
        &mut self,
        now: Instant,
        items: &'a [T],
        identify: impl Fn(&T) -> (Name, V),
    ) -> Vec<(&'a T, Option<Name>, bool)> {
        let mut previous = std::mem::take(&mut self.0);
        let mut recent = Vec::new();
        for item in items {
            let (name, version) = identify(item);
            let known = previous.remove(&name).filter(|known| known.version == version);
            let mut update = known.unwrap_or(Update { version, source: None, sent: None });
            let is_new = update.sent.is_none();
            if now < *update.sent.get_or_insert(now) + REPLAY_WINDOW {
                recent.push((item, update.source.clone(), is_new));
            }
            self.0.insert(name, update);
        }
        recent
    }
}

/// Tracks which updates the neighbors have received.
#[derive(Debug, Default)]
pub(super) struct Flood {
    members: Updates<Revision>,
    notices: Updates<u64>,
    /// The neighbors at the time of the last batch, each with its generation.
    neighbors: BTreeMap<Name, u64>,
}

impl Flood {
    /// Records that `source` has these updates.
    pub fn receive(&mut self, updates: &Exchange, source: &Name) {
        for member in &updates.members {
            self.members.receive(&member.id().name, Revision::of(member), source);
        }
        for notice in &updates.notices {
            self.notices.receive(&notice.of, notice.version, source);
        }
    }

    /// Returns the part of `view` that each neighbor lacks, and records those updates as sent.
    pub fn take_updates_for_neighbors(
        &mut self,
        now: Instant,
        view: &Exchange,
        neighbors: Vec<Server>,
    ) -> Vec<(Server, Exchange)> {
        let members = self.members.record_batch_and_list_recent(now, &view.members, |member| {
            (member.id().name.clone(), Revision::of(member))
        });
        let notices =
            self.notices.record_batch_and_list_recent(now, &view.notices, |notice| (notice.of.clone(), notice.version));
        let current = neighbors.iter().map(|server| (Arc::clone(&server.name), server.life)).collect();
        let previous = std::mem::replace(&mut self.neighbors, current);
        let updates_for = |server: Server| {
            let replays = previous.get(&server.name) != Some(&server.life);
            let (members, notices) =
                (updates_to_send(&members, &server, replays), updates_to_send(&notices, &server, replays));
            (server, Exchange { members, notices })
        };
        neighbors.into_iter().map(updates_for).filter(|(_, updates)| !updates.is_empty()).collect()
    }
}

fn updates_to_send<T: Clone>(recent: &[(&T, Option<Name>, bool)], to: &Server, replays: bool) -> Vec<T> {
    let missing = recent.iter().filter(|(_, source, is_new)| (replays || *is_new) && source.as_ref() != Some(&to.name));
    missing.map(|(item, ..)| T::clone(item)).collect()
}
