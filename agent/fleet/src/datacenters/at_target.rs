//! A datacenter's side of its session with a hub.

use std::io;
use std::sync::Arc;

use agent_cluster::leader::Leader;
use agent_cluster::wan::site_connections::{ServerName, until_closed};
use agent_core::state::{Command, State};
use agent_fleet_records::datacenters::{SessionError, SessionOffer, SessionReply, SessionRequest, op_to_accept_hub};
use agent_runtime::env::Stream;
use agent_wan_rules::datacenter_of;

use super::{Transport, reply};
use crate::Fleet;
use crate::hub_link::HubLink;

/// The session that this server has accepted as its datacenter's leader.
pub(crate) struct Session {
    fleet: Arc<Fleet>,
    transport: Transport,
    server: ServerName,
    secret: u64,
}

impl Session {
    /// Opens a stream to the hub's leader.
    pub async fn open_stream(&self) -> io::Result<Box<dyn Stream>> {
        let datacenter = self.fleet.context.identity.datacenter.clone();
        let request = SessionRequest::Stream { datacenter, secret: self.secret };
        match self.transport.open(&self.fleet, &self.server, &request).await? {
            (SessionReply::Accepted { .. }, stream) => Ok(stream),
            (SessionReply::Refused(_), _) => Err(io::ErrorKind::NotConnected.into()),
        }
    }
}

/// Makes a session the current one until it is dropped.
struct CurrentSession(Arc<Session>);

impl CurrentSession {
    fn is(&self, session: &Option<Arc<Session>>) -> bool {
        session.as_ref().is_some_and(|session| Arc::ptr_eq(session, &self.0))
    }
}

impl Drop for CurrentSession {
    fn drop(&mut self) {
        self.0.fleet.dialer.session.send_if_modified(|current| self.is(current) && current.take().is_some());
    }
}

/// Decides on an offer, and follows the hub until the stream or this server's term ends, or a newer offer arrives.
pub(super) async fn serve_offer(
    fleet: Arc<Fleet>,
    transport: Transport,
    offer: SessionOffer,
    mut stream: Box<dyn Stream>,
) -> io::Result<()> {
    let hub = datacenter_of(&offer.server);
    let session =
        Session { fleet: Arc::clone(&fleet), transport, server: offer.server.as_str().into(), secret: offer.secret };
    let decision = accept(&session, &offer).await;
    reply(&fleet, &mut stream, decision.as_ref().map(drop).map_err(|error| *error)).await?;
    let Ok(leader) = decision else { return Ok(()) };
    let current = CurrentSession(Arc::new(session));
    fleet.dialer.session.send_replace(Some(Arc::clone(&current.0)));
    let mut sessions = fleet.dialer.session.subscribe();
    let link = HubLink::Datacenter(Arc::clone(&current.0));
    tokio::select! {
        biased;
        () = leader.term.ended() => {}
        () = until_closed(&mut stream) => {}
        _ = sessions.wait_for(|newest| !current.is(newest)) => {}
        never = fleet.follow_hub(current.0.transport.gossip(), hub, &link) => match never {},
    }
    Ok(())
}

async fn accept(Session { fleet, transport, .. }: &Session, offer: &SessionOffer) -> Result<Leader, SessionError> {
    let context = &fleet.context;
    let hub = datacenter_of(&offer.server);
    let is_own = hub == context.identity.datacenter;
    if hub != context.primary() || is_own != matches!(transport, Transport::InProcess(_)) {
        return Err(SessionError::OtherPrimary);
    }
    if context.access.settings.enabled && !offer.has_acls {
        return Err(SessionError::HubWithoutAcls);
    }
    if !fleet.can_servers_handle_datacenters(transport.gossip()) {
        return Err(SessionError::TooOld);
    }
    let leader = context.leader_scope().current().ok_or(SessionError::NoLeader)?;
    leader.barrier().await.map_err(|_| SessionError::NoLeader)?;
    if context.store.read(State::has_hub) || !fleet.receiver.permits_hub(hub).await {
        return Err(SessionError::OtherHub);
    }
    if let Some(op) = context.store.read(|state| op_to_accept_hub(state, hub, context.env.clock.wall_ms())) {
        leader.update(Command::Documents(vec![op])).await.map_err(|_| SessionError::NoLeader)?;
    }
    Ok(leader)
}
