//! What every agent must know about sites and hubs: which names they occupy, and what a site may access.
//!
//! The fleet's crates own the whole records. This module decodes only the fields that decide who may connect.

pub mod caller;
pub mod policy;
pub mod record;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::ca::enrollment::VersionedRecord;
use crate::datacenters::is_marked_as_removed;
use crate::labels::Labels;
use crate::state::State;
use crate::state::tables::{Collection, Document, DocumentOp, UnixMs};
use record::{decode, load_record, store_record_op};

/// The prefix of the ID of a site's record, which ends with the site's name.
pub const SITE_DOCUMENT_PREFIX: &str = "site/";

/// The prefix of the ID of a hub's record, which ends with the hub's name.
pub const HUB_DOCUMENT_PREFIX: &str = "hub/";

/// The prefix of the ID of a site invitation.
pub const INVITATION_DOCUMENT_PREFIX: &str = "invitation/";

/// The ID of the key with which a hub signs admission tickets.
pub const ADMISSION_KEY_DOCUMENT_ID: &str = "ticket-key";

/// The gossip tag that lists the non-default ports on which an agent listens, separated by commas. A hub may not reach
/// them.
pub const NON_DEFAULT_AGENT_PORTS_TAG: &str = "ports";

/// Why a name cannot be a site's.
pub const INVALID_SITE_NAME: &str =
    "a site's name must have 1 to 63 lowercase letters, digits, dashes or underscores: change -datacenter";

/// The fields of a site's record that decide its access.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct SiteStanding {
    device: Option<Value>,
    labels: Labels,
    removed: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct HubStanding {
    stage: FleetMembership,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InvitationTerm {
    until_ms: UnixMs,
}

/// How far this datacenter has come in joining or leaving a hub's fleet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FleetMembership {
    /// The site belongs to the hub. Requests to the hub use the site connection.
    #[default]
    Joined,
    /// `site convert` has started. Requests use the WAN pool until the hub accepts the site connection.
    Converting,
    /// The site's operator has removed the hub.
    Left,
}

/// Why a datacenter is not allowed to be a member of the WAN gossip pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WanPoolExclusionReason {
    /// An operator has removed the datacenter.
    #[error("was removed from the federation: create a new invitation with `lictor invite -wan`")]
    Removed,
    /// The remote datacenter is a site of the local datacenter.
    #[error("is registered as a site and cannot join the WAN pool")]
    Site,
    /// The remote datacenter is a hub of the local datacenter.
    #[error("is registered as a hub and cannot join the WAN pool")]
    Hub,
}

impl State {
    /// Whether this datacenter belongs to a hub, or is about to.
    pub fn has_hub(&self) -> bool {
        let documents = self.documents_with_id_prefix(Collection::Site, HUB_DOCUMENT_PREFIX);
        let mut hubs = documents.filter_map(|(_, document)| decode::<HubStanding>(document));
        hubs.any(|hub| hub.content.known.stage != FleetMembership::Left)
    }

    /// Whether this datacenter has ever invited a site, or run `site convert` to turn a federated datacenter into a
    /// site.
    pub fn is_hub(&self) -> bool {
        self.document(Collection::Site, ADMISSION_KEY_DOCUMENT_ID).value.is_some()
    }

    /// The undecoded record of the site `name`.
    pub fn site_document(&self, name: &str) -> Option<Arc<Document>> {
        self.document(Collection::Site, &format!("{SITE_DOCUMENT_PREFIX}{name}")).value
    }

    /// The undecoded records of all sites, sorted by site name.
    pub fn site_documents(&self) -> impl Iterator<Item = (&str, &Arc<Document>)> {
        self.documents_with_id_prefix(Collection::Site, SITE_DOCUMENT_PREFIX)
    }

    /// Returns the reason why `datacenter` is excluded from the WAN pool, or `None` if it is not excluded. To watch for
    /// changes, subscribe to [`crate::datacenters::topics`].
    pub fn wan_pool_exclusion_reason(&self, datacenter: &str) -> Option<WanPoolExclusionReason> {
        let name = datacenter.to_ascii_lowercase();
        match site_standing(self, &name).map(|record| record.content.known) {
            Some(site) if site.device.is_some() => Some(WanPoolExclusionReason::Site),
            Some(site) if site.removed => Some(WanPoolExclusionReason::Removed),
            _ => load_record::<HubStanding>(self, &format!("{HUB_DOCUMENT_PREFIX}{name}"))
                .filter(|hub| hub.content.known.stage == FleetMembership::Joined)
                .map(|_| WanPoolExclusionReason::Hub)
                .or_else(|| is_marked_as_removed(self, &name).then_some(WanPoolExclusionReason::Removed)),
        }
    }
}

fn site_standing(state: &State, name: &str) -> Option<VersionedRecord<SiteStanding>> {
    load_record(state, &format!("{SITE_DOCUMENT_PREFIX}{name}"))
}

/// Lets a removed datacenter join the WAN pool again. Returns `None` unless the datacenter was removed.
pub fn readmit_datacenter_op(state: &State, name: &str) -> Option<DocumentOp> {
    let mut record = site_standing(state, name).filter(|record| record.content.known.removed)?;
    record.content.known.removed = false;
    Some(store_record_op(&format!("{SITE_DOCUMENT_PREFIX}{name}"), &record))
}

/// Iterates over the IDs of the site invitations that have not expired.
pub(crate) fn unexpired_invitation_ids(state: &State, now_ms: UnixMs) -> impl Iterator<Item = &str> {
    let is_unexpired = move |document: &Document| {
        decode::<InvitationTerm>(document).is_some_and(|record| record.content.known.until_ms >= now_ms)
    };
    let invitations = state.documents_with_id_prefix(Collection::Site, INVITATION_DOCUMENT_PREFIX);
    invitations.filter(move |(_, document)| is_unexpired(document)).map(|(id, _)| id)
}
