//! One server's view of the WAN pool: a state machine around foca. The caller routes its messages by server name.
//!
//! The pool detects failures through its connections, which have keepalives: a server is marked as failed when no chain
//! of connections reaches it. foca's probes are only an infrequent end-to-end check, which keeps an idle pool cheap.
//! Updates travel only between directly connected servers, called neighbors (`update_flooder.rs`).

mod departed;
mod state_sync;

use std::collections::{BTreeMap, BTreeSet};
use std::num::{NonZeroU8, NonZeroU32, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

use agent_core::Instant;
use foca::{
    Config, Foca, Header, Incarnation, Member, Message, NoCustomBroadcast, Notification, PostcardCodec, Runtime, State,
    Timer,
};
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::directory::{ChangeOutcome, ConnectionDirectory, ListChange, WanRoute, WanRoutes};
use super::member::MemberVersion;
use super::message::{Changes, Fingerprint, MESSAGE_BYTES_MAX, decode_gossip, to_bytes};
use super::own_links::OwnLinks;
use super::update_flooder::{Announcement, FloodingView, UpdateFlooder};
use super::{PoolUpdates, Server, datacenter_of};

/// How long a failed or left server stays listed.
const REAP_AFTER: Duration = Duration::from_secs(72 * 3600);

/// The time between two probes. A probe costs as much traffic as 12 keepalives.
const PROBE_INTERVAL: Duration = Duration::from_secs(3600);

/// How long a server may be unreachable before it is marked as failed. This is longer than it takes to reconnect to a
/// restarted hub.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The same for a server that has not been reachable yet. When many servers start on thin uplinks, the connection lists
/// of its route can arrive long after its record. If it has really failed, its former neighbors say so.
const FIRST_ROUTE_TIMEOUT: Duration = Duration::from_secs(600);

/// How long to pause after a batch of updates, for each member. A batch costs more in a larger pool, and more changes
/// coincide there.
const BATCH_PAUSE_PER_MEMBER: Duration = Duration::from_millis(3);
const BATCH_PAUSE_MIN: Duration = Duration::from_millis(25);
const BATCH_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Whether a datacenter is excluded from the pool, because it was removed or uses a site connection.
pub type DatacenterExclusionFn<'a> = &'a dyn Fn(&str) -> bool;

/// An event for the pool.
#[derive(Debug)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// A gossip message from another member.
    Message(Vec<u8>),
    /// What another member has sent in a handshake or a state sync.
    Exchange(PoolUpdates),
    /// The named neighbor has received an [`Output::Announce`], or the attempt has failed.
    Delivered(Arc<str>),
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
    /// Send a message to a neighbor, and then report [`Input::Delivered`].
    Announce {
        /// The neighbor's name.
        to: Arc<str>,
        /// The message.
        bytes: Vec<u8>,
    },
    /// Exchange summaries with the named neighbor, which assumes that this server has an update that it lacks.
    Sync(Arc<str>),
    /// A server has joined.
    Up(Server),
    /// A server has failed or left.
    Gone(Server),
    /// The named datacenter is no longer in the member list, because its last server was pruned.
    DatacenterPruned(Arc<str>),
    /// The directory has no room for more servers, so these get no route.
    DirectoryFull,
    /// This server has rejoined the pool under a higher generation number. The caller must sync state with its
    /// neighbors.
    Rejoined,
    /// Another server has announced a new list of connections, which may change routes.
    ConnectionsChanged {
        /// The servers that it no longer reaches. They may be down, so the caller tests its own connections to them.
        lost: Vec<Arc<str>>,
    },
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
    directory: ConnectionDirectory,
    own_links: OwnLinks,
    /// The version of this server's connection list.
    own_version: u64,
    /// The best routes from this server, computed on demand.
    routes: Option<WanRoutes>,
    /// The time at which each unreachable member will be marked as failed, by name and generation.
    unreachable: BTreeMap<(Arc<str>, u64), Instant>,
    /// The servers that were reachable at the last batch.
    reachable: BTreeSet<Arc<str>>,
    flood: UpdateFlooder,
    /// The departures of servers that this server has never known as members.
    hearsay: BTreeSet<Fingerprint>,
    is_directory_full: bool,
    /// The earliest time at which the next batch of updates may be sent to the neighbors.
    batch_at: Instant,
    has_updates: bool,
    has_left: bool,
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Pool").field(self.me()).finish()
    }
}

