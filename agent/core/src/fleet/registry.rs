//! The site registry: the hub's record of each site name, and the operator's changes to those records.

use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::trailer::is_default;
use super::window::EmergencyRelabeling;
use super::wire::ServerInfo;
use super::{LabelError, Labels, PinnedCa, check_labels, decode, encode, load, new_record};
use crate::ca::enrollment::{Record, distrust_datacenter_op};
use crate::state::State;
use crate::state::tables::{Collection, Document, DocumentOp, UnixMs};
use crate::watch::Topic;

const PREFIX: &str = "site/";

/// The maximum number of revoked keys that are recorded for a site name. If a device's key is evicted from this list,
/// the hub treats the device as new, so the device needs approval.
const REVOKED_KEYS_MAX: usize = 32;

/// A site's hardware, identified by the CA that it created at its first start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Device {
    /// The CA of the site's servers.
    #[serde(rename = "CA")]
    pub ca: PinnedCa,
    /// Whether the CA comes from `ca_file`, in which case other sites may share the CA.
    #[serde(rename = "ExternalCA")]
    pub external_ca: bool,
    /// The ID of the invitation that the device presented.
    pub invitation: Option<u64>,
    /// The server that connected.
    pub server: ServerInfo,
    /// The address from which the server connected.
    pub address: SocketAddr,
    /// When the device was admitted, or began to wait for approval.
    pub since_ms: UnixMs,
}

/// A device that waits for `site approve` or `site replace`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PendingDevice {
    /// The device.
    pub device: Device,
    /// The labels from the device's invitation or ticket.
    pub labels: Labels,
    /// Whether the device presented a ticket without labels. In that case, the hub does not know which bundle the
    /// device has.
    #[serde(default, skip_serializing_if = "is_default")]
    pub needs_labels: bool,
}

/// A device that was removed or replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RevokedDevice {
    /// The fingerprint of the device's CA.
    pub fingerprint: String,
    /// The ID of the invitation that is stored on the device. That invitation cannot be used to readmit the device.
    pub invitation: Option<u64>,
}

/// The labels in the ticket that a site presented to a restored hub. The hub does not adopt them, because an operator
/// may have changed them since the ticket was issued.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct LostLabels {
    /// When the hub was restored.
    pub restored_ms: UnixMs,
    /// The labels.
    pub labels: Labels,
}

/// The hub's record of one site name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Site {
    /// The device that may connect under this name.
    pub device: Option<Device>,
    /// The site's labels.
    pub labels: Labels,
    /// The labels that the site had before the hub was restored, if the backup had other labels.
    #[serde(skip_serializing_if = "is_default")]
    pub lost_labels: Option<LostLabels>,
    /// Set if the latest change of the labels ignores maintenance windows.
    #[serde(skip_serializing_if = "is_default")]
    pub emergency_relabeling: Option<EmergencyRelabeling>,
    /// The time at which the site went offline, as recorded by the last [`store_observation_if_changed`].
    pub offline_since_ms: Option<UnixMs>,
    /// The devices that have requested this name.
    pub pending: Vec<PendingDevice>,
    /// The devices that were removed, replaced or rejected under this name, oldest first.
    pub revoked: Vec<RevokedDevice>,
    /// Whether the site was removed. The next device with this name needs approval, because policies may grant that
    /// device access to the old site's data.
    pub removed: bool,
}

/// Why an operator's change was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// The name is not registered.
    #[error("there is no site named {0:?}: list the sites with `lictor site list`")]
    Unknown(String),
    /// No pending device matches.
    #[error("no matching device is waiting for approval as site {0}: list the devices with `lictor site read {0}`")]
    NotPending(String),
    /// Several pending devices match.
    #[error("several devices are waiting for approval as site {0}: select one with -fingerprint")]
    Ambiguous(String),
    /// `approve` would displace a device.
    #[error("another device is registered as {0}: run `lictor site replace {0}` to replace it with the new device")]
    Occupied(String),
    /// `replace` found no device to displace.
    #[error("site {0} has no registered device to replace: run `lictor site approve {0}` instead")]
    Vacant(String),
    /// The device has since been admitted under another name.
    #[error("this device's key is already registered as site {0}: remove that site first")]
    KeyInUse(String),
    /// The site's labels were lost. Approving the site would give it the desired state that is meant for unlabeled
    /// sites.
    #[error(
        "the labels of site {0} were lost in a restore, and they select its desired state: first run `lictor site \
         label {0} KEY=VALUE...`, with an empty value if the site has no labels"
    )]
    LabelsLost(String),
    /// The labels are invalid.
    #[error(transparent)]
    InvalidLabels(LabelError),
    /// The input is invalid.
    #[error("{0}")]
    Invalid(String),
}

impl Site {
    /// Returns the changes to pass to [`relabel`] so that the site regains its labels from before the hub's restore at
    /// `restored_ms`.
    pub fn lost_label_changes(&self, restored_ms: UnixMs) -> Labels {
        let Some(before) = self.labels_before_restore(restored_ms) else { return Labels::new() };
        let mut changes: Labels = self.labels.keys().map(|key| (key.clone(), String::new())).collect();
        changes.extend(before.clone());
        changes.retain(|key, value| self.labels.get(key) != Some(&*value));
        changes
    }

