//! The open WAN connections. Drives the WAN gossip pool and routes its messages.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use agent_core::wan::pool::Status;
use agent_core::wan::{Exchange, Input, Output, Pool, Server, WanRoute};
use agent_runtime::env::{Env, Stream};
use agent_uplink::{Counts, Uplink};
use arc_swap::ArcSwap;
use serde::Serialize;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

use super::exchange::{Envelope, WanRequest, taken, write};
use super::peers::Peers;
use super::{Deps, Identity};
use crate::rpc::frame::ReplyHead;

/// Messages of the pool on their way at a time. What is more is lost, as on any network.
const MESSAGES_MAX: usize = 256;

/// How long such a message may take, and how long a server may take to tell what it knows.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long telling that we go may take.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// A server's name.
pub(super) type Name = Arc<str>;

/// How a server is reached: by a link, and through the servers behind it.
#[derive(Clone)]
pub(super) struct Path {
    pub uplink: Uplink,
    /// The one that answers last. None: whoever is at the other end of the link answers.
    pub behind: Vec<Name>,
    pub rtt_us: u64,
}

impl Path {
    /// Opens a stream, and says whom it is for.
    pub async fn open(&self, asks: WanRequest<'_>, payload: &[u8]) -> Result<Box<dyn Stream>, String> {
        if asks.is_of_users() {
            self.uplink.used();
        }
        let mut stream = self.uplink.open().await?;
        let envelope = Envelope { through: self.behind.clone(), asks };
        write(&mut stream, &envelope, payload).await.map_err(|error| error.to_string())?;
        Ok(stream)
    }
}

/// A connection to another server that has proven who it is.
struct Link {
    uplink: Uplink,
    datacenter: Arc<str>,
    since: Instant,
    /// Whether we opened it.
    is_ours: bool,
}

/// A link as operators see it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct LinkView {
    /// The server at the other end.
    server: Name,
    datacenter: Arc<str>,
    address: SocketAddr,
    /// Whether it opened the link.
    opened_there: bool,
    up_seconds: u64,
    round_trip_ms: f64,
    #[serde(flatten)]
    counts: Counts,
}

impl LinkView {
    pub(super) fn new(server: Name, datacenter: Arc<str>, uplink: &Uplink, since: Instant, is_ours: bool) -> LinkView {
        LinkView {
            server,
            datacenter,
            address: uplink.address(),
            opened_there: !is_ours,
            up_seconds: since.elapsed().as_secs(),
            round_trip_ms: f64::from(uplink.rtt_us()) / 1_000.0,
            counts: uplink.counts(),
        }
    }

    /// Whom it leads to, and what it did, by the names in metrics.
    pub fn figures(&self) -> (&str, [(&'static str, f64); 6]) {
        let Counts { bytes_sent, bytes_received, packets_sent, packets_lost } = self.counts;
        let figures = [
            ("wan.link.up_seconds", self.up_seconds as f64),
            ("wan.link.round_trip_ms", self.round_trip_ms),
            ("wan.link.bytes_sent", bytes_sent as f64),
            ("wan.link.bytes_received", bytes_received as f64),
            ("wan.link.packets_sent", packets_sent as f64),
            ("wan.link.packets_lost", packets_lost as f64),
        ];
        (&self.server, figures)
    }
}

/// A server that no link could be opened to.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct FailureView {
    /// The address that was dialed.
    pub address: String,
    /// Why the last attempt failed.
    pub last_error: String,
}

/// All of them.
pub(super) struct Links {
    pub env: Env,
    pub identity: Identity,
    pub deps: Deps,
    pool: Mutex<Pool>,
    /// When the pool wants to be stepped.
    deadline: watch::Sender<Option<agent_core::Instant>>,
    open: Mutex<BTreeMap<Name, Vec<Link>>>,
    /// Why no link could be opened the last time, by address.
    pub failures: ArcSwap<BTreeMap<String, String>>,
    /// Counts links that came and went.
    pub changed: watch::Sender<u64>,
    messages: Arc<Semaphore>,
    /// Links with servers of peers, which are no members of the pool.
    pub peers: Peers,
}

impl Links {
    pub fn new(env: Env, identity: Identity, me: Server, deps: Deps) -> Arc<Links> {
        let pool = Mutex::new(Pool::new(me, env.random.u64()));
        let messages = Arc::new(Semaphore::new(MESSAGES_MAX));
        let (deadline, changed, failures) = Default::default();
        Arc::new(Links {
            env,
            identity,
            deps,
            pool,
            deadline,
            open: Mutex::default(),
            failures,
            changed,
            messages,
            peers: Peers::default(),
        })
    }

    /// Every change of it is complete in itself, so a panic elsewhere leaves it usable.
    fn pool(&self) -> MutexGuard<'_, Pool> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<Name, Vec<Link>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// We ourselves.
    pub fn me(&self) -> Server {
        self.pool().me().clone()
    }

    /// All servers that are known, this one first.
    pub fn members(&self) -> Vec<(Server, Status)> {
        let pool = self.pool();
        let others = pool.members().map(|(server, status)| (server.clone(), status));
        [(pool.me().clone(), Status::Alive)].into_iter().chain(others).collect()
    }

