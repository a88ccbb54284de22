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

use super::enrollment::{AgentCa, Record, SIGNING_CA_DOCUMENT_ID, revoke_node_op, unrevoke_node_op};
use super::rotation::put;
use crate::digest::Digest;
use crate::state::State;
use crate::state::catalog::SERF_HEALTH;
use crate::state::document::Content;
use crate::state::tables::{Collection, DocumentOp, UnixMs};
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
pub enum IssuerTrust {
    /// The current CA, or a former CA within its grace period.
    Trusted,
    /// Any other CA.
    Withdrawn,
}

/// Why a valid certificate is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateRejection {
    /// The node or this key was revoked.
    #[error("the node's certificate was revoked: invite the node again")]
    Revoked,
    /// The CA was withdrawn, and the key is not recorded.
    #[error("the certificate was issued by a CA that was withdrawn: invite the node again")]
    WithdrawnCa,
}

/// The verified certificate with which a node requests a renewal.
#[derive(Clone, Copy, Debug)]
pub struct EarlierCertificate {
    /// The digest of the `SubjectPublicKeyInfo`.
    pub key: Digest,
    /// The digest of the issuing CA's certificate.
    pub issuer: Digest,
}

/// The authorization of a certificate request.
#[derive(Clone, Copy, Debug)]
pub enum Grant {
    /// The node has redeemed an invitation with this key, now or in an earlier request.
    Invitation,
    /// The node has signed the request with the key of an earlier certificate.
    Renewal(EarlierCertificate),
    /// The node has an ACL token for `auto_encrypt`. The node can request a new certificate with the token at any time,
    /// so its key normally does not need to be recorded.
    Token,
    /// An operator has approved the node without an invitation. An approval does not lift a revocation.
    Approval,
}

impl Grant {
    /// The kind of credential, for the log.
    pub fn name(self) -> &'static str {
        match self {
            Grant::Invitation => "Invitation",
            Grant::Renewal(_) => "Certificate",
            Grant::Token => "AutoEncrypt",
            Grant::Approval => "Approval",
        }
    }
}

impl State {
    /// Decides whether a verified certificate is accepted. To learn when the result may change, watch [`node_topics`].
    ///
    /// # Errors
    /// See [`CertificateRejection`].
    pub fn check_node_key(&self, presented: NodeKey<'_>, issuer: IssuerTrust) -> Result<(), CertificateRejection> {
        let NodeKey { node, is_server, key } = presented;
        let record = load(self, node).content.known;
        // Reject a revoked server only if it is also expelled, because version 0.7 could store a revocation for the
        // name of a server that kept working.
        if self.is_expelled(node) || !is_server && self.is_revoked(node) {
            return Err(CertificateRejection::Revoked);
        }
        match issuer {
            _ if record.server == is_server && record.keys.contains(&key) => Ok(()),
            IssuerTrust::Withdrawn => Err(CertificateRejection::WithdrawnCa),
            // A reinvited client must present its recorded key. Servers are exempt, because a server records its own
            // key, and revoking a server withdraws the CA that issued the revoked certificate.
            IssuerTrust::Trusted if record.reinvited && !is_server => Err(CertificateRejection::Revoked),
            IssuerTrust::Trusted => Ok(()),
        }
    }

    /// Whether the servers keep a node out of Raft, the gossip pool and the catalog.
    pub fn is_expelled(&self, node: &str) -> bool {
        self.is_revoked(node) && {
            let record = load(self, node);
            record.index > 0 && record.content.known.keys.is_empty()
        }
    }

    /// The lowercase names for which [`State::is_expelled`] is true. To learn of changes, watch the `documents` topic
    /// of [`Collection::Revocation`].
    pub fn expelled_nodes(&self) -> BTreeSet<String> {
        let revoked = self.documents_with_id_prefix(Collection::Revocation, "").map(|(node, _)| node);
        revoked.filter(|node| self.is_expelled(node)).map(str::to_owned).collect()
    }

    /// Whether a node is recorded as a server; `None` if the node has no record.
    pub fn is_recorded_as_server(&self, node: &str) -> Option<bool> {
        let record = load(self, node);
        (record.index > 0).then_some(record.content.known.server)
    }

    /// The nodes whose latest certificate comes from this CA.
    pub fn nodes_with_certificate_from(&self, ca: &AgentCa) -> Vec<String> {
        let fingerprint = ca.fingerprint();
        let is_from_ca = |text: &str| Content::<NodeKeys>::parse(text).is_ok_and(|found| found.known.ca == fingerprint);
        let records = self.documents_with_id_prefix(Collection::Authority, ID_PREFIX);
        records.filter(|(_, document)| is_from_ca(&document.text)).map(|(node, _)| node.to_owned()).collect()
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
        Topic::document(Collection::Authority, &id_of(node)),
        Topic::document(Collection::Revocation, &node.to_lowercase()),
    ]
}

/// Returns the operations that admit a node when its invitation is first used. The operations also lift any revocation
/// of the node.
pub fn admit_invited_node(state: &State, node: NodeKey<'_>, ca: &AgentCa) -> Vec<DocumentOp> {
    let is_revoked = state.is_revoked(node.node);
    let record = update(state, node.node, |record| {
        record.reinvited |= is_revoked;
        (record.server, record.keys, record.ca) = (node.is_server, vec![node.key], ca.fingerprint());
    });
    record.into_iter().chain([unrevoke_node_op(node.node)]).collect()
}

