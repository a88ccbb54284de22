//! One server's view of the WAN pool: a state machine around foca. The caller routes its messages by server name.
//!
//! The pool detects failures through its connections, which have keepalives: a server is marked as failed when no chain
//! of connections reaches it. foca's probes are only an infrequent end-to-end check, which keeps an idle pool cheap.
//! Updates travel only between directly connected servers, called neighbors (`flood.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::num::{NonZeroU8, NonZeroU32, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use foca::{
    Config, Foca, Header, Incarnation, Member, Message, NoCustomBroadcast, Notification, PostcardCodec, Runtime, State,
    Timer,
};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::directory::{ConnectionListNotice, Directory, WanRoute, WanRoutes};
use super::flood::Flood;
use super::member::Revision;
use super::message::{MESSAGE_BYTES_MAX, decode_gossip, encode_gossip, to_bytes};
use super::{Exchange, Server};
use crate::Instant;

/// How long a failed or left server stays listed.
const REAP_AFTER: Duration = Duration::from_secs(72 * 3600);

/// The time between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);

/// How long a server may be unreachable before it is marked as failed. This is longer than it takes to reconnect to a
/// restarted hub.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The minimum time between batches of updates is this value times the number of neighbors, capped at
/// `BATCH_INTERVAL_MAX`.
const BATCH_INTERVAL_PER_NEIGHBOR: Duration = Duration::from_millis(25);
const BATCH_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Whether a datacenter is excluded from the pool, because it was removed or uses a site connection.
pub type IsExcluded<'a> = &'a dyn Fn(&str) -> bool;

/// An event for the pool.
#[derive(Debug)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// A gossip message from another member.
    Message(Vec<u8>),
    /// Another member's whole view.
    Exchange(Exchange),
    /// This server's connections, each with its round-trip time in microseconds.
    Links(BTreeMap<Arc<str>, u32>),
    /// Makes this server leave gracefully. The pool ignores later inputs, so that the server does not refute its own
    /// departure.
    Leave,
    /// Marks a member as left. A member that is still alive refutes the update.
    ForceLeave {
        /// The server's name.
        name: Arc<str>,
        /// Whether to remove the server from member lists too.
        prune: bool,
    },
    /// Sends an empty message to a neighbor to prompt a response. If a version 0.6 neighbor has marked this server as
    /// failed, it reports that status only in response to a message.
    Poll(Arc<str>),
    /// The set of excluded datacenters may have changed.
    ExclusionsChanged,
}

/// An action for the caller, or a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Send a message over a direct connection, or else over the best route.
    Send {
        /// The recipient.
        to: Server,
        /// The message.
        bytes: Vec<u8>,
    },
    /// A server has joined.
    Up(Server),
    /// A server has failed or left.
    Gone(Server),
    /// The last server of this datacenter was pruned.
    Pruned(Arc<str>),
    /// This server has a new generation. The caller syncs state with its neighbors.
    Rejoined,
}

/// A member's status in member lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The member is reachable, or is suspected but not yet marked as failed.
    Alive,
    /// Left gracefully, or was forced to leave.
    Left,
    /// Unreachable.
    Failed,
}

/// One server's view of the WAN pool.
pub struct Pool {
    foca: Foca<Server, PostcardCodec, StdRng, NoCustomBroadcast>,
    /// This server's incarnation, which foca reveals only in its messages.
    incarnation: Incarnation,
    timers: BTreeMap<Instant, Vec<Timer<Server>>>,
    directory: Directory,
    /// This server's connection list.
    notice: ConnectionListNotice,
    /// The best routes from this server, computed on demand.
    routes: Option<WanRoutes>,
    /// The time at which each unreachable member will be marked as failed, by name and generation.
    unreachable: BTreeMap<(Arc<str>, u64), Instant>,
    flood: Flood,
    /// The earliest time for the next batch.
    batch_at: Instant,
    has_updates: bool,
    has_left: bool,
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Pool").field(self.me()).finish()
    }
}

/// Collects the effects of one step.
#[derive(Default)]
struct Effects {
    outputs: Vec<Output>,
    /// foca's messages, before they are filtered.
    messages: Vec<Vec<u8>>,
    timers: Vec<(Duration, Timer<Server>)>,
}

impl Runtime<Server> for &mut Effects {
    fn notify(&mut self, notification: Notification<'_, Server>) {
        if let Notification::MemberUp(server) = notification {
            self.outputs.push(Output::Up(server.clone()));
        } else if let Notification::MemberDown(server) = notification {
            self.outputs.push(Output::Gone(server.clone()));
        }
    }

