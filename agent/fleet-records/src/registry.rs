//! The site registry: the hub's record of each site name, and the operator's changes to those records.

use std::net::SocketAddr;

use agent_core::ca::enrollment::{VersionedRecord, delete_datacenter_ca_op};
use agent_core::ca::pinned::PinnedCa;
use agent_core::labels::{LabelError, Labels, check_labels, datacenter_labels, is_datacenter};
use agent_core::sites::SITE_DOCUMENT_PREFIX;
use agent_core::sites::record::{decode, encode, load_record, new_record};
use agent_core::state::State;
use agent_core::state::bundle::RevisionId;
use agent_core::state::tables::{Collection, Document, DocumentOp, UnixMs};
use agent_core::trailer::is_default;
use agent_core::watch::Topic;
use serde::{Deserialize, Serialize};

use super::clients::registry::readmit_clients_op;
use super::window::EmergencyLabelChange;
use super::wire::ServerInfo;
use crate::invitation::SiteInvitationRecords;
use crate::rollout::RolloutRecords;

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
    /// Whether `ca` comes from the site's `ca_file` setting. Several sites may share such a CA.
    #[serde(rename = "ExternalCA")]
    pub external_ca: bool,
    /// The ID of the invitation that the device presented.
    pub invitation: Option<u64>,
    /// The site's server that connected to the hub.
    pub server: ServerInfo,
    /// The address from which the site's server connected to the hub.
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
    /// True if the device's labels are unknown. Without them, the hub cannot tell which bundle the site should get.
    ///
    /// This can happen when the hub is restored from a backup that does not contain the site. The hub normally recovers
    /// the labels from the admission ticket that the device presents, but this device's ticket has none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub needs_labels: bool,
}

/// A device that was removed or replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RevokedDevice {
    /// The fingerprint of the device's CA.
    pub fingerprint: String,
    /// The ID of the invitation that the device joined with and still holds. That invitation cannot be used to readmit
    /// the device.
    pub invitation: Option<u64>,
    /// Whether another device has taken over the site. The servers of this one must stop.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_replaced: bool,
}

/// Site labels that the hub lost when it was restored from a backup. The hub learns them from the site's admission
/// ticket, a signed statement that the hub gave the site earlier.
///
/// The hub does not apply these labels automatically, because an operator may have changed them since the ticket was
/// issued.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct PreRestoreLabels {
    /// When the hub was restored from the backup.
    pub restored_ms: UnixMs,
    /// The labels that the site had before the hub was restored from the backup.
    pub labels: Labels,
}

/// The hub's record of a site. The record belongs to the site's name, so it remains when the device is replaced or
/// removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Site {
    /// The device that may connect under this name.
    pub device: Option<Device>,
    /// The site's labels.
    pub labels: Labels,
    /// All labels that the site had before the hub was restored from a backup. A restore loses any label changes that
    /// were made after the backup was taken.
    ///
    /// The site presents these labels when it reconnects, in a ticket that the hub signed before the restore. This
    /// field is set only if they differ from the labels in the backup.
    #[serde(skip_serializing_if = "is_default")]
    pub lost_labels: Option<PreRestoreLabels>,
    /// Set if the operator marked the latest label change as an emergency. Such a change takes effect without waiting
    /// for a maintenance window.
    #[serde(skip_serializing_if = "is_default")]
    pub emergency_relabeling: Option<EmergencyLabelChange>,
    /// The time at which the site went offline, as recorded by the last [`store_site_status_if_changed`].
    pub offline_since_ms: Option<UnixMs>,
    /// The devices that have requested this name.
    pub pending: Vec<PendingDevice>,
    /// The devices that were removed, replaced or rejected under this name, oldest first.
    pub revoked: Vec<RevokedDevice>,
    /// Whether the site was removed. The next device with this name needs approval, because policies may grant that
    /// device access to the old site's data.
    pub removed: bool,
    /// The IDs of the site's Raft clusters that a repair has replaced, oldest first. Their servers must stop.
    #[serde(skip_serializing_if = "is_default")]
    pub retired_clusters: Vec<String>,
    /// The ID of the cluster that the latest repair was to start. The next repair retires it, even if it never connected.
    #[serde(skip_serializing_if = "is_default")]
    pub repaired_cluster: Option<String>,
    /// The server that the latest repair was ordered for. It learns of the retirement through that order.
    #[serde(skip_serializing_if = "is_default")]
    pub repaired_node: String,
    /// The latest rollout at the time of the latest repair, and the revision that the site had last reported.
    #[serde(skip_serializing_if = "is_default")]
    pub revision_before_repair: Option<(u64, RevisionId)>,
}

