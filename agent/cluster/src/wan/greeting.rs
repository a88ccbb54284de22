//! The handshake on the first stream of a WAN connection. Each side verifies the other's identity against its
//! certificate.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use agent_core::ca::invitation::Invitation;
use agent_core::wan::Server;
use agent_core::wan::pool::Status;
use agent_tls::WanTls;
use agent_uplink::{Dialer, Uplink};
use tokio::time::timeout;

use super::PORT;
use super::exchange::{Envelope, Handshake, WanInvitation, WanRequest, read, read_up_to, refusal, taken, write};
use super::links::Links;
use super::trust::{VerifiedServer, identify, identify_by_digest};
use crate::gossip::resolve;
use crate::rpc::frame::ReplyHead;

/// How long a server may take to answer at all.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(8);

/// The largest greeting, in bytes: thousands of servers with their links.
const GREETING_BYTES_MAX: usize = 4 << 20;

/// The largest greeting with a certificate that is not trusted yet: from a newly invited datacenter, or a peer.
const UNTRUSTED_BYTES_MAX: usize = 256 << 10;

/// How long a greeting may take: an invitation is written down first.
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a WAN connection was not established.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    /// The server has dialed itself, as happens when all servers have the same join list.
    #[error("the address is this server's own")]
    OwnAddress,
    /// The address belongs to a hub, which this datacenter reaches through a site connection instead.
    #[error("the address belongs to this site's hub")]
    Hub,
    #[error("{0}")]
    Failed(String),
}

impl ConnectError {
    /// Decodes a rejection, which the wire format carries as a string.
    fn from_wire(reason: &str) -> ConnectError {
        match reason == ConnectError::OwnAddress.to_string() {
            true => ConnectError::OwnAddress,
            false => ConnectError::Failed(reason.to_owned()),
        }
    }
}

impl From<String> for ConnectError {
    fn from(cause: String) -> Self {
        ConnectError::Failed(cause)
    }
}

/// Links with a server by its address. Where that is a name, each address behind it is tried until somebody there has been `greeted`.
///
/// # Errors
/// Why the last one failed.
pub(super) async fn link<T, E, F>(
    links: &Links,
    dialer: &Dialer,
    address: &str,
    greeted: impl Fn(Uplink) -> F,
) -> Result<(T, Uplink), E>
where
    E: From<String> + Display,
    F: Future<Output = Result<T, E>>,
{
    let (found, reasons) = resolve(&*links.env.network, &[address.to_owned()], PORT).await;
    let mut failure = E::from(reasons.into_iter().next().unwrap_or_default());
    for address in found {
        let dialled = timeout(DIAL_TIMEOUT, dialer.dial(address)).await;
        match dialled.unwrap_or_else(|_| Err("the connection attempt timed out".to_owned())) {
            Ok(uplink) => match greeted(uplink.clone()).await {
                Ok(by) => return Ok((by, uplink)),
                Err(why) => {
                    uplink.close(&why.to_string());
                    failure = why;
                }
            },
            Err(why) => failure = why.into(),
        }
    }
    Err(failure)
}

/// Greets the server at the other end of a link that we have opened. Returns who it is.
///
/// # Errors
/// It does not prove who it is, or does not want us.
pub(super) async fn greet(
    links: &Arc<Links>,
    uplink: &Uplink,
    tls: &WanTls,
    invitation: Option<&Invitation>,
) -> Result<Server, ConnectError> {
    if links.deps.fleet.is_hub_connection(uplink) {
        return Err(ConnectError::Hub);
    }
    let proven = match invitation {
        Some(invitation) => identify_by_digest(&uplink.chain, invitation.authority, links)?,
        None => identify(&uplink.chain, tls, links)?,
    };
    if let Some(invitation) =
        invitation.filter(|invitation| !invitation.datacenter.eq_ignore_ascii_case(&proven.datacenter))
    {
        return Err(format!(
            "the invitation is from {}, but the server is in {}",
            invitation.datacenter, proven.datacenter
        )
        .into());
    }
    let greeting = Handshake {
        server: links.me(),
        cluster: (links.deps.cluster)(),
        invitation: invitation.map(|invitation| WanInvitation {
            id: invitation.id,
            secret: invitation.secret,
            authority: tls.authority.to_vec(),
        }),
    };
    let greeting = async {
        let mut stream = uplink.open().await?;
        let envelope = Envelope { through: Vec::new(), asks: WanRequest::Handshake(Box::new(greeting)) };
        write(&mut stream, &envelope, &links.known()).await.map_err(|error| error.to_string())?;
        read(&mut stream).await.map_err(|error| error.to_string())
    };
    let answer =
        timeout(GREETING_TIMEOUT, greeting).await.map_err(|_| "the server did not answer in time".to_owned())??;
    let (server, known) = match taken::<ReplyHead<'_>>(&answer)? {
        (ReplyHead::Done, said) => taken::<Server>(&said)?,
        (ReplyHead::Refused(why), _) => return Err(ConnectError::from_wire(&why)),
        _ => return Err("unexpected response to the WAN handshake".to_owned().into()),
    };
    judge(links, &proven, &server)?;
    links.learn(&known)?;
    Ok(server)
}

