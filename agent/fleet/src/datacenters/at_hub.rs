//! The hub's side of the sessions with datacenters. Only its leader has any.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::wan::exchange::{read_message_up_to, split_message, write_message};
use agent_cluster::wan::site_connections::{ServerName, until_closed};
use agent_core::backoff::Backoff;
use agent_core::peer_version::{VERSION_TAG, supports_datacenter_targets};
use agent_core::token_bucket::TokenBucket;
use agent_core::trailer;
use agent_fleet_records::datacenters::{
    DatacenterTargets, SessionError, SessionOffer, SessionReply, SessionRequest, selection_topics,
};
use agent_fleet_records::delivery::ChunkFetchReply;
use agent_fleet_records::release::transfer::ReleaseRequest;
use agent_fleet_records::report::ConnectionDetails;
use agent_fleet_records::wire::SiteRequest;
use agent_runtime::env::Stream;
use agent_runtime::task::SpawnBoxed;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};
use tracing::{Instrument, info_span};

use super::{Transport, reply};
use crate::Fleet;
use crate::quota::{REQUEST_BYTES_MAX, with_transfer_timeout};
use crate::reports::StreamEndReason;

/// The delay between offers. A change of the datacenter's servers ends it early.
const OFFER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(600));

/// A session that has lasted this long resets the backoff.
const LASTING_SESSION: Duration = Duration::from_secs(10);

/// The secrets of the sessions that this server has offered, by datacenter.
pub(crate) type HubSessions = watch::Sender<BTreeMap<String, u64>>;

/// A server that may lead a datacenter.
#[derive(PartialEq)]
struct Candidate {
    name: ServerName,
    /// Differs after each restart.
    life: u64,
    address: SocketAddr,
    is_current: bool,
}

/// Keeps a session with each selected datacenter that `transport` leads to, while this server is the leader.
pub(crate) async fn offer_sessions(fleet: &Arc<Fleet>, transport: Transport) {
    fleet.context.leader_scope().run(|_| offer_sessions_as_leader(fleet, &transport)).await;
}

async fn offer_sessions_as_leader(fleet: &Arc<Fleet>, transport: &Transport) {
    let own = &fleet.context.identity.datacenter;
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<String, AbortHandle>::new();
    let mut changed = fleet.context.store.watch(&selection_topics());
    loop {
        let state = fleet.context.store.snapshot();
        let mut wanted = (*fleet.registry.datacenters(&state)).clone();
        wanted.retain(|name| (name == own) == matches!(transport, Transport::InProcess(_)));
        if state.has_superseded_revisions(own) {
            for name in std::mem::take(&mut wanted) {
                fleet.connections.set_session(&name, Err(SessionError::Superseded));
            }
        }
        drop(state);
        running.extract_if(.., |name, _| !wanted.contains(name)).for_each(|(_, task)| task.abort());
        while tasks.try_join_next().is_some() {}
        for name in wanted {
            running.entry(name).or_insert_with_key(|name| {
                let target = Target { fleet: Arc::clone(fleet), transport: transport.clone(), name: name.clone() };
                tasks.spawn_boxed(target.run().instrument(info_span!("session", datacenter = name)))
            });
        }
        (&mut changed).await;
    }
}

/// One selected datacenter. Dropping it ends its session.
struct Target {
    fleet: Arc<Fleet>,
    transport: Transport,
    name: String,
}

impl Drop for Target {
    fn drop(&mut self) {
        self.end_session(SessionError::Unreachable);
    }
}

impl Target {
    async fn run(self) {
        let mut backoff = OFFER_BACKOFF;
        loop {
            let candidates = self.candidates();
            let started = Instant::now();
            let error = self.offer_to_leader(&candidates).await;
            self.end_session(error);
            if started.elapsed() >= LASTING_SESSION && error == SessionError::NoLeader {
                backoff.reset();
            }
            if timeout(backoff.next_delay(), self.wait_for_other_candidates(&candidates)).await.is_ok() {
                backoff.reset();
            }
        }
    }

    fn candidates(&self) -> Vec<Candidate> {
        match &self.transport {
            Transport::InProcess(gossip) => {
                let roster = gossip.roster();
                let own =
                    roster.members.iter().filter(|member| *member.profile.name == *self.fleet.context.identity.node);
                let name = self.fleet.context.wan_name();
                own.map(|own| Candidate { name: name.clone(), life: 0, address: own.profile.address, is_current: true })
                    .collect()
            }
            Transport::Federation(links) => {
                let servers = links.reachable_servers(&self.name).into_iter();
                let candidates = servers.map(|server| Candidate {
                    is_current: supports_datacenter_targets(server.tags.get(VERSION_TAG).map(String::as_str)),
                    name: server.name,
                    life: server.life,
                    address: server.address,
                });
                candidates.collect()
            }
        }
    }

