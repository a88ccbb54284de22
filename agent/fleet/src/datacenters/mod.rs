//! The sessions of a hub with the datacenters that its revisions select. The records and messages are in
//! [`agent_fleet_records::datacenters`].
//!
//! ```text
//! at_hub.rs     the hub's leader offers each datacenter a session, and serves its streams
//! at_target.rs  the datacenter's leader accepts it, and then follows the hub as a site's leader does
//! ```
//!
//! The hub starts a session, so a federation without revisions sends nothing.

mod at_hub;
mod at_target;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::gossip::GossipHandle;
use agent_cluster::wan::exchange::{read_message_up_to, write_message};
use agent_cluster::wan::site_connections::{Links, ServerName};
use agent_core::peer_version::{VERSION_TAG, supports_datacenter_targets};
use agent_core::trailer;
use agent_fleet_records::datacenters::{SessionError, SessionReply, SessionRequest};
use agent_gossip::Status;
use agent_runtime::env::{BoxFuture, Stream};
use agent_runtime::silence;
use bytes::Bytes;

use crate::Fleet;

pub(crate) use at_hub::{HubSessions, offer_sessions};
pub(crate) use at_target::Session;

const REPLY_BYTES_MAX: usize = 1 << 10;

/// How long the other end may stay silent before it replies. It may have to write to Raft first.
const REPLY_SILENCE: Duration = Duration::from_secs(20);

/// The capacity of a stream within this process, in each direction.
const PIPE_BYTES: usize = 64 << 10;

/// The way to the servers of a datacenter.
#[derive(Clone)]
pub(crate) enum Transport {
    /// The other end is this server itself.
    InProcess(GossipHandle),
    /// The WAN pool.
    Federation(Arc<Links>),
}

impl Transport {
    fn gossip(&self) -> &GossipHandle {
        match self {
            Transport::InProcess(gossip) => gossip,
            Transport::Federation(links) => &links.deps.gossip,
        }
    }

    /// Opens a stream to `server`, and returns it with the reply to `request`.
    async fn open(
        &self,
        fleet: &Arc<Fleet>,
        server: &ServerName,
        request: &SessionRequest,
    ) -> io::Result<(SessionReply, Box<dyn Stream>)> {
        let request = trailer::encode(request);
        let exchange = async {
            let mut stream: Box<dyn Stream> = match self {
                Transport::Federation(links) => links.open_fleet_stream(server, &request).await?,
                Transport::InProcess(_) => {
                    let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
                    // The task ends when `ours` is dropped.
                    agent_runtime::task::spawn(serve(
                        Arc::clone(fleet),
                        self.clone(),
                        request.into(),
                        Box::new(theirs),
                    ));
                    Box::new(ours)
                }
            };
            let reply = read_message_up_to(&mut stream, REPLY_BYTES_MAX).await?;
            // A relay without an onward route sends a refusal in another format.
            let reply = trailer::decode_required(&reply).map_err(|_| io::ErrorKind::NotConnected)?;
            Ok((reply, stream))
        };
        silence::timeout(REPLY_SILENCE, exchange).await.map_err(|_| io::ErrorKind::TimedOut)?
    }
}

impl Fleet {
    /// Whether every server of this datacenter knows datacenters as targets. A leader of version 0.11 would stop a
    /// target's definitions, and would send a hub's assignments for datacenters to all of its sites.
    pub fn can_servers_handle_datacenters(&self, gossip: &GossipHandle) -> bool {
        let servers = self.context.consensus.servers();
        gossip.roster().members.iter().all(|member| {
            member.status == Status::Left
                || servers.iter().all(|server| *server.node != *member.profile.name)
                || supports_datacenter_targets(member.profile.tags.get(VERSION_TAG))
        })
    }
}

/// Serves a stream that the other end of a session has opened with `request`.
pub(crate) fn serve(
    fleet: Arc<Fleet>,
    transport: Transport,
    request: Bytes,
    mut stream: Box<dyn Stream>,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(async move {
        match trailer::decode_required(&request) {
            Ok(SessionRequest::Offer(offer)) => Box::pin(at_target::serve_offer(fleet, transport, offer, stream)).await,
            Ok(SessionRequest::Stream { datacenter, secret }) => {
                at_hub::serve_stream(&fleet, &datacenter, secret, stream).await
            }
            Err(_) => reply(&fleet, &mut stream, Err(SessionError::TooOld)).await,
        }
    })
}

async fn reply(fleet: &Fleet, stream: &mut Box<dyn Stream>, decision: Result<(), SessionError>) -> io::Result<()> {
    let reply = match decision {
        Ok(()) => SessionReply::Accepted { server: fleet.server_info(), wall_ms: fleet.context.env.clock.wall_ms() },
        Err(error) => SessionReply::Refused(error),
    };
    write_message(stream, &(), &trailer::encode(&reply)).await
}
