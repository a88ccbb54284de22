//! A server's copy of the records that identify its site: the CAs, the revocations and the hubs.
//!
//! The copy is the server's key for the hub while Raft does not work. A repair also writes it into the new cluster, so
//! that the hub and the site's agents recognize that cluster, and no revoked agent returns.

use agent_core::ca::enrollment::{AgentCa, store_initial_ca_op};
use agent_core::ca::invitation::Invitation;
use agent_core::digest::Digest;
use agent_core::state::tables::{Collection, Document, DocumentOp, Index};
use agent_core::state::{Command, Proposal, State, apply};
use agent_core::watch::Topic;
use agent_fleet_records::hub::{HubRecords, join_hub_op};
use serde::{Deserialize, Serialize};

/// The copied documents, by collection and ID prefix.
const COPIED: [(Collection, &str); 4] = [
    (Collection::Authority, ""),
    (Collection::Revocation, ""),
    (Collection::Site, "hub/"),
    (Collection::Site, PROOFS_ID),
];

/// The document that lists the proofs of replaced clusters, so that every later server of the site publishes them.
const PROOFS_ID: &str = "retired-clusters";

/// The proofs must fit into a gossip tag.
const PROOFS_MAX: usize = 3;

/// How a server comes by its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterOrigin {
    /// The server is a member.
    #[default]
    Member,
    /// The server has lost its identity, and has generated a new CA that the hub must admit.
    NewDevice,
    /// The server waits for the site's leader, and must not bootstrap a cluster.
    Rejoining,
}

/// The identity of a site. It holds the CA's key, so it does not implement `Debug`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SiteIdentity {
    /// The server's cluster, or zero.
    pub cluster: u128,
    /// How the server comes by its cluster.
    pub origin: ClusterOrigin,

    /// The index of the state that `documents` are from.
    index: Index,
    documents: Vec<Document>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RetiredClusters {
    proofs: Vec<String>,
}

fn copied_documents(state: &State) -> Vec<Document> {
    let all = COPIED.into_iter().flat_map(|(collection, prefix)| state.documents_with_id_prefix(collection, prefix));
    all.map(|(_, document)| Document { create_index: 0, modify_index: 0, ..Document::clone(document) }).collect()
}

fn write(state: &mut State, op: DocumentOp) {
    apply(state, state.index + 1, &Proposal { id: 0, now_ms: 0, command: Command::Documents(vec![op]) });
}

/// Removes a server that a repair leaves behind from the catalog, where it would keep the site failing.
pub fn deregister_lost_server(state: &mut State, node: &str) {
    let command = Command::Deregister { node: node.to_owned(), service_id: None, check_id: None };
    apply(state, state.index + 1, &Proposal { id: 0, now_ms: 0, command });
}

impl SiteIdentity {
    /// The topics that signal a change of the identity.
    pub fn topics() -> [Topic; 4] {
        COPIED.map(|(collection, _)| Topic::documents(collection))
    }

    /// The identity of a device that has only its configuration.
    pub fn for_new_device(ca: AgentCa, invitation: &Invitation) -> SiteIdentity {
        let mut state = State::default();
        let ops = join_hub_op(&state, &invitation.without_secret(), false).into_iter().chain([store_initial_ca_op(ca)]);
        ops.for_each(|op| write(&mut state, op));
        SiteIdentity {
            origin: ClusterOrigin::NewDevice,
            documents: copied_documents(&state),
            index: Index::MAX,
            ..SiteIdentity::default()
        }
    }

    /// Returns the identity in `state`, if it is newer and differs. A server that replays its log sees older states.
    pub fn updated_from(&self, state: &State, cluster: u128) -> Option<SiteIdentity> {
        let documents = copied_documents(state);
        let is_new = cluster != self.cluster
            || self.origin != ClusterOrigin::Member
            || state.index >= self.index && documents != self.documents;

        is_new.then_some(SiteIdentity { cluster, origin: ClusterOrigin::Member, index: state.index, documents })
    }

    /// Writes the identity into `state`, unless that state is at least as new.
    pub fn restore_into(&self, state: &mut State) {
        if state.index >= self.index {
            return;
        }
        for Document { collection, id, .. } in copied_documents(state) {
            write(state, DocumentOp::Delete { collection, id, cas: None });
        }
        for document in &self.documents {
            write(state, DocumentOp::Put { document: Box::new(document.clone()), cas: None });
        }
    }

    /// A state that holds only the identity.
    pub fn to_state(&self) -> State {
        let mut state = State::default();
        self.restore_into(&mut state);
        state
    }

    /// A value that only the servers of this cluster can compute. A repaired server publishes it to stop the others.
    /// Client agents can send gossip too, so the cluster ID alone would not do.
    pub fn retirement_proof(&self) -> Option<String> {
        let state = self.to_state();
        let secret = state.agent_ca().map(|ca| ca.private_key).or_else(|| Some(state.hubs().next()?.1.ticket))?;
        let proof = Digest::of(format!("retired {:x} {secret}", self.cluster).as_bytes()).hex();
        (self.origin == ClusterOrigin::Member && !secret.is_empty()).then(|| proof[..16].to_owned())
    }

    /// The [`SiteIdentity::retirement_proof`] of the last clusters that repairs have replaced.
    pub fn retired_proofs(&self) -> Vec<String> {
        let document = self.documents.iter().find(|it| it.collection == Collection::Site && it.id == PROOFS_ID);
        document
            .and_then(|it| serde_json::from_str::<RetiredClusters>(&it.text).ok())
            .map(|it| it.proofs)
            .unwrap_or_default()
    }

    /// Records in `state` that the new cluster `cluster` replaces this one, and returns the new identity.
    pub fn start_cluster(&self, state: &mut State, cluster: u128) -> SiteIdentity {
        let proofs =
            self.retirement_proof().filter(|_| cluster != self.cluster).into_iter().chain(self.retired_proofs());
        let text = serde_json::to_string(&RetiredClusters { proofs: proofs.take(PROOFS_MAX).collect() })
            .expect("strings can be serialized");
        write(
            state,
            DocumentOp::Put { document: Box::new(Document::new(Collection::Site, PROOFS_ID, text.into())), cas: None },
        );
        SiteIdentity { cluster, origin: ClusterOrigin::Member, index: state.index, documents: copied_documents(state) }
    }
}