    fn send_to(&mut self, _: Server, data: &[u8]) {
        self.messages.push(data.to_vec());
    }

    fn submit_after(&mut self, event: Timer<Server>, after: Duration) {
        self.timers.push((after, event));
    }
}

fn foca_config() -> Config {
    Config {
        probe_period: PROBE_INTERVAL,
        max_packet_size: NonZeroUsize::new(MESSAGE_BYTES_MAX).expect("the limit is not zero"),
        remove_down_after: Some(REAP_AFTER),
        // Disable foca's retransmissions and periodic messages, because flooding and the state sync replace them.
        max_transmissions: NonZeroU8::MIN,
        periodic_gossip: None,
        periodic_announce: None,
        periodic_announce_to_down_members: None,
        ..Config::new_wan(NonZeroU32::MIN)
    }
}

impl Pool {
    /// Creates a pool without other members. `seed` decides the order of probes.
    pub fn new(me: Server, seed: u64) -> Pool {
        Pool {
            notice: ConnectionListNotice { of: Arc::clone(&me.name), version: 0, links: BTreeMap::new() },
            foca: Foca::new(me, foca_config(), StdRng::seed_from_u64(seed), PostcardCodec),
            incarnation: 0,
            timers: BTreeMap::new(),
            directory: Directory::default(),
            routes: None,
            unreachable: BTreeMap::new(),
            flood: Flood::default(),
            batch_at: Instant::START,
            has_updates: false,
            has_left: false,
        }
    }

    /// This server.
    pub fn me(&self) -> &Server {
        self.foca.identity()
    }

    /// When the next [`Input::Tick`] is due.
    pub fn deadline(&self) -> Option<Instant> {
        let timer = self.timers.keys().next().copied();
        timer.into_iter().chain(self.batch_deadline()).min().filter(|_| !self.has_left)
    }

    fn batch_deadline(&self) -> Option<Instant> {
        if self.has_updates { Some(self.batch_at) } else { self.unreachable.values().min().copied() }
    }

    /// The other members, except pruned ones.
    pub fn members(&self) -> impl Iterator<Item = (&Server, Status)> {
        self.foca.iter_membership_state().filter(|member| !member.id().is_pruned()).map(|member| {
            let status = match (member.state(), member.id().leaves) {
                (State::Alive | State::Suspect, _) => Status::Alive,
                (State::Down, true) => Status::Left,
                (State::Down, false) => Status::Failed,
            };
            (member.id(), status)
        })
    }

    /// Returns this server's whole view of the pool.
    pub fn full_membership_view(&self) -> Exchange {
        let me = match self.has_left {
            true => self.me().tombstone(false),
            false => Member::new(self.me().clone(), self.incarnation, State::Alive),
        };
        let members = self.foca.iter_membership_state().cloned().chain([me]).collect();
        Exchange { members, notices: self.directory.notices().collect() }
    }

    /// Returns the best route to a server, using only live members as relays.
    pub fn route(&mut self, to: &str) -> Option<WanRoute> {
        let routes = self.routes.take().unwrap_or_else(|| self.directory.routes(&self.me().name, &self.live_names()));
        self.directory.route(self.routes.insert(routes), to)
    }

    fn live_names(&self) -> BTreeSet<&str> {
        self.foca.iter_members().map(|member| &*member.id().name).collect()
    }

    /// Handles an input and everything that is due at `now`. An error describes an invalid message.
    pub fn step(
        &mut self,
        now: Instant,
        input: Input,
        is_excluded: IsExcluded<'_>,
    ) -> (Vec<Output>, Result<(), foca::Error>) {
        if self.has_left {
            return (Vec::new(), Ok(()));
        }
        let (mut effects, life) = (Effects::default(), self.me().life);
        self.has_updates |= !matches!(input, Input::Tick);
        let mut result = self.handle(input, is_excluded, &mut effects);
        while let Some(due) = self.timers.first_entry().filter(|due| *due.key() <= now) {
            self.has_updates = true;
            for timer in due.remove() {
                result = result.and(self.foca.handle_timer(timer, &mut effects));
            }
        }
        if self.me().life != life {
            // This server has a new generation. Announce its connections again, because other servers may have ignored
            // the connection lists of the previous generation.
            self.incarnation = 0;
            self.announce_links();
            effects.outputs.push(Output::Rejoined);
        }
        self.filter_messages(&mut effects);
        if self.has_left || self.batch_deadline().is_some_and(|at| at <= now) {
            result = result.and(self.mark_unreachable_servers_failed(now, &mut effects));
            self.send_batch(now, is_excluded, &mut effects);
        }
        if effects.outputs.iter().any(|output| matches!(output, Output::Up(_) | Output::Gone(_))) {
            self.routes = None;
        }
        for (after, timer) in effects.timers {
            self.timers.entry(now + after).or_default().push(timer);
        }
        (effects.outputs, result)
    }