/// Why an operator's change was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SiteChangeError {
    /// The name is not registered.
    #[error("there is no site named {0:?}: list the sites with `lictor site list`")]
    Unknown(String),
    /// No pending device matches.
    #[error(
        "no matching device is waiting for approval as site {0}: list the devices with `lictor site read {0}`. \
         A rejected device needs its whole -fingerprint"
    )]
    NotPending(String),
    /// Several pending devices match.
    #[error("several devices are waiting for approval as site {0}: select one with -fingerprint")]
    Ambiguous(String),
    /// `site approve` was run, but the site already has a registered device.
    #[error("another device is registered as {0}: run `lictor site replace {0}` to replace it with the new device")]
    Occupied(String),
    /// The operator tried to replace the device of a site that has no registered device.
    #[error("site {0} has no registered device to replace: run `lictor site approve {0}` instead")]
    Vacant(String),
    /// The operator tried to label a site that has neither a registered nor a pending device.
    #[error("site {0} has no device, so it cannot have labels: connect a device as {0} first")]
    NoDevice(String),
    /// The device is already registered as another site, whose name is the value. This happens if a device is admitted
    /// under one name while it still waits for approval under another.
    #[error("this device's key is already registered as site {0}: remove that site first")]
    KeyInUse(String),
    /// The site cannot be approved, because the hub lost its labels in a restore from a backup. Without its labels, the
    /// site could get the wrong desired state.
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
    /// Returns the label changes that give the site back the labels that it had before a hub restore. Pass the result
    /// to [`relabel`].
    ///
    /// `restored_ms` is the time of that restore. The result is empty if no labels were lost in it.
    pub fn label_changes_to_undo_restore(&self, restored_ms: UnixMs) -> Labels {
        let Some(before) = self.labels_lost_in_restore(restored_ms) else { return Labels::new() };
        let mut changes: Labels = self.labels.keys().map(|key| (key.clone(), String::new())).collect();
        changes.extend(before.clone());
        changes.retain(|key, value| self.labels.get(key) != Some(&*value));
        changes
    }

    /// The labels that the site had before the hub's restore at `restored_ms`, if they are known.
    pub fn labels_lost_in_restore(&self, restored_ms: UnixMs) -> Option<&Labels> {
        self.lost_labels.as_ref().filter(|lost| lost.restored_ms == restored_ms).map(|lost| &lost.labels)
    }

    /// The record of a datacenter that a revision selects. It is never stored, and admits no device.
    pub fn of_datacenter() -> Site {
        Site { labels: datacenter_labels(), ..Site::default() }
    }

    /// Whether the hub delivers revisions to this site or datacenter.
    pub fn is_target(&self) -> bool {
        self.target_since_ms().is_some()
    }

    /// When the site's device was admitted, which tells its reports from those of an earlier device. Zero for a
    /// datacenter, and `None` unless this is a target.
    pub fn target_since_ms(&self) -> Option<UnixMs> {
        self.device.as_ref().map(|device| device.since_ms).or(is_datacenter(&self.labels).then_some(0))
    }

    /// Decodes a document of [`State::site_documents`].
    pub fn decode(document: &Document) -> Option<Site> {
        decode(document).map(|record| record.content.known)
    }

    /// Whether the site admits the device that has the CA `ca`. Only the site's registered device is admitted.
    pub fn admits_device(&self, ca: &PinnedCa) -> bool {
        self.device.as_ref().is_some_and(|device| device.ca == *ca)
    }

    /// Whether the device identified by `ca` is waiting for approval.
    pub fn has_pending_device(&self, ca: &PinnedCa) -> bool {
        self.pending.iter().any(|pending| pending.device.ca == *ca)
    }

    /// Whether the hub must reject the device with the CA `ca`, because that device was revoked.
    ///
    /// An operator can let a revoked device return by giving it a new invitation. So the result is false if the device
    /// presents an `invitation` other than the one that it held when it was revoked.
    pub fn is_device_revoked(&self, ca: &PinnedCa, invitation: Option<u64>) -> bool {
        let fingerprint = ca.fingerprint();
        let mut revocations = self.revoked.iter().filter(|revoked| revoked.fingerprint == fingerprint);
        revocations.any(|revoked| invitation.is_none() || revoked.invitation == invitation)
    }

    /// Whether the site's present device has replaced the one with the CA `ca`.
    pub fn has_replaced_device(&self, ca: &PinnedCa) -> bool {
        let fingerprint = ca.fingerprint();
        self.device.is_some() && self.revoked.iter().any(|old| old.is_replaced && old.fingerprint == fingerprint)
    }

    /// Records that `device` may no longer connect as this site.
    pub fn revoke(&mut self, device: &Device) {
        self.revoked.push(RevokedDevice {
            fingerprint: device.ca.fingerprint(),
            invitation: device.invitation,
            is_replaced: false,
        });
        self.revoked.drain(..self.revoked.len().saturating_sub(REVOKED_KEYS_MAX));
    }

    /// Removes the device whose fingerprint starts with `prefix` from `pending`, and returns it.
    fn take_pending_device(&mut self, name: &str, prefix: &str) -> Result<PendingDevice, SiteChangeError> {
        let mut matching = self.pending.extract_if(.., |pending| pending.device.ca.fingerprint().starts_with(prefix));
        match (matching.next(), matching.next()) {
            (Some(pending), None) => Ok(pending),
            (Some(_), Some(_)) => Err(SiteChangeError::Ambiguous(name.to_owned())),
            (None, _) => Err(SiteChangeError::NotPending(name.to_owned())),
        }
    }
}

