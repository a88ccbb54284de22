//! A site's record of its hub. The record is replicated, so that any of the site's servers can connect to the hub after
//! becoming the leader.

use std::net::SocketAddr;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::wire::Welcome;
use super::{PinnedCa, decode, load, new_record, store};
use crate::ca::enrollment::{Record, distrust_datacenter_op};
use crate::ca::invitation::{ADDRESSES_MAX, Invitation};
use crate::state::State;
use crate::state::tables::{Collection, DocumentOp, Index, UnixMs};

const PREFIX: &str = "hub/";

/// `passed_ms` is stored again only if it has changed by more than this amount, so that a reconnection normally causes
/// no write.
const PASSED_TIME_WRITE_THRESHOLD_MS: u64 = 24 * 3600 * 1000;

const SEEN_INVITATIONS_MAX: usize = 32;

/// A site's relation to a hub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Requests for the hub use the site connection.
    #[default]
    Joined,
    /// `site convert` has started. Requests use the WAN pool until the hub accepts the site connection.
    Converting,
    /// The site's operator has removed the hub.
    Left,
}

/// A site's record of a hub. This type does not implement `Debug`, because the invitation is a secret.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Hub {
    /// The site's relation to the hub.
    pub stage: Stage,
    /// The invitation, until the hub has accepted the site.
    invitation: Option<String>,
    /// The IDs of earlier invitations. Such an invitation is ignored if it is still in the configuration.
    seen_invitations: Vec<u64>,
    /// The CAs that authenticate the hub.
    #[serde(rename = "CAs")]
    pub cas: Vec<PinnedCa>,
    /// The addresses in the invitation.
    initial_addresses: Vec<String>,
    /// The addresses that the hub has announced.
    announced_addresses: Vec<String>,
    /// The hub's proof of admission.
    pub ticket: String,
    /// A lower bound on the current time: both the hub's clock and the site's clock have passed this time.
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
        (self.stage, self.invitation) = (Stage::Joined, None);
        self.ticket.clone_from(&welcome.ticket);
        // During a rolling change of the CA, the servers that have switched announce the old CA as `next_ca`.
        self.cas = [ca].into_iter().chain(welcome.next_ca.clone()).collect();
        if welcome.configured_addresses.is_empty() {
            self.learn_server_addresses(&welcome.server_addresses, address);
        } else {
            self.announced_addresses = welcome.configured_addresses.iter().take(ADDRESSES_MAX).cloned().collect();
        }
        // Use the earlier of the hub's time and the site's time. Otherwise, one clock that is far ahead would make
        // every later certificate look expired.
        let passed_ms = welcome.wall_ms.min(now_ms.max(self.passed_ms));
        if passed_ms.abs_diff(self.passed_ms) > PASSED_TIME_WRITE_THRESHOLD_MS {
            self.passed_ms = passed_ms;
        }
    }

    /// Trusts the CA that the hub has announced after a rotation, and stops trusting the CA from the handshake.
    pub fn replace_ca(&mut self, ca: PinnedCa) {
        self.cas = [ca].into_iter().chain(self.cas.iter().skip(1).cloned()).collect();
    }

    /// Adds the addresses of the hub's live servers. Previously announced addresses are kept up to the size limit of
    /// the list, because their servers may return.
    ///
    /// `servers` is ignored unless it includes `dialed`, the address at which this site has reached the hub. A list
    /// without `dialed` means that the hub is behind port forwarding, so this site cannot use the listed addresses.
    pub fn learn_server_addresses(&mut self, servers: &[String], dialed: SocketAddr) {
        let live = &servers[..servers.len().min(ADDRESSES_MAX)];
        let is_known = |address: &String| self.addresses().any(|known| known == address);
        if !servers.contains(&dialed.to_string()) || live.iter().all(is_known) {
            return;
        }
        let earlier = self.announced_addresses.iter().filter(|address| !live.contains(address));
        let announced = live.iter().filter(|address| !self.initial_addresses.contains(address)).chain(earlier);
        self.announced_addresses = announced.take(ADDRESSES_MAX).cloned().collect();
    }
}

