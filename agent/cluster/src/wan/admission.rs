//! Admits a datacenter that presents a `-wan` invitation, and stores its CA.

use std::time::Duration;

use agent_core::acl::secondary_tokens::SecondaryTokens;
use agent_core::ca::enrollment::{AdmissionError, DatacenterApplicant, admit_datacenter};
use agent_core::digest::Digest;
use agent_core::peer_version::VERSION_TAG;
use agent_core::sites::WanPoolExclusionReason;
use agent_core::state::State;
use agent_runtime::silence;
use agent_runtime::task::SpawnBoxed;
use agent_uplink::Uplink;
use agent_wan_rules::Server;
use agent_wan_rules::pool::Status;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::task::JoinSet;

use super::Deps;
use super::exchange::{Handshake, WanInvitation, WanRequest, read_message, refusal_head, split_message};
use super::links::Links;
use super::trust::{VerifiedServer, identify_server_by_ca_digest};
use crate::rpc::frame::ReplyHead;

/// How long the other datacenters have to object to the name of a new one.
const NAME_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// What follows the name in an objection. Every version has this text.
const OBJECTION: &str = " is the name of a site of datacenter";

/// Authenticates a remote server that has connected to this server. `trusted` is the result of verifying the remote
/// server against the CAs that are already trusted.
pub(super) async fn admit(
    links: &Links,
    uplink: &Uplink,
    trusted: Result<VerifiedServer, String>,
    handshake: &Handshake,
) -> Result<VerifiedServer, String> {
    let Some(invitation) = &handshake.invitation else {
        let claimed = &handshake.server.datacenter;
        let removal = links.pool_exclusion_reason(claimed).filter(|reason| *reason == WanPoolExclusionReason::Removed);
        return trusted.map_err(|cause| removal.map_or(cause, |reason| format!("datacenter {claimed} {reason}")));
    };
    let is_trusted = trusted.is_ok();
    let verified =
        trusted.or_else(|_| identify_server_by_ca_digest(&uplink.chain, Digest::of(&invitation.authority), links))?;
    let is_member = is_trusted && links.pool_exclusion_reason(&verified.datacenter).is_none();
    let stored = links.deps.store.read(|state| state.invitation(invitation.id)).map(|record| record.content.known);
    let is_unused =
        stored.is_some_and(|stored| stored.used_by.is_none() && links.env.clock.wall_ms() <= stored.until_ms);
    if !is_member {
        redeem_invitation(links, &verified.datacenter, Some(&handshake.server), invitation, is_trusted, None).await?;
    } else if is_unused {
        // An already federated datacenter needs no invitation, but mark its invitation as used anyway. Otherwise the
        // datacenter could use that invitation to rejoin after it is removed.
        let redeemed =
            redeem_invitation(links, &verified.datacenter, Some(&handshake.server), invitation, true, None).await;
        redeemed.unwrap_or_else(|error| tracing::debug!(%error, "could not mark a WAN invitation as used"));
    }
    Ok(verified)
}

/// Admits a secondary datacenter, and returns its tokens. A member keeps the tokens that it has.
pub(super) async fn enroll(
    links: &Links,
    uplink: &Uplink,
    trusted: Result<VerifiedServer, String>,
    invitation: &WanInvitation,
) -> Result<SecondaryTokens, String> {
    let name = identify_server_by_ca_digest(&uplink.chain, Digest::of(&invitation.authority), links)?.datacenter;
    if !links.primary.is_empty() {
        return Err(AdmissionError::NoReplication.to_string());
    }
    let kept =
        links.deps.store.read(|state| SecondaryTokens::find(state, &name).filter(|_| state.is_federated_with(&name)));
    let tokens =
        kept.unwrap_or_else(|| SecondaryTokens { replication: links.env.uuid(), management: links.env.uuid() });
    let is_trusted = trusted.is_ok_and(|server| server.datacenter == name);
    redeem_invitation(links, &name, None, invitation, is_trusted, Some(tokens)).await?;
    links.deps.store.read(|state| SecondaryTokens::find(state, &name)).ok_or_else(|| AdmissionError::Used.to_string())
}

