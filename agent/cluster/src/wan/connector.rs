//! Maintains this server's WAN connections: opens the port, dials the targets that [`agent_core::wan`] selects, and
//! accepts authenticated servers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_core::ca::invitation::Invitation;
use agent_core::fleet::handshake_limit::HandshakeLimit;
use agent_core::wan::pool::Status;
use agent_core::wan::{DialSchedule, Origin, Outcome, Server, Target};
use agent_runtime::accept::{AddressCounts, Slot};
use agent_tls::WanTls;
use agent_uplink::{Dialer, IncomingConnection, Quic, Uplink, reset_key};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::fleet::Fleet;
use super::greeting::{ConnectError, DIAL_TIMEOUT, InboundPeer, greet, link, welcome};
use super::links::Links;
use super::serving::serve;
use super::{Deps, Wan};
use crate::gossip::{JoinError, roster};

/// How often all is exchanged with one of those that there is a link with: what was lost on the way is made up for.
const EXCHANGE_EVERY: Duration = Duration::from_secs(60);

/// The limit on connections to equal datacenters and peers. The registry limits the connections of sites.
const LINKS_MAX: usize = 2_048;

/// Incoming connections that are not authenticated yet: in total, and from one address.
const HANDSHAKES_MAX: usize = 512;
const HANDSHAKES_PER_ADDRESS_MAX: usize = 32;

/// An operator wants a link to a server of another data centre, and to know whether there is one.
pub(super) struct Join {
    pub address: String,
    pub reply: oneshot::Sender<Result<(), JoinError>>,
}

/// A request to join whose addresses have not all been tried.
struct Joining {
    addresses: BTreeSet<String>,
    reasons: Vec<String>,
    reply: oneshot::Sender<Result<(), JoinError>>,
}

/// The address of an attempt, and what it came to.
type Dialled = (String, Result<(Server, Uplink), ConnectError>);

/// The state of the loop.
struct Connector {
    links: Arc<Links>,
    quic: Quic,
    tls: Arc<WanTls>,
    dialling: DialSchedule,
    joining: Vec<Joining>,
    dials: JoinSet<Dialled>,
    /// Those who have come and say who they are.
    greeted: JoinSet<Option<(InboundPeer, Uplink)>>,
    /// The same by address.
    handshakes: AddressCounts,
    /// Links that are open, and what else runs until it ends.
    tasks: JoinSet<()>,
    handshake_rate: HandshakeLimit,
    /// The connections of sites.
    sites: JoinSet<()>,
}

/// Opens the port, and keeps links until it is dropped.
pub(super) async fn run(wan: &Arc<Wan>, deps: Deps, mut joins: mpsc::Receiver<Join>) -> Result<(), String> {
    let mut certificates = deps.tls.changes();
    let mut connector = Connector::start(wan, deps).await?;
    let mut changed = connector.links.changed.subscribe();
    let mut exchange_at = Instant::now() + EXCHANGE_EVERY;
    let (fleet, mut listens_on_tcp) = (Arc::clone(&connector.links.deps.fleet), false);
    loop {
        while connector.tasks.try_join_next().is_some() {}
        let heard = connector.links.deps.gossip.roster().version;
        let next = connector.dial_due().map_or(exchange_at, |due| due.min(exchange_at));
        tokio::select! {
            biased;
            () = fleet.until_hub(), if !listens_on_tcp => {
                listens_on_tcp = true;
                connector.listen_on_tcp(wan.settings.bind).await;
            }
            Some(_) = connector.sites.join_next() => {}
            Some(Ok(dialled)) = connector.dials.join_next() => connector.settle(dialled),
            Some(come) = connector.greeted.join_next() => if let Ok(Some((come, uplink))) = come {
                connector.take_in(come, uplink);
            },
            Some(newcomer) = connector.quic.next() => connector.receive(newcomer),
            Some(join) = joins.recv() => connector.join(join),
            // An error is impossible: links have the other end.
            _ = changed.changed() => {}
            // Siblings are members of the LAN.
            _ = connector.links.deps.gossip.roster_changed(heard) => {}
            () = certificates.next() => connector.renew().await,
            () = sleep_until(next) => if Instant::now() >= exchange_at {
                exchange_at = Instant::now() + EXCHANGE_EVERY;
                connector.exchange();
            },
        }
    }
}