    /// The servers of a data centre that can be reached, the nearest first.
    pub fn paths(&self, datacenter: &str) -> Vec<(Name, Path)> {
        self.ways(datacenter).into_iter().filter_map(|(name, way)| Some((name, self.path(&way).ok()?))).collect()
    }

    /// A way with its first link.
    fn path(&self, way: &WanRoute) -> Result<Path, String> {
        let (first, behind) = way.through.split_first().ok_or("the WAN route is empty")?;
        let uplink = self.link(first).ok_or_else(|| format!("the WAN connection to {first} is closed"))?;
        Ok(Path { uplink, behind: behind.to_vec(), rtt_us: way.rtt_us })
    }

    fn ways(&self, datacenter: &str) -> Vec<(Name, WanRoute)> {
        let mut pool = self.pool();
        let is_there =
            |(server, status): &(&Server, Status)| *status == Status::Alive && *server.datacenter == *datacenter;
        let names: Vec<Name> = pool.members().filter(is_there).map(|(server, _)| Arc::clone(&server.name)).collect();
        let mut ways: Vec<_> =
            names.into_iter().filter_map(|name| Some((Arc::clone(&name), pool.way(&name)?))).collect();
        ways.sort_by_key(|(_, way)| way.rtt_us);
        ways
    }

    /// Whether any server of this data centre was ever heard of.
    pub fn knows(&self, datacenter: &str) -> bool {
        self.pool().members().any(|(server, _)| *server.datacenter == *datacenter)
    }

    /// The other data centres, the nearest first.
    pub fn datacenters(&self) -> Vec<(String, Option<u64>)> {
        let mut nearest: BTreeMap<String, Option<u64>> = BTreeMap::new();
        let mut pool = self.pool();
        let servers: Vec<Server> = pool.members().map(|(server, _)| server.clone()).collect();
        for server in servers.into_iter().filter(|server| *server.datacenter != *self.identity.datacenter) {
            let rtt_us = pool.way(&server.name).map(|way| way.rtt_us);
            let known = nearest.entry(server.datacenter.to_string()).or_default();
            *known = [*known, rtt_us].into_iter().flatten().min();
        }
        let mut found: Vec<_> = nearest.into_iter().collect();
        found.sort_by_key(|(_, rtt_us)| rtt_us.unwrap_or(u64::MAX));
        found
    }

    /// The servers of other data centres that can be reached, each with the round trip to it.
    pub fn distances(&self) -> Vec<(Server, Duration)> {
        let mut pool = self.pool();
        let servers: Vec<Server> = pool.members().map(|(server, _)| server.clone()).collect();
        let far = servers.into_iter().filter(|server| *server.datacenter != *self.identity.datacenter);
        far.filter_map(|server| {
            let way = pool.way(&server.name)?;
            Some((server, Duration::from_micros(way.rtt_us)))
        })
        .collect()
    }

    /// The links as operators see them.
    pub fn views(&self) -> Vec<LinkView> {
        let open = self.open();
        let links = open.iter().flat_map(|(name, links)| links.iter().map(move |link| (name, link)));
        links
            .map(|(name, link)| {
                LinkView::new(name.clone(), link.datacenter.clone(), &link.uplink, link.since, link.is_ours)
            })
            .collect()
    }

    /// Where no link could be opened the last time.
    pub fn failure_views(&self) -> Vec<FailureView> {
        let failures = self.failures.load();
        let view =
            |(address, error): (&String, &String)| FailureView { address: address.clone(), last_error: error.clone() };
        failures.iter().map(view).collect()
    }

    /// The link with a server that was opened last.
    pub fn link(&self, name: &str) -> Option<Uplink> {
        let open = self.open();
        let links = open.get(name)?.iter().rev();
        links.map(|link| &link.uplink).find(|uplink| !uplink.has_ended()).cloned()
    }

    /// Whether a server of this datacenter is at the other end of a connection.
    pub fn is_sibling(&self, uplink: &Uplink) -> bool {
        let is_it = |link: &Link| {
            *link.datacenter == self.identity.datacenter && Arc::ptr_eq(&link.uplink.chain, &uplink.chain)
        };
        self.open().values().flatten().any(is_it)
    }

    /// The servers that there is a link with.
    pub fn linked(&self) -> BTreeSet<Name> {
        self.open().keys().cloned().collect()
    }

    /// Takes a link with a server that has proven who it is.
    pub fn add(self: &Arc<Self>, server: &Server, uplink: Uplink, is_ours: bool) {
        let datacenter = Arc::clone(&server.datacenter);
        tracing::info!(server = %server.name, address = %uplink.address(), "WAN connection established");
        let link = Link { uplink, datacenter, since: Instant::now(), is_ours };
        self.open().entry(Arc::clone(&server.name)).or_default().push(link);
        self.links_changed();
    }