async fn redeem_invitation(
    links: &Links,
    name: &str,
    presenter: Option<&Server>,
    invitation: &WanInvitation,
    is_trusted: bool,
    tokens: Option<SecondaryTokens>,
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
        tokens,
        is_trusted,
        is_name_in_use: !namesakes.is_empty()
            && namesakes.iter().all(|(member, _)| presenter.is_none_or(|it| it.id != member.id)),
    };
    server.barrier().await.map_err(|error| error.to_string())?;
    loop {
        let ops = server.read(|state| admit_datacenter(state, &applicant, links.env.clock.wall_ms()));
        let ops = ops.map_err(|error| error.to_string())?;
        if ops.is_empty() {
            return Ok(());
        }
        if let Some(Server { name, tags, .. }) = presenter {
            let version = tags.get(VERSION_TAG).map(String::as_str);
            links.env.faults.check_peer_version(name, version).map_err(|refusal| refusal.to_string())?;
        }
        require_name_unused_by_sites(links, name).await?;
        if server.write_documents(links.fleet.with_history_events(ops)).await.map_err(|error| error.to_string())? {
            if applicant.tokens.is_some() {
                tracing::info!(datacenter = name, "admitted a secondary datacenter, and issued its tokens");
            } else if links.deps.has_acls {
                tracing::info!(datacenter = name, "a remote datacenter joined the WAN federation");
            } else {
                tracing::warn!(
                    datacenter = name,
                    "a remote datacenter joined the WAN federation; ACLs are disabled, so it can read and write all \
                     local data"
                );
            }
            return Ok(());
        }
    }
}

/// Fails if a reachable member of the federation has a site with this name.
async fn require_name_unused_by_sites(links: &Links, name: &str) -> Result<(), String> {
    let mut checks = JoinSet::new();
    for datacenter in links.deps.store.read(State::datacenter_records).keys() {
        let Some((_, path)) = links.paths(datacenter).into_iter().next() else { continue };
        let request = WanRequest::CheckName(name.to_owned());
        checks.spawn_boxed(silence::timeout(NAME_CHECK_TIMEOUT, async move {
            let response = read_message(&mut path.open(request, &[]).await.ok()?).await.ok()?;
            let ReplyHead::Refused(why) = split_message(&response).ok()?.0 else { return None };
            Some(why.into_owned())
        }));
    }
    checks.join_all().await.into_iter().flatten().flatten().find(|why| is_objection(why, name)).map_or(Ok(()), Err)
}

/// Tells a hub's objection from the refusal of a relay that has lost its connection.
fn is_objection(refusal: &str, name: &str) -> bool {
    refusal.strip_prefix(name).is_some_and(|rest| rest.starts_with(OBJECTION))
}

/// Responds to [`WanRequest::CheckName`].
pub(super) fn check_name(links: &Links, name: &str) -> ReplyHead<'static> {
    let hub = &links.identity.datacenter;
    match links.pool_exclusion_reason(name) {
        Some(WanPoolExclusionReason::Site) => refusal_head(format!("{name}{OBJECTION} {hub}: choose another name")),
        _ => ReplyHead::Done,
    }
}

/// Returns the handle through which this server reads and writes the replicated state.
pub(super) fn local_server(links: &Links) -> crate::Server<'_> {
    let Deps { store, consensus, levels, metrics, .. } = &links.deps;
    crate::Server { datacenter: &links.identity.datacenter, env: &links.env, store, consensus, levels, metrics }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wan::serving::NO_ONWARD_CONNECTION;

    #[test]
    fn the_error_of_a_relay_is_no_objection_to_a_name() {
        assert!(is_objection("shop is the name of a site of datacenter hub: choose another name", "shop"));
        assert!(!is_objection(&format!("{NO_ONWARD_CONNECTION} from a.hub to b.east"), "shop"));
    }
}