impl State {
    /// Returns the record of a hub, even if the site has left that hub.
    pub fn hub(&self, name: &str) -> Option<Record<Hub>> {
        load(self, &format!("{PREFIX}{name}"))
    }

    /// The index at which the site first joined a hub.
    pub(super) fn hub_create_index(&self, name: &str) -> Option<Index> {
        Some(self.document(Collection::Site, &format!("{PREFIX}{name}")).value?.create_index)
    }

    /// Whether this datacenter was a site, and no longer is.
    pub(super) fn has_left_all_hubs(&self) -> bool {
        self.documents_with_id_prefix(Collection::Site, PREFIX).next().is_some() && self.hubs().next().is_none()
    }

    /// The hubs that this datacenter connects to.
    pub fn hubs(&self) -> impl Iterator<Item = (&str, Hub)> {
        let documents = self.documents_with_id_prefix(Collection::Site, PREFIX);
        let hubs = documents.filter_map(|(name, document)| Some((name, decode::<Hub>(document)?.content.known)));
        hubs.filter(|(_, hub)| hub.stage != Stage::Left)
    }
}

/// Changes the record of a hub, or creates the record. Returns `None` if `change` leaves the record unchanged.
pub fn update(state: &State, name: &str, change: impl FnOnce(&mut Hub)) -> Option<DocumentOp> {
    let mut record = state.hub(name).unwrap_or_else(|| new_record(Hub::default()));
    let before = record.content.known.clone();
    change(&mut record.content.known);
    (record.content.known != before).then(|| store(&format!("{PREFIX}{name}"), &record))
}

/// Stores an invitation that a hub has issued. An invitation that was stored before is ignored unless `again` is true,
/// which means that an operator has supplied the invitation again.
pub fn join(state: &State, invitation: &Invitation, again: bool) -> Option<DocumentOp> {
    update(state, &invitation.datacenter, |hub| {
        if !hub.seen_invitations.contains(&invitation.id) {
            hub.seen_invitations.insert(0, invitation.id);
            hub.seen_invitations.truncate(SEEN_INVITATIONS_MAX);
        } else if !again {
            return;
        }
        (hub.stage, hub.invitation) = (Stage::Joined, Some(invitation.to_string()));
        hub.initial_addresses = invitation.wan_addresses();
    })
}

/// Prepares this WAN-federated datacenter to become a site of the hub `name`.
pub fn convert_to_site_op(
    state: &State,
    name: &str,
    ca: PinnedCa,
    initial_addresses: Vec<String>,
) -> Option<DocumentOp> {
    update(state, name, |hub| {
        (hub.stage, hub.cas, hub.initial_addresses) = (Stage::Converting, vec![ca], initial_addresses)
    })
}

/// Disconnects from a hub and stops trusting it.
pub fn leave(state: &State, name: &str) -> Vec<DocumentOp> {
    let left = update(state, name, |hub| {
        let seen_invitations = std::mem::take(&mut hub.seen_invitations);
        *hub = Hub { stage: Stage::Left, seen_invitations, ..Hub::default() };
    });
    left.into_iter().chain([distrust_datacenter_op(name)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, host], 8302))
    }

    fn learn_hosts(hub: &mut Hub, hosts: &[u8], dialed: u8) {
        let servers: Vec<_> = hosts.iter().map(|host| address(*host).to_string()).collect();
        hub.learn_server_addresses(&servers, address(dialed));
    }

    #[test]
    fn the_address_of_a_live_hub_server_is_kept_while_other_servers_are_replaced() {
        let mut hub = Hub::default();
        (2..30).for_each(|newest| learn_hosts(&mut hub, &[1, newest], 1));
        assert_eq!(hub.addresses().count(), ADDRESSES_MAX);
        assert!([1, 28, 29].iter().all(|host| hub.addresses().any(|known| *known == address(*host).to_string())));
    }

    #[test]
    fn the_hub_record_does_not_change_when_a_site_learns_only_known_or_unusable_addresses() {
        let mut hub = Hub::default();
        learn_hosts(&mut hub, &[1, 2, 3], 1);
        let before = hub.clone();
        learn_hosts(&mut hub, &[3, 1], 3);
        learn_hosts(&mut hub, &[4, 5], 9);
        assert!(hub == before);
    }
}
