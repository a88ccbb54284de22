//! A site's record of its hub. The record is replicated, so that any of the site's servers can connect to the hub after
//! becoming the leader.

use std::net::SocketAddr;
use std::ops::Range;

use agent_core::ca::enrollment::{VersionedRecord, delete_datacenter_ca_op};
use agent_core::ca::invitation::{ADDRESSES_MAX, Invitation, merge_addresses};
use agent_core::ca::pinned::PinnedCa;
use agent_core::sites::record::{decode, load_record, new_record, store_record_op};
use agent_core::sites::{FleetMembership, HUB_DOCUMENT_PREFIX};
use agent_core::state::State;
use agent_core::state::tables::{Collection, DocumentOp, Index, UnixMs};
use serde::{Deserialize, Serialize};

use super::wire::Welcome;

/// How far the timestamp in `Hub::passed_ms` may be off before a handshake with the hub updates it. Without this
/// tolerance, every reconnection would cause a write.
const STORED_TIME_TOLERANCE_MS: u64 = 24 * 3600 * 1000;

const SEEN_INVITATIONS_MAX: usize = 32;

/// A site's record of a hub. This type does not implement `Debug`, because the invitation is a secret.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Hub {
    /// The state of the site's membership in the hub's fleet.
    pub stage: FleetMembership,
    /// The invitation with which the site joins. It is cleared when the hub accepts the site.
    invitation: Option<String>,
    /// The IDs of the invitations that this site has already received. The site ignores these invitations if it finds
    /// them in its configuration again.
    seen_invitations: Vec<u64>,
    /// The CAs that authenticate the hub.
    #[serde(rename = "CAs")]
    pub cas: Vec<PinnedCa>,
    /// The addresses in the invitation.
    initial_addresses: Vec<String>,
    /// The addresses that the hub has announced.
    announced_addresses: Vec<String>,
    /// The admission ticket: the hub's signed statement that it has admitted this site.
    pub ticket: String,
    /// A timestamp that is known to be in the past: the approximate time of the last handshake with the hub.
    ///
    /// The site's clock may go wrong later. Whatever it says, a hub certificate that ended before this timestamp has
    /// certainly expired.
    passed_ms: UnixMs,
}

impl Hub {
    /// The invitation that has yet to be redeemed.
    pub fn invitation(&self) -> Option<Invitation> {
        Invitation::parse(self.invitation.as_ref()?).ok()
    }

    /// The addresses to dial. There may be duplicates.
    pub fn addresses(&self) -> impl Iterator<Item = &String> {
        self.announced_addresses.iter().chain(&self.initial_addresses)
    }

    /// Whether to accept a hub certificate that is valid during `validity`. The site's clock may be wrong, so a
    /// certificate is rejected only if it is known to have expired.
    pub fn accepts_certificate_validity(&self, validity: &Range<UnixMs>, now_ms: UnixMs) -> bool {
        validity.contains(&now_ms) || validity.end >= self.passed_ms
    }

    /// Updates the record from the hub's handshake, which arrived from `address` with the CA `ca`.
    pub fn update_from_handshake(&mut self, welcome: &Welcome, ca: PinnedCa, address: SocketAddr, now_ms: UnixMs) {
        (self.stage, self.invitation) = (FleetMembership::Joined, None);
        self.ticket.clone_from(&welcome.ticket);
        // While the hub changes its CA, some of its servers use the new CA and some still use the old one. `ca` is the
        // CA of this server. `next_ca` is a second CA that the operator may have configured, normally the new one.
        // Trust both, so that the site can connect to servers with either CA.
        self.cas = [ca].into_iter().chain(welcome.next_ca.clone()).collect();
        if welcome.configured_addresses.is_empty() {
            self.learn_server_addresses(&welcome.server_addresses, address);
        } else {
            self.announced_addresses = welcome.configured_addresses.iter().take(ADDRESSES_MAX).cloned().collect();
        }
        // The site treats hub certificates that ended before `passed_ms` as expired. If `passed_ms` were in the future,
        // valid certificates would look expired. Either the hub's or the site's clock may be far ahead, so take the
        // earlier of the two times.
        //
        // The site's clock may also have jumped back. The `max` keeps that from lowering the stored value.
        let passed_ms = welcome.wall_ms.min(now_ms.max(self.passed_ms));
        if passed_ms.abs_diff(self.passed_ms) > STORED_TIME_TOLERANCE_MS {
            self.passed_ms = passed_ms;
        }
    }

    /// Stores `ca` as the hub's current CA, after the hub has announced a rotation. This replaces the CA that the hub
    /// presented when the site connected, so the site stops trusting that one.
    pub fn replace_ca(&mut self, ca: PinnedCa) {
        self.cas = [ca].into_iter().chain(self.cas.iter().skip(1).cloned()).collect();
    }

    /// Adds the addresses of the hub's live servers. Previously announced addresses stay in the list while there is
    /// space, because their servers may return.
    ///
    /// A hub may be behind port forwarding, where sites cannot reach the servers' own addresses. The site detects this
    /// with `dialed`, the address at which it has reached the hub. If `servers` does not include `dialed`, the whole
    /// list is ignored.
    pub fn learn_server_addresses(&mut self, servers: &[String], dialed: SocketAddr) {
        let live = &servers[..servers.len().min(ADDRESSES_MAX)];
        let is_known = |address: &String| self.addresses().any(|known| known == address);
        if !servers.contains(&dialed.to_string()) || live.iter().all(is_known) {
            return;
        }
        let new: Vec<String> =
            live.iter().filter(|address| !self.initial_addresses.contains(address)).cloned().collect();
        self.announced_addresses = merge_addresses(&new, &self.announced_addresses);
    }
}

