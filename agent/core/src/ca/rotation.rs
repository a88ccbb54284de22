//! Replaces the built-in CA, and keeps the record of the former CAs.
//!
//! Every former CA cross-signs the current CA, so an agent, a site or an invitation that pins a former CA still accepts
//! the servers' certificates. After a grace period, the servers reject a certificate from a former CA, unless the
//! certificate's key is recorded in [`super::node_keys`].

use std::collections::BTreeSet;

use agent_compat::sort::CompactSort;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use super::enrollment::{AgentCa, SIGNING_CA_DOCUMENT_ID, VersionedRecord, encode_content};
use crate::ca::pinned::PinnedCa;
use crate::digest::Digest;
use crate::sites::unexpired_invitation_ids;
use crate::state::State;
use crate::state::document::DocumentBody;
use crate::state::tables::{Collection, Document, DocumentOp, UnixMs};
use crate::watch::Topic;

/// The maximum number of former CAs. Each adds 2 certificates, about 800 bytes, to every handshake of a server.
pub const FORMER_CAS_MAX: usize = 10;

/// The gossip tag with the fingerprint of a server's CA. The tag is set only if there are former CAs, and tells client
/// agents to renew their certificates. Consul has no such tag.
pub const CA_GOSSIP_TAG: &str = "ca";

/// The document ID prefix for CAs that a rotation or a restore has replaced.
pub(crate) const FORMER_CA_ID_PREFIX: &str = "former/";

/// The ID prefix of the marker document that remains after a former CA is removed. The ID ends with the digest of the
/// CA's certificate.
///
/// An old backup may still contain the removed CA. When that backup is restored, the marker shows that the CA once
/// belonged to this cluster.
const REMOVED_CA_ID_PREFIX: &str = "removed/";

/// A CA that a rotation or a restore replaced. This type does not implement `Debug`, because it contains a private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct FormerCa {
    certificate: String,
    private_key: String,
    /// When a rotation replaced the CA; zero if a restore replaced it.
    #[serde(default)]
    pub replaced_ms: UnixMs,
    /// The time until which this CA is still trusted: the end of its grace period.
    ///
    /// A rotation sets this time, but a restore does not. A CA that a restore replaced therefore has `None`, and is
    /// trusted without a time limit until the next rotation.
    #[serde(default)]
    pub trusted_until_ms: Option<UnixMs>,
    /// The IDs of the invitations that pin this CA.
    #[serde(default)]
    invitations: BTreeSet<String>,
}

impl FormerCa {
    /// The certificate and the key.
    pub fn ca(&self) -> AgentCa {
        AgentCa { certificate: self.certificate.clone(), private_key: self.private_key.clone() }
    }

    /// Whether this CA is still trusted, so that all the certificates that it issued are accepted.
    pub fn is_trusted(&self, now_ms: UnixMs) -> bool {
        self.trusted_until_ms.is_none_or(|until_ms| now_ms < until_ms)
    }
}

impl AgentCa {
    /// The certificate as DER. If the stored text is invalid, the result is empty and so verifies nothing.
    pub fn der(&self) -> Vec<u8> {
        let digits: String = self.certificate.lines().filter(|line| !line.starts_with("-----")).collect();
        STANDARD.decode(digits).unwrap_or_default()
    }

    /// The fingerprint by which operators identify the CA. If this datacenter is a site, its hub shows the same value
    /// as the fingerprint of the site's device, because the hub recognizes the device by this CA.
    pub fn fingerprint(&self) -> String {
        PinnedCa::new(&self.der()).fingerprint()
    }
}

/// The nodes, sites and invitations that still depend on a former CA. They are locked out if the CA is removed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CaDependents {
    /// The nodes whose latest certificate comes from the former CA. At a hub, the list also has the sites' client
    /// agents that pin the former CA.
    pub nodes: Vec<String>,
    /// The offline sites that may have missed the replacement of the CA.
    pub sites: Vec<String>,
    /// The IDs of the usable invitations that pin the CA.
    pub invitations: Vec<String>,
}