/// Reads the records of sites from the [`State`].
pub trait SiteRecords {
    /// Returns the record of a site, even if the site is pending or removed. Changes are signaled on
    /// [`site_record_topic`].
    fn site(&self, name: &str) -> Option<VersionedRecord<Site>>;

    /// Returns the name of the site whose device has the CA `ca`. The lookup ignores CAs that come from a site's
    /// `ca_file` setting, because several sites may share such a CA.
    fn site_with_ca(&self, ca: &PinnedCa) -> Option<String>;
}

impl SiteRecords for State {
    fn site(&self, name: &str) -> Option<VersionedRecord<Site>> {
        load_record(self, &document_id(name))
    }

    fn site_with_ca(&self, ca: &PinnedCa) -> Option<String> {
        let document = self.document_by_name(Collection::Site, &ca.fingerprint()).value?;
        document.id.strip_prefix(SITE_DOCUMENT_PREFIX).map(str::to_owned)
    }
}

/// Returns the topic that signals a change to the record of a site.
pub fn site_record_topic(name: &str) -> Topic {
    Topic::document(Collection::Site, &document_id(name))
}

fn document_id(name: &str) -> String {
    format!("{SITE_DOCUMENT_PREFIX}{name}")
}

/// Returns the record of a site, or an empty one.
pub fn load_or_new(state: &State, name: &str) -> VersionedRecord<Site> {
    state.site(name).unwrap_or_else(|| new_record(Site::default()))
}

fn load_existing(state: &State, name: &str) -> Result<VersionedRecord<Site>, SiteChangeError> {
    state.site(name).ok_or_else(|| SiteChangeError::Unknown(name.to_owned()))
}

/// Returns the operation that writes the record of the site `name`.
///
/// The hub identifies a site's device by its CA. If the device has generated that CA itself, no other site may use it.
/// The operation enforces this by putting the CA's fingerprint into `Document::names`, whose values must be unique. It
/// does not do so for a CA from the `ca_file` setting, because several sites may share that CA.
pub fn save_site_op(name: &str, record: &VersionedRecord<Site>) -> DocumentOp {
    let own_ca = record.content.known.device.iter().filter(|device| !device.external_ca);
    let names = own_ca.map(|device| device.ca.fingerprint()).collect();
    let document = Document { names, ..encode(&document_id(name), record) };
    DocumentOp::Put { document: Box::new(document), cas: Some(record.index) }
}