    fn handle(&mut self, input: Input, is_excluded: IsExcluded<'_>, effects: &mut Effects) -> Result<(), foca::Error> {
        match input {
            Input::Tick => {}
            Input::Message(bytes) => self.receive(&bytes, is_excluded, effects)?,
            Input::Exchange(view) => {
                let Some(source) = view.members.last().map(|sender| sender.id().name.clone()) else { return Ok(()) };
                self.supersede_own_identities(view.members.iter().map(Member::id), effects)?;
                self.merge(view, &source, is_excluded, effects)?;
            }
            Input::Links(links) => {
                self.notice.links = links;
                self.announce_links();
            }
            Input::Poll(name) => {
                if let Some((to, _)) = self.members().find(|(server, _)| server.name == name) {
                    effects
                        .outputs
                        .push(Output::Send { to: to.clone(), bytes: to_bytes(&self.header(to, Message::Gossip)) });
                }
            }
            Input::Leave => self.has_left = true,
            Input::ForceLeave { name, prune } => {
                let named = self.members().filter(|(server, _)| server.name == name);
                self.apply(named.map(|(server, _)| server.tombstone(prune)).collect(), effects)?;
            }
            Input::ExclusionsChanged => {
                let excluded = self.members().filter(|(server, _)| is_excluded(&server.datacenter));
                self.apply(excluded.map(|(server, _)| server.tombstone(true)).collect(), effects)?;
            }
        }
        Ok(())
    }

    /// Merges the updates in a gossip message, and passes a probe or its response on to foca.
    fn receive(&mut self, bytes: &[u8], is_excluded: IsExcluded<'_>, effects: &mut Effects) -> Result<(), foca::Error> {
        let (header, mut updates) = decode_gossip(bytes).ok_or(foca::Error::MalformedPacket)?;
        if is_excluded(&header.src.datacenter) {
            return Ok(());
        }
        // An update may contain another identity with this server's name. Supersede that identity only if it has left.
        // Otherwise two live servers with the same name would keep raising their generations to supersede each other.
        self.supersede_own_identities(updates.members.iter().map(Member::id).filter(|server| server.leaves), effects)?;
        updates.members.insert(0, Member::new(header.src.clone(), header.src_incarnation, State::Alive));
        self.merge(updates, &header.src.name, is_excluded, effects)?;
        if header.message == Message::Gossip { Ok(()) } else { self.foca.handle_data(&to_bytes(&header), effects) }
    }

