//! Lets a hub continue to recognize a site after the site has rotated its CA.
//!
//! A site's CA is its identity. After a rotation, the site presents a new CA that its former CAs have cross-signed. The
//! hub first identifies and admits the site's device by a former CA that the hub knows. The hub then pins the new CA
//! and revokes the former one.

use agent_core::ca::pinned::PinnedCa;
use agent_core::state::State;
use agent_core::state::tables::DocumentOp;
use agent_fleet_records::registry::{Site, SiteRecords, save_site_op};
use agent_fleet_records::ticket::Tickets;
use agent_fleet_records::wire::Hello;

/// Returns a former CA by which the hub can recognize a device that has rotated its CA.
///
/// `presented` is the device's current CA, and its certificate `chain` contains the former ones. The caller must verify
/// the chain against the returned CA.
///
/// Returns `None` if the hub already knows `presented`, or if it knows none of the former CAs.
pub fn find_known_former_ca(
    state: &State,
    hello: &Hello,
    presented: &PinnedCa,
    chain: &[PinnedCa],
) -> Option<PinnedCa> {
    let site = state.site(&hello.site).map(|record| record.content.known).unwrap_or_default();
    if site.admits_device(presented) || site.has_pending_device(presented) {
        return None;
    }
    let invitation = hello.invitation.map(|credential| credential.id);
    let has_ticket =
        |ca| invitation.is_none() && state.verify_admission_ticket(&hello.site, ca, &hello.ticket).is_some();
    let earlier = || chain.iter().filter(|ca| *ca != presented);
    let pending = earlier().find(|ca| site.has_pending_device(ca));
    // Besides the CA of a pending device, the hub recognizes two more kinds of former CA:
    //
    // - A CA that the hub has revoked. The device must not escape the revocation by rotating its CA.
    // - The CA for which the hub issued the device's admission ticket.
    //
    // Neither applies if the ticket is for the current CA. The hub has then already accepted this rotation. It revokes
    // the former CA after every rotation, so that revocation says nothing against the device.
    let other = earlier()
        .find(|ca| site.is_device_revoked(ca, invitation) || has_ticket(ca))
        .filter(|_| !has_ticket(presented));
    pending.or(other).cloned()
}

/// Returns the operation that switches a registered or pending device from the CA `former` to the CA `next`. `former`
/// has cross-signed `next`. Returns `None` if the device's pinned CA stays unchanged.
pub fn accept_ca_rotation(state: &State, name: &str, former: &PinnedCa, next: &PinnedCa) -> Option<DocumentOp> {
    let mut record = state.site(name)?;
    let site: &mut Site = &mut record.content.known;
    // Do not switch to a CA that is revoked or already in use.
    //
    // For example, device A is stolen, so its CA is revoked and device B replaces it. Someone then restores a backup of
    // A on B, and B starts to present A's CA. The hub must not trust that CA again, because the thief has it too.
    if site.is_device_revoked(next, None) || site.has_pending_device(next) || state.site_with_ca(next).is_some() {
        return None;
    }
    let mut devices = site.device.iter_mut().chain(site.pending.iter_mut().map(|pending| &mut pending.device));
    let device = devices.find(|device| device.ca == *former && !device.external_ca)?;
    let replaced = device.clone();
    device.ca = next.clone();
    site.revoke(&replaced);
    Some(save_site_op(name, &record))
}
