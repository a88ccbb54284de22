//! The hub's records of site invitations, and the key that signs admission tickets.

use agent_core::ca::enrollment::{INVITATION_RETENTION_MS, VersionedRecord};
use agent_core::digest::Digest;
use agent_core::labels::{LabelError, Labels, check_labels, is_name_byte};
use agent_core::sites::record::{decode, encode, load_record, new_record, store_record_op};
use agent_core::sites::{ADMISSION_KEY_DOCUMENT_ID, INVITATION_DOCUMENT_PREFIX};
use agent_core::state::State;
use agent_core::state::tables::{Collection, DocumentOp, Index, UnixMs};
use agent_core::watch::Topic;
use ring::hmac;
use serde::{Deserialize, Serialize};

const USES_MAX: u32 = 100_000;
const CLIENTS_MAX: u32 = 200;

/// An invitation for one or more sites.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct SiteInvitation {
    /// The digest of the secret.
    pub secret: Digest,
    /// The expiry time.
    pub until_ms: UnixMs,
    /// The number of sites that may use the invitation.
    pub uses: u32,
    /// The number of sites that have used the invitation.
    pub used: u32,
    /// The glob pattern that the site names must match.
    pub names: String,
    /// The labels that the invited sites receive.
    pub labels: Labels,
    /// Whether each site and each client agent waits for `site approve`.
    pub approve: bool,
    /// The number of client agents that may use the invitation at each site.
    #[serde(default, skip_serializing_if = "agent_core::trailer::is_default")]
    pub clients: u32,
}

/// Why a new site invitation is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidInvitation {
    /// The number of uses is out of range.
    #[error("Uses must be from 1 to {USES_MAX}")]
    Uses,
    /// The number of client agents is out of range.
    #[error("Clients must be from 0 to {CLIENTS_MAX}")]
    Clients,
    /// The `Names` field is not a valid pattern for site names.
    #[error(
        "Names must be a pattern such as shop-*. It may contain lowercase letters, digits, dashes, underscores \
         and the wildcards * and ?"
    )]
    Names,
    /// The labels are invalid.
    #[error(transparent)]
    Labels(LabelError),
}

impl SiteInvitation {
    /// Validates a new invitation.
    ///
    /// # Errors
    /// A field is invalid. The message names the field.
    pub fn validate(&self) -> Result<(), InvalidInvitation> {
        if !(1..=USES_MAX).contains(&self.uses) {
            return Err(InvalidInvitation::Uses);
        }
        if self.clients > CLIENTS_MAX {
            return Err(InvalidInvitation::Clients);
        }
        if !(1..=128).contains(&self.names.len())
            || !self.names.bytes().all(|byte| is_name_byte(byte) || b"*?".contains(&byte))
        {
            return Err(InvalidInvitation::Names);
        }
        check_labels(&self.labels).map_err(InvalidInvitation::Labels)
    }

    /// Stores a new invitation.
    pub fn into_put_op(self, id: u64) -> DocumentOp {
        put_invitation_op(id, &new_record(self))
    }
}

/// The ID of an invitation's document.
pub fn document_id(id: u64) -> String {
    format!("{INVITATION_DOCUMENT_PREFIX}{id:016x}")
}

/// Returns the check-and-set that stores `record`.
pub fn put_invitation_op(id: u64, record: &VersionedRecord<SiteInvitation>) -> DocumentOp {
    let mut document = encode(&document_id(id), record);
    document.expires_ms = record.content.known.until_ms.saturating_add(INVITATION_RETENTION_MS);
    DocumentOp::Put { document: Box::new(document), cas: Some(record.index) }
}

/// Deletes an invitation of any kind. Returns `None` if no invitation has this ID.
pub fn cancel_invitation_op(state: &State, id: u64) -> Option<DocumentOp> {
    let candidates = [(Collection::Site, document_id(id)), (Collection::Invitation, format!("{id:016x}"))];
    let (collection, id) = candidates.into_iter().find(|(of, id)| state.document(*of, id).value.is_some())?;
    Some(DocumentOp::Delete { collection, id, cas: None })
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AdmissionSigningKey {
    key: [u64; 4],
}

/// Makes this datacenter a hub by creating the key that signs its sites' admission tickets. Returns `None` if the
/// datacenter is already a hub.
pub fn become_hub_op(state: &State, random: [u64; 4]) -> Option<DocumentOp> {
    (!state.is_hub())
        .then(|| store_record_op(ADMISSION_KEY_DOCUMENT_ID, &new_record(AdmissionSigningKey { key: random })))
}

/// Returns the topic that signals a change of [`State::is_hub`].
pub fn became_hub_topic() -> Topic {
    Topic::document(Collection::Site, ADMISSION_KEY_DOCUMENT_ID)
}

/// Reads the invitations of sites from the [`State`].
pub trait SiteInvitationRecords {
    /// A site invitation.
    fn site_invitation(&self, id: u64) -> Option<VersionedRecord<SiteInvitation>>;

    /// All site invitations with their IDs in hexadecimal.
    fn site_invitations(&self) -> impl Iterator<Item = (&str, SiteInvitation)>;

    /// The index at which one of the [`State::site_invitations`] was created.
    fn site_invitation_index(&self, id: &str) -> Option<Index>;

    /// The key that signs admission tickets, with which sites prove that this hub has admitted them. `None` unless this
    /// datacenter is a hub.
    fn admission_signing_key(&self) -> Option<hmac::Key>;
}

impl SiteInvitationRecords for State {
    fn site_invitation(&self, id: u64) -> Option<VersionedRecord<SiteInvitation>> {
        load_record(self, &document_id(id))
    }

    fn site_invitations(&self) -> impl Iterator<Item = (&str, SiteInvitation)> {
        let documents = self.documents_with_id_prefix(Collection::Site, INVITATION_DOCUMENT_PREFIX);
        documents.filter_map(|(id, document)| Some((id, decode(document)?.content.known)))
    }

    fn site_invitation_index(&self, id: &str) -> Option<Index> {
        Some(self.document(Collection::Site, &format!("{INVITATION_DOCUMENT_PREFIX}{id}")).value?.create_index)
    }

    fn admission_signing_key(&self) -> Option<hmac::Key> {
        let key = load_record::<AdmissionSigningKey>(self, ADMISSION_KEY_DOCUMENT_ID)?
            .content
            .known
            .key
            .map(u64::to_be_bytes)
            .concat();
        Some(hmac::Key::new(hmac::HMAC_SHA256, &key))
    }
}
