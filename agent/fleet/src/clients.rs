//! Relays applications to the hub, and delivers the hub's revocations to the site. An application is a client agent's
//! request to join a site. The rules are in [`agent_fleet_rules::clients`].

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::ServerError;
use agent_cluster::wan::exchange::{read_message_up_to, write_message};
use agent_core::acl::{Access, DefaultPolicy, Permissions, Resource, node_token};
use agent_core::backoff::Backoff;
use agent_core::ca::eligibility::EligibilityError;
use agent_core::ca::node_keys::{expel_node_ops, readmit_node_ops};
use agent_core::ca::revocation::request_key_rotation_op;
use agent_core::digest::Digest;
use agent_core::trailer;
use agent_fleet_records::clients::application::{
    ApplicationOutcome, Base64, ClientRevocationAck, ClientRevocationReason, ClientRevocations, HubSignature,
    JoinApplication, RelayedApplication,
};
use agent_fleet_records::clients::registry::{self, SiteClientRecords};
use agent_fleet_records::wire::SiteRequest;
use agent_fleet_rules::clients::admission::{Decision, Rejection, decide};
use agent_runtime::env::Stream;
use agent_runtime::silence;
use agent_tls::WanTls;
use agent_uplink::Uplink;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use crate::Fleet;
use crate::quota::with_transfer_timeout;

/// The timeout for the hub's decision. It is shorter than the time that the client agent waits for a response.
const JOIN_RELAY_TIMEOUT: Duration = Duration::from_secs(12);

const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The backoff between attempts to deliver a revocation that the site has not confirmed.
const REVOCATION_DELIVERY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(3600));

/// Why a site's server does not relay a client agent's join request to the hub.
#[derive(Debug, thiserror::Error)]
enum RelayError {
    #[error("this server does not belong to site {site} of hub {hub}")]
    OtherSite { hub: String, site: String },
    #[error("the application is malformed, or was made for another server certificate")]
    Invalid,
    #[error(transparent)]
    Ineligible(#[from] EligibilityError),
    #[error("the site's wan.hub_policy does not let the hub admit this client agent: grant write on node {0:?}")]
    HubPolicy(String),
    #[error("the site has never had a server named {0:?}: join it with `lictor invite -server`")]
    UnknownServer(String),
    #[error("the site's wan.hub_policy does not let the hub admit a server: grant acl = \"write\"")]
    ServerHubPolicy,
    #[error("the site is not connected to its hub: check `lictor site read` at the hub, and try again")]
    Offline,
    #[error("the site has relayed too many applications of client agents to its hub: try again in a few minutes")]
    RateLimited,
}

#[derive(Debug, thiserror::Error)]
enum AdmitError {
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("the hub is unavailable: {0}")]
    Unavailable(#[from] ServerError),
    #[error("the hub could not sign its decision: {0}")]
    Signing(String),
}

/// Sends `request` as a trailer (JSON appended to a message) of a ping, and decodes the trailer of the response.
async fn exchange<T: DeserializeOwned>(mut stream: Box<dyn Stream>, request: &[u8]) -> io::Result<T> {
    write_message(&mut stream, &SiteRequest::Ping, request).await?;
    // Most responses are a postcard message followed by a JSON trailer. The response to a ping has no postcard part, so
    // decode all of it as JSON.
    trailer::decode_required(&read_message_up_to(&mut stream, RESPONSE_BYTES_MAX).await?).map_err(io::Error::other)
}

impl Fleet {
    fn wan_tls(&self) -> Option<Arc<WanTls>> {
        self.dialer.endpoint.borrow().as_ref().map(|(_, tls)| Arc::clone(tls))
    }

