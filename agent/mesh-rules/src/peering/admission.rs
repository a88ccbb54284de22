//! Decides whether a cluster is accepted as a peer, and which data is stored about that cluster.

use agent_core::digest::Digest;
use agent_core::state::State;
use agent_core::state::document::DocumentBody;
use agent_core::state::tables::DocumentOp;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::{DisconnectReason, Peer, PeerHandshake, PeerInfo, StoredPeering, put_peering_op};
use crate::authority::MeshCaRecords;
use crate::peering::PeeringRecords;

/// Why a cluster is not accepted as a peer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    /// The peering is assumed to have been deleted, because no peering has the ID that the other cluster sent.
    #[error("{}", DisconnectReason::Deleted.to_wire())]
    Deleted,
    /// The presented secret does not match the secret of the current peering token.
    #[error("the peering token was used already or replaced by a newer one: generate a new token")]
    InvalidSecret,
    /// The cluster claims a trust domain that this cluster or another peer already uses.
    #[error("the trust domain {0} is already used by this cluster or another peer")]
    TrustDomainInUse(String),
}

/// The result of accepting a cluster as a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAdmission {
    /// The local name of the peer.
    pub name: String,
    /// The write that must succeed before the peer is accepted; `None` if the stored peering is up to date.
    pub change: Option<DocumentOp>,
}

impl StoredPeering {
    /// Returns the write that replaces the stored peer record. `now` is the new record, not a time. Returns `None` if
    /// the record is unchanged.
    fn update_op(&self, now: Peer) -> Option<DocumentOp> {
        let is_news = now != self.content.known;
        let content = DocumentBody { known: now, others: self.content.others.clone() };
        is_news.then(|| put_peering_op(&self.name, &content, self.modify_index))
    }
}

/// Reads the records that decide which peer may connect from the [`State`].
pub trait PeerAdmissionRules {
    /// Accepts a cluster that presents an unused token, or that has already redeemed a token. `who` is the cluster's
    /// handshake message, which contains a CA certificate. The caller must have authenticated the cluster's server
    /// against that CA.
    ///
    /// # Errors
    /// The peering does not exist, the token is invalid, or the trust domain is in use.
    fn admit_peer(&self, who: &PeerHandshake) -> Result<PeerAdmission, AdmissionError>;

    /// Validates a peer's description of itself. Trust domains must be unique, or one cluster could impersonate the
    /// services of another.
    ///
    /// # Errors
    /// Another cluster has that trust domain.
    fn validate_peer_info(&self, name: &str, about: PeerInfo) -> Result<Peer, AdmissionError>;

    /// Returns the write that stores a peer's description of itself; `None` if the description has not changed.
    ///
    /// # Errors
    /// Another cluster already uses the trust domain. See [`State::validate_peer_info`].
    fn peer_info_update_op(&self, name: &str, about: PeerInfo) -> Result<Option<DocumentOp>, AdmissionError>;
}

impl PeerAdmissionRules for State {
    fn admit_peer(&self, who: &PeerHandshake) -> Result<PeerAdmission, AdmissionError> {
        let peer =
            self.peers().into_iter().find(|peer| peer.content.known.id == who.to).ok_or(AdmissionError::Deleted)?;
        let known = &peer.content.known;
        let authority = STANDARD.encode(&who.authority);
        let comes_again = known.authority == authority && known.peer_id == who.from;
        let has_secret = known.secret == Some(Digest::of(who.secret.as_bytes()));
        if !comes_again && !has_secret {
            return Err(AdmissionError::InvalidSecret);
        }
        let Peer { datacenter, trust_domain, .. } = self.validate_peer_info(&peer.name, who.about.clone())?;
        let now = Peer {
            peer_id: who.from.clone(),
            authority,
            server_name: who.server_name.clone(),
            // No addresses are needed, because the peer dials this cluster.
            addresses: Vec::new(),
            datacenter,
            trust_domain,
            secret: known.secret.filter(|_| !has_secret),
            ..known.clone()
        };
        let change = peer.update_op(now);
        Ok(PeerAdmission { name: peer.name, change })
    }

    fn validate_peer_info(&self, name: &str, about: PeerInfo) -> Result<Peer, AdmissionError> {
        let PeerInfo { datacenter, trust_domain } = about;
        let is_ours = self
            .stored_mesh_ca()
            .is_some_and(|ours| ours.content.known.trust_domain.eq_ignore_ascii_case(&trust_domain));
        let is_its = |peer: &StoredPeering| {
            peer.name != name && peer.content.known.trust_domain.eq_ignore_ascii_case(&trust_domain)
        };
        if !trust_domain.is_empty() && (is_ours || self.peers().iter().any(is_its)) {
            return Err(AdmissionError::TrustDomainInUse(trust_domain));
        }
        Ok(Peer { datacenter, trust_domain, ..Peer::default() })
    }

