//! Decides which agents get a certificate from the built-in CA. An invitation can be used once. A certificate can be
//! renewed until its node is revoked.
//!
//! Defines the records for CAs, invitations and revocations. Generates no keys and signs nothing.

mod datacenters;
mod names;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub(crate) use datacenters::put_datacenter_ca_op;
pub use datacenters::{
    AdmissionError, DatacenterApplicant, DatacenterCa, admit_datacenter, replace_datacenter_ca_ops,
    trust_datacenter_ca_op, trust_inviter_ca_ops,
};
pub use names::{AlternativeNames, NameError, check_node_name};

use crate::digest::Digest;
use crate::state::State;
use crate::state::document::DocumentBody;
use crate::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};

/// The prefix of peering IDs in the `Authority` collection.
pub const PEER_PREFIX: &str = "peer/";

/// The document ID of the signing CA. The former CAs are in [`super::rotation`].
pub const SIGNING_CA_DOCUMENT_ID: &str = "current";

/// The ID prefix of the documents that store other datacenters' CAs. Despite the word `site` in the prefix, these are
/// federated datacenters, not a hub's sites.
const DATACENTER_CA_ID_PREFIX: &str = "site/";

/// How long an expired invitation is retained, so that an agent that still presents it gets an expiration error.
pub const INVITATION_RETENTION_MS: u64 = 7 * 24 * 3600 * 1000;

/// The CA's certificate and private key, both in PEM format.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AgentCa {
    /// The certificate that all agents trust.
    pub certificate: String,
    /// The private key, which can issue certificates. It is stored in the servers' state.
    pub private_key: String,
}

/// The servers' record of an invitation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct StoredInvitation {
    /// The digest of the invitation's secret.
    pub secret: Digest,
    /// Whether the invitation is for a server.
    pub server: bool,
    /// If true, the invitation lets another datacenter join the WAN federation. If false, it lets an agent join this
    /// datacenter. Despite its name, this field has nothing to do with a hub's sites.
    #[serde(default)]
    pub site: bool,
    /// Whether the invited datacenter may obtain the tokens of a secondary.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replicates: bool,
    /// The expiration time.
    pub until_ms: UnixMs,
    /// The key of the agent that redeemed the invitation. That agent may retry, in case the response was lost.
    #[serde(default)]
    pub used_by: Option<Digest>,
    /// The node or datacenter that the invitation was used for. A repeated request must name the same node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_for: Option<String>,
}

/// The reason a certificate request is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The invitation was never issued, or expired long ago.
    Unknown,
    /// The secret does not match.
    WrongSecret,
    /// Another agent has used the invitation.
    Used,
    /// The invitation has expired.
    Late,
    /// A client agent presented a server's invitation, or vice versa.
    Role {
        /// Whether the invitation is for a server.
        server: bool,
    },
    /// The invitation is of the wrong kind: an agent presented one that admits a datacenter, or vice versa.
    WrongKind {
        /// Whether the invitation is for a datacenter.
        is_for_datacenter: bool,
    },
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::Unknown => {
                "unknown invitation (issued by another datacenter, or expired): create a new one with `lictor invite`"
            }
            Refusal::WrongSecret => "the invitation's secret is incorrect",
            Refusal::Used => "the invitation was used by another agent: create a new one with `lictor invite`",
            Refusal::Late => "the invitation has expired",
            Refusal::Role { server: true } => "the invitation is for a server: start the agent with -server",
            Refusal::Role { server: false } => {
                "the invitation is for a client agent, but the joining agent is a server: invite a server \
                 with `lictor invite -server`"
            }
            Refusal::WrongKind { is_for_datacenter: true } => {
                "the invitation is for WAN federation: pass it to the joining datacenter's servers with -retry-join-wan"
            }
            Refusal::WrongKind { is_for_datacenter: false } => {
                "the invitation is for a single agent, not for WAN federation: invite a datacenter with \
                 `lictor invite -wan`"
            }
        })
    }
}

