//! Decides whether a device may connect as a site.
//!
//! An invitation alone is never enough to claim a site name that is or was in use, because every device of a fleet may
//! hold the same invitation. A device can cause a Raft write only if it has a valid invitation or ticket. A ticket is
//! the hub's signed statement that it has admitted the site before.

use std::net::SocketAddr;

use agent_core::ca::pinned::PinnedCa;
use agent_core::digest::Digest;
use agent_core::labels::Labels;
use agent_core::state::State;
use agent_core::state::tables::{DocumentOp, UnixMs};
use agent_fleet_records::hub::HubRecords;
use agent_fleet_records::invitation::{self, SiteInvitationRecords};
use agent_fleet_records::registry::{
    Device, PendingDevice, PreRestoreLabels, Site, SiteRecords, load_or_new, save_site_op,
};
use agent_fleet_records::rollout::HoldRecord;
use agent_fleet_records::ticket::Tickets;
use agent_fleet_records::wire::{Hello, Rejection, SiteInvitationCredential};

/// The maximum number of devices that may wait for approval under one site name.
pub(super) const PENDING_DEVICES_MAX: usize = 4;

/// A device that requests admission. Its TLS chain has been verified against `ca` for the site name in `hello`.
#[derive(Clone, Copy, Debug)]
pub struct Applicant<'a> {
    /// The device's handshake.
    pub hello: &'a Hello,
    /// The device's CA.
    pub ca: &'a PinnedCa,
    /// The device's address.
    pub address: SocketAddr,
    /// Whether another datacenter already uses the site name. The replicated state does not list every datacenter, so
    /// the caller must check this.
    pub is_name_reserved: bool,
}

impl Applicant<'_> {
    /// The record that the device gets if it is admitted.
    pub fn device(&self, since_ms: UnixMs) -> Device {
        let Hello { server, external_ca, invitation, .. } = self.hello.clone();
        let invitation = invitation.map(|credential| credential.id);
        Device { ca: self.ca.clone(), external_ca, invitation, server, address: self.address, since_ms }
    }

    /// Whether an administrator can override `rejection` with the device's fingerprint.
    pub fn can_be_admitted_despite(&self, rejection: Rejection) -> bool {
        use Rejection::{Exhausted, Expired, NotInvited, Revoked, TooManyPending, UnknownInvitation};
        !self.is_name_reserved
            && matches!(rejection, NotInvited | UnknownInvitation | Expired | Exhausted | Revoked | TooManyPending)
    }

    /// Whether `lictor init` is setting up a spare for a known site. It is told to wait even if its invitation is no
    /// longer valid. After a rejection, it would discard its key, and never start the agent.
    pub fn is_new_spare(&self, state: &State) -> bool {
        self.hello.server.cluster == "0" && state.site_document(&self.hello.site).is_some()
    }
}

/// The next step for an applicant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// The hub has already admitted this device for the site, so the device may connect.
    Accept,
    /// The device must wait for an operator's approval.
    Wait,
    /// The caller must write these operations, and then request a new decision.
    Write(Vec<DocumentOp>),
}

/// What follows from the invitation or ticket that a device presents: the site's labels, whether an operator must
/// approve the device, and the write that updates the invitation.
struct AdmissionTerms {
    /// The labels to give the site. `None` if they are unknown, because the device presented a ticket that contains no
    /// labels.
    labels: Option<Labels>,
    needs_approval: bool,
    invitation_update: Option<DocumentOp>,
}