    fn peer_info_update_op(&self, name: &str, about: PeerInfo) -> Result<Option<DocumentOp>, AdmissionError> {
        let Some(peer) = self.peer(name) else { return Ok(None) };
        let Peer { datacenter, trust_domain, .. } = self.validate_peer_info(name, about)?;
        Ok(peer.update_op(Peer { datacenter, trust_domain, ..peer.content.known.clone() }))
    }
}

#[cfg(test)]
mod tests {
    use agent_core::state::{Command, Proposal, apply};

    use super::*;

    fn write(state: &mut State, change: DocumentOp) {
        let index = state.index + 1;
        let command = Command::Documents(vec![change]);
        apply(state, index, &Proposal { id: index.into(), now_ms: 1, command });
    }

    fn store_peering(state: &mut State, name: &str, known: Peer) {
        let index = state.peer(name).map_or(0, |peer| peer.modify_index);
        write(state, put_peering_op(name, &DocumentBody::new(known), index));
    }

    fn peer_info(trust_domain: &str) -> PeerInfo {
        PeerInfo { datacenter: "dc1".to_owned(), trust_domain: trust_domain.to_owned() }
    }

    fn handshake_with(secret: &str, authority: &[u8]) -> PeerHandshake {
        PeerHandshake {
            to: "id of east".to_owned(),
            from: "id of us".to_owned(),
            secret: secret.to_owned(),
            authority: authority.to_owned(),
            server_name: "server.dc1.consul".to_owned(),
            about: peer_info("east.consul"),
        }
    }

    /// Returns a state with an unused token for `east`.
    fn state_with_unused_token() -> State {
        let mut state = State::default();
        let secret = Some(Digest::of(b"secret"));
        store_peering(&mut state, "east", Peer { id: "id of east".to_owned(), secret, ..Peer::default() });
        state
    }

    #[test]
    fn a_peering_token_can_be_redeemed_by_only_one_cluster() {
        let mut state = state_with_unused_token();
        let refused = |state: &State, who| state.admit_peer(&who).expect_err("a rejection").to_string();
        assert!(refused(&state, handshake_with("guess", b"a")).contains("generate a new token"));
        assert!(refused(&state, handshake_with("", b"")).contains("generate a new token"), "nobody has come yet");

        let admitted = state.admit_peer(&handshake_with("secret", b"a")).expect("it has the secret");
        assert_eq!(admitted.name, "east");
        write(&mut state, admitted.change.expect("it is new"));
        let known = state.peer("east").expect("it is kept").content.known;
        assert_eq!((known.trust_domain.as_str(), known.secret), ("east.consul", None));

        assert!(refused(&state, handshake_with("secret", b"b")).contains("used already"));
        let again = PeerAdmission { name: "east".to_owned(), change: None };
        assert_eq!(state.admit_peer(&handshake_with("", b"a")), Ok(again), "nothing is new");
        write(&mut state, super::super::delete_peering_op("east"));
        assert_eq!(refused(&state, handshake_with("", b"a")), DisconnectReason::Deleted.to_wire());
    }

    #[test]
    fn redeeming_a_regenerated_peering_token_replaces_the_existing_peer() {
        let mut state = state_with_unused_token();
        let first = state.admit_peer(&handshake_with("secret", b"a")).expect("it has the secret");
        write(&mut state, first.change.expect("it is new"));
        let known = state.peer("east").expect("it is kept").content.known;
        store_peering(&mut state, "east", Peer { secret: Some(Digest::of(b"newer")), ..known });

        assert_eq!(state.admit_peer(&handshake_with("", b"a")).expect("it is the peer").change, None);
        let other = state.admit_peer(&handshake_with("newer", b"b")).expect("it has the secret");
        write(&mut state, other.change.expect("it is another cluster"));
        assert!(state.admit_peer(&handshake_with("", b"a")).is_err(), "another has its place");
    }

    #[test]
    fn a_peer_cannot_claim_another_peers_trust_domain() {
        let mut state = state_with_unused_token();
        store_peering(&mut state, "west", Peer { trust_domain: "east.consul".to_owned(), ..Peer::default() });
        assert!(
            state
                .admit_peer(&handshake_with("secret", b"a"))
                .expect_err("west has it")
                .to_string()
                .contains("east.consul")
        );
        assert!(state.peer_info_update_op("east", peer_info("east.consul")).is_err());
        assert_eq!(
            state.peer_info_update_op("west", peer_info("east.consul")).map(|change| change.is_some()),
            Ok(true),
            "its datacenter is news"
        );
        assert_eq!(state.peer_info_update_op("unknown", peer_info("")), Ok(None));
        for name in ["east", "west"] {
            assert!(state.validate_peer_info(name, peer_info("")).is_ok(), "{name} has no mesh");
        }
    }
}