/// Reads the records of a site's hubs from the [`State`].
pub trait HubRecords {
    /// Returns the record of a hub, even if the site has left that hub.
    fn hub(&self, name: &str) -> Option<VersionedRecord<Hub>>;

    /// The Raft index at which this site first joined the hub `name`.
    fn hub_join_index(&self, name: &str) -> Option<Index>;

    /// Whether this datacenter was a site, and no longer is.
    fn has_left_all_hubs(&self) -> bool;

    /// The hubs that this datacenter connects to.
    fn hubs(&self) -> impl Iterator<Item = (&str, Hub)>;
}

impl HubRecords for State {
    fn hub(&self, name: &str) -> Option<VersionedRecord<Hub>> {
        load_record(self, &format!("{HUB_DOCUMENT_PREFIX}{name}"))
    }

    fn hub_join_index(&self, name: &str) -> Option<Index> {
        Some(self.document(Collection::Site, &format!("{HUB_DOCUMENT_PREFIX}{name}")).value?.create_index)
    }

    fn has_left_all_hubs(&self) -> bool {
        self.documents_with_id_prefix(Collection::Site, HUB_DOCUMENT_PREFIX).next().is_some()
            && self.hubs().next().is_none()
    }

    fn hubs(&self) -> impl Iterator<Item = (&str, Hub)> {
        let documents = self.documents_with_id_prefix(Collection::Site, HUB_DOCUMENT_PREFIX);
        let hubs = documents.filter_map(|(name, document)| Some((name, decode::<Hub>(document)?.content.known)));
        hubs.filter(|(_, hub)| hub.stage != FleetMembership::Left)
    }
}

/// Changes the record of a hub, or creates the record. Returns `None` if `change` leaves the record unchanged.
pub fn update_hub_op(state: &State, name: &str, change: impl FnOnce(&mut Hub)) -> Option<DocumentOp> {
    let mut record = state.hub(name).unwrap_or_else(|| new_record(Hub::default()));
    let before = record.content.known.clone();
    change(&mut record.content.known);
    (record.content.known != before).then(|| store_record_op(&format!("{HUB_DOCUMENT_PREFIX}{name}"), &record))
}

/// Returns the operation that stores `invitation`, so that the site joins the hub that issued it. An invitation that
/// was stored before is ignored, unless `again` is true. Set `again` when an operator has resubmitted the invitation.
pub fn join_hub_op(state: &State, invitation: &Invitation, again: bool) -> Option<DocumentOp> {
    update_hub_op(state, &invitation.datacenter, |hub| {
        if !hub.seen_invitations.contains(&invitation.id) {
            hub.seen_invitations.insert(0, invitation.id);
            hub.seen_invitations.truncate(SEEN_INVITATIONS_MAX);
        } else if !again {
            return;
        }
        (hub.stage, hub.invitation) = (FleetMembership::Joined, Some(invitation.to_string()));
        hub.initial_addresses = invitation.wan_addresses();
    })
}

/// Prepares this WAN-federated datacenter to become a site of the hub `name`.
pub fn start_conversion_to_site_op(
    state: &State,
    name: &str,
    ca: PinnedCa,
    initial_addresses: Vec<String>,
) -> Option<DocumentOp> {
    update_hub_op(state, name, |hub| {
        (hub.stage, hub.cas, hub.initial_addresses) = (FleetMembership::Converting, vec![ca], initial_addresses)
    })
}

/// Disconnects from a hub and stops trusting it.
pub fn leave_hub_ops(state: &State, name: &str) -> Vec<DocumentOp> {
    let left = update_hub_op(state, name, |hub| {
        let seen_invitations = std::mem::take(&mut hub.seen_invitations);
        *hub = Hub { stage: FleetMembership::Left, seen_invitations, ..Hub::default() };
    });
    left.into_iter().chain([delete_datacenter_ca_op(name)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, host], 8302))
    }

    fn learn_hub_servers(hub: &mut Hub, hosts: &[u8], dialed: u8) {
        let servers: Vec<_> = hosts.iter().map(|host| address(*host).to_string()).collect();
        hub.learn_server_addresses(&servers, address(dialed));
    }

    #[test]
    fn a_live_hub_server_is_not_evicted_when_the_address_list_overflows() {
        let mut hub = Hub::default();
        (2..30).for_each(|newest| learn_hub_servers(&mut hub, &[1, newest], 1));
        assert_eq!(hub.addresses().count(), ADDRESSES_MAX);
        assert!([1, 28, 29].iter().all(|host| hub.addresses().any(|known| *known == address(*host).to_string())));
    }

    #[test]
    fn a_site_ignores_hub_addresses_that_are_already_known_or_unusable() {
        let mut hub = Hub::default();
        learn_hub_servers(&mut hub, &[1, 2, 3], 1);
        let before = hub.clone();
        learn_hub_servers(&mut hub, &[3, 1], 3);
        learn_hub_servers(&mut hub, &[4, 5], 9);
        assert!(hub == before);
    }
}
