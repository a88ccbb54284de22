//! The handshake on the first stream of a WAN connection. Each side verifies the other's identity against its
//! certificate.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use agent_core::ca::enrollment::AdmissionError;
use agent_core::ca::invitation::Invitation;
use agent_core::digest::Digest;
use agent_core::peer_version::{OutdatedPeer, VERSION_TAG};
use agent_core::sites::WanPoolExclusionReason;
use agent_runtime::env::Stream;
use agent_runtime::silence;
use agent_tls::WanTls;
use agent_uplink::{DialOptions, Dialer, StallError, Uplink};
use agent_wan_rules::pool::Status;
use agent_wan_rules::{DialOutcome, Server};
use serde::ser::SerializeTuple;
use serde::{Serialize, Serializer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::PORT;
use super::admission::{admit, enroll};
use super::exchange::{
    Handshake, RequestEnvelope, WanInvitation, WanRequest, read_message, read_message_up_to, refusal_head,
    split_message, write_message,
};
use super::links::{InvalidPoolState, Links};
use super::peers::PeeringIdentity;
use super::site_connections::{SiteConnectionFuture, SiteHandshakeError};
use super::trust::{VerifiedServer, identify_server_by_ca_digest, identify_server_by_certificate};
use crate::gossip::resolve;
use crate::rpc::frame::{FrameError, ReplyHead};

/// The size limit of a handshake, in bytes. It is enough to list thousands of servers and their connections.
const HANDSHAKE_BYTES_MAX: usize = 4 << 20;

/// The size limit of a handshake from a server whose certificate is not trusted yet: a server of a newly invited
/// datacenter or of a cluster peer.
const UNTRUSTED_HANDSHAKE_BYTES_MAX: usize = 256 << 10;

/// The time limit for the transfer of a handshake message on a fast path. For a trusted server, only silence counts.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the dialing server waits for the response to its first request, which may need several Raft writes.
pub(super) const DECISION_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a WAN connection was not established.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    /// The server has dialed itself, as happens when all servers have the same join list.
    #[error("the join address points to this server itself")]
    OwnAddress,
    /// The address belongs to a hub, which this datacenter reaches through a site connection instead.
    #[error("this address belongs to this site's hub, and a site cannot join its hub's WAN pool")]
    Hub,
    /// This datacenter has excluded the remote one.
    #[error("datacenter {0} {1}")]
    Excluded(String, WanPoolExclusionReason),
    /// The handshake was rejected.
    #[error("{0}")]
    Rejected(String),
    /// A handshake message cannot be decoded.
    #[error(transparent)]
    Malformed(#[from] FrameError),
    #[error(transparent)]
    InvalidPoolState(#[from] InvalidPoolState),
    #[error(transparent)]
    Site(#[from] SiteHandshakeError),
    #[error(transparent)]
    Outdated(#[from] OutdatedPeer),
    #[error("{0}")]
    Failed(String),
}

impl ConnectError {
    /// Decodes a rejection, which the wire format carries as a string.
    fn from_wire(reason: &str) -> ConnectError {
        match reason == ConnectError::OwnAddress.to_string() {
            true => ConnectError::OwnAddress,
            false => ConnectError::Rejected(reason.to_owned()),
        }
    }

    /// Returns the effect of this error on the dial schedule.
    pub fn outcome(&self) -> DialOutcome {
        match self {
            ConnectError::OwnAddress | ConnectError::Hub => DialOutcome::OwnAddress,
            ConnectError::Excluded(datacenter, _) => DialOutcome::Excluded(datacenter.clone()),
            ConnectError::Rejected(cause) => DialOutcome::Rejected(cause.clone()),
            ConnectError::Malformed(_)
            | ConnectError::InvalidPoolState(_)
            | ConnectError::Site(_)
            | ConnectError::Outdated(_)
            | ConnectError::Failed(_) => DialOutcome::Failed(self.to_string()),
        }
    }
}

impl From<String> for ConnectError {
    fn from(cause: String) -> Self {
        ConnectError::Failed(cause)
    }
}

/// Resolves `address` and dials each result until `handshake` succeeds.
///
/// # Errors
/// The error of the last attempt.
pub(super) async fn connect<T, E, F>(
    links: &Links,
    dialer: &Dialer,
    (address, keep_alive): (&str, Duration),
    handshake: impl Fn(Uplink) -> F,
) -> Result<(T, Uplink), E>
where
    E: From<String> + Display,
    F: Future<Output = Result<T, E>>,
{
    let (resolved, reasons) = resolve(&*links.env.network, &[address.to_owned()], PORT).await;
    let mut failure = E::from(reasons.into_iter().next().unwrap_or_default());
    let options = |prefer| DialOptions { keep_alive, prefer, ..DialOptions::default() };
    for address in resolved {
        let mut result =
            attempt_connection(dialer, address, &options(links.transports.preferred(address)), &handshake).await;
        if let Err(StallError(transport)) = result {
            result = attempt_connection(dialer, address, &options(transport.other()), &handshake).await;
        }
        match result {
            Ok(Ok((remote, uplink))) => {
                links.transports.record_connected(&uplink);
                return Ok((remote, uplink));
            }
            Ok(Err(error)) => failure = error,
            Err(stalled) => failure = stalled.to_string().into(),
        }
    }
    Err(failure)
}

/// Dials one address and performs `handshake`. The outer `Err` means that the transport stalled, so the other transport
/// may work.
async fn attempt_connection<T, E, F>(
    dialer: &Dialer,
    address: SocketAddr,
    options: &DialOptions,
    handshake: &impl Fn(Uplink) -> F,
) -> Result<Result<(T, Uplink), E>, StallError>
where
    E: From<String> + Display,
    F: Future<Output = Result<T, E>>,
{
    let uplink = match dialer.dial(address, options).await {
        Ok(uplink) => uplink,
        Err(error) => return Ok(Err(error.to_string().into())),
    };
    let result = uplink.run_with_stall_detection(Box::pin(handshake(uplink.clone()))).await?;
    Ok(result.inspect_err(|error| uplink.close(&error.to_string())).map(|remote| (remote, uplink)))
}

/// The authenticated remote end of an outbound connection.
pub(super) struct OutboundPeer {
    pub server: Server,
    /// The digest of the remote server's CA, if that CA is new. A new CA is not stored yet, and is trusted only because
    /// of a WAN invitation.
    pub new_ca: Option<Digest>,
}

/// Performs the handshake on an outbound connection.
///
/// # Errors
/// The remote server could not be verified, or rejected this server.
pub(super) async fn initiate(
    links: &Arc<Links>,
    uplink: &Uplink,
    tls: &WanTls,
    invitation: Option<&Invitation>,
) -> Result<OutboundPeer, ConnectError> {
    if links.fleet.is_hub_connection(uplink) {
        return Err(ConnectError::Hub);
    }
    let trusted = identify_server_by_certificate(&uplink.chain, tls, links);
    let invitation = invitation.filter(|invitation| !is_invitation_ca_replaced(links, invitation));
    // The inviter may have been rebuilt and admitted again since.
    let is_inviter = |invitation: &&Invitation| uplink.chain.iter().any(|ca| Digest::of(ca) == invitation.authority);
    let is_known_as = |name: &str| trusted.as_ref().is_ok_and(|server| server.datacenter.eq_ignore_ascii_case(name));
    let invitation = invitation.filter(|invitation| is_inviter(invitation) || !is_known_as(&invitation.datacenter));
    let new_ca = invitation.filter(|_| trusted.is_err()).map(|invitation| invitation.authority);
    let verified = match invitation {
        Some(invitation) => verify_inviter(links, uplink, invitation, trusted.is_ok())?,
        None => trusted?,
    };
    check_not_excluded_from_pool(links, &verified.datacenter)?;
    let handshake = Handshake {
        server: links.own_member_record(),
        cluster: (links.deps.cluster)(),
        invitation: invitation.filter(|invitation| invitation.has_secret()).map(|invitation| WanInvitation {
            id: invitation.id,
            secret: invitation.secret,
            authority: tls.authority.to_vec(),
        }),
    };
    let request = async {
        let mut stream = uplink.open_stream().await.map_err(|error| error.to_string())?;
        let envelope = RequestEnvelope { through: Vec::new(), asks: WanRequest::Handshake(Box::new(handshake)) };
        write_message(&mut stream, &envelope, &links.handshake_view(&verified.datacenter))
            .await
            .map_err(|error| error.to_string())?;
        read_message(&mut stream).await.map_err(|error| error.to_string())
    };
    let response = silence::timeout(DECISION_TIMEOUT, request).await.map_err(|_| handshake_timeout_error())??;
    let (server, view) = match split_message::<ReplyHead<'_>>(&response)? {
        (ReplyHead::Done, payload) => split_message::<Server>(&payload)?,
        (ReplyHead::Refused(reason), _) => return Err(ConnectError::from_wire(&reason)),
        _ => return Err("unexpected response to the WAN handshake".to_owned().into()),
    };
    check_identity(links, &verified, &server)?;
    links.merge_pool_state(&view)?;
    Ok(OutboundPeer { server, new_ca })
}

/// Whether the inviting datacenter has replaced the CA that `invitation` names. An invitation with a replaced CA must
/// not authenticate a server.
fn is_invitation_ca_replaced(links: &Links, invitation: &Invitation) -> bool {
    let stored = links.deps.store.read(|state| state.datacenter_ca(&invitation.datacenter.to_ascii_lowercase()));
    stored.is_some_and(|ca| ca.replaced.contains(&invitation.authority))
}

fn verify_inviter(
    links: &Links,
    uplink: &Uplink,
    invitation: &Invitation,
    is_trusted: bool,
) -> Result<VerifiedServer, ConnectError> {
    let verified = identify_server_by_ca_digest(&uplink.chain, invitation.authority, links)?;
    let inviter = &invitation.datacenter;
    let name = &verified.datacenter;
    if !inviter.eq_ignore_ascii_case(name) {
        return Err(format!(
            "the invitation was issued by datacenter {inviter}, but the server that responded is in \
                 datacenter {name}"
        )
        .into());
    }
    let stored = links.deps.store.read(|state| state.datacenter_ca(name));
    if !is_trusted && stored.is_some_and(|ca| !ca.inviter) {
        return Err(ConnectError::Rejected(AdmissionError::NameTaken(name.clone()).to_string()));
    }
    Ok(verified)
}

fn handshake_timeout_error() -> ConnectError {
    ConnectError::Failed("timed out waiting for the WAN handshake".to_owned())
}

/// The authenticated remote end of an inbound connection.
pub(super) enum InboundPeer {
    /// A member of the pool, and its cluster ID.
    Server(Box<Server>, Option<u128>),
    /// A server of a cluster peer. Holds the peer's name and the `PeeringIdentity`.
    Peer(String, PeeringIdentity),
    /// A site, with the future that serves its connection.
    Site(SiteConnectionFuture),
    /// A secondary that has fetched its tokens, and needs the connection no longer.
    Enrolled,
}

/// Performs the handshake on an inbound connection.
///
/// # Errors
/// Why the remote server was rejected.
pub(super) async fn accept(links: &Arc<Links>, uplink: &Uplink, tls: &WanTls) -> Result<InboundPeer, ConnectError> {
    if uplink.is_site_to_hub() {
        return Ok(InboundPeer::Site(Arc::clone(&links.fleet).accept(links, uplink, tls).await?));
    }
    // Box the `respond` future. Otherwise it would be stored inside this function's future, which would then be large
    // even for site connections, although they never call `respond`.
    Box::pin(respond(links, uplink, tls)).await
}

async fn respond(links: &Arc<Links>, uplink: &Uplink, tls: &WanTls) -> Result<InboundPeer, ConnectError> {
    let limit = uplink.extend_timeout_for_rtt(MESSAGE_TIMEOUT);
    let trusted = identify_server_by_certificate(&uplink.chain, tls, links);
    let bytes_max = if trusted.is_ok() { HANDSHAKE_BYTES_MAX } else { UNTRUSTED_HANDSHAKE_BYTES_MAX };
    let receiving = async {
        let mut stream = uplink.accept_stream().await.map_err(|error| error.to_string())?;
        let message = read_message_up_to(&mut stream, bytes_max).await.map_err(|error| error.to_string())?;
        Ok::<_, String>((message, stream))
    };
    let received = match trusted {
        Ok(_) => silence::timeout(limit, receiving).await.ok(),
        Err(_) => timeout(limit, receiving).await.ok(),
    };
    let (message, stream) = received.ok_or_else(handshake_timeout_error)??;
    let (RequestEnvelope { asks, .. }, view) = split_message(&message)?;
    let handshake = match asks {
        WanRequest::Handshake(handshake) => handshake,
        WanRequest::Peer(peer) => {
            let (name, peering) = super::peers::accept_peer_handshake(links, uplink, stream, *peer).await?;
            return Ok(InboundPeer::Peer(name, peering));
        }
        WanRequest::Enroll(invitation) => {
            let tokens = enroll(links, uplink, trusted, &invitation).await;
            send_decision(uplink, stream, tokens.as_ref()).await?;
            return Ok(tokens.map(|_| InboundPeer::Enrolled)?);
        }
        _ => return Err("the connection did not start with a WAN handshake".to_owned().into()),
    };
    let decision = authorize_inbound_server(links, uplink, trusted, &handshake)
        .await
        .and_then(|()| Ok(links.merge_pool_state(&view)?));
    let response = decision
        .as_ref()
        .map(|_| (links.own_member_record(), Verbatim(links.handshake_view(&handshake.server.datacenter))));
    send_decision(uplink, stream, response).await?;
    decision.map(|_| InboundPeer::Server(Box::new(handshake.server), handshake.cluster))
}

/// Bytes that postcard writes without a length.
struct Verbatim(Vec<u8>);

impl Serialize for Verbatim {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut tuple = serializer.serialize_tuple(self.0.len())?;
        self.0.iter().try_for_each(|byte| tuple.serialize_element(byte))?;
        tuple.end()
    }
}

/// Responds to the first request of a connection.
pub(super) async fn send_decision(
    uplink: &Uplink,
    mut stream: Box<dyn Stream>,
    decision: Result<impl Serialize, impl Display>,
) -> Result<(), String> {
    let is_admitted = decision.is_ok();
    let (head, payload) = match decision {
        Ok(value) => (ReplyHead::Done, postcard::to_vec(&value).map_err(|error| error.to_string())?),
        Err(error) => (refusal_head(error.to_string()), Vec::new()),
    };
    let sending = async {
        write_message(&mut stream, &head, &payload).await.map_err(|error| error.to_string())?;
        // Wait for the remote server to end the stream, because closing the connection would discard a response that
        // has not been delivered.
        let _ = stream.shutdown().await;
        let _ = stream.read(&mut [0]).await;
        Ok(())
    };
    let limit = uplink.extend_timeout_for_rtt(if is_admitted { DECISION_TIMEOUT } else { MESSAGE_TIMEOUT });
    timeout(limit, sending).await.map_err(|_| handshake_timeout_error().to_string())?
}

async fn authorize_inbound_server(
    links: &Links,
    uplink: &Uplink,
    trusted: Result<VerifiedServer, String>,
    handshake: &Handshake,
) -> Result<(), ConnectError> {
    let server = &handshake.server;
    let is_duplicate = |cluster| match *server.datacenter == links.identity.datacenter {
        true => (links.deps.cluster)().is_some_and(|own| own != cluster),
        // The server belongs to a remote datacenter. Check that no other cluster already uses that datacenter's name.
        // The certificate does not settle this, because two clusters may share a CA, so compare the cluster IDs.
        false => trusted.is_ok() && links.has_cluster_id_conflict(server, cluster),
    };
    if handshake.cluster.is_some_and(is_duplicate) {
        let name = &server.datacenter;
        return Err(format!("two different clusters use the datacenter name {name}: rename one of them").into());
    }
    check_identity(links, &admit(links, uplink, trusted, handshake).await?, server)
}

fn check_not_excluded_from_pool(links: &Links, datacenter: &str) -> Result<(), ConnectError> {
    links
        .pool_exclusion_reason(datacenter)
        .map_or(Ok(()), |exclusion| Err(ConnectError::Excluded(datacenter.to_owned(), exclusion)))
}

/// Checks that a server may join under the identity that it claims.
fn check_identity(links: &Links, verified: &VerifiedServer, server: &Server) -> Result<(), ConnectError> {
    if !verified.matches_claim(&server.name, &server.datacenter) {
        return Err(format!("the remote server's certificate is not valid for {}", server.name).into());
    }
    check_not_excluded_from_pool(links, &server.datacenter)?;
    links.env.faults.check_peer_version(&server.name, server.tags.get(VERSION_TAG).map(String::as_str))?;
    let me = links.own_member_record();
    if server.id == me.id {
        return Err(ConnectError::OwnAddress);
    }
    let is_namesake = |(known, status): &(Server, Status)| {
        known.name == server.name && known.id != server.id && *status == Status::Alive
    };
    // Reject a server that has this server's name, or the name of another live member that is reachable. If that member
    // is unreachable, the joining server replaces it.
    if server.name == me.name || (links.members().iter().any(is_namesake) && links.best_path_to(&server.name).is_some())
    {
        links.probe(&server.name);
        return Err(
            format!("another server named {} is already in the WAN pool: rename one of them", server.name).into()
        );
    }
    Ok(())
}
