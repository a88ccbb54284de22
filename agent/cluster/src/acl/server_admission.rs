//! Keeps strangers from getting a copy of the Raft log, which holds every token.
//!
//! A gossip key or TLS does that by itself. Without both, a datacenter that denies by default sends Raft messages only
//! to the addresses of its members, and to servers with a [credential](agent_core::acl::server_credential).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use agent_core::acl::DefaultPolicy;
use agent_core::acl::enforcement::is_bootstrapped;
use agent_core::acl::resolve::acl_state_index;
use agent_core::acl::server_credential::{CREDENTIAL_TAG, CredentialTokens, create_credential};
use agent_core::leader::autopilot::GossipServer;
use agent_core::state::tables::Index;
use agent_core::store::Store;
use agent_tls::AgentTls;
use parking_lot::Mutex;

use super::{AccessControl, TokenPurpose};
use crate::gossip::Roster;

/// Creates this server's credential, and verifies those of other servers.
pub struct ServerAdmission {
    access: Arc<AccessControl>,
    store: Arc<Store>,
    tls: Arc<AgentTls>,
    cache: Mutex<TokenSearches>,
}

/// The results of searching all tokens, which stay valid until the ACL records or the members change.
#[derive(Default)]
struct TokenSearches {
    acl_index: Index,
    roster_version: u64,
    /// By the name of the server.
    decisions: BTreeMap<String, bool>,
    stored_secret: std::cell::OnceCell<Option<String>>,
}

impl ServerAdmission {
    /// Creates the admission of the server that has these tokens, this state and these TLS settings.
    pub fn new(access: Arc<AccessControl>, store: Arc<Store>, tls: Arc<AgentTls>) -> ServerAdmission {
        ServerAdmission { access, store, tls, cache: Mutex::default() }
    }

    /// Whether Raft may use the address at which `roster` lists `server`, although no member has that address.
    pub fn admits(&self, roster: &Roster, server: &GossipServer) -> bool {
        if !self.has_only_acls(roster) || !self.store.read(is_bootstrapped) {
            return true;
        }
        let member = roster.members.iter().find(|member| *member.profile.name == *server.name);
        let Some(credential) = member.and_then(|member| member.profile.tags.get(CREDENTIAL_TAG)) else { return false };
        self.search_tokens(roster, |cache, tokens| {
            *cache.decisions.entry(server.name.clone()).or_insert_with(|| tokens.verify(server, credential))
        })
    }

    /// Returns the credential of this server, if its datacenter can require one.
    pub fn own_credential(&self, roster: &Roster, id: &str, address: SocketAddr) -> Option<String> {
        if !self.has_only_acls(roster) {
            return None;
        }
        let stored = self.search_tokens(roster, |cache, tokens| {
            cache.stored_secret.get_or_init(|| tokens.stored_secret(self.access.node())).clone()
        });
        let agent = self.access.configured_token(TokenPurpose::Agent);
        let secrets = [agent.as_deref(), Some(self.access.settings.first_secret.0.as_str()), stored.as_deref()];
        create_credential(secrets.into_iter().flatten().filter(|secret| !secret.is_empty()), id, address)
    }

    fn has_only_acls(&self, roster: &Roster) -> bool {
        let settings = &self.access.settings;
        settings.enabled
            && settings.default == DefaultPolicy::Deny
            && !roster.requires_key
            && !self.tls.settings().has_any_verify_setting()
    }

    fn search_tokens<T>(
        &self,
        roster: &Roster,
        search: impl FnOnce(&mut TokenSearches, CredentialTokens<'_>) -> T,
    ) -> T {
        let state = self.store.snapshot();
        let acl_index = acl_state_index(&state);
        let mut cache = self.cache.lock();
        if cache.acl_index != acl_index || cache.roster_version != roster.version {
            *cache = TokenSearches { acl_index, roster_version: roster.version, ..TokenSearches::default() };
        }
        let now_ms = self.access.env.clock.wall_ms();
        search(&mut cache, CredentialTokens { state: &state, context: &self.access.place, now_ms })
    }
}