/// Admits the pending device whose fingerprint starts with `fingerprint`. If `replace` is true, the site's current
/// device is revoked and the site keeps its labels.
///
/// # Errors
/// See [`SiteChangeError`].
pub fn approve_device_op(
    state: &State,
    name: &str,
    fingerprint: &str,
    replace: bool,
    now_ms: UnixMs,
) -> Result<DocumentOp, SiteChangeError> {
    let mut record = load_existing(state, name)?;
    let pending = record.content.known.take_pending_device(name, fingerprint)?;
    admit_device_op(state, (name, record), pending, replace, now_ms)
}

/// Admits a device that the hub has rejected. The site gets `labels`, or else keeps those that it had. If the device
/// was removed with its site, the site's client agents return too.
///
/// # Errors
/// See [`SiteChangeError`].
pub fn admit_rejected_device_ops(
    state: &State,
    name: &str,
    device: Device,
    labels: Option<Labels>,
    replace: bool,
    now_ms: UnixMs,
) -> Result<Vec<DocumentOp>, SiteChangeError> {
    let mut record = load_or_new(state, name);
    let site = &mut record.content.known;
    let invited = || Some(state.site_invitation(device.invitation?)?.content.known.labels);
    let labels = labels.or((record.index > 0).then(|| site.labels.clone())).or_else(invited);
    if labels.is_none() && state.rollout_head().is_some() {
        return Err(SiteChangeError::Invalid(format!(
            "the hub knows no labels of site {name}, and they select its desired state: add -label=KEY=VALUE, with \
             an empty value if the site has no labels"
        )));
    }
    let labels: Labels = labels.into_iter().flatten().filter(|(_, value)| !value.is_empty()).collect();
    check_labels(&labels).map_err(SiteChangeError::InvalidLabels)?;
    let undoes_removal = site.removed && site.is_device_revoked(&device.ca, None);
    site.revoked.retain(|revoked| revoked.fingerprint != device.ca.fingerprint());
    let admission =
        admit_device_op(state, (name, record), PendingDevice { device, labels, needs_labels: false }, replace, now_ms)?;
    Ok([admission].into_iter().chain(undoes_removal.then(|| readmit_clients_op(state, name, now_ms))).collect())
}

fn admit_device_op(
    state: &State,
    (name, mut record): (&str, VersionedRecord<Site>),
    PendingDevice { device, labels, needs_labels }: PendingDevice,
    replace: bool,
    now_ms: UnixMs,
) -> Result<DocumentOp, SiteChangeError> {
    let site = &mut record.content.known;
    if let Some(other) = state.site_with_ca(&device.ca) {
        return Err(SiteChangeError::KeyInUse(other));
    }
    if state.is_federated_with(name) {
        return Err(SiteChangeError::Invalid(format!(
            "the name {name} is already used by a federated datacenter: rename the site"
        )));
    }
    match (site.device.take(), replace) {
        (Some(old), true) => {
            site.revoke(&old);
            site.revoked.last_mut().into_iter().for_each(|revoked| revoked.is_replaced = true);
        }
        (None, false) if needs_labels && state.rollout_head().is_some() => {
            return Err(SiteChangeError::LabelsLost(name.to_owned()));
        }
        (None, false) => site.labels = labels,
        (Some(_), false) => return Err(SiteChangeError::Occupied(name.to_owned())),
        (None, true) => return Err(SiteChangeError::Vacant(name.to_owned())),
    }
    (site.device, site.removed, site.offline_since_ms) = (Some(Device { since_ms: now_ms, ..device }), false, None);
    Ok(save_site_op(name, &record))
}

/// Rejects one pending device by moving it to the site's revoked devices. The rest of the site's record is unchanged.
///
/// # Errors
/// `fingerprint` is not the fingerprint prefix of exactly one pending device.
pub fn reject_device_op(state: &State, name: &str, fingerprint: &str) -> Result<DocumentOp, SiteChangeError> {
    let mut record = load_existing(state, name)?;
    let pending = record.content.known.take_pending_device(name, fingerprint)?;
    record.content.known.revoke(&pending.device);
    Ok(save_site_op(name, &record))
}