    /// On a site: relays a client agent's request to join the site. Returns the hub's decision, or the reason why no
    /// decision was received.
    pub async fn relay_join_application(&self, application: &JoinApplication, is_server: bool) -> ApplicationOutcome {
        if let Err(error) = self.check_can_relay_join_application(application, is_server) {
            return ApplicationOutcome::NotRelayed(error.to_string());
        }
        let request = match is_server {
            true => RelayedApplication::ServerApplication(application.clone()),
            false => RelayedApplication::ClientApplication(application.clone()),
        };
        let hub = &application.hub;
        let relaying = async {
            let route = self.connections.routes(hub).into_iter().next().ok_or(io::ErrorKind::NotConnected)?;
            let (stream, _) = route.open_stream(hub).await?;
            exchange::<ApplicationOutcome>(stream, &trailer::encode(&request)).await
        };
        let outcome = silence::timeout(JOIN_RELAY_TIMEOUT, relaying)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .unwrap_or_else(|error| ApplicationOutcome::Unknown(format!("hub {hub} did not respond: {error}")));
        if matches!(
            outcome,
            ApplicationOutcome::Admitted(_) | ApplicationOutcome::Pending(_) | ApplicationOutcome::Removed(_)
        ) {
            self.relay_limit.lock().mark_device_recognized_by_hub(application.device());
        }
        outcome
    }

    fn check_can_relay_join_application(
        &self,
        application: &JoinApplication,
        is_server: bool,
    ) -> Result<(), RelayError> {
        let JoinApplication { hub, site, node, server, .. } = application;
        if *site != self.context.identity.datacenter || !self.context.hubs().contains(hub) {
            return Err(RelayError::OtherSite { hub: hub.clone(), site: site.clone() });
        }
        let tls = self.wan_tls().filter(|_| !self.connections.routes(hub).is_empty()).ok_or(RelayError::Offline)?;
        let is_for_us = tls.own_chain().first().is_some_and(|own| Digest::of(own).as_bytes()[..] == server.0[..]);
        if !is_for_us || !application.is_valid() {
            return Err(RelayError::Invalid);
        }
        if is_server { self.check_hub_may_readmit_server(node) } else { self.check_hub_may_manage_node(node) }?;
        if self.relay_limit.lock().try_acquire(application, self.context.env.now()) {
            Ok(())
        } else {
            Err(RelayError::RateLimited)
        }
    }

    fn is_name_of_server(&self, node: &str) -> bool {
        let has_ca_key = self.context.store.read(|state| state.is_recorded_as_server(node)) == Some(true);
        has_ca_key || self.context.consensus.servers().iter().any(|server| server.node.eq_ignore_ascii_case(node))
    }

    /// A server gets all data of the site, so the hub must not be restricted.
    fn check_hub_may_readmit_server(&self, node: &str) -> Result<(), RelayError> {
        if !self.is_name_of_server(node) {
            return Err(RelayError::UnknownServer(node.to_owned()));
        }
        self.may_hub_write(Resource::Acl).then_some(()).ok_or(RelayError::ServerHubPolicy)
    }

    fn may_hub_write(&self, resource: Resource<'_>) -> bool {
        let limit = self.context.settings.hub_policy.clone().map(|rules| Permissions::new(rules, DefaultPolicy::Deny));
        limit.is_none_or(|limit| limit.allows(Access::Write, resource))
    }

    /// Checks that a hub may admit and revoke a client agent with this node name.
    fn check_hub_may_manage_node(&self, node: &str) -> Result<(), RelayError> {
        if self.is_name_of_server(node) {
            return Err(EligibilityError::NameOfServer(node.to_owned()).into());
        }
        self.may_hub_write(Resource::Node(node)).then_some(()).ok_or_else(|| RelayError::HubPolicy(node.to_owned()))
    }

