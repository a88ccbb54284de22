//! Decides which updates a server sends to its neighbors: the servers that it has connections to.
//!
//! A server tracks what each neighbor has, and sends what a neighbor lacks if [`RelayDuties`] say so. Nothing is queued.
//! So an update that waits is replaced by a newer one, and one whose relay has failed comes from the next relay.
//!
//! The messages in transit share a window, which grows only while they arrive without a queue. On a thin uplink,
//! requests therefore never wait behind much gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use agent_compat::sort::CompactSort;
use agent_core::Instant;
use foca::{Member, State};

use super::directory::{ConnectionDirectory, RelayDuties};
use super::message::{Changes, Fingerprint, to_bytes};
use super::{Server, Summary};

/// The window after a pause: a quarter of a second on the slowest supported link.
const WINDOW_BYTES_MIN: usize = 2 << 10;

/// A message ends once it has this size, because its recipient may be behind the slowest link.
const MESSAGE_BYTES: usize = 4 << 10;

/// The time of one byte on that link, at 64 kbit/s.
const TIME_PER_BYTE: Duration = Duration::from_micros(125);

const WINDOW_BYTES_MAX: usize = 1 << 20;

/// What a message costs besides its content.
const MESSAGE_OVERHEAD_BYTES: usize = 100;

/// The delay beyond the round trip and the time of the message itself that makes the window shrink.
const QUEUE_TIME_MAX: Duration = Duration::from_millis(150);

/// A message that is later than this does not count toward the window, because its recipient may be dead.
const LATENESS_MAX: Duration = Duration::from_secs(2);

type ServerName = Arc<str>;

/// What this server knows about a neighbor.
#[derive(Debug, Default)]
struct Neighbor {
    has: BTreeSet<Fingerprint>,
    /// The latest version of each connection list that it was sent.
    list_versions: BTreeMap<ServerName, u64>,
    /// The size of the message in transit, and when it should have been confirmed.
    in_transit: Option<(usize, Instant)>,
    sent_at: Option<Instant>,
}

/// An update that a neighbor lacks.
#[derive(Clone, Copy)]
enum Item<'a> {
    Member(&'a Member<Server>),
    List(&'a ServerName),
}

/// Everything that this server knows.
#[derive(Clone, Copy)]
pub(super) struct FloodingView<'a> {
    pub me: &'a ServerName,
    /// All members, including this server.
    pub members: &'a [Member<Server>],
    pub directory: &'a ConnectionDirectory,
    /// The servers that may get messages, with their round-trip times in microseconds.
    pub neighbors: &'a BTreeMap<ServerName, u32>,
}

/// A message for one neighbor.
pub(super) struct Announcement {
    pub to: ServerName,
    pub changes: Changes,
}

/// Decides which member updates and connection lists to send to each neighbor.
#[derive(Debug, Default)]
pub(super) struct UpdateFlooder {
    neighbors: BTreeMap<ServerName, Neighbor>,
    /// The part of the window above its minimum.
    extra_window_bytes: usize,
    /// When to try again, if the last batch has left updates unsent.
    pub blocked_until: Option<Instant>,
}

impl UpdateFlooder {
    /// Starts over with a neighbor that has sent a summary.
    pub fn record_summary(&mut self, source: &ServerName, summary: &Summary) {
        let neighbor = self.neighbors.entry(Arc::clone(source)).or_default();
        neighbor.has = summary.fingerprints.clone();
        neighbor.list_versions.clear();
    }

    /// Records that a neighbor has an update, because it has sent it.
    pub fn record_received(&mut self, source: &ServerName, update: Fingerprint) {
        self.neighbors.entry(Arc::clone(source)).or_default().has.insert(update);
    }

    /// Records that the message to a neighbor has arrived, or has failed.
    pub fn record_delivery(&mut self, now: Instant, to: &str) {
        let Some((bytes, due)) = self.neighbors.get_mut(to).and_then(|neighbor| neighbor.in_transit.take()) else {
            return;
        };
        self.extra_window_bytes = match now <= due {
            true => (self.extra_window_bytes + bytes).min(WINDOW_BYTES_MAX),
            false => self.extra_window_bytes.saturating_sub(bytes),
        };
    }

