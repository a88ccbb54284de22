//! Decides whether a revocation would have an effect, and tracks the replacement of the gossip key that follows it.
//!
//! The write that revokes a node also requests a new gossip key. The leader performs the rotation, so a rotation
//! outlives the request, and two never run at once. The state holds only fingerprints of keys.

use agent_gossip::Key;
use serde::{Deserialize, Serialize};

use crate::acl::node_token::nodes_with_tokens;
use crate::digest::Digest;
use crate::state::State;
use crate::state::catalog::SERF_HEALTH;
use crate::state::document::DocumentBody;
use crate::state::tables::{Collection, Document, DocumentOp};
use crate::watch::Topic;

const KEY_ROTATIONS_ID: &str = "gossip-key-rotations";

/// How many replaced keys are remembered.
const FORMER_KEYS_MAX: usize = 64;

/// Why a revocation would not keep a node out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RevocationError {
    /// The name is probably mistyped.
    #[error(
        "no agent named {0:?} is known: run `lictor members` to list the agents, or pass -force (?force) for an \
         auto_encrypt client that is no longer listed"
    )]
    UnknownNode(String),
    /// These servers accept agents without a certificate.
    #[error(
        "a revoked node could connect without a certificate: set tls.internal_rpc.verify_incoming = true on {}, run \
         `lictor reload` there, and repeat the command",
        .0.join(", ")
    )]
    NotVerified(Vec<String>),
    /// The node's certificate is not from the built-in CA.
    #[error(
        "lictor cannot revoke a certificate of your own CA: install a new CA in ca_file, and then rotate the gossip \
         key with `lictor keyring`"
    )]
    CertificateFiles,
    /// Any host can obtain a certificate.
    #[error(
        "a revoked node could get a certificate under another name, because auto_encrypt.allow_tls needs no token: \
         enable ACLs with acl.default_policy = \"deny\", or remove auto_encrypt.allow_tls, and repeat the command"
    )]
    OpenAutoEncrypt,
}

/// The settings that decide whether the servers enforce a revocation.
#[derive(Clone, Debug, Default)]
pub struct Enforcement {
    /// The names of the servers that do not set `verify_incoming`.
    pub servers_without_verification: Vec<String>,
    /// Whether the servers use certificate files.
    pub uses_certificate_files: bool,
    /// Whether `auto_encrypt.allow_tls` is set.
    pub allows_auto_encrypt: bool,
    /// Whether ACLs deny a request without a token.
    pub denies_by_default: bool,
}

impl Enforcement {
    /// Checks that revoking `node` keeps it out.
    ///
    /// # Errors
    /// The node could still connect.
    pub fn check(self, state: &State, node: &str) -> Result<(), RevocationError> {
        if !self.servers_without_verification.is_empty() {
            return Err(RevocationError::NotVerified(self.servers_without_verification));
        }
        if self.allows_auto_encrypt && !self.denies_by_default {
            return Err(RevocationError::OpenAutoEncrypt);
        }
        if self.uses_certificate_files && !self.allows_auto_encrypt && state.node_record_index(node).is_none() {
            return Err(RevocationError::CertificateFiles);
        }
        Ok(())
    }
}

/// Whether the state shows that an agent with this name has been part of the datacenter.
pub fn is_known_agent(state: &State, node: &str) -> bool {
    state.node_record_index(node).is_some()
        || state.is_revoked(node)
        || state.checks.find(node, SERF_HEALTH).is_some()
        || nodes_with_tokens(state).contains(&node.to_ascii_lowercase())
}

/// The rotations of the gossip key that revocations have requested.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct KeyRotations {
    /// The number of requests.
    pub requested: u64,
    /// The number of requests that preceded the start of the last complete rotation.
    pub completed: u64,
    /// The digests of the fingerprints of the replaced keys, oldest first.
    former_keys: Vec<Digest>,
}

impl KeyRotations {
    /// Reads the record.
    pub fn of(state: &State) -> KeyRotations {
        load(state).known
    }

    /// The topic that signals a change.
    pub fn topic() -> Topic {
        Topic::document(Collection::Setting, KEY_ROTATIONS_ID)
    }

    /// Whether a rotation has replaced `key`, or is about to.
    pub fn has_replaced(&self, key: &Key) -> bool {
        self.former_keys.contains(&digest_of(key))
    }
}

/// Returns the operation that requests a new gossip key.
pub fn request_key_rotation_op(state: &State) -> DocumentOp {
    update_op(state, |rotations| rotations.requested += 1)
}

/// Returns the operation that records the keys that a rotation is about to replace.
pub fn start_key_rotation_op(state: &State, keys: &[Key]) -> DocumentOp {
    update_op(state, |rotations| {
        let former = &mut rotations.former_keys;
        let added: Vec<Digest> = keys.iter().map(digest_of).filter(|digest| !former.contains(digest)).collect();
        former.extend(added);
        former.drain(..former.len().saturating_sub(FORMER_KEYS_MAX));
    })
}

/// Returns the operation that marks the first `requested` requests as served.
pub fn finish_key_rotation_op(state: &State, requested: u64) -> DocumentOp {
    update_op(state, |rotations| rotations.completed = requested)
}

fn digest_of(key: &Key) -> Digest {
    Digest::of(key.fingerprint().bytes())
}

fn load(state: &State) -> DocumentBody<KeyRotations> {
    let stored = state.document(Collection::Setting, KEY_ROTATIONS_ID).value;
    stored.and_then(|document| DocumentBody::parse(&document.text).ok()).unwrap_or_default()
}

fn update_op(state: &State, change: impl FnOnce(&mut KeyRotations)) -> DocumentOp {
    let stored = state.document(Collection::Setting, KEY_ROTATIONS_ID).value;
    let mut content = load(state);
    change(&mut content.known);
    let text = content.to_json().expect("a struct is an object");
    let document = Box::new(Document::new(Collection::Setting, KEY_ROTATIONS_ID, text));
    DocumentOp::Put { document, cas: Some(stored.map_or(0, |stored| stored.modify_index)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use crate::state::test_harness::StateHarness;

    #[test]
    fn a_revocation_is_refused_unless_the_servers_enforce_it() {
        let check = |uses_certificate_files, allows_auto_encrypt, denies_by_default| {
            let settings = Enforcement {
                uses_certificate_files,
                allows_auto_encrypt,
                denies_by_default,
                ..Enforcement::default()
            };
            settings.check(&State::default(), "web")
        };
        assert_eq!([check(false, false, false), check(true, true, true)], [Ok(()), Ok(())]);
        assert_eq!(check(true, false, true), Err(RevocationError::CertificateFiles));
        assert_eq!(check(false, true, false), Err(RevocationError::OpenAutoEncrypt));
    }

    #[test]
    fn a_request_during_a_rotation_needs_another_rotation() {
        let mut harness = StateHarness::new();
        for _ in 0..2 {
            harness.apply(Command::Documents(vec![request_key_rotation_op(&harness.state)]));
        }
        harness.apply(Command::Documents(vec![finish_key_rotation_op(&harness.state, 1)]));
        let rotations = KeyRotations::of(&harness.state);
        assert_eq!((rotations.requested, rotations.completed), (2, 1));
    }
}