/// Who has opened a link.
pub(super) enum InboundPeer {
    /// A server of a data centre that this one is linked with.
    Server(Box<Server>),
    /// One of a peer: its name, and by what this cluster knows it.
    Peer(String, String),
    /// A site.
    Site(Box<super::fleet::AcceptedSite>),
}

/// Answers the greeting of a server that has opened a link. Returns who it is.
///
/// # Errors
/// Why it was turned away.
pub(super) async fn welcome(links: &Arc<Links>, uplink: &Uplink, tls: &WanTls) -> Result<InboundPeer, ConnectError> {
    if uplink.is_site() {
        return Ok(InboundPeer::Site(Box::new(super::fleet::handshake(links, uplink, tls).await?)));
    }
    let welcoming = async {
        let mut stream = uplink.next().await?;
        let who = identify(&uplink.chain, tls, links);
        let bytes_max = if who.is_ok() { GREETING_BYTES_MAX } else { UNTRUSTED_BYTES_MAX };
        let message = read_up_to(&mut stream, bytes_max).await.map_err(|error| error.to_string())?;
        let (Envelope { asks, .. }, known) = taken(&message)?;
        let greeting = match asks {
            WanRequest::Handshake(greeting) => greeting,
            WanRequest::Peer(who) => {
                let (name, id) = super::peers::welcome(links, uplink, stream, *who).await?;
                return Ok(InboundPeer::Peer(name, id));
            }
            _ => return Err("the connection did not start with a WAN handshake".to_owned().into()),
        };
        let ours = (links.deps.cluster)();
        if greeting.server.datacenter == links.me().datacenter
            && ours.zip(greeting.cluster).is_some_and(|(ours, theirs)| ours != theirs)
        {
            let why = format!(
                "two different clusters use the datacenter name {}: rename one of them",
                greeting.server.datacenter
            );
            write(&mut stream, &refusal(why.clone()), &[]).await.map_err(|error| error.to_string())?;
            return Err(why.into());
        }
        let judged = match admit(links, uplink, who, &greeting).await {
            Ok(proven) => judge(links, &proven, &greeting.server).and_then(|()| Ok(links.learn(&known)?)),
            Err(why) => Err(why.into()),
        };
        let written = match &judged {
            Ok(()) => {
                let mut said = postcard::to_allocvec(&links.me()).expect("it has no type that is refused");
                said.extend(links.known());
                write(&mut stream, &ReplyHead::Done, &said).await
            }
            Err(why) => write(&mut stream, &refusal(why.to_string()), &[]).await,
        };
        written.map_err(|error| error.to_string())?;
        // The answer has to leave before the link is closed.
        let _ = tokio::io::AsyncWriteExt::shutdown(&mut stream).await;
        let _ = tokio::io::AsyncReadExt::read(&mut stream, &mut [0]).await;
        judged.map(|()| InboundPeer::Server(Box::new(greeting.server)))
    };
    timeout(GREETING_TIMEOUT, welcoming)
        .await
        .unwrap_or_else(|_| Err("timed out waiting for the WAN handshake".to_owned().into()))
}

/// Who has come, after its data centre was let in if it was invited.
async fn admit(
    links: &Links,
    uplink: &Uplink,
    who: Result<VerifiedServer, String>,
    greeting: &Handshake,
) -> Result<VerifiedServer, String> {
    let (Err(_), Some(WanInvitation { id, secret, authority })) = (&who, &greeting.invitation) else { return who };
    let digest = agent_core::plugin::digest::Digest::of(authority);
    let proven = identify_by_digest(&uplink.chain, digest, links)?;
    links.deps.serve.site(proven.datacenter.clone(), *id, *secret, authority.clone()).await?;
    Ok(proven)
}

/// Whether a server may be who it says.
fn judge(links: &Links, proven: &VerifiedServer, server: &Server) -> Result<(), ConnectError> {
    if !proven.is(&server.name, &server.datacenter) {
        return Err(format!("the remote server's certificate is not valid for {}", server.name).into());
    }
    if let Some(exclusion) = links.deps.store.read(|state| state.pool_exclusion(&server.datacenter)) {
        return Err(format!("datacenter {} {exclusion}", server.datacenter).into());
    }
    let me = links.me();
    if server.id == me.id {
        return Err(ConnectError::OwnAddress);
    }
    let is_twin = |(known, status): &(Server, Status)| {
        known.name == server.name && known.id != server.id && *status == Status::Alive
    };
    if links.members().iter().any(is_twin) {
        return Err(
            format!("another server named {} is already in the WAN pool: rename one of them", server.name).into()
        );
    }
    Ok(())
}
