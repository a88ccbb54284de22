//! The hub's record of each site's client agents, and the operator's changes to those records.
//!
//! The record is stored under the site's name. It therefore survives when `site replace` gives the site a new device.

use std::collections::BTreeMap;

use agent_core::ca::enrollment::VersionedRecord;
use agent_core::sites::record::{load_record, new_record, store_record_op};
use agent_core::state::State;
use agent_core::state::tables::{Collection, DocumentOp, UnixMs};
use agent_core::watch::Topic;
use serde::{Deserialize, Serialize};

use super::application::{ClientRevocationReason, DeviceId};
use crate::history::EventKind;

/// The maximum number of removed devices that are recorded for a site. If the record of a removed device is evicted,
/// the device is treated as new and needs an invitation.
const REMOVED_DEVICES_MAX: usize = 400;

/// Whether a device may join its site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientStatus {
    /// The device waits for `site approve -node`.
    Pending,
    /// The device gets a certificate from any server of the site.
    Admitted,
    /// The device was removed, replaced or rejected, and only its whole fingerprint admits it again.
    Removed,
}

impl ClientStatus {
    /// The name that operators see.
    pub fn name(self) -> &'static str {
        match self {
            ClientStatus::Pending => "pending",
            ClientStatus::Admitted => "admitted",
            ClientStatus::Removed => "removed",
        }
    }
}

/// A device that has applied to be a client agent of a site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SiteClient {
    /// The node name.
    pub node: String,
    /// The device.
    #[serde(rename = "ID")]
    pub id: DeviceId,
    /// Whether the device may join.
    pub status: ClientStatus,
    /// The ID of the invitation that the device presented.
    pub invitation: u64,
    /// When `status` last changed.
    pub since_ms: UnixMs,
    /// The fingerprint of the hub CA that the device has pinned. A device pins the hub's current built-in CA each time
    /// it requests to join.
    #[serde(rename = "HubCA", default)]
    pub hub_ca: String,
    /// Whether the device is a server that has lost its credentials. Its admission is valid only once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_server: bool,
}

impl SiteClient {
    /// Whether the device runs the node named `node`.
    pub fn has_node_name(&self, node: &str) -> bool {
        self.node.to_lowercase() == node.to_lowercase()
    }
}

/// The client agents of one site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SiteClients {
    /// The devices, including removed ones. Removing a device moves it to the end, so that the oldest removals are
    /// evicted first.
    pub devices: Vec<SiteClient>,
    /// The revocations that the site has yet to confirm, by node name in lowercase.
    pub revocations: BTreeMap<String, ClientRevocationReason>,
    /// The devices that were admitted when the site was last removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed_with_site: Vec<DeviceId>,
}

impl SiteClients {
    /// Removes the selected devices, and returns their previous records.
    fn remove_where(&mut self, now_ms: UnixMs, is_selected: impl Fn(&SiteClient) -> bool) -> Vec<SiteClient> {
        let is_removed = |known: &SiteClient| known.status == ClientStatus::Removed;
        let selected: Vec<_> = self.devices.extract_if(.., |known| !is_removed(known) && is_selected(known)).collect();
        let removed =
            |known: &SiteClient| SiteClient { status: ClientStatus::Removed, since_ms: now_ms, ..known.clone() };
        self.devices.extend(selected.iter().map(removed));
        let excess = self.devices.iter().filter(|known| is_removed(known)).count().saturating_sub(REMOVED_DEVICES_MAX);
        self.devices.extract_if(.., |known| is_removed(known)).take(excess).for_each(drop);
        selected
    }
}

/// Selects the devices for an operator's command, by site, node name and fingerprint.
#[derive(Clone, Copy, Debug)]
pub struct DeviceSelector<'a> {
    /// The name of the site.
    pub site: &'a str,
    /// The node name.
    pub node: &'a str,
    /// A prefix of the device's fingerprint; empty for every device of the node.
    pub fingerprint: &'a str,
}

impl DeviceSelector<'_> {
    fn matches(&self, known: &SiteClient) -> bool {
        known.has_node_name(self.node) && known.id.fingerprint().starts_with(self.fingerprint)
    }
}

/// Why an operator's request to approve or remove a client agent failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages document the variants")]
pub enum ClientChangeError {
    #[error(
        "there is no matching client agent named {node:?} that joined {site} through the hub: list the client agents \
         with `lictor site read {site}`"
    )]
    Unknown { site: String, node: String },
    #[error(
        "there is no matching client agent named {node:?} that waits for approval at {site}: list the client agents \
         with `lictor site read {site}`"
    )]
    NotPending { site: String, node: String },
    #[error("several devices are waiting for approval as node {node:?}: select one with -fingerprint")]
    Ambiguous { node: String },
}