    /// Returns the next messages, and records them as sent. A last batch ignores the window.
    pub fn take_batch(&mut self, now: Instant, view: FloodingView<'_>, is_last: bool) -> Vec<Announcement> {
        let in_transit = || self.neighbors.values().filter_map(|neighbor| neighbor.in_transit);
        let used: usize = in_transit().filter(|(_, due)| now < *due + LATENESS_MAX).map(|(bytes, _)| bytes).sum();
        if self.blocked_until.take().is_none() && used == 0 {
            // The link may have changed since the last announcements.
            self.extra_window_bytes = 0;
        }
        let mut room =
            if is_last { usize::MAX } else { (WINDOW_BYTES_MIN + self.extra_window_bytes).saturating_sub(used) };
        if room == 0 {
            self.blocked_until = Some(now + LATENESS_MAX);
            return Vec::new();
        }
        self.forget_outdated(view);
        let mut lacking = Vec::from_iter(self.lacking_items(view));
        lacking.compact_sort_by_key(|(name, _)| self.neighbors.get(*name).and_then(|neighbor| neighbor.sent_at));
        let mut batch = Vec::new();
        for (name, items) in lacking {
            let neighbor = self.neighbors.entry(Arc::clone(name)).or_default();
            let mut items = items.into_iter();
            if room > 0 && (neighbor.in_transit.is_none() || is_last) {
                let (changes, bytes) = neighbor.take_changes(view, &mut items, room.min(MESSAGE_BYTES));
                let due = now
                    + Duration::from_micros(view.neighbors[name].into()) * 3 / 2
                    + TIME_PER_BYTE * bytes as u32
                    + QUEUE_TIME_MAX;
                (neighbor.in_transit, neighbor.sent_at) = (Some((bytes, due)), Some(now));
                room = room.saturating_sub(bytes);
                batch.push(Announcement { to: Arc::clone(name), changes });
            }
            if items.len() > 0 {
                self.blocked_until = Some(now + LATENESS_MAX);
            }
        }
        batch
    }

    /// Returns what each neighbor lacks and depends on this server for. Its own updates come first.
    fn lacking_items<'a>(&self, view: FloodingView<'a>) -> BTreeMap<&'a ServerName, Vec<(Fingerprint, Item<'a>)>> {
        let mut lacking = BTreeMap::<_, Vec<_>>::new();
        let Some(duties) = RelayDuties::of(view.directory, view.me) else { return lacking };
        let mut items = Vec::from_iter(all_items(view));
        // A member that arrived long before its connection list would be marked as failed.
        items.compact_sort_by_key(|(name, _, item)| (*name != view.me, *name, matches!(item, Item::Member(_))));
        for (name, fingerprint, item) in items {
            // A server must learn directly that it is marked as failed, so that it can refute that.
            let is_accusation =
                matches!(item, Item::Member(member) if member.state() != State::Alive) && name != view.me;
            let accused = is_accusation.then_some(name);
            let others = duties.recipients((!is_accusation).then_some(name)).filter(|to| Some(*to) != accused);
            for to in others.chain(accused).filter(|to| view.neighbors.contains_key(*to)) {
                if self.neighbors.get(to).is_none_or(|neighbor| !neighbor.has.contains(&fingerprint)) {
                    lacking.entry(to).or_default().push((fingerprint, item));
                }
            }
        }
        lacking
    }

    fn forget_outdated(&mut self, view: FloodingView<'_>) {
        let current: BTreeSet<_> = all_items(view).map(|(_, fingerprint, _)| fingerprint).collect();
        if self.neighbors.len() > view.members.len() {
            self.neighbors.retain(|name, _| view.members.iter().any(|member| member.id().name == *name));
        }
        // A neighbor may have updates that this server is about to get.
        let crowded = self.neighbors.values_mut().filter(|neighbor| neighbor.has.len() > 2 * current.len() + 1_024);
        crowded.for_each(|neighbor| neighbor.has.retain(|fingerprint| current.contains(fingerprint)));
    }
}

fn all_items(view: FloodingView<'_>) -> impl Iterator<Item = (&ServerName, Fingerprint, Item<'_>)> {
    let members =
        view.members.iter().map(|member| (&member.id().name, Fingerprint::of_member(member), Item::Member(member)));
    let lists = lists_of(view.members, view.directory);
    members.chain(lists.map(|(of, version)| (of, Fingerprint::of_list(of, version), Item::List(of))))
}

/// The names and versions of the connection lists of the members that have not left. No others are passed on.
pub(super) fn lists_of<'a>(
    members: &'a [Member<Server>],
    directory: &'a ConnectionDirectory,
) -> impl Iterator<Item = (&'a ServerName, u64)> {
    let servers = members.iter().map(Member::id).filter(|server| !server.leaves);
    servers.filter_map(|server| Some((&server.name, directory.list_version(&server.name)?)))
}

impl Neighbor {
    /// Takes items until they have reached `room` bytes, and records them as sent. Also returns their size.
    fn take_changes<'a>(
        &mut self,
        view: FloodingView<'a>,
        items: &mut impl Iterator<Item = (Fingerprint, Item<'a>)>,
        room: usize,
    ) -> (Changes, usize) {
        let mut changes = Changes { from: Arc::clone(view.me), ..Changes::default() };
        let mut bytes = MESSAGE_OVERHEAD_BYTES;
        for (fingerprint, item) in items {
            self.has.insert(fingerprint);
            match item {
                Item::Member(member) => {
                    bytes += to_bytes(member).len();
                    changes.members.push(member.clone());
                }
                Item::List(of) => {
                    let base = self.list_versions.get(of).copied().unwrap_or(0);
                    let Some(change) = view.directory.change_since(of, base) else { continue };
                    self.list_versions.insert(Arc::clone(of), change.version);
                    bytes += to_bytes(&change).len();
                    changes.lists.push(change);
                }
            }
            if bytes >= room {
                break;
            }
        }
        (changes, bytes)
    }
}