    /// On a hub: decides on a device's join request, which `site` has relayed.
    pub(super) async fn answer_join_application(&self, site: &str, relayed: &RelayedApplication) -> ApplicationOutcome {
        let decided = match relayed {
            RelayedApplication::ClientApplication(application) => self.admit_client(site, application).await,
            RelayedApplication::ServerApplication(application) => self.admit_server(site, application).await,
        };
        match decided {
            Ok(outcome) => outcome,
            Err(AdmitError::Rejected(reason @ Rejection::Removed)) => ApplicationOutcome::Removed(reason.to_string()),
            Err(AdmitError::Rejected(reason)) => ApplicationOutcome::Rejected(reason.to_string()),
            Err(error) => ApplicationOutcome::Unknown(error.to_string()),
        }
    }

    /// No invitation admits a server, only an administrator who gives its whole fingerprint.
    async fn admit_server(&self, site: &str, application: &JoinApplication) -> Result<ApplicationOutcome, AdmitError> {
        if application.site != site || !application.is_valid() {
            return Err(Rejection::Malformed.into());
        }
        if !self.context.access.settings.enabled {
            return Ok(ApplicationOutcome::Rejected("a hub without ACLs cannot admit a server".to_owned()));
        }
        self.context.server().barrier().await?;
        let node = &application.node;
        let device = application.device();
        while let Some(op) =
            self.context.store.read(|state| registry::redeem_server_admission_op(state, site, node, &device))
        {
            if self.context.server().write_documents(vec![op]).await? {
                self.rejected.lock().remove(device.fingerprint());
                return Ok(ApplicationOutcome::Admitted(self.sign(&application.decision_bytes_to_sign(true))?));
            }
        }
        self.record_rejected_client(site, application, true, false);
        Ok(ApplicationOutcome::Pending(None))
    }

    async fn admit_client(&self, site: &str, application: &JoinApplication) -> Result<ApplicationOutcome, AdmitError> {
        // Catch up with the leader first, because a lagging server may not know about a removal.
        self.context.server().barrier().await?;
        let mut turn = None;
        let mut is_new = false;
        let is_admitted = loop {
            let decision =
                self.context.store.read(|state| decide(state, site, application, self.context.env.clock.wall_ms()));
            if let Err(
                rejection @ (Rejection::NotInvited
                | Rejection::UnknownInvitation
                | Rejection::Expired
                | Rejection::Removed),
            ) = decision
            {
                self.record_rejected_client(site, application, false, rejection == Rejection::Removed);
                // A spare or a wiped device of a known node is told to wait, so that it keeps its key.
                let known = self.context.store.read(|state| state.site_clients(site)).devices;
                if rejection != Rejection::Removed && known.iter().any(|known| known.has_node_name(&application.node)) {
                    break false;
                }
            }
            match decision? {
                Decision::Accept => break true,
                Decision::Wait => break false,
                Decision::Write(_) if turn.is_none() => turn = Some(self.admissions.lock().await),
                Decision::Write(ops) => {
                    is_new = self.context.server().write_documents(self.context.with_history_events(ops)).await?
                }
            }
        };
        if is_new && !is_admitted {
            tracing::warn!(
                node = application.node,
                fingerprint = application.device().fingerprint(),
                "a client agent is waiting for approval to join a site: see `lictor site read {site}`"
            );
        }
        Ok(match (is_admitted, &application.invitation) {
            (true, _) => ApplicationOutcome::Admitted(self.sign(&application.decision_bytes_to_sign(true))?),
            (false, Some(_)) => {
                ApplicationOutcome::Pending(Some(self.sign(&application.decision_bytes_to_sign(false))?))
            }
            (false, None) => ApplicationOutcome::Pending(None),
        })
    }

    fn sign(&self, statement: &[u8]) -> Result<HubSignature, AdmitError> {
        let tls = self.wan_tls().ok_or_else(|| AdmitError::Signing("the server has no certificate".to_owned()))?;
        let signature = tls.sign_message(statement).map_err(|error| AdmitError::Signing(error.to_string()))?;
        let chain = tls.own_chain().iter().map(|certificate| Base64(certificate.to_vec())).collect();
        Ok(HubSignature { signature: Base64(signature), chain })
    }

