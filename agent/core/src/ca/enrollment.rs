//! Decides which agents get a certificate from the built-in CA. An invitation can be used once. A certificate can be
//! renewed until its node is revoked.
//!
//! Defines the records for CAs, invitations and revocations. Generates no keys and signs nothing.

mod datacenters;
mod names;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use datacenters::{
    AdmissionError, DatacenterApplicant, DatacenterCa, admit_datacenter, trust_datacenter, trust_inviter,
};
pub use names::{AlternativeNames, check_node_name};

use crate::peering::PEER_PREFIX;
use crate::plugin::digest::Digest;
use crate::state::State;
use crate::state::document::Content;
use crate::state::tables::{Collection, Document, DocumentOp, Index, UnixMs};

/// The id of the authority that signs. There is one; others would be those before it.
pub const AUTHORITY_ID: &str = "current";

/// How the ids of other data centres' authorities begin.
const SITE_PREFIX: &str = "site/";

/// How long an invitation is remembered after its end, so that whoever comes late learns why it is refused.
pub(crate) const REMEMBERED_MS: u64 = 7 * 24 * 3600 * 1000;

/// An authority and its key, both as PEM.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct AgentCa {
    /// The certificate that all agents trust.
    pub certificate: String,
    /// Whoever has it can make certificates. It is where the servers' state is.
    pub private_key: String,
}

/// What the servers know of an invitation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct StoredInvitation {
    /// Of the secret in it.
    pub secret: Digest,
    /// Whether it makes a server.
    pub server: bool,
    /// Whether it is for another data centre, and makes no member of this one.
    #[serde(default)]
    pub site: bool,
    /// Until when it is good.
    pub until_ms: UnixMs,
    /// The key of the agent that has used it. That one may ask again, for it may not have heard the answer.
    #[serde(default)]
    pub used_by: Option<Digest>,
    /// The node that it was used for. A repeated request must name the same one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used_for: Option<String>,
}

/// Why there is no certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// Nobody was invited by it, or that is long ago.
    Unknown,
    /// The secret is another one.
    WrongSecret,
    /// Another agent came with it.
    Used,
    /// It came too late.
    Late,
    /// It is for a server, and a client came with it; or the other way round.
    Role {
        /// Whether it is for a server.
        server: bool,
    },
    /// The node may not come back by itself.
    Revoked,
    /// It is for another data centre, and an agent came with it; or the other way round.
    Guest {
        /// Whether it is for a data centre.
        site: bool,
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
            Refusal::Revoked => "the node's certificate was revoked: invite the node again",
            Refusal::Guest { site: true } => {
                "the invitation is for WAN federation: pass it to the joining datacenter's servers with -retry-join-wan"
            }
            Refusal::Guest { site: false } => {
                "the invitation is for a single agent, not for WAN federation: invite a datacenter with \
                 `lictor invite -wan`"
            }
        })
    }
}

impl StoredInvitation {
    /// Looks whether an agent with this key may come, and what is known of the invitation then. `None`: nothing new.
    ///
    /// # Errors
    /// Why it may not.
    pub fn redeem(
        &self,
        secret: &[u8],
        (node, key): (&str, Digest),
        is_server: bool,
        now_ms: UnixMs,
    ) -> Result<Option<StoredInvitation>, Refusal> {
        if self.site {
            return Err(Refusal::Guest { site: true });
        }
        if self.server != is_server && self.secret == Digest::of(secret) {
            return Err(Refusal::Role { server: self.server });
        }
        match self.redeem_by(secret, key, now_ms)? {
            Some(used) => Ok(Some(StoredInvitation { used_for: Some(node.to_owned()), ..used })),
            None if self.used_for.as_deref() == Some(node) => Ok(None),
            None => Err(Refusal::Used),
        }
    }

    /// The same for a data centre with this authority. All of its servers may come with the invitation.
    ///
    /// # Errors
    /// Why it may not.
    pub fn redeem_for_datacenter(
        &self,
        secret: &[u8],
        authority: Digest,
        now_ms: UnixMs,
    ) -> Result<Option<StoredInvitation>, Refusal> {
        if !self.site {
            return Err(Refusal::Guest { site: false });
        }
        self.redeem_by(secret, authority, now_ms)
    }

