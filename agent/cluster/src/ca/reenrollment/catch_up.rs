//! Lets a site's client agent learn a new gossip key or a new CA of the hub, after either was rotated. The agent's
//! certificate stays valid through both rotations, so the agent need not enroll again.
//!
//! The agent learns of a rotation by sending a certificate renewal request to its server. That request stays on the LAN
//! and causes no write.

use std::net::SocketAddr;
use std::time::Duration;

use agent_tls::issue::CertificateKeyPair;

use super::Reenrollment;
use crate::ca::certificate_file::CertificateFile;
use crate::ca::joining::{Credentials, EnrollError, renew_certificate};
use crate::ca::site_client::{
    Applicant, Device, HubTrust, ServerConnection, SiteMembership, on_blocking_thread, store_credentials,
};
use crate::gossip::{GossipHandle, encode_key};

/// How often a running agent compares the hub's current CA with the pinned CA.
pub(super) const HUB_CA_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);

impl Reenrollment {
    /// Stores the server's gossip keys if the agent's own keys do not let it gossip with the server. Returns whether
    /// the keys were stored.
    pub(super) async fn store_missed_gossip_keys(&self, renewed: Credentials, gossip: &GossipHandle) -> bool {
        let own = gossip.inspect(|machine| machine.keys().keys().map(encode_key).collect::<Vec<_>>()).await;
        let (Ok(own), Some(primary)) = (own, renewed.gossip_keys.first()) else { return false };
        if own.contains(primary) && renewed.gossip_keys.contains(&own[0]) {
            return false;
        }
        tracing::warn!("this agent has missed a rotation of the gossip key: restarting with the server's keys");
        self.persist_credentials(None, renewed).await;
        true
    }

    /// Pins the hub's new CA after a rotation. The site's server reports that the CA has changed, but is not trusted to
    /// supply the new CA. The agent takes that CA from a response that the hub has signed.
    pub(super) async fn pin_rotated_hub_ca(&mut self, server: SocketAddr, renewed: &Credentials) {
        let Some(device) = &self.device else { return };
        let SiteMembership { hub, hub_ca, .. } = &device.membership;
        if renewed.hub_cas.get(hub).is_none_or(|fingerprint| *fingerprint == hub_ca.fingerprint()) {
            return;
        }
        match self.refresh_site_membership(device, server, renewed).await {
            Ok(membership) => self.device.iter_mut().for_each(|device| device.membership = membership.clone()),
            Err(error) => tracing::warn!(%error, "could not learn the hub's new CA; retrying within a day"),
        }
    }

    /// Returns `Ok(None)` if the agent has no device key or no certificate.
    pub(super) async fn renew_certificate_via_server(
        &self,
        server: SocketAddr,
    ) -> Result<Option<Credentials>, EnrollError> {
        let held = CertificateFile::for_agent(&self.data_dir).load_or_warn().await;
        let Some(held) = held.filter(|_| self.device.is_some()) else { return Ok(None) };
        renew_certificate(&self.env, &self.applicant, [server], &held).await.map(Some)
    }

    async fn refresh_site_membership(
        &self,
        Device { key, membership }: &Device,
        server: SocketAddr,
        held: &Credentials,
    ) -> Result<SiteMembership, Box<dyn std::error::Error + Send + Sync>> {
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
        let certificate_key = CertificateKeyPair::from_pem(&held.agent.key)?;
        let connection = ServerConnection::open(&self.env, server).await?;
        let current = connection.apply_for_admission_with_key(&self.env, &applicant, certificate_key).await?.membership;
        let stored = current.clone();
        on_blocking_thread(&self.data_dir, move |data_dir| store_credentials(data_dir, Some(&stored), None)).await?;
        Ok(current)
    }
}
