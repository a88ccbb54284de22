//! Lets a hub follow a site that has replaced its CA.
//!
//! A site's CA is its identity. After a rotation, the site presents a new CA that its former CAs have cross-signed. The
//! hub admits the device under the former CA that it knows, and then pins the new CA and revokes the former one.

use super::PinnedCa;
use super::registry::{Site, save};
use super::wire::Hello;
use crate::state::State;
use crate::state::tables::DocumentOp;

/// Selects the CA by which the hub knows a device that presents the CA `presented` and the certificates `chain`. Returns
/// `None` if that is `presented`, or if the hub knows none of them. The caller must verify the chain with the result.
pub fn known_predecessor(state: &State, hello: &Hello, presented: &PinnedCa, chain: &[PinnedCa]) -> Option<PinnedCa> {
    let site = state.site(&hello.site).map(|record| record.content.known).unwrap_or_default();
    if site.admits(presented) || site.is_pending(presented) {
        return None;
    }
    let invitation = hello.invitation.map(|credential| credential.id);
    let has_ticket = |ca| invitation.is_none() && state.verify_site_ticket(&hello.site, ca, &hello.ticket).is_some();
    let earlier = || chain.iter().filter(|ca| *ca != presented);
    let pending = earlier().find(|ca| site.is_pending(ca));
    // The ticket of the presented CA shows that the hub has followed the rotation, and revoked the former CAs for it.
    let other = earlier().find(|ca| site.rejects(ca, invitation) || has_ticket(ca)).filter(|_| !has_ticket(presented));
    pending.or(other).cloned()
}

/// Returns the operation that replaces the CA `former` of a registered or pending device with `next`, which `former` has
/// cross-signed. Returns `None` if the device keeps its identity.
pub fn follow(state: &State, name: &str, former: &PinnedCa, next: &PinnedCa) -> Option<DocumentOp> {
    let mut record = state.site(name)?;
    let site: &mut Site = &mut record.content.known;
    // A replacement device that restores a backup presents the CA of the replaced device, which may have been stolen.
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
