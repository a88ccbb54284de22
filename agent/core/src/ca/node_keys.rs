//! Records the public key of each node, and decides which certificates of the built-in CAs are accepted.
//!
//! | Certificate | Accepted |
//! |---|---|
//! | of a revoked node | never |
//! | from a withdrawn CA, whose key may be stolen | only with the node's recorded key and role |
//! | of a node that was revoked and invited again | only with the node's recorded key and role |
//! | any other | always |
//!
//! An agent keeps its key when it renews its certificate, so a renewal writes nothing unless the CA has changed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::enrollment::{AgentCa, SIGNING_CA_DOCUMENT_ID, VersionedRecord, lift_revocation_op, revoke_node_op};
use super::rotation::put_document_op;
use crate::digest::Digest;
use crate::state::State;
use crate::state::catalog::SERF_HEALTH;
use crate::state::document::DocumentBody;
use crate::state::tables::{Collection, DocumentOp, Index, UnixMs};
use crate::trailer::is_default;
use crate::watch::Topic;

const ID_PREFIX: &str = "node/";

/// The servers' record of a node's certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NodeKeys {
    /// Whether the node is a server. A server has the CA's private key.
    server: bool,
    /// The digests of the node's public keys, newest last; empty after a revocation. When an agent changes its key, the
    /// previous key is kept too, because the agent may not have received the certificate for the new key.
    keys: Vec<Digest>,
    /// The fingerprint of the CA that issued the latest certificate.
    #[serde(rename = "CA")]
    ca: String,
    /// Whether the node was revoked and invited again.
    reinvited: bool,
    /// Whether an operator has declared the node gone, with `force-leave -prune`. It can still return.
    #[serde(skip_serializing_if = "is_default")]
    pruned: bool,
}

impl NodeKeys {
    fn set_certificate(&mut self, is_server: bool, keys: Vec<Digest>, ca: &AgentCa) {
        (self.server, self.keys, self.ca, self.pruned) = (is_server, keys, ca.fingerprint(), false);
    }
}

/// A node's role and public key, as they appear in a certificate.
#[derive(Clone, Copy, Debug)]
pub struct NodeKey<'a> {
    /// The node name.
    pub node: &'a str,
    /// Whether the node is a server.
    pub is_server: bool,
    /// The digest of the `SubjectPublicKeyInfo`.
    pub key: Digest,
}

/// Whether the CA that issued a certificate is still trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaTrustStatus {
    /// The current CA, or a former CA within its grace period.
    Trusted,
    /// A CA that is not trusted, such as a former CA whose grace period has ended.
    Withdrawn,
}

/// Why a valid certificate is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateRejection {
    /// The node or this key was revoked.
    #[error("the node's certificate was revoked: invite the node again")]
    Revoked,
    /// The issuing CA was withdrawn, and the certificate does not have the key and role that are recorded for the node.
    #[error("the certificate was issued by a CA that was withdrawn: invite the node again")]
    WithdrawnCa,
}

/// The verified certificate with which a node requests a renewal.
#[derive(Clone, Copy, Debug)]
pub struct CertificateToRenew {
    /// The digest of the `SubjectPublicKeyInfo`.
    pub key: Digest,
    /// The digest of the issuing CA's certificate.
    pub issuer: Digest,
}

/// What entitles a node to the certificate that it requests.
#[derive(Clone, Copy, Debug)]
pub enum RequestCredential {
    /// The node has redeemed an invitation for the public key that it wants a certificate for. It may have done so in
    /// an earlier request.
    Invitation,
    /// The node has signed the request with the key of an earlier certificate.
    Renewal(CertificateToRenew),
    /// The node has an ACL token for `auto_encrypt`.
    ///
    /// The servers normally do not record such a node's public key. If the CA is withdrawn, the node can simply use its
    /// token to get a new certificate.
    Token,
    /// An operator has approved the node without an invitation. An approval does not lift a revocation.
    Approval,
}

impl RequestCredential {
    /// The kind of credential, for the log.
    pub fn name(self) -> &'static str {
        match self {
            RequestCredential::Invitation => "Invitation",
            RequestCredential::Renewal(_) => "Certificate",
            RequestCredential::Token => "AutoEncrypt",
            RequestCredential::Approval => "Approval",
        }
    }
}

impl State {
    /// Decides whether a verified certificate is accepted. To learn when the result may change, watch [`node_topics`].
    ///
    /// # Errors
    /// See [`CertificateRejection`].
    pub fn check_node_key(&self, presented: NodeKey<'_>, issuer: CaTrustStatus) -> Result<(), CertificateRejection> {
        let NodeKey { node, is_server, key } = presented;
        let record = load(self, node).content.known;
        // Revoking a server normally stores a revocation and also deletes the server's recorded keys. `is_expelled`
        // tests for both. But version 0.7 could store just the revocation, and leave the server in use. Such a server
        // must keep working, so a revocation alone rejects only a client.
        if self.is_expelled(node) || !is_server && self.is_revoked(node) {
            return Err(CertificateRejection::Revoked);
        }
        match issuer {
            _ if record.server == is_server && record.keys.contains(&key) => Ok(()),
            CaTrustStatus::Withdrawn => Err(CertificateRejection::WithdrawnCa),
            // This client was once revoked and then invited again, so only its recorded key is accepted. The presented
            // key is a different one. It could be the old, revoked key, in the hands of a thief.
            //
            // Servers need no such check. A server records its own key. Revoking a server also withdraws the CA, so its
            // old certificate fails with `WithdrawnCa`.
            CaTrustStatus::Trusted if record.reinvited && !is_server => Err(CertificateRejection::Revoked),
            CaTrustStatus::Trusted => Ok(()),
        }
    }

