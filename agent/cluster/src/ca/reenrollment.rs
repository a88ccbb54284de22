//! Enrolls a client agent again when its servers use a CA that the agent does not know, for example after the servers
//! were replaced.
//!
//! The agent authenticates with a new invitation, or with its device key if it joined a site through the hub. It
//! enrolls only after a TLS handshake on the LAN has shown that a server has another CA, or after a server has refused
//! to renew its certificate. If the servers are merely down, the agent therefore causes no uplink traffic and no write.

mod catch_up;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use agent_core::backoff::Backoff;
use agent_core::ca::invitation::Invitation;
use agent_core::digest::Digest;
use agent_core::leader::reconcile::GossipPresence;
use agent_runtime::env::{BoxFuture, Env};
use agent_tls::{AgentTls, IssuedCertificate};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::time::sleep;

use super::joining::{Credentials, EnrollError, Enrollee, redeem_invitation};
use super::site_client::{
    AdmissionDecision, Applicant, Device, HubTrust, SERVERS_MAX, ServerConnection, SiteAdmissionError, SiteMembership,
    on_blocking_thread, store_credentials,
};
use crate::client::Servers;
use crate::gossip::{GossipHandle, Roster, roster};

/// The backoff after an enrollment attempt that failed without reaching the hub, and so used no uplink traffic.
const LAN_ATTEMPT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The backoff after a failed enrollment attempt that reached the hub. Each such attempt costs about 1 kB on the
/// uplink.
const HUB_ATTEMPT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// Limits how often failing requests make the agent ask whether it is revoked.
const REVOCATION_CHECK_DELAY: Duration = Duration::from_secs(10);

/// A removal by mistake is usually undone soon.
const REJECTION_BACKOFF: Backoff = Backoff::new(Duration::from_secs(15), Duration::from_secs(900));

/// Looks for the RPC addresses of a site's servers on the LAN. The arguments are the names of the hub and the site.
pub type FindServersFn = fn(String, String) -> BoxFuture<'static, Vec<SocketAddr>>;

/// A client agent, and its credentials for enrolling again.
pub struct Reenrollment {
    /// The clock, network and random source.
    pub env: Env,
    /// This agent's identity.
    pub applicant: Enrollee,
    /// The datacenter.
    pub datacenter: String,
    /// The domain of the names in certificates.
    pub domain: String,
    /// Where the credentials are stored.
    pub data_dir: PathBuf,
    /// The configured invitation, or `None` if there is none or the agent already knows the invitation's CA.
    /// [`is_for_another_ca`] makes that comparison.
    pub invitation: Option<Invitation>,
    /// This agent's device key and site membership, if the agent has joined a site through the hub.
    pub device: Option<Device>,
    /// Finds the servers of the device's site.
    pub find_servers: FindServersFn,
}

/// Whether an invitation names a CA that the agent does not know. `held` holds the agent's current certificate chain
/// and its trusted CAs. The agent knows every CA in either of them.
///
/// An unknown CA is not necessarily a new one. The invitation could also be an old one, issued before a CA rotation.
/// Only the servers listed in the invitation can tell which it is.
pub fn is_for_another_ca(invitation: &Invitation, held: &IssuedCertificate) -> bool {
    let known = [&held.chain, &held.authority].map(|pem| CertificateDer::pem_slice_iter(pem.as_bytes()));
    !known.into_iter().flatten().flatten().any(|ca| Digest::of(&ca) == invitation.authority)
}

/// Why an attempt to obtain a certificate failed.
enum EnrollmentFailure {
    /// No new certificate was requested, because the server at this address uses a CA that the agent already trusts.
    SameCa(SocketAddr),
    /// The agent could not ask any server for admission. Either it reached no server, or it has no device key.
    NoServer,
    /// The agent applied for admission through this server, and the application failed.
    Apply(SocketAddr, SiteAdmissionError),
}

impl EnrollmentFailure {
    fn has_reached_hub(&self) -> bool {
        use SiteAdmissionError::{Pending, Rejected, Unconfirmed};
        matches!(self, EnrollmentFailure::Apply(_, Pending | Rejected(_) | Unconfirmed(_)))
    }
}

/// The delays between enrollment attempts, and the last failure message that was logged.
struct EnrollmentRetries {
    lan: Backoff,
    hub: Backoff,
    rejection: Backoff,
    logged: String,
}