/// Removes the site or WAN-federated datacenter `name`. A site's pending devices are removed too.
///
/// `is_in_pool` is whether `name` is a member of the WAN pool. The caller must supply this, because `state` may not
/// have a record of the member yet.
///
/// # Errors
/// The name is unknown.
pub fn remove_datacenter_ops(state: &State, name: &str, is_in_pool: bool) -> Result<Vec<DocumentOp>, SiteChangeError> {
    let is_equal = is_in_pool || state.is_federated_with(name);
    let mut record = if is_equal { load_or_new(state, name) } else { load_existing(state, name)? };
    let site = &mut record.content.known;
    let pending = std::mem::take(&mut site.pending).into_iter().map(|pending| pending.device);
    for device in pending.chain(site.device.take()) {
        site.revoke(&device);
    }
    (site.removed, site.offline_since_ms) = (true, None);
    Ok(vec![save_site_op(name, &record), delete_datacenter_ca_op(name)])
}

/// Turns a WAN-federated datacenter into a site.
pub fn convert_datacenter_to_site(state: &State, name: &str, device: Device) -> Vec<DocumentOp> {
    let mut record = load_or_new(state, name);
    let mut ops = agent_core::datacenters::remove_ops(state, name, device.since_ms);
    record.content.known.device = Some(device);
    ops.push(save_site_op(name, &record));
    ops
}

/// Applies `changes` to a site's labels. An empty value deletes its label. If the site has only pending devices, the
/// resulting labels apply once one of them is approved. If `is_emergency` is true, the site gets the desired state for
/// its new labels without waiting for its maintenance window.
///
/// # Errors
/// The site has no registered or pending device, or a label is invalid.
pub fn relabel(state: &State, name: &str, changes: &Labels, is_emergency: bool) -> Result<DocumentOp, SiteChangeError> {
    let mut record = load_existing(state, name)?;
    let site = &mut record.content.known;
    if site.device.is_none() && site.pending.is_empty() {
        return Err(SiteChangeError::NoDevice(name.to_owned()));
    }
    let before = site.labels.clone();
    site.labels.extend(changes.clone());
    site.labels.retain(|_, value| !value.is_empty());
    check_labels(&site.labels).map_err(SiteChangeError::InvalidLabels)?;
    if is_emergency || site.labels != before {
        site.emergency_relabeling = is_emergency.then(|| EmergencyLabelChange::new(state, name)).flatten();
    }
    for pending in site.pending.iter_mut().filter(|_| site.device.is_none()) {
        (pending.labels, pending.needs_labels) = (site.labels.clone(), false);
    }
    Ok(save_site_op(name, &record))
}

/// A site's state as the hub's leader sees it.
#[derive(Clone, Debug)]
pub enum ObservedSiteStatus {
    /// This server of the site is connected from this address.
    Online(ServerInfo, SocketAddr),
    /// The site has been offline since this time.
    Offline(UnixMs),
}

/// Returns the operation that stores `observed`, or `None` if no write is needed. A write is needed if the site's
/// online status or the `ServerInfo` of its connected server has changed. A new network address alone causes no write.
pub fn store_site_status_if_changed(
    state: &State,
    name: &str,
    site: &Site,
    observed: ObservedSiteStatus,
) -> Option<DocumentOp> {
    let is_current = match &observed {
        ObservedSiteStatus::Online(server, _) => {
            site.offline_since_ms.is_none() && site.device.as_ref()?.server == *server
        }
        ObservedSiteStatus::Offline(since_ms) => site.offline_since_ms == Some(*since_ms),
    };
    if is_current {
        return None;
    }
    let mut record = state.site(name)?;
    let site = &mut record.content.known;
    let device = site.device.as_mut()?;
    match observed {
        ObservedSiteStatus::Online(server, address) => {
            (device.server, device.address, site.offline_since_ms) = (server, address, None);
        }
        ObservedSiteStatus::Offline(since_ms) => site.offline_since_ms = Some(since_ms),
    }
    Some(save_site_op(name, &record))
}
