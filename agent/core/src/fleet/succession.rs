//! Lets a hub continue to recognize a site after the site has rotated its CA.
//!
//! A site's CA is its identity. After a rotation, the site presents a new CA that its former CAs have cross-signed. The
//! hub admits the device under the former CA that it knows, and then pins the new CA and revokes the former one.

use super::PinnedCa;
use super::registry::{Site, save};
use super::wire::Hello;
use crate::state::State;
use crate::state::tables::DocumentOp;

/// Finds the former CA under which the hub knows a device. `presented` is the CA that the device presents, and `chain`
/// is the device's certificate chain. Returns `None` if the hub knows the device under `presented`, or knows none of
/// these CAs. The caller must verify the chain against the returned CA.
pub fn known_predecessor(state: &State, hello: &Hello, presented: &PinnedCa, chain: &[PinnedCa]) -> Option<PinnedCa> {
    let site = state.site(&hello.site).map(|record| record.content.known).unwrap_or_default();
    if site.admits(presented) || site.is_pending(presented) {
        return None;
    }
    let invitation = hello.invitation.map(|credential| credential.id);
    let has_ticket = |ca| invitation.is_none() && state.verify_site_ticket(&hello.site, ca, &hello.ticket).is_some();
    let earlier = || chain.iter().filter(|ca| *ca != presented);
    let pending = earlier().find(|ca| site.is_pending(ca));
    // Look for a former CA that the hub rejects, or for which the hub has issued a ticket. Skip this search if the
    // device has a ticket for the presented CA. That ticket shows that the hub has already accepted the rotation, and
    // revoked the former CAs at that time.
    let other = earlier().find(|ca| site.rejects(ca, invitation) || has_ticket(ca)).filter(|_| !has_ticket(presented));
    pending.or(other).cloned()
}

/// Returns the operation that switches a registered or pending device from the CA `former` to the CA `next`. `former`
/// has cross-signed `next`. Returns `None` if the device's pinned CA stays unchanged.
pub fn follow(state: &State, name: &str, former: &PinnedCa, next: &PinnedCa) -> Option<DocumentOp> {
    let mut record = state.site(name)?;
    let site: &mut Site = &mut record.content.known;
    // Do not switch to a CA that is revoked or already in use. A replacement device that is restored from a backup
    // presents the CA of the replaced device, and that device may have been stolen.
    if site.rejects(next, None) || site.is_pending(next) || state.site_with_ca(next).is_some() {
        return None;
    }
    let mut devices = site.device.iter_mut().chain(site.pending.iter_mut().map(|pending| &mut pending.device));
    let device = devices.find(|device| device.ca == *former && !device.external_ca)?;
    let replaced = device.clone();
    device.ca = next.clone();
    site.revoke(&replaced);
    Some(save(name, &record))
}