/// Reads the records of the sites' client agents from the [`State`].
pub trait SiteClientRecords {
    /// The client agents of a site. Changes are signaled on [`site_clients_topic`].
    fn site_clients(&self, site: &str) -> SiteClients;

    /// Returns the admitted and pending devices whose pinned hub CA has this `fingerprint`. Each device is listed as
    /// `NODE.SITE`.
    fn site_clients_with_pinned_ca(&self, fingerprint: &str) -> Vec<String>;

    /// The devices that wait for approval, as `NODE.SITE`.
    fn pending_site_client_names(&self) -> Vec<String>;
}

impl SiteClientRecords for State {
    fn site_clients(&self, site: &str) -> SiteClients {
        load_or_new(self, site).content.known
    }

    fn site_clients_with_pinned_ca(&self, fingerprint: &str) -> Vec<String> {
        site_clients_where(self, &|device| device.status != ClientStatus::Removed && device.hub_ca == fingerprint)
    }

    fn pending_site_client_names(&self) -> Vec<String> {
        site_clients_where(self, &|device| device.status == ClientStatus::Pending)
    }
}

fn site_clients_where(state: &State, is_selected: &dyn Fn(&SiteClient) -> bool) -> Vec<String> {
    let of_site = |site: &str| {
        let devices = state.site_clients(site).devices.into_iter().filter(is_selected);
        devices.map(|device| format!("{}.{site}", device.node)).collect::<Vec<_>>()
    };
    state.site_documents().flat_map(|(site, _)| of_site(site)).collect()
}

/// Returns the topic that signals a change to the client agents of a site.
pub fn site_clients_topic(site: &str) -> Topic {
    Topic::document(Collection::Site, &document_id(site))
}

fn document_id(site: &str) -> String {
    format!("clients/{site}")
}

/// Returns the client agents of a site, or an empty record.
pub fn load_or_new(state: &State, site: &str) -> VersionedRecord<SiteClients> {
    load_record(state, &document_id(site)).unwrap_or_else(|| new_record(SiteClients::default()))
}

/// Returns the check-and-set that stores `record`.
pub fn save_site_clients_op(site: &str, record: &VersionedRecord<SiteClients>) -> DocumentOp {
    store_record_op(&document_id(site), record)
}

/// Admits a pending device, and removes any admitted device with the same node name.
///
/// # Errors
/// No single pending device matches.
pub fn approve_client_op(
    state: &State,
    selector: DeviceSelector<'_>,
    now_ms: UnixMs,
) -> Result<DocumentOp, ClientChangeError> {
    approve_in_record(load_or_new(state, selector.site), selector, now_ms)
}

/// Admits a device that the hub has rejected, in place of any device with the same node name.
///
/// # Errors
/// The device does not match `selector`.
pub fn admit_rejected_client_op(
    state: &State,
    selector: DeviceSelector<'_>,
    client: SiteClient,
    now_ms: UnixMs,
) -> Result<DocumentOp, ClientChangeError> {
    let mut record = load_or_new(state, selector.site);
    let clients = &mut record.content.known;
    clients.devices.retain(|known| known.id != client.id);
    if !client.is_server {
        clients.revocations.insert(client.node.to_lowercase(), ClientRevocationReason::Replaced);
    }
    clients.devices.push(SiteClient { status: ClientStatus::Pending, ..client });
    approve_in_record(record, selector, now_ms)
}

/// Uses up the admission of a server. Returns `None` unless an administrator has admitted `device` as the server `node`.
pub fn redeem_server_admission_op(state: &State, site: &str, node: &str, device: &DeviceId) -> Option<DocumentOp> {
    let mut record = load_or_new(state, site);
    let is_admitted = |known: &mut SiteClient| {
        known.is_server && known.status == ClientStatus::Admitted && known.id == *device && known.has_node_name(node)
    };
    record.content.known.devices.extract_if(.., is_admitted).next()?;
    Some(save_site_clients_op(site, &record))
}