/// Collects the outputs, messages and timers that one call of `Pool::step` produces.
#[derive(Default)]
struct StepEffects {
    outputs: Vec<Output>,
    /// The messages that foca wants to send. `Pool::emit_foca_messages` drops some of them and turns the rest into
    /// outputs.
    messages: Vec<Vec<u8>>,
    timers: Vec<(Duration, Timer<Server>)>,
}

impl Runtime<Server> for &mut StepEffects {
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
            own_links: OwnLinks::default(),
            own_version: 0,
            foca: Foca::new(me, foca_config(), StdRng::seed_from_u64(seed), PostcardCodec),
            incarnation: 0,
            timers: BTreeMap::new(),
            directory: ConnectionDirectory::default(),
            routes: None,
            unreachable: BTreeMap::new(),
            reachable: BTreeSet::new(),
            flood: UpdateFlooder::default(),
            hearsay: BTreeSet::new(),
            is_directory_full: false,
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
        timer
            .into_iter()
            .chain(self.next_batch_deadline())
            .chain(self.own_links.retry_at)
            .min()
            .filter(|_| !self.has_left)
    }

    fn next_batch_deadline(&self) -> Option<Instant> {
        let later = || self.unreachable.values().copied().chain(self.flood.blocked_until).min();
        if self.has_updates { Some(self.batch_at) } else { later() }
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

    /// The records of all members, with this server's last.
    fn member_records(&self) -> Vec<Member<Server>> {
        let me = match self.has_left {
            true => self.me().departure_update(false),
            false => Member::new(self.me().clone(), self.incarnation, State::Alive),
        };
        self.foca.iter_membership_state().cloned().chain([me]).collect()
    }

    /// Returns the best route to a server, using only live members as relays.
    pub fn route(&mut self, to: &str) -> Option<WanRoute> {
        let routes = self.routes.take().unwrap_or_else(|| self.directory.routes(&self.me().name, &self.live_names()));
        self.directory.route(self.routes.insert(routes), to)
    }

    /// Whether [`Pool::route`] finds a route.
    pub fn has_route(&mut self, to: &str) -> bool {
        let routes = self.routes.take().unwrap_or_else(|| self.directory.routes(&self.me().name, &self.live_names()));
        self.directory.has_route(self.routes.insert(routes), to)
    }

    /// The connections of all servers.
    pub fn directory(&self) -> &ConnectionDirectory {
        &self.directory
    }

    /// Whether the pool had servers of this datacenter, and all of them were pruned.
    pub fn is_pruned(&self, datacenter: &str) -> bool {
        let mut servers = self
            .foca
            .iter_membership_state()
            .map(Member::id)
            .filter(|server| *server.datacenter == *datacenter)
            .peekable();
        servers.peek().is_some() && servers.all(Server::is_pruned)
    }

    fn live_names(&self) -> BTreeSet<&str> {
        self.foca.iter_members().map(|member| &*member.id().name).collect()
    }

    /// Handles an input and everything that is due at `now`. Returns the outputs, together with an error if a received
    /// message was invalid.
    pub fn step(
        &mut self,
        now: Instant,
        input: Input,
        is_excluded: DatacenterExclusionFn<'_>,
    ) -> (Vec<Output>, Result<(), foca::Error>) {
        if self.has_left {
            return (Vec::new(), Ok(()));
        }
        let mut effects = StepEffects::default();
        let life = self.me().life;
        self.has_updates |= match input {
            Input::Tick => false,
            Input::Delivered(_) => self.flood.blocked_until.is_some(),
            _ => true,
        };
        let mut result = self.handle_input(now, input, is_excluded, &mut effects);
        if self.own_links.retry_at.is_some_and(|at| at <= now) {
            self.announce_own_links(now);
        }
        while let Some(due) = self.timers.first_entry().filter(|due| *due.key() <= now) {
            self.has_updates = true;
            for timer in due.remove() {
                result = result.and(self.foca.handle_timer(timer, &mut effects));
            }
        }
        if self.me().life != life {
            // This server has rejoined the pool, which gives it a new identity with a higher generation number
            // (`life`). Reset foca's incarnation counter. Also send the list of this server's WAN connections again,
            // because other servers may have ignored the lists that it sent under the old identity.
            self.incarnation = 0;
            self.announce_own_links(now);
            effects.outputs.push(Output::Rejoined);
        }
        self.emit_foca_messages(&mut effects);
        if self.has_left || self.next_batch_deadline().is_some_and(|at| at <= now) {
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

    fn handle_input(
        &mut self,
        now: Instant,
        input: Input,
        is_excluded: DatacenterExclusionFn<'_>,
        effects: &mut StepEffects,
    ) -> Result<(), foca::Error> {
        match input {
            Input::Tick => {}
            Input::Message(bytes) => self.receive(&bytes, is_excluded, effects)?,
            Input::Exchange(view) => {
                let Some(source) = view.members.last().map(|sender| sender.id().name.clone()) else { return Ok(()) };
                self.raise_own_generation_above(view.members.iter().map(Member::id), effects)?;
                self.flood.record_summary(&source, &view.summary);
                self.merge_changes(Changes::of(source, view), is_excluded, effects)?;
            }
            Input::Delivered(to) => self.flood.record_delivery(now, &to),
            Input::Links(links) => {
                self.own_links.measured = links;
                self.announce_own_links(now);
            }
            Input::Leave => self.has_left = true,
            Input::ForceLeave { name, prune } => {
                let named = self.members().filter(|(server, _)| server.name == name);
                self.apply(named.map(|(server, _)| server.departure_update(prune)).collect(), effects)?;
            }
            Input::ExclusionsChanged => {
                let excluded = self.members().filter(|(server, _)| is_excluded(&server.datacenter));
                self.apply(excluded.map(|(server, _)| server.departure_update(true)).collect(), effects)?;
            }
        }
        Ok(())
    }

    /// Merges the updates in a gossip message, and passes a probe or its response on to foca.
    fn receive(
        &mut self,
        bytes: &[u8],
        is_excluded: DatacenterExclusionFn<'_>,
        effects: &mut StepEffects,
    ) -> Result<(), foca::Error> {
        let (header, mut changes) = match Changes::decode(bytes) {
            Some(changes) => (None, changes),
            None => {
                let (header, updates) = decode_gossip(bytes).ok_or(foca::Error::MalformedPacket)?;
                let changes = Changes::of(Arc::clone(&header.src.name), updates);
                (Some(header), changes)
            }
        };
        if is_excluded(datacenter_of(&changes.from)) {
            return Ok(());
        }
        // The message may claim that a server with our name has left the pool. We are running, so raise our generation
        // number to make our own record win. Do not do that if the other record is alive. It may belong to a second
        // server with the same name, and the two would keep outbidding each other forever.
        self.raise_own_generation_above(
            changes.members.iter().map(Member::id).filter(|server| server.leaves),
            effects,
        )?;
        if let Some(header) = &header {
            changes.members.insert(0, Member::new(header.src.clone(), header.src_incarnation, State::Alive));
        }
        self.merge_changes(changes, is_excluded, effects)?;
        let probe = header.filter(|header| header.message != Message::Gossip);
        probe.map_or(Ok(()), |header| self.foca.handle_data(&to_bytes(&header), effects))
    }

    /// Makes sure that this server's own record wins over every other record with its name in `known`.
    ///
    /// The record with the highest generation number (`life`) wins, so this raises that number if necessary. For
    /// example, a record from an earlier run can have a higher number if the clock has since been set back.
    fn raise_own_generation_above<'a>(
        &mut self,
        known: impl Iterator<Item = &'a Server>,
        effects: &mut StepEffects,
    ) -> Result<(), foca::Error> {
        let me = self.me().clone();
        match known.filter(|server| server.name == me.name && **server != me).map(|server| server.life).max() {
            Some(life) if life >= me.life => {
                self.foca.change_identity(Server { life: life.saturating_add(1), ..me }, effects)
            }
            _ => Ok(()),
        }
    }

    fn merge_changes(
        &mut self,
        Changes { from, members, lists }: Changes,
        is_excluded: DatacenterExclusionFn<'_>,
        effects: &mut StepEffects,
    ) -> Result<(), foca::Error> {
        self.compact_directory(effects);
        let mut lacks_base = false;
        for change in lists {
            self.flood.record_received(&from, Fingerprint::of_list(&change.of, change.version));
            if change.of == self.me().name {
                continue;
            }
            match self.directory.store_change(change) {
                ChangeOutcome::Stored(lost) => {
                    self.routes = None;
                    effects.outputs.push(Output::ConnectionsChanged { lost });
                }
                ChangeOutcome::LacksBase => lacks_base = true,
                ChangeOutcome::Ignored => {}
            }
        }
        effects.outputs.extend(lacks_base.then(|| Output::Sync(Arc::clone(&from))));
        for update in members {
            self.flood.record_received(&from, Fingerprint::of_member(&update));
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
        is_excluded: DatacenterExclusionFn<'_>,
        effects: &mut StepEffects,
    ) -> Option<Member<Server>> {
        let server = update.id();
        let is_down = update.state() == State::Down;
        if server.name == self.me().name {
            return (server == self.me()).then_some(update);
        }
        let known = self.foca.iter_membership_state().find(|known| known.id().name == server.name);
        if known.is_some_and(|known| MemberVersion::of(known) >= MemberVersion::of(&update)) {
            return None;
        }
        if !server.is_pruned() && is_excluded(&server.datacenter) {
            // The server's datacenter no longer belongs in this pool. If the server is down, remove it from the member
            // lists.
            //
            // Removing a live server would not work. It is still connected to some other datacenter, so the removal
            // would reach it, and it would respond by announcing that it is alive. So just ignore the update.
            return is_down.then(|| server.departure_update(true));
        }
        let is_stranger = known.is_none();
        let is_known = known.is_some_and(|known| known.id() == server);
        if is_down && is_stranger {
            self.record_hearsay(&update);
        }
        if is_down && is_known && !server.leaves && self.has_route(&server.name) {
            // The update marks `server` as failed, but a route to `server` still exists. The update may come from a
            // partitioned member, which reports all other members as failed. Instead of applying the update, notify
            // `server`, which then refutes the failure and stays available.
            let bytes = to_bytes(&self.header(server, Message::TurnUndead));
            effects.outputs.push(Output::Send { to: server.clone(), bytes });
            return None;
        }
        Some(update)
    }

    fn apply(&mut self, updates: Vec<Member<Server>>, effects: &mut StepEffects) -> Result<(), foca::Error> {
        let pruned = updates.iter().map(Member::id).filter(|server| server.is_pruned());
        let mut datacenters: BTreeSet<_> = pruned.map(|server| Arc::clone(&server.datacenter)).collect();
        self.foca.apply_many(updates.into_iter(), false, &mut *effects)?;
        datacenters.retain(|name| self.members().all(|(server, _)| server.datacenter != *name));
        effects.outputs.extend(datacenters.into_iter().map(Output::DatacenterPruned));
        Ok(())
    }

    fn announce_own_links(&mut self, now: Instant) {
        // Other servers accept a connection list only if its version is higher than the last one, even after this
        // server restarts or rejoins. The `life` counter increases on both occasions, so use it as the high bits of the
        // version.
        let links = self.own_links.take_changes(now);
        let base = self.own_version;
        let first_version = self.me().life << 20;
        if !links.is_empty() || base < first_version {
            self.own_version = base.saturating_add(1).max(first_version);
            let of = Arc::clone(&self.me().name);
            self.directory.store_change(ListChange { of, base, version: self.own_version, links });
            (self.routes, self.has_updates) = (None, true);
        }
    }

    fn header(&self, to: &Server, message: Message<Server>) -> Header<Server> {
        Header { src: self.me().clone(), src_incarnation: self.incarnation, dst: to.clone(), message }
    }

    /// Turns the messages that foca wants to send into `Output::Send`. Also records this server's incarnation from
    /// their headers.
    ///
    /// These messages are dropped:
    ///
    /// - gossip to random members, because updates are sent to the neighbors instead;
    /// - `TurnUndead` ("you are marked as failed"), if the recipient is not actually marked as failed;
    /// - messages whose header cannot be decoded.
    fn emit_foca_messages(&mut self, effects: &mut StepEffects) {
        for bytes in std::mem::take(&mut effects.messages) {
            let Ok(header) = postcard::from_bytes::<Header<Server>>(&bytes) else { continue };
            if header.src == *self.me() {
                self.incarnation = header.src_incarnation;
            }
            // foca 2.0 sends `TurnUndead` ("you are marked as failed") even to a member that has refuted the suspicion
            // in time. That message is wrong, so drop it.
            let is_refuted = header.message == Message::TurnUndead
                && self.foca.iter_members().any(|member| *member.id() == header.dst);
            if header.message != Message::Gossip && !is_refuted {
                effects.outputs.push(Output::Send { to: header.dst, bytes });
            }
        }
    }

    fn mark_unreachable_servers_failed(&mut self, now: Instant, effects: &mut StepEffects) -> Result<(), foca::Error> {
        let previous = std::mem::take(&mut self.unreachable);
        let reachable = self.directory.reachable_servers(&self.me().name, &self.live_names());
        let mut failed = Vec::new();
        for server in self.foca.iter_members().map(Member::id).filter(|server| !reachable.contains(&server.name)) {
            let key = (Arc::clone(&server.name), server.life);
            let timeout = if self.reachable.contains(&server.name) { UNREACHABLE_TIMEOUT } else { FIRST_ROUTE_TIMEOUT };
            match previous.get(&key).copied().unwrap_or(now + timeout) {
                deadline if deadline <= now => failed.push(Member::down(server.clone())),
                deadline => _ = self.unreachable.insert(key, deadline),
            }
        }
        self.reachable = reachable;
        self.apply(failed, effects)
    }

    fn send_batch(&mut self, now: Instant, is_excluded: DatacenterExclusionFn<'_>, effects: &mut StepEffects) {
        // Send updates to every directly connected server, even one that is marked as failed, so that it can learn of
        // that status and refute it.
        let members = self.records_to_pass_on();
        let me = Arc::clone(&self.me().name);
        let servers = members.iter().map(Member::id).filter(|server| !is_excluded(&server.datacenter));
        let rtt_us = |server: &Server| Some((Arc::clone(&server.name), *self.own_links.measured.get(&server.name)?));
        let neighbors = servers.filter_map(rtt_us).collect();
        let view = FloodingView { me: &me, members: &members, directory: &self.directory, neighbors: &neighbors };
        let batch = self.flood.take_batch(now, view, self.has_left);
        let count = u32::try_from(members.len()).unwrap_or(u32::MAX);
        self.batch_at = now + (BATCH_PAUSE_PER_MEMBER * count).clamp(BATCH_PAUSE_MIN, BATCH_PAUSE_MAX);
        self.has_updates = false;
        effects.outputs.extend(
            batch.into_iter().map(|Announcement { to, changes }| Output::Announce { to, bytes: changes.encode() }),
        );
    }
}