    /// Whether the servers keep a node out of Raft, the gossip pool and the catalog.
    pub fn is_expelled(&self, node: &str) -> bool {
        self.is_revoked(node) && {
            let record = load(self, node);
            record.index > 0 && record.content.known.keys.is_empty()
        }
    }

    /// The lowercase names of the nodes that are kept out of the cluster (see [`State::is_expelled`]). To learn of
    /// changes, watch the documents in [`Collection::Revocation`].
    pub fn expelled_nodes(&self) -> BTreeSet<String> {
        let revoked = self.documents_with_id_prefix(Collection::Revocation, "").map(|(node, _)| node);
        revoked.filter(|node| self.is_expelled(node)).map(str::to_owned).collect()
    }

    /// Whether a node is recorded as a server; `None` if the node has no record.
    pub fn is_recorded_as_server(&self, node: &str) -> Option<bool> {
        let record = load(self, node);
        (record.index > 0).then_some(record.content.known.server)
    }

    /// The index at which a node first got a certificate.
    pub fn node_record_index(&self, node: &str) -> Option<Index> {
        Some(self.document(Collection::Authority, &node_document_id(node)).value?.create_index)
    }

    /// Whether the node's name belongs to another key, and is not revoked.
    pub fn is_name_of_another_key(&self, NodeKey { node, key, .. }: NodeKey<'_>) -> bool {
        let keys = load(self, node).content.known.keys;
        !keys.is_empty() && !keys.contains(&key) && !self.is_revoked(node)
    }

    /// The nodes whose latest certificate comes from this CA, except those that were pruned and have not returned.
    pub fn nodes_with_certificate_from(&self, ca: &AgentCa) -> Vec<String> {
        let fingerprint = ca.fingerprint();
        let is_from_ca = |node: &str, text: &str| {
            DocumentBody::<NodeKeys>::parse(text).is_ok_and(|DocumentBody { known, .. }| {
                known.ca == fingerprint && !(known.pruned && self.node(node).value.is_none())
            })
        };
        let records = self.documents_with_id_prefix(Collection::Authority, ID_PREFIX);
        records.filter(|(node, document)| is_from_ca(node, &document.text)).map(|(node, _)| node.to_owned()).collect()
    }

    /// The agents in the catalog that have no recorded key.
    pub fn agents_without_recorded_key(&self) -> Vec<String> {
        let agents = self.checks.values().filter(|check| check.id == SERF_HEALTH).map(|check| &check.node);
        agents.filter(|node| load(self, node).index == 0).cloned().collect()
    }
}

/// Returns the topics that signal a change to a node's record or revocation.
pub fn node_topics(node: &str) -> [Topic; 2] {
    [
        Topic::document(Collection::Authority, &node_document_id(node)),
        Topic::document(Collection::Revocation, &node.to_lowercase()),
    ]
}

/// Returns the operations that admit a node when its invitation is first used. The operations also lift any revocation
/// of the node.
pub fn admit_node_ops(state: &State, node: NodeKey<'_>, ca: &AgentCa) -> Vec<DocumentOp> {
    let is_revoked = state.is_revoked(node.node);
    let record = update_node_record_op(state, node.node, |record| {
        record.reinvited |= is_revoked;
        record.set_certificate(node.is_server, vec![node.key], ca);
    });
    record.into_iter().chain([lift_revocation_op(node.node)]).collect()
}

/// Returns the operations that allow new certificates for the name of an expelled client agent. The agent's earlier
/// certificates stay revoked.
pub fn readmit_node_ops(state: &State, node: &str) -> Vec<DocumentOp> {
    update_node_record_op(state, node, |record| record.reinvited = true)
        .into_iter()
        .chain([lift_revocation_op(node)])
        .collect()
}