impl Connector {
    /// Waits for a certificate, and opens the port.
    async fn start(wan: &Arc<Wan>, deps: Deps) -> Result<Connector, String> {
        let mut certificates = deps.tls.changes();
        let tls = loop {
            match deps.tls.for_wan().await? {
                Some(tls) => break Arc::new(tls),
                None => certificates.next().await,
            }
        };
        let settings = &wan.settings;
        let (data_dir, env) = (settings.data_dir.clone(), wan.env.clone());
        let key = tokio::task::spawn_blocking(move || reset_key::load(data_dir.as_deref(), &env));
        let key = key.await.map_err(|error| error.to_string())??;
        let quic = Quic::listen(&wan.env, settings.bind, &settings.allowed, &tls, &key)
            .map_err(|error| format!("could not listen for WAN connections on {}: {error}", settings.bind))?;
        tracing::info!(address = %settings.bind, "Started WAN server");
        let links = Links::new(wan.env.clone(), wan.identity.clone(), wan.me(), deps);
        let mut dialling = DialSchedule::new(settings.retry_interval);
        for text in settings.join.iter().filter(|text| Invitation::for_site(text).is_none()) {
            dialling.add(text, Origin::Configured)?;
        }
        links.peers.dial_with(quic.dialer(), Arc::clone(&tls));
        links.deps.fleet.dial_with(quic.dialer(), Arc::clone(&tls));
        // Nobody else sets it.
        let _ = wan.links.set(Arc::clone(&links));
        wan.opened.send_replace(Some(settings.bind.port()));
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&links).keep_time());
        tasks.spawn(Fleet::run(Arc::clone(&links)));
        if settings.peering_enabled {
            tasks.spawn(super::peers::keep(Arc::clone(&links)));
        }
        let (dials, greeted) = (JoinSet::new(), JoinSet::new());
        Ok(Connector {
            links,
            quic,
            tls,
            dialling,
            joining: Vec::new(),
            dials,
            greeted,
            handshakes: AddressCounts::default(),
            tasks,
            handshake_rate: HandshakeLimit::default(),
            sites: JoinSet::new(),
        })
    }

    /// Accepts sites whose uplinks block UDP. A port that is not available does not affect the others.
    async fn listen_on_tcp(&mut self, bind: SocketAddr) {
        let extra = self.links.deps.fleet.settings().extra_tcp_port.filter(|port| *port != bind.port());
        for address in [bind].into_iter().chain(extra.map(|port| SocketAddr::new(bind.ip(), port))) {
            if let Err(error) = self.quic.listen_tcp(address).await {
                tracing::error!(%address, %error, "could not listen for site connections over TCP");
            }
        }
    }

    /// Dials those that are due. Returns when the next one is.
    fn dial_due(&mut self) -> Option<Instant> {
        self.dialling.follow(&siblings(&self.links), &others(&self.links));
        let linked = self.links.linked();
        for target in self.dialling.due(self.links.env.now(), &linked) {
            self.dials.spawn(dial(Arc::clone(&self.links), self.quic.dialer(), Arc::clone(&self.tls), target));
        }
        self.links.failures.store(Arc::new(self.dialling.failures()));
        self.dialling.deadline(&linked).map(|at| self.links.env.deadline(at))
    }

    /// Notes what became of an attempt.
    fn settle(&mut self, (address, dialled): Dialled) {
        let outcome = match &dialled {
            Ok((server, _)) => Outcome::Connected(Arc::clone(&server.name)),
            Err(ConnectError::OwnAddress | ConnectError::Hub) => Outcome::OwnAddress,
            Err(ConnectError::Failed(why)) => Outcome::Failed(why.clone()),
        };
        let is_news = self.dialling.ended(self.links.env.now(), &address, outcome);
        for mut joining in std::mem::take(&mut self.joining) {
            let was_tried = joining.addresses.remove(&address);
            match &dialled {
                Ok(_) if was_tried => {
                    // Whoever asked may be gone; the link stays.
                    let _ = joining.reply.send(Ok(()));
                    continue;
                }
                Err(why) if was_tried => joining.reasons.push(format!("Failed to join {address}: {why}")),
                Ok(_) | Err(_) => {}
            }
            match joining.addresses.is_empty() {
                true => _ = joining.reply.send(Err(JoinError { reasons: joining.reasons })),
                false => self.joining.push(joining),
            }
        }
        match dialled {
            Ok((server, uplink)) => self.hold(&server, uplink, true),
            Err(why) if is_news => tracing::warn!(address, "could not open a WAN connection: {why}"),
            Err(_) => {}
        }
    }

    /// Serves a link that somebody else has opened.
    fn take_in(&mut self, come: InboundPeer, uplink: Uplink) {
        match come {
            InboundPeer::Site(site) => _ = self.sites.spawn(site.hold(Arc::clone(&self.links), uplink)),
            _ if self.tasks.len() >= LINKS_MAX => uplink.close("this server has too many WAN connections"),
            InboundPeer::Server(server) => self.hold(&server, uplink, false),
            InboundPeer::Peer(name, id) => {
                let links = Arc::clone(&self.links);
                self.tasks.spawn(async move {
                    let server = uplink.address().to_string();
                    let why = super::peers::hold(&links, (&name, &id), &server, uplink, false).await;
                    super::peers::lost(&links, &name, why);
                });
            }
        }
    }

    /// Serves a link until it ends.
    fn hold(&mut self, server: &Server, uplink: Uplink, is_ours: bool) {
        self.links.add(server, uplink.clone(), is_ours);
        if *server.datacenter == self.links.identity.datacenter {
            self.tasks.spawn(Arc::clone(&self.links.deps.fleet).follow_sibling(uplink.clone()));
        }
        let (links, name) = (Arc::clone(&self.links), Arc::clone(&server.name));
        self.tasks.spawn(async move {
            let serving = serve(Arc::clone(&links), uplink.clone(), None);
            let why = match is_ours {
                // Whoever is dialled can be reached: it is our own address that may change unseen.
                true => tokio::select! {
                    biased;
                    why = serving => why,
                    never = uplink.keep_nat_open() => match never {},
                },
                false => serving.await,
            };
            links.clean(&name, &why);
        });
    }

    /// Has somebody who has come say who it is.
    fn receive(&mut self, newcomer: IncomingConnection) {
        let has_capacity = self.greeted.len() < HANDSHAKES_MAX
            && self.handshake_rate.admit(self.links.env.now(), newcomer.address().ip());
        match self.handshakes.admit(newcomer.address().ip(), HANDSHAKES_PER_ADDRESS_MAX).filter(|_| has_capacity) {
            Some(slot) => {
                _ = self.greeted.spawn(receive(Arc::clone(&self.links), Arc::clone(&self.tls), newcomer, slot))
            }
            None => newcomer.postpone(),
        }
    }

    fn join(&mut self, Join { address, reply }: Join) {
        match self.dialling.add(&address, Origin::Operator) {
            Ok(addresses) => {
                self.joining.push(Joining { addresses: addresses.into_iter().collect(), reasons: Vec::new(), reply });
            }
            // Whoever asked may be gone.
            Err(reason) => _ = reply.send(Err(JoinError { reasons: vec![reason] })),
        }
    }

    /// Shows the certificates that are in use now.
    async fn renew(&mut self) {
        let renewed = match self.links.deps.tls.for_wan().await {
            Ok(Some(tls)) => self.quic.renew(&tls).map(|()| {
                self.tls = Arc::new(tls);
                self.links.deps.fleet.dial_with(self.quic.dialer(), Arc::clone(&self.tls));
                self.links.peers.dial_with(self.quic.dialer(), Arc::clone(&self.tls));
            }),
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        if let Err(error) = renewed {
            tracing::error!(%error, "could not load the new WAN certificate; still using the previous one");
        }
    }

    /// Exchanges with one of those that there is a link with what both know.
    fn exchange(&mut self) {
        let linked: Vec<_> = self.links.linked().into_iter().collect();
        if !linked.is_empty() {
            let place = (self.links.env.random.u64() % linked.len() as u64) as usize;
            self.tasks.spawn(Arc::clone(&self.links).exchange(Arc::clone(&linked[place])));
        }
    }
}