    /// Forgets links that have ended.
    pub fn clean(self: &Arc<Self>, name: &str, why: &str) {
        let mut open = self.open();
        if let Some(links) = open.get_mut(name) {
            links.retain(|link| !link.uplink.has_ended());
            if links.is_empty() {
                open.remove(name);
                tracing::warn!(server = name, "WAN connection lost: {why}");
            }
        }
        drop(open);
        self.links_changed();
    }

    fn links_changed(self: &Arc<Self>) {
        self.tell_links();
        self.changed.send_modify(|count| *count += 1);
    }

    /// Tells all others which links there are.
    fn tell_links(self: &Arc<Self>) {
        let rtt_us = |links: &Vec<Link>| links.last().map_or(0, |link| link.uplink.rtt_us());
        let links = self.open().iter().map(|(name, links)| (Arc::clone(name), rtt_us(links))).collect();
        self.step(Input::Links(links));
    }

    /// Has the pool take an input, and does what it wants.
    pub fn step(self: &Arc<Self>, input: Input) {
        let (outputs, result) = {
            let mut pool = self.pool();
            let stepped = pool.step(self.env.now(), input);
            self.deadline.send_replace(pool.deadline());
            stepped
        };
        if let Err(error) = result {
            tracing::debug!(%error, "ignored an invalid WAN gossip message");
        }
        let mut has_rejoined = false;
        for output in outputs {
            match output {
                Output::Send { to, bytes } => self.send(&to.name, bytes),
                Output::Up(server) => {
                    tracing::info!(server = %server.name, "server joined the WAN pool")
                }
                Output::Gone(server) if server.leaves => {
                    tracing::info!(server = %server.name, "server left the WAN pool")
                }
                Output::Gone(server) => {
                    tracing::warn!(server = %server.name, "server in the WAN pool is unreachable; marked as failed")
                }
                Output::Changed(_) => {}
                Output::Rejoined => has_rejoined = true,
            }
        }
        if has_rejoined {
            self.tell_links();
            for name in self.linked() {
                tokio::spawn(Arc::clone(self).exchange(name));
            }
        }
    }

    /// Steps the pool whenever it wants to be.
    pub async fn keep_time(self: Arc<Self>) {
        let mut deadline = self.deadline.subscribe();
        loop {
            let at = *deadline.borrow_and_update();
            let due = async {
                match at {
                    Some(at) => tokio::time::sleep_until(self.env.deadline(at)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                // An error is impossible: we have the other end.
                _ = deadline.changed() => {}
                () = due => self.step(Input::Tick),
            }
        }
    }

    /// Sends a message of the pool, unless too many are on their way.
    fn send(self: &Arc<Self>, to: &str, bytes: Vec<u8>) {
        let way = self.pool().way(to);
        let Some(path) = way.and_then(|way| self.path(&way).ok()) else { return };
        let Ok(permit) = Arc::clone(&self.messages).try_acquire_owned() else { return };
        tokio::spawn(async move {
            // What does not arrive is noticed by the pool.
            let _ = timeout(MESSAGE_TIMEOUT, path.open(WanRequest::Pool, &bytes)).await;
            drop(permit);
        });
    }

    /// Everything that is known here, for another server.
    pub fn known(&self) -> Vec<u8> {
        postcard::to_allocvec(&self.pool().exchange()).expect("it has no type that is refused")
    }

    /// Takes what another server knows.
    pub fn learn(self: &Arc<Self>, known: &[u8]) -> Result<(), String> {
        let known: Exchange = postcard::from_bytes(known).map_err(|error| error.to_string())?;
        self.step(Input::Exchange(known));
        Ok(())
    }

    /// Exchanges with a server that there is a link with what both know.
    pub async fn exchange(self: Arc<Self>, name: Name) {
        let exchanging = async {
            let way = WanRoute { through: vec![Arc::clone(&name)], rtt_us: 0 };
            let mut stream = self.path(&way)?.open(WanRequest::Exchange, &self.known()).await?;
            let answer = super::exchange::read(&mut stream).await.map_err(|error| error.to_string())?;
            match taken::<ReplyHead<'_>>(&answer)? {
                (ReplyHead::Done, known) => self.learn(&known),
                _ => Err("the server rejected the WAN state sync".to_owned()),
            }
        };
        match timeout(MESSAGE_TIMEOUT, exchanging).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(server = %name, %error, "WAN state sync failed"),
            Err(_) => tracing::debug!(server = %name, "WAN state sync timed out"),
        }
    }

    /// Tells the others that this server goes on purpose. Returns when they were told, or the time for that is over.
    pub async fn leave(self: &Arc<Self>) {
        self.step(Input::Leave);
        let all = u32::try_from(MESSAGES_MAX).expect("it is small");
        // Each message on its way has a permit.
        let _ = timeout(LEAVE_TIMEOUT, self.messages.acquire_many(all)).await;
    }

    /// Marks a server as gone for good.
    pub fn force_leave(self: &Arc<Self>, name: &str) -> bool {
        let known = self.pool().members().map(|(server, _)| Arc::clone(&server.name)).find(|known| **known == *name);
        let Some(known) = known else { return false };
        self.step(Input::ForceLeave(known));
        true
    }
}