/// Returns the operations that allow new certificates for the name of an expelled client agent. The agent's earlier
/// certificates stay revoked.
pub fn readmit_node(state: &State, node: &str) -> Vec<DocumentOp> {
    update(state, node, |record| record.reinvited = true).into_iter().chain([unrevoke_node_op(node)]).collect()
}

/// Returns the operations that must be written before `ca` issues a certificate to `node`; often none.
///
/// # Errors
/// The node or its earlier certificate is not accepted.
pub fn certificate_issuance_ops(
    state: &State,
    node: NodeKey<'_>,
    ca: &AgentCa,
    grant: Grant,
    now_ms: UnixMs,
) -> Result<Vec<DocumentOp>, CertificateRejection> {
    if state.is_revoked(node.node) {
        return Err(CertificateRejection::Revoked);
    }
    let Record { content: Content { known: before, .. }, index } = load(state, node.node);
    let earlier = match grant {
        // Reject a key that is not in the node's record. The invitation alone is not sufficient, because a disk stolen
        // from a revoked node contains both the used invitation and the key that redeemed it.
        Grant::Invitation if index > 0 && !before.keys.contains(&node.key) => {
            return Err(CertificateRejection::Revoked);
        }
        Grant::Invitation | Grant::Approval => None,
        Grant::Renewal(EarlierCertificate { key, issuer }) => {
            let is_trusted = state.trusted_cas(now_ms).iter().any(|ca| Digest::of(&ca.der()) == issuer);
            let issuer = if is_trusted { IssuerTrust::Trusted } else { IssuerTrust::Withdrawn };
            state.check_node_key(NodeKey { key, ..node }, issuer).map(|()| Some(key))?
        }
        Grant::Token if index == 0 => return Ok(Vec::new()),
        Grant::Token => before.keys.last().copied(),
    };
    let keys = earlier.filter(|key| *key != node.key).into_iter().chain([node.key]).collect();
    let change = |record: &mut NodeKeys| {
        (record.server, record.keys, record.ca) = (node.is_server, keys, ca.fingerprint());
    };
    // Make the write fail if the signing CA has changed since this request was checked, because a rotation may withdraw
    // the CA that issued the node's earlier certificate.
    let (collection, id) = (Collection::Authority, SIGNING_CA_DOCUMENT_ID.to_owned());
    let same_ca = DocumentOp::Expect { index: state.document(collection, &id).index, collection, id };
    Ok(update(state, node.node, change).map(|op| vec![op, same_ca]).unwrap_or_default())
}

/// Returns the operation with which a server records its own key, or `None` if there is nothing to write.
pub fn record_own_key(state: &State, node: &str, key: Digest) -> Option<DocumentOp> {
    let ca = state.agent_ca().filter(|_| !state.is_expelled(node))?;
    update(state, node, |record| (record.server, record.keys, record.ca) = (true, vec![key], ca.fingerprint()))
}

/// Returns the operations that revoke and expel a node. If `has_ca_key` is true, the node stays recorded as a server.
/// This allows the revocation to be repeated if it is interrupted before the CA has been replaced.
pub fn expel_node(state: &State, node: &str, has_ca_key: bool) -> Vec<DocumentOp> {
    let Record { mut content, index } = load(state, node);
    content.known = NodeKeys { server: has_ca_key, ..NodeKeys::default() };
    vec![put(&id_of(node), &content, index), revoke_node_op(node)]
}

/// Why a server cannot be removed from the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuorumError {
    /// No voter would remain.
    #[error("no other server is a voter: add a server with `lictor invite -server` first")]
    OnlyServer,
    /// The remaining voters that are working are too few for a quorum.
    #[error("the remaining voters would have no quorum: start the failed servers, or remove them from Raft first")]
    NoQuorum,
}

/// Checks that the remaining voters have a quorum. `remaining_voters` has one element per voter. An element is true if
/// that voter is alive and has a recorded key.
///
/// # Errors
/// See [`QuorumError`].
pub fn check_quorum(remaining_voters: &[bool]) -> Result<(), QuorumError> {
    match remaining_voters.iter().filter(|works| **works).count() {
        _ if remaining_voters.is_empty() => Err(QuorumError::OnlyServer),
        working if working <= remaining_voters.len() / 2 => Err(QuorumError::NoQuorum),
        _ => Ok(()),
    }
}

fn id_of(node: &str) -> String {
    format!("{ID_PREFIX}{}", node.to_lowercase())
}

/// Returns a node's record. A missing record has no keys and the index zero.
fn load(state: &State, node: &str) -> Record<NodeKeys> {
    match state.document(Collection::Authority, &id_of(node)).value {
        Some(found) => Record { content: Content::parse(&found.text).unwrap_or_default(), index: found.modify_index },
        None => Record { content: Content::default(), index: 0 },
    }
}

/// Returns the operation that changes a node's record, or `None` if `change` leaves the record unchanged.
fn update(state: &State, node: &str, change: impl FnOnce(&mut NodeKeys)) -> Option<DocumentOp> {
    let Record { mut content, index } = load(state, node);
    let before = content.known.clone();
    change(&mut content.known);
    (content.known != before).then(|| put(&id_of(node), &content, index))
}