/// Decides whether the device `applicant` may connect as a site.
///
/// # Errors
/// Why the device is rejected.
pub fn decide(state: &State, applicant: Applicant<'_>, now_ms: UnixMs) -> Result<Decision, Rejection> {
    let Applicant { hello, ca, is_name_reserved, .. } = applicant;
    let mut record = load_or_new(state, &hello.site);
    let site = &mut record.content.known;
    if site.admits_device(ca) {
        if site.retired_clusters.contains(&hello.server.cluster) {
            return Err(Rejection::Retired);
        }
        let Some(lost) = detect_labels_lost_in_restore(state, site, applicant) else { return Ok(Decision::Accept) };
        site.lost_labels = Some(lost);
        return Ok(Decision::Write(vec![save_site_op(&hello.site, &record)]));
    }
    if site.has_pending_device(ca) {
        return Ok(Decision::Wait);
    }
    let invitation = hello.invitation.map(|credential| credential.id);
    if site.is_device_revoked(ca, invitation) {
        return Err(Rejection::Revoked);
    }
    if state.site_with_ca(ca).is_some() {
        return Err(Rejection::KeyInUse);
    }
    let AdmissionTerms { labels, needs_approval, invitation_update } = match hello.invitation {
        Some(credential) => redeem_invitation(state, &hello.site, site, credential, now_ms)?,
        None => redeem_admission_ticket(state, hello, ca)?,
    };
    if is_name_reserved || state.hub(&hello.site).is_some() || state.is_federated_with(&hello.site) {
        return Err(Rejection::NameReserved);
    }
    let device = applicant.device(now_ms);
    let needs_labels = labels.is_none();
    let labels = labels.unwrap_or_default();
    if record.index == 0 {
        // Store the labels at once, so that the operator sees them before approving the device.
        site.labels.clone_from(&labels);
    }
    if record.index == 0 && !needs_approval {
        site.device = Some(device);
    } else if site.pending.len() < PENDING_DEVICES_MAX {
        site.pending.push(PendingDevice { device, labels, needs_labels });
    } else {
        return Err(Rejection::TooManyPending);
    }
    Ok(Decision::Write([save_site_op(&hello.site, &record)].into_iter().chain(invitation_update).collect()))
}

/// Detects site labels that were lost when the hub was restored from an old backup. Returns the lost labels, if any.
///
/// At each handshake, the hub gives the site a ticket that contains the site's current labels. After a restore, the
/// site still holds a ticket from before the restore. If the labels in that ticket differ from the stored ones, the
/// restore has lost a change.
///
/// This works only at the first handshake after the restore, because that handshake replaces the ticket.
fn detect_labels_lost_in_restore(state: &State, site: &Site, applicant: Applicant<'_>) -> Option<PreRestoreLabels> {
    let restored_ms = state.delivery_hold()?.since_ms;
    let labels = state.verify_admission_ticket(&applicant.hello.site, applicant.ca, &applicant.hello.ticket)?.labels?;
    let is_new = labels != site.labels && site.labels_lost_in_restore(restored_ms).is_none();
    is_new.then_some(PreRestoreLabels { restored_ms, labels })
}

fn redeem_invitation(
    state: &State,
    name: &str,
    site: &Site,
    SiteInvitationCredential { id, secret }: SiteInvitationCredential,
    now_ms: UnixMs,
) -> Result<AdmissionTerms, Rejection> {
    let found = state.site_invitation(id).filter(|record| record.content.known.secret == Digest::of(&secret));
    let mut record = found.ok_or(Rejection::UnknownInvitation)?;
    let invitation = &mut record.content.known;
    if now_ms > invitation.until_ms {
        return Err(Rejection::Expired);
    }
    if !agent_compat::go::matches(&invitation.names, name) {
        return Err(Rejection::NameNotAllowed);
    }
    // Each site consumes only one of the invitation's uses. A broken device may be replaced by one that was flashed
    // with the same invitation, and that must not consume another use.
    let devices = site.device.iter().chain(site.pending.iter().map(|pending| &pending.device));
    let mut counted = devices.map(|device| device.invitation).chain(site.revoked.iter().map(|old| old.invitation));
    if !counted.any(|counted| counted == Some(id)) {
        if invitation.used >= invitation.uses {
            return Err(Rejection::Exhausted);
        }
        invitation.used += 1;
    }
    let labels = Some(invitation.labels.clone());
    let needs_approval = invitation.approve;
    // Write the invitation even if it is unchanged. The write is a check-and-set, so the admission fails if the
    // invitation is canceled concurrently.
    Ok(AdmissionTerms { labels, needs_approval, invitation_update: Some(invitation::put_invitation_op(id, &record)) })
}

/// Validates a site's ticket, which proves that the hub has admitted the site before.
///
/// A hub can be restored from an old backup that lacks the site. The ticket then lets the site apply again without an
/// invitation. However, the site may have been removed after the ticket was issued, and the restored hub cannot tell.
/// An operator must therefore always approve the site.
fn redeem_admission_ticket(state: &State, hello: &Hello, ca: &PinnedCa) -> Result<AdmissionTerms, Rejection> {
    let ticket = state.verify_admission_ticket(&hello.site, ca, &hello.ticket).ok_or(Rejection::NotInvited)?;
    Ok(AdmissionTerms { labels: ticket.labels, needs_approval: true, invitation_update: None })
}