/// Returns the operations that record the key of `node`. Write them before `ca` issues the certificate. The list is
/// often empty, for example if the key and the CA are unchanged.
///
/// # Errors
/// The node or its key is revoked, or the certificate that it wants to renew is no longer accepted.
pub fn certificate_issuance_ops(
    state: &State,
    node: NodeKey<'_>,
    ca: &AgentCa,
    grant: RequestCredential,
    now_ms: UnixMs,
) -> Result<Vec<DocumentOp>, CertificateRejection> {
    if state.is_revoked(node.node) {
        return Err(CertificateRejection::Revoked);
    }
    let VersionedRecord { content: DocumentBody { known: before, .. }, index } = load(state, node.node);
    let earlier = match grant {
        // A thief who has a revoked node's disk has both the node's key and the invitation that was redeemed for that
        // key. So also require the key to be among the node's recorded keys. Revoking a node deletes those.
        RequestCredential::Invitation if index > 0 && !before.keys.contains(&node.key) => {
            return Err(CertificateRejection::Revoked);
        }
        RequestCredential::Invitation | RequestCredential::Approval => None,
        RequestCredential::Renewal(CertificateToRenew { key, issuer }) => {
            let is_trusted = state.trusted_cas(now_ms).iter().any(|ca| Digest::of(&ca.der()) == issuer);
            let issuer = if is_trusted { CaTrustStatus::Trusted } else { CaTrustStatus::Withdrawn };
            state.check_node_key(NodeKey { key, ..node }, issuer).map(|()| Some(key))?
        }
        RequestCredential::Token if index == 0 => return Ok(Vec::new()),
        RequestCredential::Token => before.keys.last().copied(),
    };
    let keys = earlier.filter(|key| *key != node.key).into_iter().chain([node.key]).collect();
    let change = |record: &mut NodeKeys| record.set_certificate(node.is_server, keys, ca);
    // Make the write fail if the CA has been rotated since the checks above. The rotation may have withdrawn the CA of
    // the certificate that authorized this renewal.
    let collection = Collection::Authority;
    let id = SIGNING_CA_DOCUMENT_ID.to_owned();
    let same_ca = DocumentOp::Expect { index: state.document(collection, &id).index, collection, id };
    Ok(update_node_record_op(state, node.node, change).map(|op| vec![op, same_ca]).unwrap_or_default())
}

/// Returns the operation with which a server records its own key, or `None` if there is nothing to write.
pub fn record_server_key_op(state: &State, node: &str, key: Digest) -> Option<DocumentOp> {
    let ca = state.agent_ca().filter(|_| !state.is_expelled(node))?;
    update_node_record_op(state, node, |record| record.set_certificate(true, vec![key], &ca))
}

/// Returns the operation that marks a node as gone, so that it keeps no former CA in use. Returns `None` if the node
/// has no recorded key, or is marked already.
pub fn prune_node_op(state: &State, node: &str) -> Option<DocumentOp> {
    update_node_record_op(state, node, |record| record.pruned |= !record.keys.is_empty())
}

/// Returns the operations that revoke a node and delete its recorded keys. This keeps the node out of the cluster.
///
/// `has_ca_key` says whether the node still knows the private key of the current CA. To revoke a server, first pass
/// true, then replace the CA, and then call this again with false. The node stays recorded as a server in between. So
/// if the procedure is interrupted, the next attempt knows that it must still replace the CA.
pub fn expel_node_ops(state: &State, node: &str, has_ca_key: bool) -> Vec<DocumentOp> {
    let VersionedRecord { mut content, index } = load(state, node);
    content.known = NodeKeys { server: has_ca_key, ..NodeKeys::default() };
    vec![put_document_op(&node_document_id(node), &content, index), revoke_node_op(node)]
}

/// Why a server cannot be removed from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServerRemovalError {
    /// No voter would remain.
    #[error("no other server is a voter: add a server with `lictor invite -server` first")]
    OnlyServer,
    /// The remaining voters that are working are too few for a quorum.
    #[error("the remaining voters would have no quorum: start the failed servers, or remove them from Raft first")]
    NoQuorum,
}

/// Checks that Raft would still have a quorum after a server is revoked and removed.
///
/// `remaining_voters` has one element for each other voter. An element is true if that voter is alive and has a
/// recorded key. The key matters because revoking a server also withdraws the CA. After that, a voter's certificate is
/// accepted only if its key is recorded.
///
/// # Errors
/// See [`ServerRemovalError`].
pub fn check_quorum_after_removal(remaining_voters: &[bool]) -> Result<(), ServerRemovalError> {
    match remaining_voters.iter().filter(|works| **works).count() {
        _ if remaining_voters.is_empty() => Err(ServerRemovalError::OnlyServer),
        working if working <= remaining_voters.len() / 2 => Err(ServerRemovalError::NoQuorum),
        _ => Ok(()),
    }
}

fn node_document_id(node: &str) -> String {
    format!("{ID_PREFIX}{}", node.to_lowercase())
}

/// Returns a node's record. A missing record has no keys and the index zero.
fn load(state: &State, node: &str) -> VersionedRecord<NodeKeys> {
    match state.document(Collection::Authority, &node_document_id(node)).value {
        Some(found) => {
            VersionedRecord { content: DocumentBody::parse(&found.text).unwrap_or_default(), index: found.modify_index }
        }
        None => VersionedRecord { content: DocumentBody::default(), index: 0 },
    }
}

/// Returns the operation that changes a node's record, or `None` if `change` leaves the record unchanged.
fn update_node_record_op(state: &State, node: &str, change: impl FnOnce(&mut NodeKeys)) -> Option<DocumentOp> {
    let VersionedRecord { mut content, index } = load(state, node);
    let before = content.known.clone();
    change(&mut content.known);
    (content.known != before).then(|| put_document_op(&node_document_id(node), &content, index))
}
