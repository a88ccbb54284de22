//! The CAs of WAN-federated datacenters, and the rules for admitting a datacenter with an invitation.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::{DATACENTER_CA_ID_PREFIX, Record, Refusal, encode_content, store_invitation_op};
use crate::digest::Digest;
use crate::fleet::{WanPoolExclusion, registry};
use crate::state::State;
use crate::state::document::Content;
use crate::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};

/// The maximum length of [`DatacenterCa::replaced`]. The first entry always stays, because the invitation names it.
const REPLACED_CAS_MAX: usize = 32;

/// The CA that is trusted for one datacenter's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct DatacenterCa {
    /// The certificate, as DER in base64.
    pub authority: String,
    /// Whether the remote datacenter invited the local datacenter. Accepting another invitation from the inviter
    /// replaces the CA.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub inviter: bool,
    /// The digests of the CAs that the datacenter has replaced, oldest first. They are never trusted again, although an
    /// invitation in the configuration may still name one.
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
    /// Whether a shared or stored CA already verifies the applicant's certificate.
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
    /// The name is excluded from the WAN pool.
    #[error("datacenter {0} {1}")]
    Excluded(String, WanPoolExclusion),
    /// Another datacenter has the name.
    #[error(
        "another datacenter named {0} is already federated: choose another name, or run `lictor site remove {0}` first"
    )]
    NameTaken(String),
}

impl State {
    /// The stored CA of another datacenter.
    pub fn datacenter_ca(&self, datacenter: &str) -> Option<Record<DatacenterCa>> {
        let document = self.document(Collection::Authority, &format!("{DATACENTER_CA_ID_PREFIX}{datacenter}")).value?;
        Some(Record { content: Content::parse(&document.text).ok()?, index: document.modify_index })
    }
}

fn put_datacenter_ca(datacenter: &str, ca: &Content<DatacenterCa>, index: Index) -> DocumentOp {
    let document =
        Document::new(Collection::Authority, &format!("{DATACENTER_CA_ID_PREFIX}{datacenter}"), encode_content(ca));
    DocumentOp::Put { document: Box::new(document), cas: Some(index) }
}

/// Trusts a CA for one datacenter's name. The write fails if the name already has a CA.
pub fn trust_datacenter(datacenter: &str, authority: String) -> DocumentOp {
    put_datacenter_ca(datacenter, &Content::new(DatacenterCa { authority, inviter: false, replaced: Vec::new() }), 0)
}

/// Trusts the CA in an invitation that this datacenter has accepted. `None` if there is nothing to write.
pub fn trust_inviting_datacenter(state: &State, datacenter: &str, authority: &str) -> Option<DocumentOp> {
    let known = DatacenterCa { authority: authority.to_owned(), inviter: true, replaced: Vec::new() };
    let digest = Digest::of(&STANDARD.decode(authority).unwrap_or_default());
    match state.datacenter_ca(datacenter) {
        _ if state.pool_exclusion(datacenter).is_some() => None,
        Some(Record { content, .. }) if !content.known.inviter || content.known.authority == authority => None,
        Some(Record { content, .. }) if content.known.replaced.contains(&digest) => None,
        Some(Record { content, index }) => Some(put_datacenter_ca(datacenter, &Content { known, ..content }, index)),
        None => Some(put_datacenter_ca(datacenter, &Content::new(known), 0)),
    }
}

/// Trusts `next` in place of `former`, which has cross-signed it. Both are DER. Returns `None` unless `former` is the
/// stored CA and `next` is new.
pub fn follow_datacenter_ca(state: &State, datacenter: &str, former: &[u8], next: &[u8]) -> Option<DocumentOp> {
    let Record { mut content, index } = state.datacenter_ca(datacenter)?;
    let stored = &mut content.known;
    if stored.authority != STANDARD.encode(former) || former == next || stored.replaced.contains(&Digest::of(next)) {
        return None;
    }
    if stored.replaced.len() >= REPLACED_CAS_MAX {
        stored.replaced.remove(1);
    }
    stored.replaced.push(Digest::of(former));
    stored.authority = STANDARD.encode(next);
    Some(put_datacenter_ca(datacenter, &content, index))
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
    let exclusion = state.pool_exclusion(name);
    // Only the first use of an invitation readmits a removed datacenter.
    if let Some(exclusion) = exclusion.filter(|exclusion| *exclusion != WanPoolExclusion::Removed || redeemed.is_none())
    {
        return Err(AdmissionError::Excluded(name.to_owned(), exclusion));
    }
    let stored = state.datacenter_ca(name).map(|record| record.content.known.authority);
    let is_trusted = applicant.is_trusted || stored.as_ref() == Some(&applicant.ca);
    let Some(known) = redeemed else {
        // A used invitation still admits the other servers of the same datacenter. It does not admit the same CA under
        // another datacenter name.
        return if is_trusted { Ok(Vec::new()) } else { Err(AdmissionError::Used) };
    };
    if !is_trusted && (stored.is_some() || (applicant.is_name_in_use && exclusion.is_none())) {
        return Err(AdmissionError::NameTaken(name.to_owned()));
    }
    let mut ops = vec![store_invitation_op(invitation, &Content { known, ..record.content }, record.index)];
    ops.extend((!is_trusted).then(|| trust_datacenter(name, applicant.ca.clone())));
    ops.extend(registry::readmit(state, name));
    Ok(ops)
}
