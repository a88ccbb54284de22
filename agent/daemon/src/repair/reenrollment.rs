//! Lets a server that has lost its credentials apply to the hub through the site's other servers, as a client agent does.

use std::future::pending;
use std::time::Duration;

use agent_cluster::ca::site_client::{self, JoinError, JoinRequest};
use agent_core::backoff::Backoff;
use agent_core::ca::invitation::Invitation;
use agent_endpoints::ServerApi;
use agent_fleet_rules::repair::{ClusterOrigin, SiteIdentity};
use agent_gossip::Status;
use tokio::time::sleep;

use super::Repair;
use crate::agent::reenrollment::find_servers_on_lan;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(900));

impl Repair {
    /// Whether the site's other servers may be running without this one, for lack of a certificate or the gossip key.
    fn may_lack_credentials(&self, server: &ServerApi) -> bool {
        let is_alone = server.gossip.roster().members.iter().filter(|it| it.status == Status::Alive).count() < 2;
        let has_certificate = server.agent_tls.built_in_ca().is_some() || server.agent_tls.uses_certificate_files();
        match self.fault.borrow().is_some() {
            true => is_alone || !has_certificate,
            false => is_alone && server.consensus.servers().len() > 1,
        }
    }

    /// Applies whenever this server seems to need new credentials. Resolves once it has them.
    pub(super) async fn wait_for_new_credentials(&self, server: &ServerApi) {
        let config = self.config();
        let joined_with = config.wan.join.iter().find_map(|entry| Invitation::parse_site_invitation(entry));
        let Some(invitation) = config.fleet.invitation.clone().or(joined_with) else { return pending().await };
        let node = &config.identity.node_name;
        let site = &config.identity.datacenter;
        let data_dir = &self.files.data_dir;
        let invitation = &invitation.without_secret();
        let request = JoinRequest { node, domain: &config.dns.domain, invitation, site: Some(site), data_dir };
        let mut backoff = BACKOFF;
        loop {
            sleep(backoff.next_delay()).await;
            if !self.may_lack_credentials(server) {
                backoff.reset();
                continue;
            }
            let mut others = find_servers_on_lan(invitation.datacenter.clone(), site.clone()).await;
            others.retain(|other| other.ip() != config.network.advertise);
            if !others.is_empty() && self.may_lack_credentials(server) {
                match site_client::rejoin_as_server(&self.env, request, &others).await {
                    Ok(()) => return self.give_up_own_site().await,
                    Err(JoinError::Rejected(reason)) => tracing::warn!("this server cannot rejoin its site: {reason}"),
                    Err(error) => tracing::warn!("this server cannot rejoin its site: {error}"),
                }
            }
        }
    }

    /// A wiped first server has also offered to start the site anew.
    async fn give_up_own_site(&self) {
        let mut rejoining = SiteIdentity::default();
        rejoining.origin = ClusterOrigin::Rejoining;
        if self.files.load::<SiteIdentity>().await.is_none_or(|it| it.origin == ClusterOrigin::NewDevice)
            && let Err(error) = self.files.store(&rejoining).await
        {
            tracing::warn!(%error, "could not record that this server rejoins its site");
        }
    }
}