    /// Makes this server's generation higher than that of every other identity in `known` with the same name. An
    /// earlier identity can have a higher generation if the clock has since been set back.
    fn supersede_own_identities<'a>(
        &mut self,
        known: impl Iterator<Item = &'a Server>,
        effects: &mut Effects,
    ) -> Result<(), foca::Error> {
        let me = self.me().clone();
        match known.filter(|server| server.name == me.name && **server != me).map(|server| server.life).max() {
            Some(life) if life >= me.life => {
                self.foca.change_identity(Server { life: life.saturating_add(1), ..me }, effects)
            }
            _ => Ok(()),
        }
    }

    fn merge(
        &mut self,
        updates: Exchange,
        source: &Arc<str>,
        is_excluded: IsExcluded<'_>,
        effects: &mut Effects,
    ) -> Result<(), foca::Error> {
        self.flood.receive(&updates, source);
        for notice in updates.notices {
            if notice.of != self.notice.of && self.directory.store_notice(notice) {
                self.routes = None;
            }
        }
        for update in updates.members {
            if let Some(accepted) = self.filter_member_update(update, is_excluded, effects) {
                self.apply(vec![accepted], effects)?;
            }
        }
        Ok(())
    }

    /// Checks a member update that was received from another server. Returns the update to apply, if any.
    fn filter_member_update(
        &mut self,
        update: Member<Server>,
        is_excluded: IsExcluded<'_>,
        effects: &mut Effects,
    ) -> Option<Member<Server>> {
        let (server, is_down) = (update.id(), update.state() == State::Down);
        if server.name == self.me().name {
            return (server == self.me()).then_some(update);
        }
        let known = self.foca.iter_membership_state().find(|known| known.id().name == server.name);
        if known.is_some_and(|known| Revision::of(known) >= Revision::of(&update)) {
            return None;
        }
        if !server.is_pruned() && is_excluded(&server.datacenter) {
            // Prune a server of an excluded datacenter only if the server is down. A live server is still connected to
            // another datacenter, and would refute every tombstone.
            return is_down.then(|| server.tombstone(true));
        }
        let is_known = known.is_some_and(|known| known.id() == server);
        if is_down && is_known && !server.leaves && self.route(&server.name).is_some() {
            // The update marks `server` as failed, but a route to `server` still exists. The update may come from a
            // partitioned member, which reports all other members as failed. Instead of applying the update, notify
            // `server`, which then refutes the failure and stays available.
            let bytes = to_bytes(&self.header(server, Message::TurnUndead));
            effects.outputs.push(Output::Send { to: server.clone(), bytes });
            return None;
        }
        Some(update)
    }

    fn apply(&mut self, updates: Vec<Member<Server>>, effects: &mut Effects) -> Result<(), foca::Error> {
        let pruned = updates.iter().map(Member::id).filter(|server| server.is_pruned());
        let mut datacenters: BTreeSet<_> = pruned.map(|server| Arc::clone(&server.datacenter)).collect();
        self.foca.apply_many(updates.into_iter(), false, &mut *effects)?;
        datacenters.retain(|name| self.members().all(|(server, _)| server.datacenter != *name));
        effects.outputs.extend(datacenters.into_iter().map(Output::Pruned));
        Ok(())
    }

    fn announce_links(&mut self) {
        // A new generation's notice versions must exceed all versions that the previous generation sent.
        self.notice.version = self.notice.version.saturating_add(1).max(self.me().life << 20);
        self.directory.store_notice(self.notice.clone());
        self.routes = None;
    }

    fn header(&self, to: &Server, message: Message<Server>) -> Header<Server> {
        Header { src: self.me().clone(), src_incarnation: self.incarnation, dst: to.clone(), message }
    }

    /// Turns foca's messages into `Output::Send`, and records this server's incarnation from their headers. Drops these
    /// messages:
    ///
    /// - gossip to random members, because flooding replaces it;
    /// - failure notifications (`TurnUndead`) to members that are still active;
    /// - messages whose header cannot be decoded.
    fn filter_messages(&mut self, effects: &mut Effects) {
        for bytes in std::mem::take(&mut effects.messages) {
            let Ok(header) = postcard::from_bytes::<Header<Server>>(&bytes) else { continue };
            if header.src == *self.me() {
                self.incarnation = header.src_incarnation;
            }
            // foca 2.0 sends a failure notification even to a suspected member that has refuted the suspicion in time.
            // Detect such a notification, so that it can be dropped.
            let is_refuted = header.message == Message::TurnUndead
                && self.foca.iter_members().any(|member| *member.id() == header.dst);
            if header.message != Message::Gossip && !is_refuted {
                effects.outputs.push(Output::Send { to: header.dst, bytes });
            }
        }
    }

    fn mark_unreachable_servers_failed(&mut self, now: Instant, effects: &mut Effects) -> Result<(), foca::Error> {
        let previous = std::mem::take(&mut self.unreachable);
        let reachable = self.directory.reachable(&self.me().name, &self.live_names());
        let mut failed = Vec::new();
        for server in self.foca.iter_members().map(Member::id).filter(|server| !reachable.contains(&server.name)) {
            let key = (Arc::clone(&server.name), server.life);
            match previous.get(&key).copied().unwrap_or(now + UNREACHABLE_TIMEOUT) {
                deadline if deadline <= now => failed.push(Member::down(server.clone())),
                deadline => _ = self.unreachable.insert(key, deadline),
            }
        }
        self.apply(failed, effects)
    }

    fn send_batch(&mut self, now: Instant, is_excluded: IsExcluded<'_>, effects: &mut Effects) {
        // A neighbor that is marked as down receives updates too, so that the neighbor can refute its failure.
        let is_neighbor =
            |server: &&Server| self.notice.links.contains_key(&server.name) && !is_excluded(&server.datacenter);
        let neighbors = self.foca.iter_membership_state().map(Member::id).filter(is_neighbor).cloned().collect();
        let batch = self.flood.take_updates_for_neighbors(now, &self.full_membership_view(), neighbors);
        let count = u32::try_from(batch.len()).unwrap_or(u32::MAX).max(1);
        self.batch_at = now + (BATCH_INTERVAL_PER_NEIGHBOR * count).min(BATCH_INTERVAL_MAX);
        self.has_updates = false;
        for (to, updates) in batch {
            let messages = encode_gossip(&self.header(&to, Message::Gossip), &updates);
            effects.outputs.extend(messages.into_iter().map(|bytes| Output::Send { to: to.clone(), bytes }));
        }
    }
}