    async fn wait_for_other_candidates(&self, before: &[Candidate]) {
        match &self.transport {
            Transport::InProcess(gossip) => _ = gossip.wait_for_roster_change(gossip.roster().version).await,
            Transport::Federation(links) => _ = links.watch_pool().wait_for(|_| self.candidates() != before).await,
        }
    }

    /// Offers a session to each candidate, and waits for the end of the one that is accepted. Returns why there is none.
    async fn offer_to_leader(&self, candidates: &[Candidate]) -> SessionError {
        if candidates.iter().any(|candidate| !candidate.is_current) {
            return SessionError::TooOld;
        }
        let context = &self.fleet.context;
        let mut error = SessionError::Unreachable;
        for candidate in candidates {
            let secret = context.env.random.u64();
            self.fleet.sessions.send_modify(|sessions| _ = sessions.insert(self.name.clone(), secret));
            let has_acls = context.access.settings.enabled;
            let offer =
                SessionRequest::Offer(SessionOffer { server: context.wan_name().to_string(), secret, has_acls });
            match self.transport.open(&self.fleet, &candidate.name, &offer).await {
                Ok((SessionReply::Accepted { server, wall_ms }, mut stream)) if server.is_valid() => {
                    let details = ConnectionDetails {
                        address: candidate.address,
                        ..crate::connections::details_of_new_connection(context, server, wall_ms)
                    };
                    self.fleet.connections.set_session(&self.name, Ok(Arc::new(details)));
                    tracing::info!(datacenter = self.name, "a datacenter follows this hub's revisions");
                    until_closed(&mut stream).await;
                    return if self.candidates().is_empty() {
                        SessionError::Unreachable
                    } else {
                        SessionError::NoLeader
                    };
                }
                Ok((SessionReply::Refused(SessionError::NoLeader), _)) => error = SessionError::NoLeader,
                Ok((SessionReply::Refused(refusal), _)) => return refusal,
                Ok(_) => {}
                Err(error) => tracing::debug!(server = %candidate.name, %error, "could not offer a session"),
            }
        }
        error
    }

    fn end_session(&self, error: SessionError) {
        self.fleet.sessions.send_if_modified(|sessions| sessions.remove(&self.name).is_some());
        self.fleet.connections.set_session(&self.name, Err(error));
    }
}

/// Serves a stream of the datacenter `name` for as long as its session lasts.
pub(super) async fn serve_stream(
    fleet: &Fleet,
    name: &str,
    secret: u64,
    mut stream: Box<dyn Stream>,
) -> io::Result<()> {
    let mut sessions = fleet.sessions.subscribe();
    if sessions.borrow().get(name) != Some(&secret) {
        return reply(fleet, &mut stream, Err(SessionError::NoLeader)).await;
    }
    reply(fleet, &mut stream, Ok(())).await?;
    tokio::select! {
        biased;
        _ = sessions.wait_for(|sessions| sessions.get(name) != Some(&secret)) => Ok(()),
        served = Box::pin(serve_request(fleet, name, stream)) => served,
    }
}

/// Serves the requests of a site that concern revisions. A member of the federation is trusted, so it has no quota.
async fn serve_request(fleet: &Fleet, name: &str, mut stream: Box<dyn Stream>) -> io::Result<()> {
    let message = with_transfer_timeout(0, read_message_up_to(&mut stream, REQUEST_BYTES_MAX)).await?;
    match split_message(&message).map_err(io::Error::other)? {
        (SiteRequest::Follow(from), _) => fleet.sender.send_updates(name, from, stream).await,
        (SiteRequest::Fetch(chunks), _) => match fleet.sender.read_chunks_for_site(name, &chunks).await {
            Some(data) => write_message(&mut stream, &ChunkFetchReply::Chunks, &data).await,
            None => write_message(&mut stream, &ChunkFetchReply::Denied, &[]).await,
        },
        (SiteRequest::Reports, _) => match fleet.reports.receive_reports(name, &Default::default(), stream).await {
            StreamEndReason::Malformed(cause) => Err(io::Error::other(cause)),
            StreamEndReason::Lost(error) => Err(error),
        },
        (SiteRequest::Ping, request) => {
            match (trailer::decode::<ReleaseRequest>(&request), trailer::decode(&request)) {
                (Ok(Some(request)), _) => fleet.releases.answer_revision_query(name, request, stream).await,
                (_, Ok(Some(request))) => {
                    fleet.values.receive_values(name, request, &mut TokenBucket::default(), stream).await
                }
                _ => Ok(()),
            }
        }
        (SiteRequest::Call(_) | SiteRequest::Forward(_), _) => Err(io::ErrorKind::Unsupported.into()),
    }
}
