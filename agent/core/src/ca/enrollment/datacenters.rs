//! The CAs of WAN-federated datacenters, and the rules for admitting a datacenter with an invitation.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::{DATACENTER_CA_ID_PREFIX, Refusal, StoredInvitation, VersionedRecord, encode_content, store_invitation_op};
use crate::acl::secondary_tokens::SecondaryTokens;
use crate::datacenters as records;
use crate::datacenters::DatacenterRecord;
use crate::digest::Digest;
use crate::sites::WanPoolExclusionReason;
use crate::state::State;
use crate::state::document::DocumentBody;
use crate::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};

/// The maximum length of [`DatacenterCa::replaced`]. The first entry is never removed, because it is the CA that the
/// original invitation names.
const REPLACED_CAS_MAX: usize = 32;

/// The CA of a federated datacenter. It is trusted only for certificates with that datacenter's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DatacenterCa {
    /// The certificate, as DER in base64.
    pub authority: String,
    /// Whether the remote datacenter is the inviter, and this datacenter the invitee. If so, accepting another
    /// invitation from the remote datacenter replaces the stored CA.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inviter: bool,
    /// The digests of the datacenter's former CAs, oldest first. A former CA is never trusted again, even if an
    /// invitation in the configuration still names it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<Digest>,
}

impl DatacenterCa {
    /// Whether this CA has replaced `other` in a rotation.
    pub fn is_successor_of(&self, other: &DatacenterCa) -> bool {
        self.replaced.contains(&Digest::of(&STANDARD.decode(&other.authority).unwrap_or_default()))
    }
}

/// A datacenter that presents an invitation. This type does not implement `Debug`, because it contains the secret.
pub struct DatacenterApplicant<'a> {
    /// The datacenter name in the applicant's certificate.
    pub name: &'a str,
    /// The applicant's CA certificate, as DER in base64.
    pub ca: String,
    /// The digest of the CA certificate.
    pub ca_digest: Digest,
    /// The invitation ID.
    pub invitation: u64,
    /// The invitation secret.
    pub secret: [u8; 16],
    /// Whether the applicant's certificate can already be verified with a shared CA or a stored CA.
    pub is_trusted: bool,
    /// Whether the WAN pool has a different datacenter of this name.
    pub is_name_in_use: bool,
    /// The tokens to create, if the applicant asks to become a secondary.
    pub tokens: Option<SecondaryTokens>,
}

/// Why a datacenter was not admitted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// The invitation is not valid.
    #[error("{0}")]
    Invitation(Refusal),
    /// Another datacenter has used the invitation.
    #[error("the invitation was used by another datacenter: create a new one with `lictor invite -wan`")]
    Used,
    /// The applicant asks for tokens that the invitation does not grant.
    #[error("the invitation does not permit replication: create one with `lictor invite -wan` in the primary")]
    NoReplication,
    /// The joining datacenter's name is excluded from the WAN pool.
    #[error("datacenter {0} {1}")]
    Excluded(String, WanPoolExclusionReason),
    /// Another datacenter has the name.
    #[error(
        "another datacenter named {0} is already federated: choose another name, or run `lictor operator datacenter \
         remove {0}` first"
    )]
    NameTaken(String),
}

impl State {
    /// The datacenters that have an [`State::invited_datacenter_ca`].
    pub(crate) fn invited_datacenters(&self) -> impl Iterator<Item = &str> {
        self.documents_with_id_prefix(Collection::Authority, DATACENTER_CA_ID_PREFIX).map(|(name, _)| name)
    }

    /// The CA of a datacenter that has invited this one, or was invited by it.
    pub(crate) fn invited_datacenter_ca(&self, datacenter: &str) -> Option<VersionedRecord<DatacenterCa>> {
        let document = self.document(Collection::Authority, &format!("{DATACENTER_CA_ID_PREFIX}{datacenter}")).value?;
        Some(VersionedRecord { content: DocumentBody::parse(&document.text).ok()?, index: document.modify_index })
    }
}

pub(crate) fn put_datacenter_ca_op(datacenter: &str, ca: &DocumentBody<DatacenterCa>, index: Index) -> DocumentOp {
    let document =
        Document::new(Collection::Authority, &format!("{DATACENTER_CA_ID_PREFIX}{datacenter}"), encode_content(ca));
    DocumentOp::Put { document: Box::new(document), cas: Some(index) }
}

/// Returns the operation that stores a CA as trusted for one datacenter name. The write fails if a CA is already stored
/// for that name.
pub fn trust_datacenter_ca_op(datacenter: &str, authority: String) -> DocumentOp {
    put_datacenter_ca_op(
        datacenter,
        &DocumentBody::new(DatacenterCa { authority, inviter: false, replaced: Vec::new() }),
        0,
    )
}

