//! The CAs of WAN-federated datacenters, and the rules for admitting a datacenter with an invitation.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::{DATACENTER_CA_ID_PREFIX, Refusal, VersionedRecord, encode_content, store_invitation_op};
use crate::digest::Digest;
use crate::fleet::{WanPoolExclusionReason, registry};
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
    /// The joining datacenter's name is excluded from the WAN pool.
    #[error("datacenter {0} {1}")]
    Excluded(String, WanPoolExclusionReason),
    /// Another datacenter has the name.
    #[error(
        "another datacenter named {0} is already federated: choose another name, or run `lictor site remove {0}` first"
    )]
    NameTaken(String),
}

impl State {
    /// The stored CA of another datacenter.
    pub fn datacenter_ca(&self, datacenter: &str) -> Option<VersionedRecord<DatacenterCa>> {
        let document = self.document(Collection::Authority, &format!("{DATACENTER_CA_ID_PREFIX}{datacenter}")).value?;
        Some(VersionedRecord { content: DocumentBody::parse(&document.text).ok()?, index: document.modify_index })
    }
}

fn put_datacenter_ca_op(datacenter: &str, ca: &DocumentBody<DatacenterCa>, index: Index) -> DocumentOp {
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

/// Returns the operation that stores the inviting datacenter's CA as trusted. The CA comes from an invitation that the
/// local datacenter has accepted. Returns `None` if there is nothing to write.
pub fn trust_inviter_ca_op(state: &State, datacenter: &str, authority: &str) -> Option<DocumentOp> {
    let known = DatacenterCa { authority: authority.to_owned(), inviter: true, replaced: Vec::new() };
    let digest = Digest::of(&STANDARD.decode(authority).unwrap_or_default());
    match state.datacenter_ca(datacenter) {
        _ if state.wan_pool_exclusion_reason(datacenter).is_some() => None,
        Some(VersionedRecord { content, .. }) if !content.known.inviter || content.known.authority == authority => None,
        Some(VersionedRecord { content, .. }) if content.known.replaced.contains(&digest) => None,
        Some(VersionedRecord { content, index }) => {
            Some(put_datacenter_ca_op(datacenter, &DocumentBody { known, ..content }, index))
        }
        None => Some(put_datacenter_ca_op(datacenter, &DocumentBody::new(known), 0)),
    }
}

/// Returns the operation that replaces the trusted CA `former` with `next`. Both are DER certificates, and `former`
/// must have cross-signed `next`.
///
/// Returns `None` if `former` is not the stored CA. Also returns `None` if `next` equals `former`, or is a CA that was
/// replaced earlier.
pub fn replace_datacenter_ca_op(state: &State, datacenter: &str, former: &[u8], next: &[u8]) -> Option<DocumentOp> {
    let VersionedRecord { mut content, index } = state.datacenter_ca(datacenter)?;
    let stored = &mut content.known;
    if stored.authority != STANDARD.encode(former) || former == next || stored.replaced.contains(&Digest::of(next)) {
        return None;
    }
    if stored.replaced.len() >= REPLACED_CAS_MAX {
        stored.replaced.remove(1);
    }
    stored.replaced.push(Digest::of(former));
    stored.authority = STANDARD.encode(next);
    Some(put_datacenter_ca_op(datacenter, &content, index))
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
    let exclusion = state.wan_pool_exclusion_reason(name);
    // A datacenter may be barred from the WAN pool because it is a site or a hub, or because an operator removed it.
    // Only the last kind can rejoin, and it needs an unused invitation.
    if let Some(exclusion) =
        exclusion.filter(|exclusion| *exclusion != WanPoolExclusionReason::Removed || redeemed.is_none())
    {
        return Err(AdmissionError::Excluded(name.to_owned(), exclusion));
    }
    let stored = state.datacenter_ca(name).map(|record| record.content.known.authority);
    let is_trusted = applicant.is_trusted || stored.as_ref() == Some(&applicant.ca);
    let Some(known) = redeemed else {
        // The invitation was already used with the same CA. That is normal, because every server of the invited
        // datacenter may present it. However, the applicant could now claim a different datacenter name. Accept it only
        // if its CA is already trusted for `name`.
        return if is_trusted { Ok(Vec::new()) } else { Err(AdmissionError::Used) };
    };
    if !is_trusted && (stored.is_some() || (applicant.is_name_in_use && exclusion.is_none())) {
        return Err(AdmissionError::NameTaken(name.to_owned()));
    }
    let mut ops = vec![store_invitation_op(invitation, &DocumentBody { known, ..record.content }, record.index)];
    ops.extend((!is_trusted).then(|| trust_datacenter_ca_op(name, applicant.ca.clone())));
    ops.extend(registry::readmit_datacenter_op(state, name));
    Ok(ops)
}