    /// On a hub: sends a connected site the revocations that the site has not confirmed yet.
    pub(super) async fn deliver_client_revocations(&self, site: &str, uplink: &Uplink) -> Infallible {
        let mut changed = self.context.store.watch(&[registry::site_clients_topic(site)]);
        let mut backoff = REVOCATION_DELIVERY_BACKOFF;
        loop {
            if self.context.store.read(|state| state.site_clients(site).revocations.is_empty()) {
                backoff.reset();
                (&mut changed).await;
            } else if let Err(error) = Box::pin(self.send_client_revocations(site, uplink)).await {
                tracing::warn!(%error, "could not revoke the certificates of removed client agents; retrying");
                Box::pin(sleep(backoff.next_delay())).await;
            }
        }
    }

    async fn send_client_revocations(&self, site: &str, uplink: &Uplink) -> io::Result<()> {
        // Catch up with the leader first. A lagging server could resend an old revocation, which would revoke the
        // certificate of the node's replacement device.
        self.context.server().barrier().await.map_err(io::Error::other)?;
        let revoked_clients = self.context.store.read(|state| state.site_clients(site).revocations);
        let request = trailer::encode(&ClientRevocations { revoked_clients: revoked_clients.clone() });
        let sending = async { exchange(uplink.open_stream().await.map_err(io::Error::other)?, &request).await };
        let ClientRevocationAck { is_stored: true } = with_transfer_timeout(request.len(), sending).await? else {
            return Err(io::Error::other("the site did not store the revocations"));
        };
        let confirmation =
            self.context.store.read(|state| registry::confirm_revocations_op(state, site, &revoked_clients));
        self.context.server().update_documents(vec![confirmation]).await.map_err(io::Error::other)
    }

    /// On a site: revokes the certificates of the client agents that the hub has removed.
    pub(super) async fn store_client_revocations(&self, revocations: ClientRevocations) -> ClientRevocationAck {
        for (node, revocation) in revocations.revoked_clients {
            if let Err(error) = self.check_hub_may_manage_node(&node) {
                tracing::warn!(node, %error, "ignored the hub's removal of a client agent");
            } else if let Err(error) = self.revoke_client(&node, revocation).await {
                tracing::warn!(node, %error, "could not revoke a client agent that the hub has removed");
                return ClientRevocationAck { is_stored: false };
            }
        }
        ClientRevocationAck { is_stored: true }
    }

    async fn revoke_client(&self, node: &str, revocation: ClientRevocationReason) -> Result<(), ServerError> {
        self.context
            .server()
            .update_documents(self.context.store.read(|state| expel_node_ops(state, node, false)))
            .await?;
        if revocation == ClientRevocationReason::Replaced {
            // The node has a new device. Delete the node's tokens, so that the new device does not share them with the
            // old one.
            //
            // The leader normally deletes the tokens of revoked nodes. But here the revocation is lifted again right
            // away, to let the new device join, so the leader might never notice it.
            let ops = self
                .context
                .store
                .read(|state| [node_token::delete_node_tokens_ops(state, node), readmit_node_ops(state, node)]);
            self.context.server().update_documents(ops.concat()).await?;
        }
        self.replace_shared_secrets().await?;
        tracing::info!(node, ?revocation, "revoked a client agent that the hub has removed");
        Ok(())
    }

    /// Replaces the secrets that a removed device shares with the other agents: the gossip key and the DNS token.
    async fn replace_shared_secrets(&self) -> Result<(), ServerError> {
        let owns_dns_token = self.context.access.settings.primary.is_empty();
        let ops = self.context.store.read(|state| {
            let dns_secret = node_token::replace_dns_secret_op(state, || self.context.env.uuid());
            dns_secret.filter(|_| owns_dns_token).into_iter().chain([request_key_rotation_op(state)]).collect()
        });
        self.context.server().update_documents(ops).await
    }
}
