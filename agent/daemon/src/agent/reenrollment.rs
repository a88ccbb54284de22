//! Prepares a client agent to enroll again, with its device key or with a new invitation.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::ca::reenrollment::{FindServersFn, Reenrollment, is_for_another_ca};
use agent_cluster::ca::site_client::{self, Device, JoinRequest};
use agent_core::backoff::Backoff;
use agent_core::ca::invitation::Invitation;
use agent_endpoints::Api;
use agent_runtime::env::{BoxFuture, Env};
use tokio::time::sleep;

use super::{Agent, Settings};
use crate::auto_join::find_site_servers;

/// The [`FindServersFn`] that uses multicast DNS.
pub(crate) fn find_servers_on_lan(hub: String, site: String) -> BoxFuture<'static, Vec<SocketAddr>> {
    Box::pin(async move {
        let found = find_site_servers(&hub, Some(&site)).await.map(|servers| servers.addresses);
        found.inspect_err(|error| tracing::debug!("{error}")).unwrap_or_default()
    })
}

const APPLICATION_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(900));

impl Settings {
    /// Applies to the hub with a new device key, until the hub admits the device or lets it wait for approval.
    pub(super) async fn apply_as_new_device(&self, env: &Env, invitation: &Invitation, data_dir: &Path) {
        let identity = &self.identity;
        let mut backoff = APPLICATION_BACKOFF;
        let request = JoinRequest {
            node: &identity.node_name,
            domain: &identity.domain,
            invitation,
            site: Some(&identity.datacenter),
            data_dir,
        };
        loop {
            let servers = find_servers_on_lan(invitation.datacenter.clone(), identity.datacenter.clone()).await;
            let Err(error) = site_client::join(env, request, &servers).await else { return };
            tracing::warn!(%error, "this agent has no credentials, and cannot apply to its hub; retrying");
            sleep(backoff.next_delay()).await;
        }
    }

    /// Returns the credentials with which this agent can enroll again, if it has any. Call after
    /// [`Settings::load_or_obtain_certificate`].
    ///
    /// # Errors
    /// The device's files are unusable, or belong to another datacenter.
    pub fn load_reenrollment(&self, env: &Env, find_servers: FindServersFn) -> Result<Option<Reenrollment>, String> {
        let tls = &self.config.agent_tls;
        let is_enrolled_client = !self.identity.server && tls.cert_file.is_empty() && !tls.asks_for_certificate;
        let Some(data_dir) = self.config.data_dir.clone().filter(|_| is_enrolled_client) else { return Ok(None) };
        let datacenter = self.identity.datacenter.clone();
        let device = Device::load(&data_dir).map_err(|error| error.to_string())?;
        if let Some(site) = device.as_ref().map(Device::site).filter(|site| !site.eq_ignore_ascii_case(&datacenter)) {
            return Err(format!(
                "this agent joined site {site} earlier, but is now configured for datacenter {datacenter}: set \
                 datacenter = {site:?}, or use an empty data directory"
            ));
        }
        let invitation = self.config.gossip.invitation.clone();
        let invitation = invitation.filter(|new| self.issued.as_ref().is_some_and(|held| is_for_another_ca(new, held)));
        Ok((device.is_some() || invitation.is_some()).then(|| Reenrollment {
            env: env.clone(),
            applicant: self.enrollment_identity(),
            datacenter,
            domain: self.identity.domain.clone(),
            data_dir,
            invitation,
            device,
            find_servers,
        }))
    }
}

impl Agent {
    /// Resolves once the agent has stored a certificate from another CA. The agent must then restart to use it.
    pub fn wait_for_new_ca(&self, reenrollment: Option<Reenrollment>) -> BoxFuture<'static, ()> {
        match (reenrollment, &*self.api) {
            (Some(reenrollment), Api::Client(client)) => Box::pin(reenrollment.wait_for_new_ca(
                self.gossip().clone(),
                Arc::clone(&self.api.agent_tls),
                Arc::clone(&client.servers),
            )),
            _ => Box::pin(std::future::pending()),
        }
    }
}
