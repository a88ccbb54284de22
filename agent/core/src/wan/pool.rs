//! One server's view of the WAN gossip pool: a state machine around foca.
//!
//! Adds what foca 2.0 leaves to its caller: timers, gossip while updates are pending, a new incarnation after a
//! restart, and broadcasts of connection lists. Messages are addressed to server names, and the caller routes them.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroU32, NonZeroUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use foca::{
    BroadcastHandler, Codec, Config, Foca, Header, Identity, Invalidates, Member, Message, Notification, PostcardCodec,
    Runtime, State, Timer,
};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use super::directory::{Directory, Notice, WanRoute, WanRoutes};
use crate::Instant;

/// How long a server is remembered that has failed or left.
const REMEMBERED: Duration = Duration::from_secs(72 * 3600);

/// How often news are passed on while there are any.
const SPREAD_EVERY: Duration = Duration::from_millis(200);

/// The largest message, in bytes. Each has a stream of its own, so that it need not fit a datagram.
const MESSAGE_BYTES_MAX: usize = 64 << 10;

/// A server of any data centre. Whatever changes about it is a new life of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    /// Its node name and its data centre: `n1.dc1`.
    pub name: Arc<str>,
    /// Greater than all its lives before.
    pub life: u64,
    /// Its data centre.
    pub datacenter: Arc<str>,
    /// Its node id.
    pub id: Arc<str>,
    /// Where others may reach it.
    pub address: SocketAddr,
    /// Whether it goes on purpose.
    pub leaves: bool,
    /// What else there is to say.
    pub tags: Arc<BTreeMap<String, String>>,
}

impl Identity for Server {
    type Addr = Arc<str>;

    fn addr(&self) -> Arc<str> {
        Arc::clone(&self.name)
    }

    fn renew(&self) -> Option<Server> {
        Some(Server { life: self.life + 1, ..self.clone() })
    }

    fn win_addr_conflict(&self, other: &Server) -> bool {
        self.life > other.life
    }
}

/// What a server tells another one when they are linked, and every minute: all that it knows.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Exchange {
    /// The members, itself among them.
    pub members: Vec<Member<Server>>,
    /// The links.
    pub notices: Vec<Notice>,
}

/// What happens to the pool.
#[derive(Debug)]
pub enum Input {
    /// Time has passed.
    Tick,
    /// A message of another member.
    Message(Vec<u8>),
    /// What another member knows.
    Exchange(Exchange),
    /// Our own links are these now.
    Links(BTreeMap<Arc<str>, u32>),
    /// We go, and are not to be missed. What comes after this is not heard: others would say that we are down, and we would object.
    Leave,
    /// This member has gone for good.
    ForceLeave(Arc<str>),
}

/// What the pool wants, or has found out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Bring this message to this server, if a way leads there.
    Send {
        /// The server.
        to: Server,
        /// The message.
        bytes: Vec<u8>,
    },
    /// A server is there.
    Up(Server),
    /// It has begun a new life.
    Changed(Server),
    /// It has failed or left.
    Gone(Server),
    /// This server has a new incarnation. The caller announces its connections again and syncs state over them.
    Rejoined,
}

/// A member as others are shown it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// It answers, or is being asked.
    Alive,
    /// It went on purpose.
    Left,
    /// It does not answer.
    Failed,
}

/// The pool.
pub struct Pool {
    foca: Foca<Server, PostcardCodec, StdRng, Links>,
    links: Links,
    timers: BTreeMap<(Instant, u64), Timer<Server>>,
    /// Tells timers of the same moment apart.
    turn: u64,
    /// When news are passed on next.
    spread_at: Option<Instant>,
    version: u64,
    has_left: bool,
    /// The ways from here, and which state of the directory they follow from.
    ways: (u64, WanRoutes),
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Pool").field(self.me()).finish()
    }
}

/// The directory, shared with foca, which hands it what others broadcast.
#[derive(Clone, Debug, Default)]
struct Links(Arc<Mutex<Directory>>);