    pub(super) fn labels_before_restore(&self, restored_ms: UnixMs) -> Option<&Labels> {
        self.lost_labels.as_ref().filter(|lost| lost.restored_ms == restored_ms).map(|lost| &lost.labels)
    }

    /// Decodes a document of [`State::site_documents`].
    pub fn decode(document: &Document) -> Option<Site> {
        decode(document).map(|record| record.content.known)
    }

    /// Whether the device with this CA may connect.
    pub fn admits(&self, ca: &PinnedCa) -> bool {
        self.device.as_ref().is_some_and(|device| device.ca == *ca)
    }

    /// Whether the device with this CA waits for approval.
    pub fn is_pending(&self, ca: &PinnedCa) -> bool {
        self.pending.iter().any(|pending| pending.device.ca == *ca)
    }

    /// Whether the device with this CA was revoked and presents no new invitation. The invitation that the device had
    /// at its revocation does not count as new.
    pub(super) fn rejects(&self, ca: &PinnedCa, invitation: Option<u64>) -> bool {
        let fingerprint = ca.fingerprint();
        let mut revocations = self.revoked.iter().filter(|revoked| revoked.fingerprint == fingerprint);
        revocations.any(|revoked| invitation.is_none() || revoked.invitation == invitation)
    }

    pub(super) fn revoke(&mut self, device: &Device) {
        self.revoked.push(RevokedDevice { fingerprint: device.ca.fingerprint(), invitation: device.invitation });
        self.revoked.drain(..self.revoked.len().saturating_sub(REVOKED_KEYS_MAX));
    }

    /// Takes the pending device whose fingerprint starts with `prefix`.
    fn take_pending(&mut self, name: &str, prefix: &str) -> Result<PendingDevice, ChangeError> {
        let mut matching = self.pending.extract_if(.., |pending| pending.device.ca.fingerprint().starts_with(prefix));
        match (matching.next(), matching.next()) {
            (Some(pending), None) => Ok(pending),
            (Some(_), Some(_)) => Err(ChangeError::Ambiguous(name.to_owned())),
            (None, _) => Err(ChangeError::NotPending(name.to_owned())),
        }
    }
}

impl State {
    /// Returns the record of a site, even if the site is pending or removed. Changes are signaled on [`topic`].
    pub fn site(&self, name: &str) -> Option<Record<Site>> {
        load(self, &document_id(name))
    }

    /// Returns the undecoded record of a site.
    pub fn site_document(&self, name: &str) -> Option<Arc<Document>> {
        self.document(Collection::Site, &document_id(name)).value
    }

    /// All undecoded records, sorted by name.
    pub fn site_documents(&self) -> impl Iterator<Item = (&str, &Arc<Document>)> {
        self.documents_with_id_prefix(Collection::Site, PREFIX)
    }

    /// The site whose device has this built-in CA.
    pub(super) fn site_with_ca(&self, ca: &PinnedCa) -> Option<String> {
        let document = self.document_named(Collection::Site, &ca.fingerprint()).value?;
        document.id.strip_prefix(PREFIX).map(str::to_owned)
    }
}

/// Returns the topic that signals a change to the record of a site.
pub fn topic(name: &str) -> Topic {
    Topic::document(Collection::Site, &document_id(name))
}

fn document_id(name: &str) -> String {
    format!("{PREFIX}{name}")
}

pub(super) fn load_or_new(state: &State, name: &str) -> Record<Site> {
    state.site(name).unwrap_or_else(|| new_record(Site::default()))
}

fn load_existing(state: &State, name: &str) -> Result<Record<Site>, ChangeError> {
    state.site(name).ok_or_else(|| ChangeError::Unknown(name.to_owned()))
}

/// Writes a site's record. The CA fingerprint is stored as the document's name, and document names must be unique, so
/// one built-in CA cannot be registered for two sites.
pub(super) fn save(name: &str, record: &Record<Site>) -> DocumentOp {
    let own_ca = record.content.known.device.iter().filter(|device| !device.external_ca);
    let names = own_ca.map(|device| device.ca.fingerprint()).collect();
    let document = Document { names, ..encode(&document_id(name), record) };
    DocumentOp::Put { document: Box::new(document), cas: Some(record.index) }
}

/// Admits the pending device whose fingerprint starts with `fingerprint`. With `replace`, the registered device is
/// revoked and the site keeps its labels.
///
/// # Errors
/// See [`ChangeError`].
pub fn approve(
    state: &State,
    name: &str,
    fingerprint: &str,
    replace: bool,
    now_ms: UnixMs,
) -> Result<DocumentOp, ChangeError> {
    let mut record = load_existing(state, name)?;
    let site = &mut record.content.known;
    let PendingDevice { device, labels, needs_labels } = site.take_pending(name, fingerprint)?;
    if let Some(other) = state.site_with_ca(&device.ca) {
        return Err(ChangeError::KeyInUse(other));
    }
    if state.datacenter_cas().contains_key(name) {
        return Err(ChangeError::Invalid(format!(
            "the name {name} is already used by a federated datacenter: rename the site"
        )));
    }
    match (site.device.take(), replace) {
        (Some(old), true) => site.revoke(&old),
        (None, false) if needs_labels && state.rollout_head().is_some() => {
            return Err(ChangeError::LabelsLost(name.to_owned()));
        }
        (None, false) => site.labels = labels,
        (Some(_), false) => return Err(ChangeError::Occupied(name.to_owned())),
        (None, true) => return Err(ChangeError::Vacant(name.to_owned())),
    }
    (site.device, site.removed, site.offline_since_ms) = (Some(Device { since_ms: now_ms, ..device }), false, None);
    Ok(save(name, &record))
}