/// Returns the writes that store the inviting datacenter's CA as trusted. The CA comes from an invitation that the
/// local datacenter has accepted.
pub fn trust_inviter_ca_ops(state: &State, datacenter: &str, authority: &str) -> Vec<DocumentOp> {
    let new = DatacenterCa { authority: authority.to_owned(), inviter: true, replaced: Vec::new() };
    match state.datacenter_ca(datacenter) {
        _ if state.wan_pool_exclusion_reason(datacenter).is_some() => Vec::new(),
        Some(old) if !old.inviter || old.authority == authority || old.is_successor_of(&new) => Vec::new(),
        Some(_) => records::update_ops(state, datacenter, |record| {
            *record = DatacenterRecord { ca: Some(new), ..record.next_generation(0) };
        }),
        None => vec![put_datacenter_ca_op(datacenter, &DocumentBody::new(new), 0)],
    }
}

/// Returns the writes that replace the trusted CA `former` with `next`. Both are DER certificates, and `former` must
/// have cross-signed `next`.
///
/// Returns none if `former` is not the stored CA, or if `next` equals `former` or a CA that was replaced earlier.
pub fn replace_datacenter_ca_ops(state: &State, datacenter: &str, former: &[u8], next: &[u8]) -> Vec<DocumentOp> {
    records::update_ops(state, datacenter, |record| {
        let Some(stored) = &mut record.ca else { return };
        if stored.authority != STANDARD.encode(former) || former == next || stored.replaced.contains(&Digest::of(next))
        {
            return;
        }
        if stored.replaced.len() >= REPLACED_CAS_MAX {
            stored.replaced.remove(1);
        }
        stored.replaced.push(Digest::of(former));
        stored.authority = STANDARD.encode(next);
    })
}

/// Returns the writes that admit a datacenter, or an empty list if the datacenter is already admitted. A rejection
/// leaves the invitation unused.
///
/// # Errors
/// See [`AdmissionError`].
pub fn admit_datacenter(
    state: &State,
    applicant: &DatacenterApplicant<'_>,
    now_ms: UnixMs,
) -> Result<Vec<DocumentOp>, AdmissionError> {
    let DatacenterApplicant { name, invitation, .. } = *applicant;
    let record = state.invitation(invitation).ok_or(AdmissionError::Invitation(Refusal::Unknown))?;
    let redeemed = record.content.known.redeem_for_datacenter(&applicant.secret, applicant.ca_digest, now_ms);
    let redeemed = redeemed.map_err(|refusal| {
        if refusal == Refusal::Used { AdmissionError::Used } else { AdmissionError::Invitation(refusal) }
    })?;
    if applicant.tokens.is_some() && !record.content.known.replicates {
        return Err(AdmissionError::NoReplication);
    }
    let exclusion = state.wan_pool_exclusion_reason(name);
    // A datacenter may be barred from the WAN pool because it is a site or a hub, or because an operator removed it.
    // Only the last kind can rejoin, and it needs an unused invitation.
    if let Some(exclusion) =
        exclusion.filter(|exclusion| *exclusion != WanPoolExclusionReason::Removed || redeemed.is_none())
    {
        return Err(AdmissionError::Excluded(name.to_owned(), exclusion));
    }
    let stored = state.datacenter_ca(name).map(|ca| ca.authority);
    let is_trusted = applicant.is_trusted || stored.as_ref() == Some(&applicant.ca);
    let Some(known) = redeemed else {
        // The invitation was already used with the same CA. That is normal, because every server of the invited
        // datacenter may present it. However, the applicant could now claim a different datacenter name. Accept it only
        // if its CA is already trusted for `name`.
        return if is_trusted { Ok(Vec::new()) } else { Err(AdmissionError::Used) };
    };
    if !is_trusted && (state.is_federated_with(name) || (applicant.is_name_in_use && exclusion.is_none())) {
        return Err(AdmissionError::NameTaken(name.to_owned()));
    }
    let known = StoredInvitation { used_for: Some(name.to_owned()), ..known };
    let mut ops = vec![store_invitation_op(invitation, &DocumentBody { known, ..record.content }, record.index)];
    ops.extend(applicant.tokens.iter().flat_map(|tokens| tokens.create_ops(state, name, now_ms)));
    if !state.is_federated_with(name) {
        let next = state.datacenter_record(name).unwrap_or_default().next_generation(now_ms);
        ops.extend(records::put_ops(state, name, next));
        ops.extend((!is_trusted || stored.is_some()).then(|| trust_datacenter_ca_op(name, applicant.ca.clone())));
    }
    Ok(ops)
}