impl StoredInvitation {
    /// Redeems the invitation for the agent with this key. Returns the updated record, or `None` if the record is
    /// unchanged.
    ///
    /// # Errors
    /// The reason the agent is rejected.
    pub fn redeem(
        &self,
        secret: &[u8],
        (node, key): (&str, Digest),
        is_server: bool,
        now_ms: UnixMs,
    ) -> Result<Option<StoredInvitation>, Refusal> {
        if self.site {
            return Err(Refusal::WrongKind { is_for_datacenter: true });
        }
        if self.server != is_server && self.secret == Digest::of(secret) {
            return Err(Refusal::Role { server: self.server });
        }
        match self.redeem_with_key(secret, key, now_ms)? {
            Some(used) => Ok(Some(StoredInvitation { used_for: Some(node.to_owned()), ..used })),
            None if self.used_for.as_deref() == Some(node) => Ok(None),
            None => Err(Refusal::Used),
        }
    }

    /// Redeems the invitation for the datacenter with this CA. All of that datacenter's servers may present the
    /// invitation.
    ///
    /// # Errors
    /// The reason the datacenter is rejected.
    pub fn redeem_for_datacenter(
        &self,
        secret: &[u8],
        authority: Digest,
        now_ms: UnixMs,
    ) -> Result<Option<StoredInvitation>, Refusal> {
        if !self.site {
            return Err(Refusal::WrongKind { is_for_datacenter: false });
        }
        self.redeem_with_key(secret, authority, now_ms)
    }

    fn redeem_with_key(&self, secret: &[u8], key: Digest, now_ms: UnixMs) -> Result<Option<StoredInvitation>, Refusal> {
        if self.secret != Digest::of(secret) {
            return Err(Refusal::WrongSecret);
        }
        match self.used_by {
            Some(used_by) if used_by == key => Ok(None),
            Some(_) => Err(Refusal::Used),
            None if now_ms > self.until_ms => Err(Refusal::Late),
            None => Ok(Some(StoredInvitation { used_by: Some(key), ..self.clone() })),
        }
    }
}

/// A typed record and its modify index.
#[derive(Clone, Debug, PartialEq)]
pub struct VersionedRecord<T> {
    /// The content, including fields added by later versions.
    pub content: DocumentBody<T>,
    /// The modify index, for check-and-set updates.
    pub index: Index,
}

impl State {
    /// Returns this datacenter's CA, if it has been created.
    pub fn agent_ca(&self) -> Option<AgentCa> {
        let document = self.document(Collection::Authority, SIGNING_CA_DOCUMENT_ID).value?;
        DocumentBody::parse(&document.text).ok().map(|content| content.known)
    }

    /// Looks up an invitation by ID.
    pub fn invitation(&self, id: u64) -> Option<VersionedRecord<StoredInvitation>> {
        let document = self.document(Collection::Invitation, &invitation_id(id)).value?;
        Some(VersionedRecord { content: DocumentBody::parse(&document.text).ok()?, index: document.modify_index })
    }

    /// Returns the invitations for agents and for WAN-federated datacenters, with their IDs in hexadecimal.
    pub fn invitations(&self) -> impl Iterator<Item = (&str, StoredInvitation)> {
        let documents = self.documents_with_id_prefix(Collection::Invitation, "");
        documents.filter_map(|(id, document)| Some((id, DocumentBody::parse(&document.text).ok()?.known)))
    }

    /// Whether there are other datacenters or peers, or unexpired invitations for them.
    pub fn has_other_datacenters_or_peers(&self, now_ms: UnixMs) -> bool {
        self.has_hub() || self.expects_inbound_wan_connections(now_ms)
    }

    /// Whether a remote cluster may dial this datacenter. If this datacenter is a site, its hub does not count as such
    /// a cluster, because a hub never dials its sites.
    pub fn expects_inbound_wan_connections(&self, now_ms: UnixMs) -> bool {
        let is_for_site = |document: &Arc<Document>| {
            DocumentBody::<StoredInvitation>::parse(&document.text)
                .is_ok_and(|found| found.known.site && found.known.until_ms > now_ms)
        };
        let has_any = |prefix| self.documents_with_id_prefix(Collection::Authority, prefix).next().is_some();
        self.is_hub()
            || self.datacenter_records().values().any(|record| !record.removed)
            || [DATACENTER_CA_ID_PREFIX, PEER_PREFIX].into_iter().any(has_any)
            || self.document_list(Collection::Invitation).value.iter().any(is_for_site)
    }

    /// Whether a node is denied certificates until it is invited again.
    pub fn is_revoked(&self, node: &str) -> bool {
        self.document(Collection::Revocation, &node.to_lowercase()).value.is_some()
    }