/// Revokes one pending device and leaves the rest of the site's record unchanged.
///
/// # Errors
/// No single pending device has a fingerprint that starts with `fingerprint`.
pub fn reject(state: &State, name: &str, fingerprint: &str) -> Result<DocumentOp, ChangeError> {
    let mut record = load_existing(state, name)?;
    let pending = record.content.known.take_pending(name, fingerprint)?;
    record.content.known.revoke(&pending.device);
    Ok(save(name, &record))
}

/// Removes either a site and its pending devices, or a WAN-federated datacenter. A federated datacenter with a shared
/// CA has no record, so the caller passes `is_in_pool` to indicate that `name` is a member of the WAN pool.
///
/// # Errors
/// The name is unknown.
pub fn remove(state: &State, name: &str, is_in_pool: bool) -> Result<Vec<DocumentOp>, ChangeError> {
    let is_equal = is_in_pool || state.datacenter_cas().contains_key(name);
    let mut record = if is_equal { load_or_new(state, name) } else { load_existing(state, name)? };
    let site = &mut record.content.known;
    let pending = std::mem::take(&mut site.pending).into_iter().map(|pending| pending.device);
    for device in pending.chain(site.device.take()) {
        site.revoke(&device);
    }
    (site.removed, site.offline_since_ms) = (true, None);
    Ok(vec![save(name, &record), distrust_datacenter_op(name)])
}

/// Lets a removed datacenter join the WAN pool again. Returns `None` unless the datacenter was removed.
pub fn readmit(state: &State, name: &str) -> Option<DocumentOp> {
    let mut record = state.site(name).filter(|record| record.content.known.removed)?;
    record.content.known.removed = false;
    Some(save(name, &record))
}

/// Turns a WAN-federated datacenter into a site.
pub fn convert_datacenter_to_site(state: &State, name: &str, device: Device) -> Vec<DocumentOp> {
    let mut record = load_or_new(state, name);
    record.content.known.device = Some(device);
    vec![save(name, &record), distrust_datacenter_op(name)]
}

/// Sets labels. An empty value deletes its label. If the site has only pending devices, the device that is later
/// approved gets the resulting labels. If `is_emergency` is true, the site does not wait for its maintenance window to
/// get the items that match its new labels.
///
/// # Errors
/// The site has no device, or a label is invalid.
pub fn relabel(state: &State, name: &str, changes: &Labels, is_emergency: bool) -> Result<DocumentOp, ChangeError> {
    let mut record = load_existing(state, name)?;
    let site = &mut record.content.known;
    if site.device.is_none() && site.pending.is_empty() {
        return Err(ChangeError::Vacant(name.to_owned()));
    }
    let before = site.labels.clone();
    site.labels.extend(changes.clone());
    site.labels.retain(|_, value| !value.is_empty());
    check_labels(&site.labels).map_err(ChangeError::InvalidLabels)?;
    if is_emergency || site.labels != before {
        site.emergency_relabeling = is_emergency.then(|| EmergencyRelabeling::new(state, name)).flatten();
    }
    for pending in site.pending.iter_mut().filter(|_| site.device.is_none()) {
        (pending.labels, pending.needs_labels) = (site.labels.clone(), false);
    }
    Ok(save(name, &record))
}

/// A site's state as the hub's leader sees it.
#[derive(Clone, Debug)]
pub enum Observation {
    /// This server of the site is connected from this address.
    Online(ServerInfo, SocketAddr),
    /// The site has been offline since this time.
    Offline(UnixMs),
}

/// Stores an observation if the site's status or server has changed. A change of only the address causes no write.
pub fn store_observation_if_changed(
    state: &State,
    name: &str,
    site: &Site,
    observed: Observation,
) -> Option<DocumentOp> {
    let is_current = match &observed {
        Observation::Online(server, _) => site.offline_since_ms.is_none() && site.device.as_ref()?.server == *server,
        Observation::Offline(since_ms) => site.offline_since_ms == Some(*since_ms),
    };
    if is_current {
        return None;
    }
    let mut record = state.site(name)?;
    let site = &mut record.content.known;
    let device = site.device.as_mut()?;
    match observed {
        Observation::Online(server, address) => {
            (device.server, device.address, site.offline_since_ms) = (server, address, None);
        }
        Observation::Offline(since_ms) => site.offline_since_ms = Some(since_ms),
    }
    Some(save(name, &record))
}