/// Why the CAs were not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RotationError {
    /// The datacenter has no built-in CA to replace.
    #[error("this datacenter has no built-in CA")]
    NoCa,
    /// The certificate chain cannot grow any further.
    #[error(
        "cannot replace the CA, because there are already {FORMER_CAS_MAX} former CAs: remove one with `lictor \
         operator ca remove`"
    )]
    TooMany,
    /// No former CA has this fingerprint.
    #[error("no former CA has the fingerprint {0:?}: list the CAs with `lictor operator ca list`")]
    Unknown(String),
    /// The former CA has [`CaDependents`].
    #[error(
        "cannot remove the CA, because nodes, sites or invitations still need it: list them with `lictor operator ca \
         list`, and then reconnect, revoke, remove or cancel them. For a node that is gone, run `lictor force-leave \
         -prune NODE` on a server"
    )]
    InUse,
}

impl State {
    /// Returns the former CAs, newest first. To learn of changes, watch the `documents` topic of
    /// [`Collection::Authority`].
    pub fn former_ca_records(&self) -> Vec<FormerCa> {
        let mut all: Vec<_> = former_ca_documents(self).map(|(_, record)| record.content.known).collect();
        all.compact_sort_by_key(|former| std::cmp::Reverse(former.replaced_ms));
        all
    }

    /// Returns the certificate and private key of each former CA, in the order of [`State::former_ca_records`].
    pub fn former_cas(&self) -> Vec<AgentCa> {
        self.former_ca_records().iter().map(FormerCa::ca).collect()
    }

    /// Returns the fully trusted CAs: the current CA, and the former CAs that are still in their grace period.
    pub fn trusted_cas(&self, now_ms: UnixMs) -> Vec<AgentCa> {
        let former = self.former_ca_records().into_iter().filter(|former| former.is_trusted(now_ms));
        self.agent_ca().into_iter().chain(former.map(|former| former.ca())).collect()
    }

    /// Whether this PEM certificate is or was the datacenter's CA.
    pub fn is_current_or_past_ca(&self, certificate: &str) -> bool {
        self.agent_ca().into_iter().chain(self.former_cas()).any(|ca| ca.certificate == certificate)
            || self.document(Collection::Authority, &ca_document_id(REMOVED_CA_ID_PREFIX, certificate)).value.is_some()
    }

    /// Returns the value of [`CA_GOSSIP_TAG`]. To learn of changes, watch [`current_ca_topic`].
    pub fn ca_gossip_tag(&self) -> Option<String> {
        self.documents_with_id_prefix(Collection::Authority, FORMER_CA_ID_PREFIX).next()?;
        Some(self.agent_ca()?.fingerprint())
    }

    /// Returns the datacenter's own nodes and the invitations that still depend on a former CA. A hub must add its sites.
    pub fn local_dependents_of_former_ca(&self, former: &FormerCa, now_ms: UnixMs) -> CaDependents {
        CaDependents {
            nodes: self.nodes_with_certificate_from(&former.ca()),
            sites: Vec::new(),
            invitations: usable_invitations(self, now_ms).intersection(&former.invitations).cloned().collect(),
        }
    }
}

/// Returns the topic that signals a change of the current CA.
pub fn current_ca_topic() -> Topic {
    Topic::document(Collection::Authority, SIGNING_CA_DOCUMENT_ID)
}

/// Checks that the CA can be replaced.
///
/// # Errors
/// See [`RotationError`].
pub fn check_can_rotate(state: &State) -> Result<(), RotationError> {
    state.agent_ca().ok_or(RotationError::NoCa)?;
    if former_ca_documents(state).count() >= FORMER_CAS_MAX { Err(RotationError::TooMany) } else { Ok(()) }
}

