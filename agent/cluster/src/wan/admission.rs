//! Stores the CA certificates that two datacenters exchange when one invites the other with a `-wan` invitation. Each
//! datacenter stores the other's CA.

use std::sync::Arc;
use std::time::Duration;

use agent_core::ca::enrollment::{DatacenterApplicant, admit_datacenter, trust_inviter_ca_op};
use agent_core::digest::Digest;
use agent_core::wan::pool::Status;
use agent_uplink::Uplink;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::Deps;
use super::exchange::{Handshake, WanInvitation};
use super::links::Links;
use super::trust::{VerifiedServer, identify_server_by_ca_digest};

/// The retry delay after a failed attempt to store another datacenter's CA certificate.
pub(super) const CA_WRITE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Authenticates a remote server that has connected to this server. `trusted` is the result of verifying the remote
/// server against the CAs that are already trusted.
pub(super) async fn admit(
    links: &Links,
    uplink: &Uplink,
    trusted: Result<VerifiedServer, String>,
    handshake: &Handshake,
) -> Result<VerifiedServer, String> {
    let Some(invitation) = &handshake.invitation else { return trusted };
    let is_trusted = trusted.is_ok();
    let verified =
        trusted.or_else(|_| identify_server_by_ca_digest(&uplink.chain, Digest::of(&invitation.authority), links))?;
    let is_member = is_trusted && links.pool_exclusion_reason(&verified.datacenter).is_none();
    let stored = links.deps.store.read(|state| state.invitation(invitation.id)).map(|record| record.content.known);
    let is_unused =
        stored.is_some_and(|stored| stored.used_by.is_none() && links.env.clock.wall_ms() <= stored.until_ms);
    if !is_member {
        redeem_invitation(links, &verified.datacenter, &handshake.server.id, invitation, is_trusted).await?;
    } else if is_unused {
        // An already federated datacenter needs no invitation, but mark its invitation as used anyway. Otherwise the
        // datacenter could use that invitation to rejoin after it is removed.
        let redeemed = redeem_invitation(links, &verified.datacenter, &handshake.server.id, invitation, true).await;
        redeemed.unwrap_or_else(|error| tracing::debug!(%error, "could not mark a WAN invitation as used"));
    }
    Ok(verified)
}

async fn redeem_invitation(
    links: &Links,
    name: &str,
    node_id: &str,
    invitation: &WanInvitation,
    is_trusted: bool,
) -> Result<(), String> {
    let server = local_server(links);
    if name.eq_ignore_ascii_case(server.datacenter) {
        return Err(format!("both datacenters are named {name}: rename one of them"));
    }
    let mut namesakes = links.members();
    namesakes.retain(|(member, status)| *status != Status::Left && member.datacenter.eq_ignore_ascii_case(name));
    let applicant = DatacenterApplicant {
        name,
        ca: STANDARD.encode(&invitation.authority),
        ca_digest: Digest::of(&invitation.authority),
        invitation: invitation.id,
        secret: invitation.secret,
        is_trusted,
        is_name_in_use: !namesakes.is_empty() && namesakes.iter().all(|(member, _)| *member.id != *node_id),
    };
    server.barrier().await.map_err(|error| error.to_string())?;
    loop {
        let ops = server.read(|state| admit_datacenter(state, &applicant, links.env.clock.wall_ms()));
        let ops = ops.map_err(|error| error.to_string())?;
        if ops.is_empty() {
            return Ok(());
        }
        if server.write_documents(ops).await.map_err(|error| error.to_string())? {
            tracing::warn!(
                datacenter = name,
                "a remote datacenter joined the WAN federation; unless ACLs are enabled, the remote \
                 datacenter can read and write all local data"
            );
            return Ok(());
        }
    }
}

/// Stores the CA of the inviting datacenter. Retries for as long as the connection to that datacenter is open.
pub(super) async fn store_inviter_ca(links: Arc<Links>, uplink: Uplink, datacenter: Arc<str>, ca: Digest) {
    let Some(ca) = uplink.chain.iter().find(|certificate| Digest::of(certificate) == ca) else { return };
    let (server, ca) = (local_server(&links), STANDARD.encode(ca));
    while let Some(op) =
        server.read(|state| trust_inviter_ca_op(state, &datacenter, &ca)).filter(|_| !uplink.has_ended())
    {
        match server.update_documents(vec![op]).await {
            Ok(()) => {
                return tracing::info!(
                    %datacenter,
                    "stored the CA certificate of the datacenter that issued the WAN invitation"
                );
            }
            Err(error) => {
                tracing::debug!(
                    %error,
                    "could not store the CA certificate of the datacenter that issued the WAN invitation; retrying"
                )
            }
        }
        tokio::time::sleep(CA_WRITE_RETRY_DELAY).await;
    }
}

/// Returns the handle through which this server reads and writes the replicated state.
pub(super) fn local_server(links: &Links) -> crate::Server<'_> {
    let Deps { store, consensus, levels, metrics, .. } = &links.deps;
    crate::Server { datacenter: &links.identity.datacenter, env: &links.env, store, consensus, levels, metrics }
}
