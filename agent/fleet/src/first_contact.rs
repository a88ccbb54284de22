//! Redeems a site invitation before the site's server has started, for `lictor init`.
//!
//! The hub records the site's CA, and recognizes the site by that CA from then on. The invitation's secret therefore
//! never has to be stored in the site's configuration or Raft log. A secret that was written to the Raft log could not
//! be erased.

use std::net::IpAddr;

use agent_cluster::wan::ServerIdentity;
use agent_cluster::wan::first_contact::{CLOSE_TIMEOUT, open_endpoint, verify_inviter};
use agent_core::ca::enrollment::AgentCa;
use agent_core::ca::invitation::Invitation;
use agent_core::ca::pinned::PinnedCa;
use agent_core::digest::Digest;
use agent_fleet_records::wire::{HandshakeResponse, Hello, Rejection, ServerInfo, SiteInvitationCredential};
use agent_runtime::env::Env;
use agent_runtime::silence;
use agent_uplink::{DialOptions, Dialer, Transport, Uplink};
use tokio::time::timeout;

use crate::FleetSettings;
use crate::accept::SITE_ADMISSION_TIMEOUT;
use crate::dial::send_hello;

/// A site that has no running server yet.
pub struct NewSite<'a> {
    /// The names of the site and of its first server.
    pub identity: &'a ServerIdentity,
    /// The site's CA.
    pub ca: &'a AgentCa,
    /// The local address to dial from.
    pub bind: IpAddr,
    /// The site's settings from the `wan` block of its configuration.
    pub settings: &'a FleetSettings,
}

/// The hub's decision about a site with a valid invitation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SiteAdmission {
    /// The site is registered.
    Accepted,
    /// An operator must approve the device with this fingerprint.
    Pending(String),
}

/// Why a site has not joined its hub.
#[derive(Debug, thiserror::Error)]
pub enum FirstContactError {
    /// The site could not set up its own certificate or QUIC endpoint, so it made no connection attempt.
    #[error("could not prepare the connection to the hub: {0}")]
    Local(String),
    /// No hub server was reached and authenticated, so the invitation was not sent.
    #[error("could not reach the hub: {0}. Check the address, and that the hub's WAN port is open for UDP or TCP")]
    Unreachable(String),
    /// The hub has rejected the invitation or the site.
    #[error("the hub rejected this site: {0}")]
    Rejected(Rejection),
    /// The invitation may have reached the hub, but the hub returned no decision. The hub may have registered the site.
    #[error("the hub did not complete the handshake: {0}")]
    Undecided(String),
}

/// Presents the invitation at each hub address that it lists, until a hub server returns a decision.
///
/// # Errors
/// The hub rejected the site, or no hub server returned a decision. [`FirstContactError`] lists the cases.
pub async fn redeem_site_invitation(
    env: &Env,
    site: &NewSite<'_>,
    invitation: &Invitation,
) -> Result<SiteAdmission, FirstContactError> {
    let (endpoint, tls) = open_endpoint(env, site.identity, site.ca, site.bind)
        .map_err(|error| FirstContactError::Local(error.to_string()))?;
    let version = env!("CARGO_PKG_VERSION").to_owned();
    let hello = Hello {
        site: site.identity.datacenter.clone(),
        server: ServerInfo { node: site.identity.node.clone(), version, cluster: "0".to_owned() },
        instance: env.random.u64(),
        ca: Digest::of(&tls.authority),
        external_ca: false,
        invitation: Some(SiteInvitationCredential { id: invitation.id, secret: invitation.secret }),
        ticket: String::new(),
        wall_ms: env.clock.wall_ms(),
    };
    let mut attempts =
        RedemptionAttempts { dialer: endpoint.dialer(), site, invitation, hello, causes: Vec::new(), was_sent: false };
    let verdict = attempts.try_each_address().await;
    // Ignore a timeout, because the hub eventually closes a silent connection anyway.
    let _ = timeout(CLOSE_TIMEOUT, endpoint.wait_until_idle()).await;
    match verdict {
        Some(HandshakeResponse::Accepted(_)) => Ok(SiteAdmission::Accepted),
        Some(HandshakeResponse::Pending) => Ok(SiteAdmission::Pending(PinnedCa::new(&tls.authority).fingerprint())),
        Some(HandshakeResponse::Rejected(reason)) => Err(FirstContactError::Rejected(reason)),
        _ if attempts.was_sent => Err(FirstContactError::Undecided(attempts.causes.join("; "))),
        _ => Err(FirstContactError::Unreachable(attempts.causes.join("; "))),
    }
}

struct RedemptionAttempts<'a> {
    dialer: Dialer,
    site: &'a NewSite<'a>,
    invitation: &'a Invitation,
    hello: Hello,
    /// Why each attempt has failed.
    causes: Vec<String>,
    /// Whether a hub server may have received the invitation.
    was_sent: bool,
}

impl RedemptionAttempts<'_> {
    async fn try_each_address(&mut self) -> Option<HandshakeResponse> {
        for address in self.invitation.wan_addresses() {
            for prefer in [Transport::Quic, Transport::Tcp] {
                let Some(uplink) = self.connect(&address, prefer).await else { break };
                self.was_sent = true;
                let verdict = uplink
                    .run_with_stall_detection(silence::timeout(
                        SITE_ADMISSION_TIMEOUT,
                        send_hello(&uplink, &self.hello),
                    ))
                    .await;
                uplink.close("the site has redeemed its invitation, and will connect again when its agent starts");
                let is_stalled = verdict.is_err();
                self.causes.push(match verdict {
                    Ok(Ok(Ok(HandshakeResponse::Unavailable))) => format!("{address} has no leader"),
                    Ok(Ok(Ok(verdict))) => return Some(verdict),
                    Ok(Ok(Err(error))) => format!("{address}: {error}"),
                    Ok(Err(_)) => format!("{address} did not respond in time"),
                    Err(stalled) => format!("{address}: {stalled}"),
                });
                // Try the other transport only if this connection stalled. A stall can be caused by a firewall that
                // lets only the first packets of a QUIC connection pass.
                if !is_stalled {
                    break;
                }
            }
        }
        None
    }

    /// Connects to an address, and authenticates the hub.
    async fn connect(&mut self, address: &str, prefer: Transport) -> Option<Uplink> {
        let FleetSettings { keep_alive, proxy, .. } = self.site.settings;
        let options = DialOptions { keep_alive: *keep_alive, prefer, proxy: proxy.clone() };
        let dialed = self.dialer.dial_hub(address, &options).await;
        let uplink = dialed.map_err(|error| self.causes.push(error.to_string())).ok()?;
        if let Err(cause) = verify_inviter(&uplink, self.invitation, self.site.identity) {
            uplink.close("the site could not verify the hub's certificate");
            self.causes.push(format!("{address} is not the hub that issued the invitation ({cause})"));
            return None;
        }
        Some(uplink)
    }
}
