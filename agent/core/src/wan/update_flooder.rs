//! Decides which updates a server sends to its neighbors: the servers that it has connections to.
//!
//! Connections are reliable, so an update crosses each connection once. In contrast, gossip to random members would
//! send every update through a hub many times. While an update is queued for the next batch, a newer update about the
//! same server replaces it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::member::MemberVersion;
use super::{PoolUpdates, Server};
use crate::Instant;

/// How far back updates are sent again to a server that has just connected.
///
/// A new neighbor learns the state of the pool in its handshake. That state can be outdated by this much, so the
/// neighbor may have missed the most recent updates.
const REPLAY_WINDOW: Duration = Duration::from_secs(10);

type ServerName = Arc<str>;

/// The latest update about one server.
#[derive(Debug)]
struct TrackedUpdate<V> {
    version: V,
    /// The server that sent the update. The update need not be sent back to that server.
    source: Option<ServerName>,
    /// When the update was first included in a batch for the neighbors; `None` if it is still queued.
    sent: Option<Instant>,
}

/// The latest updates of one kind, by server name.
#[derive(Debug)]
struct UpdatesByServer<V>(BTreeMap<ServerName, TrackedUpdate<V>>);

impl<V> Default for UpdatesByServer<V> {
    fn default() -> Self {
        UpdatesByServer(BTreeMap::new())
    }
}

impl<V: Ord> UpdatesByServer<V> {
    fn receive(&mut self, name: &ServerName, version: V, source: &ServerName) {
        if self.0.get(name).is_none_or(|known| known.version < version) {
            self.0.insert(Arc::clone(name), TrackedUpdate { version, source: Some(Arc::clone(source)), sent: None });
        }
    }

    /// Records that the updates in `items` are sent at `now`, and drops the records of all other updates.
    ///
    /// Returns only the recent updates, which a newly connected neighbor may have missed. An update is recent for
    /// `REPLAY_WINDOW` after it was first sent.
    ///
    /// Each result is `(item, source, is_new)`. `source` is the server from which the item was received, if any.
    /// `is_new` is true if this version of the item has not been sent before.
    fn record_batch<'a, T>(
        &mut self,
        now: Instant,
        items: &'a [T],
        identify: impl Fn(&T) -> (ServerName, V),
    ) -> Vec<(&'a T, Option<ServerName>, bool)> {
        let mut previous = std::mem::take(&mut self.0);
        let mut recent = Vec::new();
        for item in items {
            let (name, version) = identify(item);
            let known = previous.remove(&name).filter(|known| known.version == version);
            let mut update = known.unwrap_or(TrackedUpdate { version, source: None, sent: None });
            let is_new = update.sent.is_none();
            if now < *update.sent.get_or_insert(now) + REPLAY_WINDOW {
                recent.push((item, update.source.clone(), is_new));
            }
            self.0.insert(name, update);
        }
        recent
    }
}

/// Decides which member updates and connection lists to send to each directly connected server (neighbor).
#[derive(Debug, Default)]
pub(super) struct UpdateFlooder {
    members: UpdatesByServer<MemberVersion>,
    notices: UpdatesByServer<u64>,
    /// The neighbors at the time of the last batch of updates. Each name maps to that server's `life`, so that a server
    /// that has since restarted or rejoined counts as a new neighbor.
    neighbors: BTreeMap<ServerName, u64>,
}

impl UpdateFlooder {
    /// Records that `updates` were received from the server `source`, so that they need not be sent back to it.
    pub fn record_received(&mut self, updates: &PoolUpdates, source: &ServerName) {
        for member in &updates.members {
            self.members.receive(&member.id().name, MemberVersion::of(member), source);
        }
        for notice in &updates.notices {
            self.notices.receive(&notice.of, notice.version, source);
        }
    }

    /// Returns the updates that each neighbor lacks, and records them as sent. `view` is everything that this server
    /// knows about the pool.
    pub fn take_updates_for_neighbors(
        &mut self,
        now: Instant,
        view: &PoolUpdates,
        neighbors: Vec<Server>,
    ) -> Vec<(Server, PoolUpdates)> {
        let members = self
            .members
            .record_batch(now, &view.members, |member| (member.id().name.clone(), MemberVersion::of(member)));
        let notices = self.notices.record_batch(now, &view.notices, |notice| (notice.of.clone(), notice.version));
        let current = neighbors.iter().map(|server| (Arc::clone(&server.name), server.life)).collect();
        let previous = std::mem::replace(&mut self.neighbors, current);
        let updates_for = |server: Server| {
            let replays = previous.get(&server.name) != Some(&server.life);
            let (members, notices) =
                (updates_to_send(&members, &server, replays), updates_to_send(&notices, &server, replays));
            (server, PoolUpdates { members, notices })
        };
        neighbors.into_iter().map(updates_for).filter(|(_, updates)| !updates.is_empty()).collect()
    }
}

fn updates_to_send<T: Clone>(recent: &[(&T, Option<ServerName>, bool)], to: &Server, replays: bool) -> Vec<T> {
    let missing = recent.iter().filter(|(_, source, is_new)| (replays || *is_new) && source.as_ref() != Some(&to.name));
    missing.map(|(item, ..)| T::clone(item)).collect()
}