impl Links {
    fn directory(&self) -> MutexGuard<'_, Directory> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whose links a broadcast is about. What is passed on is the newest there is, so that it takes the place of all others.
struct LinksOf(Arc<str>);

impl Invalidates for LinksOf {
    fn invalidates(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl BroadcastHandler<Server> for Links {
    type Key = LinksOf;
    type Error = Infallible;

    fn receive_item(&mut self, data: &[u8], _: Option<&Server>) -> Result<Option<LinksOf>, Infallible> {
        // What makes no sense comes from a later version: it is not ours to pass on.
        let Ok(notice) = postcard::from_bytes::<Notice>(data) else { return Ok(None) };
        let of = Arc::clone(&notice.of);
        Ok(self.directory().learn(notice).then_some(LinksOf(of)))
    }
}

/// What foca does while it is stepped.
#[derive(Default)]
struct Outside {
    outputs: Vec<Output>,
    timers: Vec<(Duration, Timer<Server>)>,
}

impl Runtime<Server> for &mut Outside {
    fn notify(&mut self, what: Notification<'_, Server>) {
        self.outputs.extend(match what {
            Notification::MemberUp(server) => Some(Output::Up(server.clone())),
            Notification::MemberDown(server) => Some(Output::Gone(server.clone())),
            Notification::Rename(_, server) => Some(Output::Changed(server.clone())),
            other => matches!(other, Notification::Rejoin(_)).then_some(Output::Rejoined),
        });
    }

    fn send_to(&mut self, to: Server, data: &[u8]) {
        self.outputs.push(Output::Send { to, bytes: data.to_vec() });
    }

    fn submit_after(&mut self, event: Timer<Server>, after: Duration) {
        self.timers.push((after, event));
    }
}

/// foca repeats news so often that all hear them where nothing is lost; now and then a message is.
const REPETITIONS: u8 = 16;

fn config(members: usize) -> Config {
    let members = u32::try_from(members).ok().and_then(NonZeroU32::new).unwrap_or(NonZeroU32::MIN);
    Config {
        max_packet_size: NonZeroUsize::new(MESSAGE_BYTES_MAX).expect("it is not zero"),
        max_transmissions: NonZeroU8::new(REPETITIONS).expect("it is not zero"),
        remove_down_after: Some(REMEMBERED),
        // It would wake the process twice a second for nothing.
        periodic_gossip: None,
        ..Config::new_wan(members)
    }
}

impl Pool {
    /// A pool that knows nobody yet. `seed` chooses whom it asks.
    pub fn new(me: Server, seed: u64) -> Pool {
        let links = Links::default();
        let foca =
            Foca::with_custom_broadcast(me, config(1), StdRng::seed_from_u64(seed), PostcardCodec, links.clone());
        Pool {
            foca,
            links,
            timers: BTreeMap::new(),
            turn: 0,
            spread_at: None,
            version: 0,
            has_left: false,
            ways: Default::default(),
        }
    }

    /// We ourselves.
    pub fn me(&self) -> &Server {
        self.foca.identity()
    }

    /// When something happens by itself.
    pub fn deadline(&self) -> Option<Instant> {
        let timer = self.timers.first_key_value().map(|((at, _), _)| *at);
        timer.into_iter().chain(self.spread_at).min()
    }

    /// All others.
    pub fn members(&self) -> impl Iterator<Item = (&Server, Status)> {
        // foca also lists this server's previous incarnation.
        self.foca.iter_membership_state().filter(|member| member.id().name != self.me().name).map(|member| {
            let status = match (member.state(), member.id().leaves) {
                (State::Alive | State::Suspect, _) => Status::Alive,
                (State::Down, true) => Status::Left,
                (State::Down, false) => Status::Failed,
            };
            (member.id(), status)
        })
    }

    /// What we know, for another member.
    pub fn exchange(&self) -> Exchange {
        let members = self.foca.iter_membership_state().cloned().chain([Member::alive(self.me().clone())]).collect();
        Exchange { members, notices: self.links.directory().notices().collect() }
    }

    /// The best way to a server.
    pub fn way(&mut self, to: &str) -> Option<WanRoute> {
        let directory = self.links.directory();
        if self.ways.0 != directory.changes() {
            self.ways = (directory.changes(), directory.ways(&self.foca.identity().name, &BTreeSet::new()));
        }
        directory.way(&self.ways.1, to)
    }

    /// Takes an input, and does what is due at `now`. An error is about a message that makes no sense.
    pub fn step(&mut self, now: Instant, input: Input) -> (Vec<Output>, Result<(), String>) {
        let mut out = Outside::default();
        let mut result = self.hear(input, &mut out);
        while let Some(due) = self.timers.first_entry().filter(|due| due.key().0 <= now) {
            result = result.and(self.foca.handle_timer(due.remove(), &mut out));
        }
        if self.spread_at.is_some_and(|at| at <= now) {
            result = result.and(self.foca.gossip(&mut out));
            self.spread_at = None;
        }
        for (after, timer) in out.timers {
            self.turn += 1;
            self.timers.insert((now + after, self.turn), timer);
        }
        let has_news = self.foca.updates_backlog() > 0 || self.foca.custom_broadcast_backlog() > 0;
        if !has_news || self.foca.num_members() == 0 {
            self.spread_at = None;
        } else if self.spread_at.is_none() {
            self.spread_at = Some(now + SPREAD_EVERY);
        }
        for output in &out.outputs {
            if let Output::Gone(server) = output {
                self.links.directory().forget(&server.name);
            }
        }
        // foca 2.0 says "you are down" also to those who have refuted that in time: only who is down may hear it.
        let is_undead = |bytes: &[u8]| {
            PostcardCodec.decode_header(bytes).is_ok_and(|header: Header<Server>| header.message == Message::TurnUndead)
        };
        let is_active = |server: &Server| self.foca.iter_members().any(|member| member.id() == server);
        out.outputs.retain(|output| !matches!(output, Output::Send { to, bytes } if is_undead(bytes) && is_active(to)));
        (out.outputs, result.map_err(|error| error.to_string()))
    }

    fn hear(&mut self, input: Input, out: &mut Outside) -> Result<(), foca::Error> {
        let gone = |server: &Server| Server { life: server.life + 1, leaves: true, ..server.clone() };
        self.foca.set_config(config(self.foca.num_members() + 1))?;
        match input {
            Input::Tick => Ok(()),
            _ if self.has_left => Ok(()),
            Input::Message(bytes) => self.foca.handle_data(&bytes, out),
            Input::Exchange(Exchange { members, notices }) => {
                self.begin_after_our_last_life(&members, out)?;
                for notice in notices.into_iter().filter(|notice| notice.of != self.me().name) {
                    self.links.directory().learn(notice);
                }
                self.foca.apply_many(members.into_iter(), true, out)
            }
            Input::Links(links) => self.tell_links(links),
            Input::Leave => {
                self.has_left = true;
                let last = gone(self.foca.identity());
                self.foca.change_identity(last, &mut *out)?;
                self.foca.leave_cluster(out)
            }
            Input::ForceLeave(name) => {
                let left = self.foca.iter_membership_state().find(|member| member.id().name == name);
                let left = left.map(|member| Member::down(gone(member.id())));
                self.foca.apply_many(left.into_iter(), true, out)
            }
        }
    }

    /// Others may know us from before a restart, and our clock may have gone back since.
    fn begin_after_our_last_life(&mut self, members: &[Member<Server>], out: &mut Outside) -> Result<(), foca::Error> {
        let me = self.foca.identity().clone();
        let before = members.iter().map(Member::id).filter(|member| member.name == me.name && **member != me);
        match before.map(|member| member.life).max() {
            Some(life) if life >= me.life => {
                // Other servers have ignored the connection lists of the lower incarnation.
                out.outputs.push(Output::Rejoined);
                self.foca.change_identity(Server { life: life + 1, ..me }, out)
            }
            _ => Ok(()),
        }
    }

    fn tell_links(&mut self, links: BTreeMap<Arc<str>, u32>) -> Result<(), foca::Error> {
        // A later life's notices are newer, whatever the count of the one before was.
        self.version = (self.version + 1).max(self.me().life << 20);
        let notice = Notice { of: Arc::clone(&self.me().name), version: self.version, links };
        let bytes = postcard::to_allocvec(&notice).expect("it has no type that is refused");
        // It is not news only if there are more links than anybody would believe.
        self.foca.add_broadcast(&bytes).map(drop)
    }
}