async fn receive(
    links: Arc<Links>,
    tls: Arc<WanTls>,
    newcomer: IncomingConnection,
    _slot: Slot,
) -> Option<(InboundPeer, Uplink)> {
    let uplink = match timeout(DIAL_TIMEOUT, newcomer.accept()).await {
        Ok(Ok(uplink)) => uplink,
        Ok(Err(_)) | Err(_) => return None,
    };
    match welcome(&links, &uplink, &tls).await {
        Ok(come) => Some((come, uplink)),
        Err(why) => {
            if let ConnectError::Failed(why) = &why {
                tracing::warn!(address = %uplink.address(), "rejected a WAN connection: {why}");
            }
            uplink.close(&why.to_string());
            None
        }
    }
}

async fn dial(links: Arc<Links>, dialer: Dialer, tls: Arc<WanTls>, target: Target) -> Dialled {
    if links.deps.fleet.is_hub_target(&target.address, target.invitation.as_ref()) {
        return (target.address, Err(ConnectError::Hub));
    }
    let greeted = async |uplink: Uplink| greet(&links, &uplink, &tls, target.invitation.as_ref()).await;
    let linked = link(&links, &dialer, &target.address, greeted).await;
    (target.address, linked)
}

/// Where the siblings are that this server has to link with: of two, the one with the smaller name dials.
fn siblings(links: &Links) -> BTreeSet<String> {
    let linked = roster::federated_servers(&links.deps.gossip.roster(), &links.identity.datacenter);
    let later = linked.into_iter().filter(|(name, _)| *name > links.identity.node);
    later.map(|(_, address)| address.to_string()).collect()
}

/// The servers of other data centres that are there, by address.
fn others(links: &Links) -> BTreeMap<String, Server> {
    let members = links
        .members()
        .into_iter()
        .filter(|(server, status)| *status == Status::Alive && *server.datacenter != *links.identity.datacenter);
    members.map(|(server, _)| (server.address.to_string(), server)).collect()
}