fn approve_in_record(
    mut record: VersionedRecord<SiteClients>,
    selector: DeviceSelector<'_>,
    now_ms: UnixMs,
) -> Result<DocumentOp, ClientChangeError> {
    let DeviceSelector { site, node, .. } = selector;
    let clients = &mut record.content.known;
    let is_candidate = |known: &&mut SiteClient| known.status == ClientStatus::Pending && selector.matches(known);
    let id = match &mut clients.devices.iter_mut().filter(is_candidate).collect::<Vec<_>>()[..] {
        [] => return Err(ClientChangeError::NotPending { site: site.to_owned(), node: node.to_owned() }),
        [approved] => {
            (approved.status, approved.since_ms) = (ClientStatus::Admitted, now_ms);
            approved.id.clone()
        }
        _ => return Err(ClientChangeError::Ambiguous { node: node.to_owned() }),
    };
    let is_predecessor = |known: &SiteClient| known.has_node_name(node) && known.id != id;
    clients.remove_where(now_ms, |known| known.status == ClientStatus::Admitted && is_predecessor(known));
    if clients.devices.iter().any(|known| known.status == ClientStatus::Removed && is_predecessor(known)) {
        clients.revocations.insert(node.to_lowercase(), ClientRevocationReason::Replaced);
    }
    Ok(save_site_clients_op(site, &record))
}

/// Removes the matching devices of a node, whether they are admitted or pending.
///
/// # Errors
/// No device matches.
pub fn remove_client_op(
    state: &State,
    selector: DeviceSelector<'_>,
    now_ms: UnixMs,
) -> Result<DocumentOp, ClientChangeError> {
    let DeviceSelector { site, node, .. } = selector;
    let mut record = load_or_new(state, selector.site);
    let removed = record.content.known.remove_where(now_ms, |known| selector.matches(known));
    if removed.is_empty() {
        return Err(ClientChangeError::Unknown { site: site.to_owned(), node: node.to_owned() });
    }
    if removed.iter().any(|known| known.status == ClientStatus::Admitted) {
        record.content.known.revocations.insert(node.to_lowercase(), ClientRevocationReason::Removed);
    }
    Ok(save_site_clients_op(site, &record))
}

/// Removes all client agents of a site that is being removed, so that they do not join a later site of that name. If a
/// device is admitted concurrently, the returned operation fails, and so does the removal of the site.
pub fn remove_all_clients_op(state: &State, site: &str, now_ms: UnixMs) -> DocumentOp {
    let mut record = load_or_new(state, site);
    let removed = record.content.known.remove_where(now_ms, |_| true);
    let admitted = removed.iter().filter(|known| known.status == ClientStatus::Admitted);
    record.content.known.removed_with_site = admitted.map(|known| known.id.clone()).collect();
    match removed.is_empty() {
        true => DocumentOp::Expect { collection: Collection::Site, id: document_id(site), index: record.index },
        false => save_site_clients_op(site, &record),
    }
}

/// Undoes [`remove_all_clients_op`]. Devices that were removed one by one stay removed.
pub(crate) fn readmit_clients_op(state: &State, site: &str, now_ms: UnixMs) -> DocumentOp {
    let mut record = load_or_new(state, site);
    let returning = std::mem::take(&mut record.content.known.removed_with_site);
    for known in record.content.known.devices.iter_mut().filter(|known| returning.contains(&known.id)) {
        (known.status, known.since_ms) = (ClientStatus::Admitted, now_ms);
    }
    save_site_clients_op(site, &record)
}

/// Returns the operation that removes certificate revocations from the hub's pending list for `site`. Call this once
/// the site has confirmed that it has durably stored the revocations in `stored`.
pub fn confirm_revocations_op(
    state: &State,
    site: &str,
    stored: &BTreeMap<String, ClientRevocationReason>,
) -> DocumentOp {
    let mut record = load_or_new(state, site);
    record.content.known.revocations.retain(|node, revocation| stored.get(node) != Some(revocation));
    save_site_clients_op(site, &record)
}

/// Describes the changes to the client agents of a site, for the history.
pub fn describe_client_changes(old: &SiteClients, new: &SiteClients) -> Vec<(EventKind, String)> {
    let describe = |device: &SiteClient| {
        let before = old.devices.iter().find(|known| known.id == device.id).map(|known| known.status);
        let kind = match (before, device.status) {
            (None, ClientStatus::Admitted) => EventKind::ClientJoined,
            (Some(ClientStatus::Pending | ClientStatus::Removed), ClientStatus::Admitted) => EventKind::ClientApproved,
            (Some(ClientStatus::Pending | ClientStatus::Admitted), ClientStatus::Removed) => EventKind::ClientRemoved,
            _ => return None,
        };
        Some((kind, format!("node {}, device {}", device.node, device.id.fingerprint())))
    };
    new.devices.iter().filter_map(describe).collect()
}
