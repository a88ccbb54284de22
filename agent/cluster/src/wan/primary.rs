//! A running datacenter's relation to the primary: its replication token, and whether the others agree on the primary.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use agent_core::acl::secondary_tokens::replication_secret;
use agent_core::ca::invitation::Invitation;
use agent_core::state::State;
use agent_uplink::{QuicEndpoint, reset_key};
use agent_wan_rules::pool::Status;
use agent_wan_rules::replication::records::{ACL_COLLECTIONS, changed_records_since};
use tokio::time::timeout;

use super::Wan;
use super::admission::local_server;
use super::first_contact::request_tokens;
use crate::acl::{AccessControl, TokenPurpose};

/// The tag with a server's primary datacenter, which may be its own. Only servers with ACLs have it.
pub const PRIMARY_TAG: &str = "primary_dc";

const PORT_TIMEOUT: Duration = Duration::from_secs(10);

impl Wan {
    /// Stores the tokens that an invitation from the primary grants. Does nothing unless this datacenter replicates
    /// ACLs, or if the operator has made its replication token.
    ///
    /// # Errors
    /// The primary is unreachable or rejects the invitation, or the tokens cannot be stored.
    pub async fn fetch_secondary_tokens(
        &self,
        invitation: &Invitation,
        access: &AccessControl,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let env = &self.env;
        let own = &self.identity.datacenter;
        let issued = self.read_state(|state| replication_secret(state, own));
        let is_wanted = access.settings.replication_source_datacenter() == Some(&invitation.datacenter)
            && (issued.is_some() || access.configured_token(TokenPurpose::Replication).is_none());
        let is_granted = invitation.membership.as_ref().is_some_and(|granted| granted.primary == invitation.datacenter);
        if !(is_wanted && is_granted && invitation.has_secret()) || self.port() == 0 {
            return Ok(());
        }
        self.ask_to_open_port();
        let _ = timeout(PORT_TIMEOUT, self.opened.subscribe().wait_for(Option::is_some)).await;
        let links =
            self.links_if_running().ok_or("the WAN port is not open: check that this datacenter has a leader")?;
        let tls = links.deps.tls.build_wan_tls().await?.ok_or("this server has no certificate yet")?;
        let bind = SocketAddr::new(self.settings.bind.ip(), 0);
        let endpoint = QuicEndpoint::listen(env, bind, &self.settings.allowed, &tls, &reset_key::load(None, env)?)?;
        let tokens = request_tokens(env, &self.identity, &endpoint, &tls, invitation).await?;
        if issued.as_ref() != Some(&tokens.replication) {
            let server = local_server(&links);
            server.write_documents(server.read(|state| tokens.create_ops(state, own, env.clock.wall_ms()))).await?;
        }
        Ok(())
    }

    /// The datacenters that have shared their ACLs with this one and now have another primary, each with that primary.
    pub fn datacenters_with_another_primary(&self, state: &State) -> BTreeMap<String, String> {
        let Some(own) = self.identity.tags.get(PRIMARY_TAG) else { return BTreeMap::new() };
        let live = self.members().into_iter().filter(|(_, status)| *status == Status::Alive);
        let mut others: BTreeMap<String, String> = live
            .filter_map(|(server, _)| Some((server.datacenter.to_string(), server.tags.get(PRIMARY_TAG)?.clone())))
            .filter(|(_, primary)| primary != own)
            .collect();
        if !others.is_empty() {
            let sources = changed_records_since(state, ACL_COLLECTIONS, 0).value.former_primaries;
            others.retain(|name, _| name == own || sources.contains(name) || replication_secret(state, name).is_some());
        }
        others
    }
}
