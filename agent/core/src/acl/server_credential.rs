//! The credential with which a server enters Raft where neither a gossip key nor TLS keeps strangers out.
//!
//! A server publishes message authentication codes (MACs) of its node ID and address in a gossip tag. The key of each
//! MAC is a token's secret, so the tag reveals no token and is useless at another address. The token must have
//! `node:write` on the server's name.

use std::net::SocketAddr;
use std::sync::Arc;

use agent_compat::sort::CompactSort;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;

use super::record::ANONYMOUS_SECRET;
use super::resolve::{TokenResolutionContext, resolve};
use super::{Access, Resource};
use crate::leader::autopilot::GossipServer;
use crate::state::State;
use crate::state::tables::{Collection, Document, UnixMs};

/// The gossip tag that holds the credential.
pub const CREDENTIAL_TAG: &str = "credential";

/// The length of a MAC. The tags of a member have little space.
const MAC_BYTES: usize = 12;

const SEPARATOR: &str = ",";

/// The tokens of a datacenter at one time.
#[derive(Clone, Copy)]
pub struct CredentialTokens<'a> {
    /// The state that holds the tokens.
    pub state: &'a State,
    /// The datacenter and its default policy.
    pub context: &'a TokenResolutionContext,
    /// The wall time, at which a token must not have expired.
    pub now_ms: UnixMs,
}

/// Returns the credential of the server with this node ID and RPC address; `None` if there is no secret.
pub fn create_credential<'a>(secrets: impl Iterator<Item = &'a str>, id: &str, address: SocketAddr) -> Option<String> {
    let mut macs: Vec<String> = secrets.map(|secret| mac(secret, id, address)).collect();
    macs.dedup();
    (!macs.is_empty()).then(|| macs.join(SEPARATOR))
}

impl CredentialTokens<'_> {
    /// Whether `credential` shows that `server` has a token for its name.
    #[must_use]
    pub fn verify(&self, server: &GossipServer, credential: &str) -> bool {
        let tokens = self.state.document_list(Collection::AclToken).value;
        let is_signed = |secret: &&str| {
            let expected = mac(secret, &server.id, server.address);
            credential.split(SEPARATOR).any(|given| given == expected)
        };
        tokens.iter().filter_map(secret_of).filter(is_signed).any(|secret| self.may_join(secret, &server.name))
    }

    /// Returns the secret with which a former member returns: the oldest suitable one in its own copy of the state,
    /// which is the most likely to still exist.
    #[must_use]
    pub fn stored_secret(&self, node: &str) -> Option<String> {
        let mut tokens = self.state.document_list(Collection::AclToken).value;
        tokens.compact_sort_by_key(|token| token.create_index);
        tokens.iter().filter_map(secret_of).find(|secret| self.may_join(secret, node)).map(str::to_owned)
    }

    fn may_join(&self, secret: &str, node: &str) -> bool {
        let token = resolve(self.state, secret, self.now_ms, self.context);
        token.is_some_and(|token| token.rights.allows(Access::Write, Resource::Node(node)))
    }
}

/// The anonymous token has no secret, because every stranger knows it.
fn secret_of(token: &Arc<Document>) -> Option<&str> {
    token.names.first().map(String::as_str).filter(|secret| !secret.is_empty() && *secret != ANONYMOUS_SECRET)
}

fn mac(secret: &str, id: &str, address: SocketAddr) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let message = format!("lictor server credential {} {} {}", id.to_ascii_lowercase(), address.ip(), address.port());
    URL_SAFE_NO_PAD.encode(&hmac::sign(&key, message.as_bytes()).as_ref()[..MAC_BYTES])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::acl::DefaultPolicy;
    use crate::acl::record::{ANONYMOUS_ACCESSOR_ID, MANAGEMENT_POLICY_ID, Record};
    use crate::leader::reconcile::GossipPresence;
    use crate::state::{Command, Proposal, apply};

    #[test]
    fn only_a_token_for_the_servers_name_admits_it_and_only_at_the_signed_address() {
        let mut state = State::default();
        for (id, secret, is_management, expires_ms) in [
            (ANONYMOUS_ACCESSOR_ID, ANONYMOUS_SECRET, true, 0),
            ("a", "powerless", false, 0),
            ("b", "expired", true, 5),
            ("z", "management", true, 0),
            ("c", "newer", true, 0),
        ] {
            let mut token = Record { expires_ms, ..Record::new(Collection::AclToken, id, secret) };
            token.set("Policies", if is_management { json!([MANAGEMENT_POLICY_ID]) } else { json!([]) });
            let command = Command::Documents(vec![token.conditional_put_op()]);
            let index = state.index + 1;
            apply(&mut state, index, &Proposal { id: 1, now_ms: 1, command });
        }
        let context = TokenResolutionContext { datacenter: "dc1".into(), default: DefaultPolicy::Deny };
        let tokens = CredentialTokens { state: &state, context: &context, now_ms: 10 };
        let address = "10.0.0.1:8300".parse().unwrap();
        let server = GossipServer { id: "id".into(), name: "s1".into(), address, presence: GossipPresence::Alive };
        let credential = |secrets: &[&str]| create_credential(secrets.iter().copied(), "id", address).unwrap();

        let valid = credential(&["unknown", "management"]);
        assert!(tokens.verify(&server, &valid));
        assert!(!tokens.verify(&server, &credential(&["unknown", "powerless", "expired", ANONYMOUS_SECRET, ""])));
        assert!(!tokens.verify(&GossipServer { address: "10.0.0.2:8300".parse().unwrap(), ..server.clone() }, &valid));
        assert!(!tokens.verify(&GossipServer { id: "other".into(), ..server }, &valid));
        assert_eq!(tokens.stored_secret("s1").as_deref(), Some("management"));
    }
}