impl EnrollmentRetries {
    fn new() -> EnrollmentRetries {
        EnrollmentRetries {
            lan: LAN_ATTEMPT_BACKOFF,
            hub: HUB_ATTEMPT_BACKOFF,
            rejection: REJECTION_BACKOFF,
            logged: String::new(),
        }
    }

    fn delay_after(&mut self, failure: &EnrollmentFailure) -> Duration {
        match failure {
            EnrollmentFailure::Apply(_, SiteAdmissionError::Rejected(_)) => self.rejection.next_delay(),
            EnrollmentFailure::Apply(_, SiteAdmissionError::Pending | SiteAdmissionError::Unconfirmed(_)) => {
                self.hub.next_delay()
            }
            EnrollmentFailure::Apply(..) | EnrollmentFailure::SameCa(_) | EnrollmentFailure::NoServer => {
                self.lan.next_delay()
            }
        }
    }

    fn warn_once(&mut self, device: &Device, reason: String) {
        if self.logged != reason {
            tracing::warn!(site = device.site(), fingerprint = device.fingerprint(), "cannot join the site: {reason}");
            self.logged = reason;
        }
    }
}

impl Reenrollment {
    /// Applies for admission repeatedly until the hub admits the device, and stores the agent's first certificate.
    /// Returns at once if the agent has no device key.
    pub async fn wait_for_admission(&self) {
        let Some(device) = &self.device else { return };
        let mut retries = EnrollmentRetries::new();
        while let Err(failure) = self.try_admission_via_servers(Vec::new(), "").await {
            let reason = match &failure {
                EnrollmentFailure::Apply(server, error) => format!("{server}: {error}"),
                EnrollmentFailure::SameCa(_) | EnrollmentFailure::NoServer => {
                    "no server of the site responds on the LAN".to_owned()
                }
            };
            retries.warn_once(device, reason);
            sleep(retries.delay_after(&failure)).await;
        }
    }

    /// Resolves once the agent has stored new credentials: either a certificate from another CA, or the gossip keys
    /// from a key rotation that the agent missed. The agent must then restart.
    pub async fn wait_for_new_ca(mut self, gossip: GossipHandle, tls: Arc<AgentTls>, servers: Arc<Servers>) {
        let mut retries = EnrollmentRetries::new();
        let mut is_first = true;
        while !self.try_redeem_invitation(std::mem::take(&mut is_first)).await {
            let live = self.live_servers(&gossip.roster());
            let addresses = live.iter().map(|(_, address)| *address).collect();
            let Err(mut failure) =
                self.try_admission_via_servers(addresses, &tls.built_in_ca().unwrap_or_default()).await
            else {
                return;
            };
            if let EnrollmentFailure::SameCa(server) = failure {
                match self.renew_certificate_via_server(server).await {
                    Err(EnrollError::Rejected(_)) => match self.try_admission_via_servers(vec![server], "").await {
                        Ok(()) => return,
                        Err(refusal) => failure = refusal,
                    },
                    Ok(Some(renewed)) if live.is_empty() => {
                        if self.store_missed_gossip_keys(renewed, &gossip).await {
                            return;
                        }
                    }
                    Ok(Some(renewed)) => self.pin_rotated_hub_ca(server, &renewed).await,
                    Ok(None) | Err(_) => {}
                }
            }
            match (&failure, &self.device) {
                (EnrollmentFailure::Apply(server, error), Some(device)) => {
                    retries.warn_once(device, format!("{server} has another CA, or has revoked this agent: {error}"));
                }
                (EnrollmentFailure::SameCa(_), _) if !live.is_empty() => {
                    retries = EnrollmentRetries::new();
                    tokio::select! {
                        biased;
                        () = self.wait_for_live_servers_change(&gossip, &live) => {}
                        // A server that has revoked this agent still looks alive in gossip.
                        () = servers.wait_for_unanswered_request() => sleep(REVOCATION_CHECK_DELAY).await,
                        () = sleep(catch_up::HUB_CA_CHECK_INTERVAL) => {}
                    }
                }
                _ => {}
            }
            sleep(retries.delay_after(&failure)).await;
        }
    }

    async fn wait_for_live_servers_change(&self, gossip: &GossipHandle, live: &[(String, SocketAddr)]) {
        let mut roster = gossip.roster();
        while self.live_servers(&roster) == live {
            roster = gossip.wait_for_roster_change(roster.version).await;
        }
    }

