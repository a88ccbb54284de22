//! The records and messages of a hub and its sites, and the rules that `agent-fleet-rules` cannot hold because this
//! crate, `agent-api` or the WAN transport needs them.
//!
//! A site is a datacenter with one connection to its hub. A site is not a member of the WAN gossip pool, so its traffic
//! does not depend on the number of sites. The hub grants a site only the permissions that [`policy`] defines.
//!
//! The registry and the site policies are documents of [`Collection::Site`]. The registry holds each site's certificate
//! authority (CA). The WAN pool does not trust the CAs in that collection, so a site cannot authenticate as a member of
//! the pool.

pub mod applied;
pub mod blob;
pub mod clients;
pub mod delivery;
pub mod desired;
pub mod diagnostics;
pub mod evidence;
pub mod failover;
pub mod forward;
pub mod handshake_limit;
pub mod history;
pub mod hub;
pub mod invitation;
pub mod issued_ids;
pub mod keep_alive;
pub mod policy;
pub mod registry;
pub mod release;
pub mod report;
pub mod rollout;
pub mod ticket;
pub mod traffic;
pub mod trailer;
pub mod values;
pub mod window;
pub mod wire;

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::ca::enrollment::VersionedRecord;
use crate::digest::Digest;
use crate::state::State;
use crate::state::document::DocumentBody;
use crate::state::tables::{Collection, Document, DocumentOp};
use crate::wan::records::is_marked_as_removed;

/// The labels of a site. Only the hub's operator sets them.
pub type Labels = BTreeMap<String, String>;

/// The maximum number of labels of a site.
pub const LABELS_MAX: usize = 32;
/// The maximum length of a label's value.
pub const LABEL_VALUE_BYTES_MAX: usize = 128;

/// The selector key that matches the name of a site.
const NAME_LABEL: &str = "name";

/// Whether `name` can name a site, a label or a policy.
pub fn is_valid_name(name: &str) -> bool {
    (1..=63).contains(&name.len()) && name.bytes().all(is_name_byte)
}

fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte)
}

/// Why labels or a selector are invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message documents the fields")]
pub enum LabelError {
    /// A label uses the key that is reserved for the site's name.
    #[error("the label {NAME_LABEL:?} is reserved for the site's name: choose another key")]
    ReservedKey,
    /// There are too many labels.
    #[error("at most {LABELS_MAX} labels are allowed")]
    TooMany,
    /// A key is invalid.
    #[error("label key {key:?} must have 1 to 63 lowercase letters, digits, dashes or underscores")]
    InvalidKey { key: String },
    /// A value is invalid.
    #[error("label {key} needs a value of 1 to {LABEL_VALUE_BYTES_MAX} bytes without commas or control characters")]
    InvalidValue { key: String },
}

/// Validates labels before they are stored.
///
/// # Errors
/// There are too many labels, or a key or value is invalid.
pub(crate) fn check_labels(labels: &Labels) -> Result<(), LabelError> {
    if labels.contains_key(NAME_LABEL) {
        return Err(LabelError::ReservedKey);
    }
    check_selector(labels)
}

fn check_selector(labels: &Labels) -> Result<(), LabelError> {
    if labels.len() > LABELS_MAX {
        return Err(LabelError::TooMany);
    }
    for (key, value) in labels {
        if !is_valid_name(key) {
            return Err(LabelError::InvalidKey { key: key.clone() });
        }
        if !(1..=LABEL_VALUE_BYTES_MAX).contains(&value.len()) || value.contains(|c: char| c.is_control() || c == ',') {
            return Err(LabelError::InvalidValue { key: key.clone() });
        }
    }
    Ok(())
}

/// Whether a site has every label of `selector`. Values are glob patterns, and the key `name` matches the site's name.
pub fn matches_selector(selector: &Labels, name: &str, labels: &Labels) -> bool {
    selector.iter().all(|(key, pattern)| {
        let value = if key == NAME_LABEL { Some(name) } else { labels.get(key).map(String::as_str) };
        value.is_some_and(|value| agent_compat::go::matches(pattern, value))
    })
}

/// A pinned CA certificate, stored as DER in base64.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PinnedCa(String);

impl PinnedCa {
    /// Pins a certificate.
    pub fn new(der: &[u8]) -> PinnedCa {
        PinnedCa(STANDARD.encode(der))
    }

    /// Returns the certificate as DER. If the stored text is invalid, the result is empty and so verifies nothing.
    pub fn der(&self) -> Vec<u8> {
        STANDARD.decode(&self.0).unwrap_or_default()
    }

    /// The first 80 bits of the certificate's SHA-256 digest. Operators identify a site's device by this fingerprint of
    /// its CA.
    pub fn fingerprint(&self) -> String {
        Digest::of(&self.der()).hex()[..20].to_owned()
    }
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
    /// Returns the reason why `datacenter` is excluded from the WAN pool, or `None` if it is not excluded. To watch for
    /// changes, subscribe to [`crate::wan::records::topics`].
    pub fn wan_pool_exclusion_reason(&self, datacenter: &str) -> Option<WanPoolExclusionReason> {
        let name = datacenter.to_ascii_lowercase();
        match self.site(&name).map(|record| record.content.known) {
            Some(site) if site.device.is_some() => Some(WanPoolExclusionReason::Site),
            Some(site) if site.removed => Some(WanPoolExclusionReason::Removed),
            _ => self
                .hub(&name)
                .filter(|hub| hub.content.known.stage == hub::FleetMembership::Joined)
                .map(|_| WanPoolExclusionReason::Hub)
                .or_else(|| is_marked_as_removed(self, &name).then_some(WanPoolExclusionReason::Removed)),
        }
    }
}

fn decode<T: DeserializeOwned>(document: &Document) -> Option<VersionedRecord<T>> {
    Some(VersionedRecord { content: DocumentBody::parse(&document.text).ok()?, index: document.modify_index })
}

fn load_record<T: DeserializeOwned>(state: &State, id: &str) -> Option<VersionedRecord<T>> {
    decode(&*state.document(Collection::Site, id).value?)
}

fn new_record<T>(known: T) -> VersionedRecord<T> {
    VersionedRecord { content: DocumentBody::new(known), index: 0 }
}

fn encode<T: Serialize>(id: &str, record: &VersionedRecord<T>) -> Document {
    Document::new(Collection::Site, id, record.content.to_json().expect("a struct serializes to a JSON object"))
}

/// Writes a record unless it has changed since it was read.
fn store_record_op<T: Serialize>(id: &str, record: &VersionedRecord<T>) -> DocumentOp {
    DocumentOp::Put { document: Box::new(encode(id, record)), cas: Some(record.index) }
}