    fn redeem_by(&self, secret: &[u8], key: Digest, now_ms: UnixMs) -> Result<Option<StoredInvitation>, Refusal> {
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

/// A typed record with the index to change it at.
#[derive(Clone, Debug, PartialEq)]
pub struct Record<T> {
    /// What it says, with what later versions added.
    pub content: Content<T>,
    /// For a change that nothing else gets between.
    pub index: Index,
}

impl State {
    /// The authority of this data centre, once one was needed.
    pub fn authority(&self) -> Option<AgentCa> {
        let document = self.document(Collection::Authority, AUTHORITY_ID).value?;
        Content::parse(&document.text).ok().map(|content| content.known)
    }

    /// An invitation.
    pub fn invitation(&self, id: u64) -> Option<Record<StoredInvitation>> {
        let document = self.document(Collection::Invitation, &invitation_id(id)).value?;
        Some(Record { content: Content::parse(&document.text).ok()?, index: document.modify_index })
    }

    /// The invitations for agents and equal datacenters, with their IDs in hexadecimal.
    pub fn invitations(&self) -> impl Iterator<Item = (&str, StoredInvitation)> {
        let documents = self.documents_below(Collection::Invitation, "");
        documents.filter_map(|(id, document)| Some((id, Content::parse(&document.text).ok()?.known)))
    }

    /// The authorities of other data centres, by the name of each, as DER in base 64.
    pub fn datacenter_cas(&self) -> BTreeMap<String, String> {
        let of_wan_server = |document: &Arc<Document>| {
            let datacenter = document.id.strip_prefix(SITE_PREFIX)?.to_owned();
            let site: Content<DatacenterCa> = Content::parse(&document.text).ok()?;
            Some((datacenter, site.known.authority))
        };
        self.document_list(Collection::Authority).value.iter().filter_map(of_wan_server).collect()
    }

    /// Whether there are other data centres or peers, or such that were invited and may still come.
    pub fn has_remote_clusters(&self, now_ms: UnixMs) -> bool {
        let is_for_site = |document: &Arc<Document>| {
            Content::<StoredInvitation>::parse(&document.text)
                .is_ok_and(|found| found.known.site && found.known.until_ms > now_ms)
        };
        let is_others =
            |document: &Arc<Document>| [SITE_PREFIX, PEER_PREFIX].iter().any(|prefix| document.id.starts_with(prefix));
        self.is_hub()
            || self.hubs().next().is_some()
            || self.document_list(Collection::Authority).value.iter().any(is_others)
            || self.document_list(Collection::Invitation).value.iter().any(is_for_site)
    }

    /// Whether a node gets no certificate before it is invited again.
    pub fn is_revoked(&self, node: &str) -> bool {
        self.document(Collection::Revocation, &node.to_lowercase()).value.is_some()
    }
}

fn invitation_id(id: u64) -> String {
    format!("{id:016x}")
}

fn text<T: Serialize>(content: &Content<T>) -> Arc<str> {
    content.text().expect("a struct is an object")
}

/// Makes this the authority, unless there is one.
pub fn found(authority: AgentCa) -> DocumentOp {
    let document = Document::new(Collection::Authority, AUTHORITY_ID, text(&Content::new(authority)));
    DocumentOp::Put { document: Box::new(document), cas: Some(0) }
}

/// Deletes the CA of another datacenter.
pub fn distrust_datacenter(datacenter: &str) -> DocumentOp {
    DocumentOp::Delete { collection: Collection::Authority, id: format!("{SITE_PREFIX}{datacenter}"), cas: None }
}

/// Writes an invitation down; one that is changed has the index it was read at.
pub fn invite(id: u64, invited: &Content<StoredInvitation>, index: Index) -> DocumentOp {
    let mut document = Document::new(Collection::Invitation, &invitation_id(id), text(invited));
    document.expires_ms = invited.known.until_ms.saturating_add(REMEMBERED_MS);
    DocumentOp::Put { document: Box::new(document), cas: Some(index) }
}

/// Gives a node no certificate any more.
pub fn revoke(node: &str) -> DocumentOp {
    let document = Document::new(Collection::Revocation, &node.to_lowercase(), "{}".into());
    DocumentOp::Put { document: Box::new(document), cas: None }
}

/// Forgets that it was revoked.
pub fn readmit(node: &str) -> DocumentOp {
    DocumentOp::Delete { collection: Collection::Revocation, id: node.to_lowercase(), cas: None }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &[u8] = b"secret";

    fn invited() -> StoredInvitation {
        StoredInvitation {
            secret: Digest::of(SECRET),
            server: false,
            site: false,
            until_ms: 1000,
            used_by: None,
            used_for: None,
        }
    }

    #[test]
    fn an_invitation_is_good_for_one_agent_and_for_a_while() {
        let (ours, other) = (("n1", Digest::of(b"our key")), ("n1", Digest::of(b"another key")));
        let used = invited().redeem(SECRET, ours, false, 1000).unwrap().expect("it is used now");
        assert_eq!(invited().redeem(b"another", ours, false, 1000), Err(Refusal::WrongSecret));
        assert_eq!(invited().redeem(SECRET, ours, false, 1001), Err(Refusal::Late));
        assert_eq!(invited().redeem(SECRET, ours, true, 1000), Err(Refusal::Role { server: false }));
        assert_eq!(used.redeem(SECRET, other, false, 1000), Err(Refusal::Used));
        assert_eq!(used.redeem(SECRET, ("n2", ours.1), false, 1000), Err(Refusal::Used));
        // Whoever did not hear the answer asks again, and may be slow.
        assert_eq!(used.redeem(SECRET, ours, false, 9000), Ok(None));
    }

    #[test]
    fn an_invitation_for_a_data_centre_is_good_for_all_of_its_servers_and_no_agent() {
        let (theirs, other) = (Digest::of(b"their authority"), Digest::of(b"another authority"));
        let for_site = StoredInvitation { site: true, ..invited() };
        let used = for_site.redeem_for_datacenter(SECRET, theirs, 1000).unwrap().expect("it is used now");
        assert_eq!(used.redeem_for_datacenter(SECRET, theirs, 9000), Ok(None));
        assert_eq!(used.redeem_for_datacenter(SECRET, other, 1000), Err(Refusal::Used));
        assert_eq!(for_site.redeem(SECRET, ("n1", theirs), false, 1000), Err(Refusal::Guest { site: true }));
        assert_eq!(invited().redeem_for_datacenter(SECRET, theirs, 1000), Err(Refusal::Guest { site: false }));
    }
}
