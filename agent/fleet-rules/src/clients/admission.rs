//! Decides whether a client agent may join a site.
//!
//! All devices of a fleet may hold the same invitation, so an invitation is never enough to claim a node name that is
//! or was in use. The hub writes to its state only for a device that has a valid invitation or is already admitted.

use std::collections::BTreeSet;

use agent_core::state::State;
use agent_core::state::tables::{Collection, DocumentOp, UnixMs};
use agent_fleet_records::clients::application::JoinApplication;
use agent_fleet_records::clients::registry::{
    ClientStatus, SiteClient, SiteClients, load_or_new, save_site_clients_op,
};
use agent_fleet_records::invitation::{self, SiteInvitation, SiteInvitationRecords};
use agent_fleet_records::registry::SiteRecords;

/// The maximum number of devices that may wait for approval under one node name.
pub(super) const PENDING_DEVICES_MAX: usize = 4;

/// The maximum number of admitted and pending devices of a site, over all invitations.
const DEVICES_MAX: usize = 400;

/// Why the hub rejects a client agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum Rejection {
    #[error("the application is malformed, or is for another site")]
    Malformed,
    #[error("this device is not registered at this site: join again with an invitation from `lictor invite -site`")]
    NotInvited,
    #[error("the invitation is unknown or was canceled: create another with `lictor invite -site -clients=N`")]
    UnknownInvitation,
    #[error("the invitation has expired: create another with `lictor invite -site -clients=N`")]
    Expired,
    #[error("the invitation admits no client agents: create another with `lictor invite -site -clients=N`")]
    NoClients,
    #[error("the site's name does not match the invitation's -names pattern: use the invitation for this site")]
    SiteNotAllowed,
    #[error(
        "the invitation admits no more client agents at this site: remove one with `lictor site remove -node=NAME \
         SITE`, or create another invitation"
    )]
    Exhausted,
    #[error("this device is registered under another node name: use that name, or an empty data directory")]
    KeyInUse,
    #[error("this device was removed at the hub: to admit it again, see `lictor site rejected` there")]
    Removed,
    #[error("too many devices with this node name are waiting for approval: give each device a unique node name")]
    TooManyPending,
}

/// The next step for a client agent's request to join a site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The device is admitted, and the site may issue it a certificate.
    Accept,
    /// The device must wait for an operator's approval.
    Wait,
    /// The caller must write these operations, and then request a new decision.
    Write(Vec<DocumentOp>),
}

/// Decides on a client agent's request to join, which arrived on the connection of `site`.
///
/// # Errors
/// Why the device is rejected.
pub fn decide(state: &State, site: &str, application: &JoinApplication, now_ms: UnixMs) -> Result<Decision, Rejection> {
    let registered = state.site(site).filter(|record| record.content.known.device.is_some());
    let site_document = registered.and_then(|_| state.site_document(site)).ok_or(Rejection::NotInvited)?;
    if application.site != site || !application.is_valid() {
        return Err(Rejection::Malformed);
    }
    let mut record = load_or_new(state, site);
    let device = application.device();
    let node = &application.node;
    let clients = &mut record.content.known;
    let hub_ca = state.agent_ca().map(|ca| ca.fingerprint()).unwrap_or_default();
    if let Some(position) = clients.devices.iter().position(|known| known.id == device) {
        let decision = decide_for_known_device(clients, &clients.devices[position], node)?;
        // After a CA rotation, the hub needs to know which devices still depend on the old CA. A device pins the hub's
        // current CA whenever it is accepted, so store that CA in the device's record.
        if decision == Decision::Accept && clients.devices[position].hub_ca != hub_ca {
            clients.devices[position].hub_ca = hub_ca;
            return Ok(Decision::Write(vec![save_site_clients_op(site, &record)]));
        }
        return Ok(decision);
    }
    let id = application.invitation.as_ref().ok_or(Rejection::NotInvited)?.id;
    let found =
        state.site_invitation(id).filter(|found| application.has_valid_invitation_mac(found.content.known.secret));
    let found = found.ok_or(Rejection::UnknownInvitation)?;
    check_invitation(&found.content.known, site, now_ms)?;
    check_capacity(clients, node, id, found.content.known.clients)?;
    let needs_approval = found.content.known.approve || clients.devices.iter().any(|known| known.has_node_name(node));
    let status = if needs_approval { ClientStatus::Pending } else { ClientStatus::Admitted };
    clients.devices.push(SiteClient {
        node: node.clone(),
        id: device,
        status,
        invitation: id,
        since_ms: now_ms,
        hub_ca,
        is_server: false,
    });
    // The write fails if the invitation is canceled or the site is removed concurrently.
    let expect = |id, index| DocumentOp::Expect { collection: Collection::Site, id, index };
    Ok(Decision::Write(vec![
        save_site_clients_op(site, &record),
        expect(invitation::document_id(id), found.index),
        expect(site_document.id.clone(), site_document.modify_index),
    ]))
}

fn decide_for_known_device(clients: &SiteClients, known: &SiteClient, node: &str) -> Result<Decision, Rejection> {
    match known.status {
        ClientStatus::Removed => Err(Rejection::Removed),
        _ if !known.has_node_name(node) => Err(Rejection::KeyInUse),
        // Accept the device only if its node name has no pending revocation. A revocation for the node's previous
        // device applies to all certificates of that name, so it would also hit the new device's certificate.
        ClientStatus::Admitted if !clients.revocations.contains_key(&node.to_lowercase()) => Ok(Decision::Accept),
        ClientStatus::Admitted | ClientStatus::Pending => Ok(Decision::Wait),
    }
}

fn check_invitation(invitation: &SiteInvitation, site: &str, now_ms: UnixMs) -> Result<(), Rejection> {
    if now_ms > invitation.until_ms {
        return Err(Rejection::Expired);
    }
    if invitation.clients == 0 {
        return Err(Rejection::NoClients);
    }
    if agent_compat::go::matches(&invitation.names, site) { Ok(()) } else { Err(Rejection::SiteNotAllowed) }
}

/// Checks that there is capacity for another device. A device that replaces an existing node does not count against the
/// invitation's node limit.
fn check_capacity(clients: &SiteClients, node: &str, invitation: u64, nodes_max: u32) -> Result<(), Rejection> {
    let current = || clients.devices.iter().filter(|known| known.status != ClientStatus::Removed);
    let invited = current().filter(|known| known.invitation == invitation);
    let nodes: BTreeSet<String> = invited.map(|known| known.node.to_lowercase()).collect();
    let is_replacement = current().any(|known| known.has_node_name(node));
    if current().count() >= DEVICES_MAX || (!is_replacement && nodes.len() >= nodes_max as usize) {
        return Err(Rejection::Exhausted);
    }
    let pending = current().filter(|known| known.status == ClientStatus::Pending && known.has_node_name(node));
    if pending.count() < PENDING_DEVICES_MAX { Ok(()) } else { Err(Rejection::TooManyPending) }
}