/// Returns the operations that make `next` the current CA. The grace period of every former CA ends no later than
/// `trusted_until_ms`. Pass zero for that time if the CAs' private keys were exposed.
///
/// # Errors
/// Returns the same errors as [`check_can_rotate`].
pub fn rotate(
    state: &State,
    next: AgentCa,
    now_ms: UnixMs,
    trusted_until_ms: UnixMs,
) -> Result<Vec<DocumentOp>, RotationError> {
    check_can_rotate(state)?;
    let AgentCa { certificate, private_key } = state.agent_ca().ok_or(RotationError::NoCa)?;
    let mut ops = Vec::new();
    let mut invitations = usable_invitations(state, now_ms);
    for (id, VersionedRecord { mut content, index }) in former_ca_documents(state) {
        let former = &mut content.known;
        former.trusted_until_ms = Some(former.trusted_until_ms.unwrap_or(UnixMs::MAX).min(trusted_until_ms));
        invitations.retain(|invitation| !former.invitations.contains(invitation));
        ops.push(put_document_op(id, &content, index));
    }
    let id = ca_document_id(FORMER_CA_ID_PREFIX, &certificate);
    let trusted_until_ms = Some(trusted_until_ms);
    let former = FormerCa { certificate, private_key, replaced_ms: now_ms, trusted_until_ms, invitations };
    let current_index = state.document(Collection::Authority, SIGNING_CA_DOCUMENT_ID).index;
    ops.extend([
        put_document_op(&id, &DocumentBody::new(former), 0),
        put_document_op(SIGNING_CA_DOCUMENT_ID, &DocumentBody::new(next), current_index),
    ]);
    Ok(ops)
}

/// Returns the operations that delete a former CA and its key.
///
/// # Errors
/// The CA is unknown or still in use.
pub fn remove_former_ca(
    state: &State,
    fingerprint: &str,
    dependents_of: &dyn Fn(&FormerCa) -> CaDependents,
) -> Result<Vec<DocumentOp>, RotationError> {
    let found = former_ca_documents(state).find(|(_, record)| record.content.known.ca().fingerprint() == fingerprint);
    let (id, VersionedRecord { content, index }) =
        found.ok_or_else(|| RotationError::Unknown(fingerprint.to_owned()))?;
    if dependents_of(&content.known) != CaDependents::default() {
        return Err(RotationError::InUse);
    }
    let marker = Document::new(
        Collection::Authority,
        &ca_document_id(REMOVED_CA_ID_PREFIX, &content.known.certificate),
        "{}".into(),
    );
    Ok(vec![
        DocumentOp::Delete { collection: Collection::Authority, id: id.to_owned(), cas: Some(index) },
        DocumentOp::Put { document: Box::new(marker), cas: None },
    ])
}

/// Returns the IDs of the invitations that can still be presented. A site invitation is included even after use,
/// because a site's replacement device presents it again.
fn usable_invitations(state: &State, now_ms: UnixMs) -> BTreeSet<String> {
    let single = state.invitations().filter(|(_, stored)| stored.used_by.is_none() && stored.until_ms >= now_ms);
    single.map(|(id, _)| id).chain(unexpired_invitation_ids(state, now_ms)).map(str::to_owned).collect()
}

/// Returns the former CAs with their document IDs.
fn former_ca_documents(state: &State) -> impl Iterator<Item = (&str, VersionedRecord<FormerCa>)> {
    state.documents_with_id_prefix(Collection::Authority, FORMER_CA_ID_PREFIX).filter_map(|(_, document)| {
        let content = DocumentBody::parse(&document.text).ok()?;
        Some((document.id.as_str(), VersionedRecord { content, index: document.modify_index }))
    })
}

fn ca_document_id(prefix: &str, certificate: &str) -> String {
    format!("{prefix}{}", Digest::of(certificate.as_bytes()).hex())
}

pub(super) fn put_document_op<T: Serialize>(id: &str, content: &DocumentBody<T>, index: u64) -> DocumentOp {
    let document = Document::new(Collection::Authority, id, encode_content(content));
    DocumentOp::Put { document: Box::new(document), cas: Some(index) }
}