    /// The lowercase names of the revoked nodes.
    pub fn revoked_nodes(&self) -> BTreeSet<String> {
        self.documents_with_id_prefix(Collection::Revocation, "").map(|(node, _)| node.to_owned()).collect()
    }
}

fn invitation_id(id: u64) -> String {
    format!("{id:016x}")
}

pub(super) fn encode_content<T: Serialize>(content: &DocumentBody<T>) -> Arc<str> {
    content.to_json().expect("a struct is an object")
}

/// Returns the operation that stores the CA, unless a CA already exists.
pub fn store_initial_ca_op(authority: AgentCa) -> DocumentOp {
    let document =
        Document::new(Collection::Authority, SIGNING_CA_DOCUMENT_ID, encode_content(&DocumentBody::new(authority)));
    DocumentOp::Put { document: Box::new(document), cas: Some(0) }
}

/// Deletes the CA of another datacenter.
pub fn delete_datacenter_ca_op(datacenter: &str) -> DocumentOp {
    DocumentOp::Delete {
        collection: Collection::Authority,
        id: format!("{DATACENTER_CA_ID_PREFIX}{datacenter}"),
        cas: None,
    }
}

/// Returns the operation that stores an invitation. For an update, `index` is the index at which the invitation was
/// read.
pub fn store_invitation_op(id: u64, invited: &DocumentBody<StoredInvitation>, index: Index) -> DocumentOp {
    let mut document = Document::new(Collection::Invitation, &invitation_id(id), encode_content(invited));
    document.expires_ms = invited.known.until_ms.saturating_add(INVITATION_RETENTION_MS);
    DocumentOp::Put { document: Box::new(document), cas: Some(index) }
}

/// Revokes a node's name. See also [`super::node_keys::expel_node_ops`].
pub fn revoke_node_op(node: &str) -> DocumentOp {
    let document = Document::new(Collection::Revocation, &node.to_lowercase(), "{}".into());
    DocumentOp::Put { document: Box::new(document), cas: None }
}

/// Removes a node's revocation.
pub fn lift_revocation_op(node: &str) -> DocumentOp {
    DocumentOp::Delete { collection: Collection::Revocation, id: node.to_lowercase(), cas: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &[u8] = b"secret";

    fn stored_invitation() -> StoredInvitation {
        StoredInvitation {
            secret: Digest::of(SECRET),
            server: false,
            site: false,
            replicates: false,
            until_ms: 1000,
            used_by: None,
            used_for: None,
        }
    }

    #[test]
    fn an_invitation_is_valid_for_one_agent_until_it_expires() {
        let ours = ("n1", Digest::of(b"our key"));
        let other = ("n1", Digest::of(b"another key"));
        let used = stored_invitation().redeem(SECRET, ours, false, 1000).unwrap().expect("it is used now");
        assert_eq!(stored_invitation().redeem(b"another", ours, false, 1000), Err(Refusal::WrongSecret));
        assert_eq!(stored_invitation().redeem(SECRET, ours, false, 1001), Err(Refusal::Late));
        assert_eq!(stored_invitation().redeem(SECRET, ours, true, 1000), Err(Refusal::Role { server: false }));
        assert_eq!(used.redeem(SECRET, other, false, 1000), Err(Refusal::Used));
        assert_eq!(used.redeem(SECRET, ("n2", ours.1), false, 1000), Err(Refusal::Used));
        // An agent that missed the response may retry, even after the invitation expires.
        assert_eq!(used.redeem(SECRET, ours, false, 9000), Ok(None));
    }

    #[test]
    fn a_used_datacenter_invitation_is_accepted_again_only_with_the_same_ca() {
        let theirs = Digest::of(b"their authority");
        let other = Digest::of(b"another authority");
        let for_site = StoredInvitation { site: true, ..stored_invitation() };
        let used = for_site.redeem_for_datacenter(SECRET, theirs, 1000).unwrap().expect("it is used now");
        assert_eq!(used.redeem_for_datacenter(SECRET, theirs, 9000), Ok(None));
        assert_eq!(used.redeem_for_datacenter(SECRET, other, 1000), Err(Refusal::Used));
        assert_eq!(
            for_site.redeem(SECRET, ("n1", theirs), false, 1000),
            Err(Refusal::WrongKind { is_for_datacenter: true })
        );
        assert_eq!(
            stored_invitation().redeem_for_datacenter(SECRET, theirs, 1000),
            Err(Refusal::WrongKind { is_for_datacenter: false })
        );
    }
}
