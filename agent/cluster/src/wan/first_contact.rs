//! Redeems a WAN invitation before the new datacenter's first server has started, for `lictor init`.
//!
//! The primary records the datacenter's CA, so the invitation's secret is never stored.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent_core::acl::secondary_tokens::SecondaryTokens;
use agent_core::ca::enrollment::AgentCa;
use agent_core::ca::invitation::Invitation;
use agent_core::digest::Digest;
use agent_core::encoding;
use agent_runtime::env::Env;
use agent_runtime::silence;
use agent_tls::WanTls;
use agent_tls::issue::SigningCa;
use agent_uplink::{DialOptions, Dialer, QuicEndpoint, Transport, Uplink, reset_key};
use tokio::time::timeout;

use super::exchange::{RequestEnvelope, WanInvitation, WanRequest, read_message_up_to, split_message, write_message};
use super::handshake::DECISION_TIMEOUT;
use super::trust::verify_against_pinned_ca;
use super::{PORT, ServerIdentity};
use crate::ca::{agent_certificate_names, validity_from_now};
use crate::gossip::resolve;
use crate::rpc::frame::ReplyHead;

/// The lifetime of the temporary certificate that `init` presents.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(3600);

/// How long to wait for the inviter to learn that the connection is closed.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

const RESPONSE_BYTES_MAX: usize = 4 << 10;

/// Why a datacenter has not joined the federation.
#[derive(Debug, thiserror::Error)]
pub enum FederationError {
    /// The local certificate or QUIC endpoint could not be set up.
    #[error("could not prepare the connection to the primary datacenter: {0}")]
    Local(String),
    /// No server was reached and authenticated, so the invitation was not sent.
    #[error("could not reach the primary datacenter: {0}. Check that its WAN port is open for UDP or TCP")]
    Unreachable(String),
    /// The invitation was sent, and no server accepted it. One whose response was lost may still have stored the CA.
    #[error("the primary datacenter did not admit this datacenter: {0}")]
    NotAdmitted(String),
}

/// Opens an endpoint with a temporary server certificate from `ca`.
pub fn open_endpoint(
    env: &Env,
    identity: &ServerIdentity,
    ca: &AgentCa,
    bind: IpAddr,
) -> Result<(QuicEndpoint, WanTls), Box<dyn std::error::Error>> {
    let names = agent_certificate_names(&identity.node, true, &identity.datacenter, &identity.domain);
    let validity = validity_from_now(env.clock.wall_ms(), CERTIFICATE_LIFETIME);
    let issued = SigningCa::read(ca.certificate.as_bytes(), ca.private_key.as_bytes())?.issue(&names, validity)?;
    let tls = WanTls::from_pem(&issued.certificate, &issued.key, &ca.certificate)?;
    let endpoint = QuicEndpoint::listen(env, SocketAddr::new(bind, 0), &[], &tls, &reset_key::load(None, env)?)?;
    Ok((endpoint, tls))
}

/// Authenticates the datacenter that has issued an invitation. Ignores dates, because a new host has no reliable time.
pub fn verify_inviter(uplink: &Uplink, invitation: &Invitation, own: &ServerIdentity) -> Result<(), String> {
    match uplink.chain.iter().find(|ca| Digest::of(ca) == invitation.authority) {
        Some(ca) => verify_against_pinned_ca(ca, &uplink.chain, &invitation.datacenter, own).map(drop),
        None => Err("its certificate is not signed by the CA in the invitation".to_owned()),
    }
}

/// Presents the invitation at each address that it lists, until a server admits the datacenter.
///
/// # Errors
/// See [`FederationError`].
pub async fn redeem_wan_invitation(
    env: &Env,
    identity: &ServerIdentity,
    ca: &AgentCa,
    bind: IpAddr,
    invitation: &Invitation,
) -> Result<SecondaryTokens, FederationError> {
    let (endpoint, tls) =
        open_endpoint(env, identity, ca, bind).map_err(|error| FederationError::Local(error.to_string()))?;
    request_tokens(env, identity, &endpoint, &tls, invitation).await
}

/// Exchanges an invitation for the tokens of a secondary. `endpoint` must have no other connections.
pub(super) async fn request_tokens(
    env: &Env,
    identity: &ServerIdentity,
    endpoint: &QuicEndpoint,
    tls: &WanTls,
    invitation: &Invitation,
) -> Result<SecondaryTokens, FederationError> {
    let request = WanInvitation { id: invitation.id, secret: invitation.secret, authority: tls.authority.to_vec() };
    let (addresses, mut unreachable) = resolve(&*env.network, &invitation.wan_addresses(), PORT).await;
    let mut refusals = Vec::new();
    for address in addresses {
        for prefer in [Transport::Quic, Transport::Tcp] {
            let connected = connect(&endpoint.dialer(), address, prefer, invitation, identity).await;
            let Ok(uplink) = connected.map_err(|cause| unreachable.push(cause)) else { break };
            let result =
                uplink.run_with_stall_detection(silence::timeout(DECISION_TIMEOUT, enroll(&uplink, &request))).await;
            uplink.close("the invitation was presented");
            let is_stalled = result.is_err();
            refusals.push(match result {
                Ok(Ok(Ok(tokens))) => {
                    // Ignore a timeout, because the primary eventually closes a silent connection anyway.
                    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_until_idle()).await;
                    return Ok(tokens);
                }
                Ok(Ok(Err(cause))) => cause,
                Ok(Err(_)) => format!("{address} did not respond in time"),
                Err(stalled) => format!("{address}: {stalled}"),
            });
            if !is_stalled {
                break;
            }
        }
    }
    refusals.dedup();
    Err(match refusals.is_empty() {
        true => FederationError::Unreachable(unreachable.join("; ")),
        false => FederationError::NotAdmitted(refusals.join("; ")),
    })
}

async fn connect(
    dialer: &Dialer,
    address: SocketAddr,
    prefer: Transport,
    invitation: &Invitation,
    own: &ServerIdentity,
) -> Result<Uplink, String> {
    let options = DialOptions { prefer, ..DialOptions::default() };
    let uplink = dialer.dial(address, &options).await.map_err(|error| error.to_string())?;
    verify_inviter(&uplink, invitation, own)
        .map_err(|cause| format!("{address} did not issue the invitation ({cause})"))?;
    Ok(uplink)
}

async fn enroll(uplink: &Uplink, invitation: &WanInvitation) -> Result<SecondaryTokens, String> {
    let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", uplink.address());
    let mut stream = uplink.open_stream().await.map_err(|error| failed(&error))?;
    let envelope = RequestEnvelope { through: Vec::new(), asks: WanRequest::Enroll(Box::new(invitation.clone())) };
    write_message(&mut stream, &envelope, &[]).await.map_err(|error| failed(&error))?;
    let response = read_message_up_to(&mut stream, RESPONSE_BYTES_MAX).await.map_err(|error| failed(&error))?;
    match split_message::<ReplyHead<'_>>(&response).map_err(|error| failed(&error))? {
        (ReplyHead::Refused(why), _) => Err(why.replace(char::is_control, " ")),
        (_, tokens) => encoding::from_bytes(&tokens).map_err(|error| failed(&error)),
    }
}