    /// The IDs and RPC addresses of the live servers. There are none if the hub no longer accepts them.
    ///
    /// These are not necessarily the servers that the agent enrolled with. Without gossip encryption, the servers of a
    /// new cluster can join the gossip pool too.
    fn live_servers(&self, roster: &Roster) -> Vec<(String, SocketAddr)> {
        let mut alive = roster.members.iter().filter(|member| member.status == agent_gossip::Status::Alive);
        if alive.any(|member| member.profile.tags.get("unregistered").is_some()) {
            return Vec::new();
        }
        let servers = roster::servers_in_datacenter(roster, &self.datacenter).into_iter().map(|found| found.server);
        servers
            .filter(|server| server.presence == GossipPresence::Alive)
            .map(|server| (server.id, server.address))
            .collect()
    }

    /// Tries to redeem the configured invitation, and stores the new credentials. Returns whether that succeeded.
    async fn try_redeem_invitation(&self, logs_failure: bool) -> bool {
        let Some(invitation) = &self.invitation else { return false };
        match redeem_invitation(&self.env, &self.applicant, invitation).await {
            Ok(credentials) => {
                self.persist_credentials(None, credentials).await;
                true
            }
            Err(error) if logs_failure => {
                tracing::info!(%error, "could not use the configured invitation; keeping the stored certificate");
                false
            }
            Err(_) => false,
        }
    }

    /// Asks the hub to admit the device, through each server in turn, until the hub does so. Searches the LAN for
    /// servers if `servers` is empty.
    ///
    /// `trusted` holds the agent's current CAs as PEM text. A server that uses one of those CAs is skipped, because the
    /// agent's certificate already works there.
    async fn try_admission_via_servers(
        &self,
        mut servers: Vec<SocketAddr>,
        trusted: &str,
    ) -> Result<(), EnrollmentFailure> {
        if let Some(Device { membership, .. }) = self.device.as_ref().filter(|_| servers.is_empty()) {
            servers = (self.find_servers)(membership.hub.clone(), membership.site.clone()).await;
            servers.truncate(SERVERS_MAX);
            if !servers.contains(&membership.server) {
                servers.push(membership.server);
            }
        }
        let mut failure = EnrollmentFailure::NoServer;
        for server in servers {
            let Ok(connection) = ServerConnection::open(&self.env, server).await else { continue };
            if connection.has_certificate_from(trusted) {
                if !failure.has_reached_hub() {
                    failure = EnrollmentFailure::SameCa(server);
                }
            } else if let Some(device) = &self.device {
                match (self.apply_for_admission(device, connection).await, &failure) {
                    (Ok(()), _) => return Ok(()),
                    // This server did not relay the application to the hub, but an earlier server may have. Keep the
                    // earlier server's failure: an error from the hub is more informative, and determines the retry
                    // delay.
                    (
                        Err(SiteAdmissionError::NotRelayed(_)),
                        EnrollmentFailure::Apply(..) | EnrollmentFailure::SameCa(_),
                    ) => {}
                    (Err(error), _) => failure = EnrollmentFailure::Apply(server, error),
                }
            }
        }
        Err(failure)
    }

    async fn apply_for_admission(
        &self,
        device: &Device,
        connection: ServerConnection,
    ) -> Result<(), SiteAdmissionError> {
        let Device { key, membership } = device;
        let node = &self.applicant.node;
        let domain = &self.domain;
        let trust = HubTrust::Pinned(&membership.hub_ca);
        let applicant = Applicant {
            node,
            domain,
            hub: &membership.hub,
            site: Some(&membership.site),
            key,
            trust,
            is_server: false,
        };
        let AdmissionDecision { membership, credentials } =
            connection.apply_for_admission(&self.env, &applicant).await?;
        self.persist_credentials(Some(membership), credentials.ok_or(SiteAdmissionError::Pending)?).await;
        Ok(())
    }

    /// Writes the credentials to disk, and retries until the write succeeds. Lost credentials could not be requested
    /// again, because an invitation cannot be redeemed twice.
    async fn persist_credentials(&self, membership: Option<SiteMembership>, credentials: Credentials) {
        let enrolled = Arc::new((membership, credentials));
        let mut backoff = HUB_ATTEMPT_BACKOFF;
        loop {
            let enrolled = Arc::clone(&enrolled);
            let storing = on_blocking_thread(&self.data_dir, move |data_dir| {
                store_credentials(data_dir, enrolled.0.as_ref(), Some(&enrolled.1))
            });
            let Err(error) = storing.await else { break };
            tracing::error!(%error, "could not store this agent's new certificate; retrying");
            sleep(backoff.next_delay()).await;
        }
        tracing::info!(datacenter = self.datacenter, "obtained an agent certificate");
    }
}
